//! Groups the alarms of all nodes by their likely cause, for people to read. No alarm is left out.
//!
//! Nodes of every release send an alarm as a name and a text, and this is the decoder of those texts. An
//! alarm that it does not understand gets a headline of its own.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use consort_resp::{ErrorCode, Escaped};
use serde::Serialize;

use super::AlarmKind;
use super::remedy::{WAYS_OUT, remedy};
use crate::model::fitness::Cause;

/// The alarm that `consort ctl` raises for a node that it cannot query.
const NODE_DOWN: &str = "ConsortNodeDown";

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Headline {
    /// The runbook entry to start with.
    pub name: String,
    pub text: String,
    /// What to do first. Empty for an alarm of another release.
    pub remedy: String,
    /// The positions of the alarms that it explains, except one that it repeats.
    pub related: Vec<usize>,
}

#[derive(Clone, Copy)]
struct Decoded<'a> {
    position: usize,
    name: &'a str,
    text: &'a str,
    kind: Option<AlarmKind>,
    /// The node with which the text begins.
    node: Option<&'a str>,
}

impl<'a> Decoded<'a> {
    fn new((position, (name, text)): (usize, (&'a str, &'a str))) -> Self {
        let kind = AlarmKind::ALL.iter().copied().find(|kind| kind.name() == name);
        let node = text.strip_prefix("node ").and_then(|rest| rest.split([' ', ':']).next());
        Decoded { position, name, text, kind, node }
    }

    /// The last name of a long list is followed by the number of the others.
    fn unreachable(&self) -> Option<impl Iterator<Item = &'a str> + use<'a>> {
        let (_, names) = self.text.split_once(" cannot reach ")?;
        (self.kind == Some(AlarmKind::PeerUnreachable) && self.node.is_some()).then(|| names.split(", "))
    }

    fn is_unfit_for(&self, cause: Cause) -> bool {
        self.text.contains(&format!(" is unfit ({})", cause.name()))
    }
}

struct Group<'a> {
    headline: Headline,
    /// A node that is down counts as unreachable.
    kind: Option<AlarmKind>,
    /// The nodes that may have the fault.
    nodes: BTreeSet<&'a str>,
}

impl<'a> Group<'a> {
    fn of(alarm: &Decoded<'a>) -> Self {
        let remedy = match alarm.name {
            NODE_DOWN => "read the end of its log and start it, or rebuild or remove it if its data is lost",
            _ => alarm.kind.map_or("", remedy),
        };
        let (name, text) = (alarm.name.into(), alarm.text.into());
        let headline = Headline { name, text, remedy: remedy.into(), related: Vec::new() };
        Group { headline, kind: alarm.kind, nodes: alarm.node.into_iter().collect() }
    }

    fn has_node_of(&self, alarm: &Decoded<'_>) -> bool {
        alarm.node.is_some_and(|node| self.nodes.contains(node))
    }

    fn explains(&self, alarm: &Decoded<'_>) -> bool {
        use AlarmKind as Kind;
        let (Some(cause), Some(effect)) = (self.kind, alarm.kind) else { return false };
        let is_same_node = self.has_node_of(alarm);
        let stops_groups =
            matches!(cause, Kind::PeerUnreachable | Kind::NodeUnfit | Kind::DiskFull | Kind::NoLeader);
        match effect {
            Kind::NodeUnfit if alarm.is_unfit_for(Cause::Isolated) => cause == Kind::PeerUnreachable,
            Kind::NodeUnfit if alarm.is_unfit_for(Cause::DiskFull) => is_same_node && cause == Kind::DiskFull,
            Kind::NodeUnfit if alarm.is_unfit_for(Cause::MemoryFull) => {
                is_same_node && cause == Kind::OutOfMemory
            }
            Kind::NodeUnfit | Kind::Overloaded => {
                is_same_node && (cause == Kind::NodeUnfit || cause == effect)
            }
            // Both ends of a link report it, and all nodes a wrong clock.
            Kind::PeerRejected | Kind::LinkIndirect | Kind::ClockSkew | Kind::ReplicasDiverged => {
                cause == effect
            }
            Kind::NoRoom => is_same_node && cause == effect,
            Kind::KeyspaceUnavailable if alarm.text.ends_with("alter REGIONS") => false,
            Kind::NoLeader | Kind::KeyspaceUnavailable => stops_groups || cause == effect,
            Kind::FeedStalled => stops_groups && alarm.text.contains(" has been behind "),
            Kind::CommandsFailing if alarm.text.ends_with(&format!(" {}", ErrorCode::OutOfMemory)) => {
                matches!(
                    cause,
                    Kind::OutOfMemory | Kind::DiskFull | Kind::FeedStalled | Kind::CommandsFailing
                )
            }
            Kind::CommandsFailing => {
                stops_groups
                    || matches!(
                        cause,
                        Kind::LongScript
                            | Kind::Overloaded
                            | Kind::KeyspaceUnavailable
                            | Kind::CommandsFailing
                    )
            }
            Kind::IncompleteCopies if alarm.text.contains(" needs a majority ") => stops_groups,
            Kind::IncompleteCopies => {
                is_same_node && (stops_groups || matches!(cause, Kind::OutOfMemory | Kind::IncompleteCopies))
            }
            _ => false,
        }
    }
}

/// The names of each region's nodes.
pub type RegionNodes<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// Takes each alarm's name and text.
pub fn headlines<'a>(
    alarms: impl IntoIterator<Item = (&'a str, &'a str)>,
    regions: &RegionNodes<'a>,
) -> Vec<Headline> {
    let (lost, mut others): (Vec<_>, Vec<_>) = (alarms.into_iter().enumerate().map(Decoded::new))
        .partition(|alarm| alarm.name == NODE_DOWN || alarm.unreachable().is_some());
    let mut groups = of_lost_nodes(&lost, regions);
    // The kinds list causes first, except that these two make a node unfit.
    others.sort_by_key(|alarm| {
        (!matches!(alarm.kind, Some(AlarmKind::DiskFull | AlarmKind::OutOfMemory)), alarm.kind)
    });
    for alarm in &others {
        let causes = groups.iter_mut().filter(|group| group.explains(alarm));
        match causes.min_by_key(|group| !group.has_node_of(alarm)) {
            Some(Group { headline, .. }) => {
                headline.related.push(alarm.position);
                for (_, more) in WAYS_OUT.iter().filter(|(command, _)| alarm.text.contains(command)) {
                    if !headline.remedy.contains(more) {
                        headline.remedy.push_str(more);
                    }
                }
            }
            None => groups.push(Group::of(alarm)),
        }
    }
    groups.into_iter().map(|group| group.headline).collect()
}

/// One group for each region or other node that is down, and one for each side of a partition but the
/// largest.
fn of_lost_nodes<'a>(alarms: &[Decoded<'a>], regions: &RegionNodes<'a>) -> Vec<Group<'a>> {
    let (kind, mut groups) = (Some(AlarmKind::PeerUnreachable), Vec::new());
    let mut down = Vec::from_iter(alarms.iter().filter(|alarm| alarm.name == NODE_DOWN));
    for (region, nodes) in regions.iter().filter(|(_, nodes)| regions.len() > 1 && nodes.len() > 1) {
        let is_inside = |alarm: &&Decoded<'a>| alarm.node.is_some_and(|node| nodes.contains(node));
        let related = Vec::from_iter(down.iter().copied().filter(is_inside).map(|alarm| alarm.position));
        if related.len() == nodes.len() {
            down.retain(|alarm| !is_inside(alarm));
            let text = format!("no node of region {} answers", Escaped(region.as_bytes()));
            let remedy = "check that site and the link to it".into();
            let headline = Headline { name: NODE_DOWN.into(), text, remedy, related };
            groups.push(Group { headline, kind, nodes: nodes.clone() });
        }
    }
    groups.extend(down.into_iter().map(|alarm| Group { kind, ..Group::of(alarm) }));
    let mut sides = BTreeMap::<Vec<&str>, Vec<&Decoded<'a>>>::new();
    for (alarm, missed) in alarms.iter().filter_map(|alarm| Some((alarm, alarm.unreachable()?))) {
        sides.entry(missed.collect()).or_default().push(alarm);
    }
    let mut sides = Vec::from_iter(sides);
    sides.sort_by_key(|(missed, side)| (Reverse(missed.len()), side.len(), side[0].node));
    for (missed, side) in sides {
        let names = || missed.iter().filter_map(|name| name.split(' ').next());
        let group_of = |name| groups.iter().position(|group| group.nodes.contains(name));
        let positions = side.iter().map(|alarm| alarm.position);
        if let Some(Some(known)) = names().map(group_of).min() {
            groups[known].headline.related.extend(positions);
            continue;
        }
        let mut group = Group::of(side[0]);
        group.nodes.extend(side.iter().filter_map(|alarm| alarm.node));
        if side.len() > 1 {
            let nodes = Vec::from_iter(group.nodes.iter().copied()).join(", ");
            group.headline.text = format!("nodes {nodes} cannot reach {}", missed.join(", "));
            group.headline.related.extend(positions);
        }
        // The other side's alarms are unknown, as they are on a dashboard.
        if names().all(|name| alarms.iter().all(|alarm| alarm.node != Some(name))) {
            group.nodes.extend(names());
        }
        groups.push(group);
    }
    groups
}
