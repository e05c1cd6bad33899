//! The alarms that follow from a node's observations.
//!
//! Nodes word the same fault alike, so that their lists can be merged. `headline.rs` decodes the texts.

use std::collections::{BTreeMap, BTreeSet};

use consort_types::{NodeId, planted};

use super::{Bug, Observations, describe_keyspace};
use crate::catalogue::{Answer, Catalogue, ReplicaMove};
use crate::contract::status::LAG_ALARM_AFTER;
use crate::model::fitness::Cause;
use crate::model::route::Route;

/// An alarm lists at most this many groups or nodes.
const MAX_LISTED: usize = 12;

consort_types::enum_with_all! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum AlarmKind {
        PeerUnreachable,
        NodeUnfit,
        PeerRejected,
        LinkIndirect,
        DiskFull,
        OutOfMemory,
        LongScript,
        ClientsNearLimit,
        Overloaded,
        FileDamaged,
        ClockSkew,
        ReplicasDiverged,
        NoLeader,
        KeyspaceUnavailable,
        ReplicationLag,
        FeedStalled,
        CommandsFailing,
        NoRoom,
        IncompleteCopies,
        TooFewCopies,
        AckRegionsLowered,
    }
}

impl AlarmKind {
    /// The name of the alert and of its runbook entry.
    pub fn name(self) -> String {
        format!("Consort{self:?}")
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Alarm {
    pub kind: AlarmKind,
    pub text: String,
}

pub fn describe_unfit(node: &str, cause: Cause) -> String {
    let reason = match cause {
        Cause::DiskSlow => "its disk is much slower than the others",
        Cause::LinkSlow => "its network link is much slower than those of its peers",
        Cause::Starved => "it often waits for the processor",
        Cause::DiskStalled => "its disk completes no writes",
        Cause::DiskFull => "its disk is full",
        Cause::MemoryFull => "it is above maxmemory although its peers hold the same data in much less",
        Cause::Isolated => "it hears no majority",
        Cause::Stuck => "a worker is blocked, or has been busy for too long",
    };
    format!("node {node} is unfit ({}): {reason}", cause.name())
}

/// `None` for the direct route.
pub fn describe_route(ends: [NodeId; 2], route: Route, name: impl Fn(NodeId) -> String) -> Option<String> {
    let [me, peer] = ends.map(&name);
    match route {
        Route::Direct => None,
        Route::Reverse => Some(format!("node {me} cannot dial {peer}, which opens the connection instead")),
        Route::Via(relay) => Some(format!("node {me} reaches {peer} only through {}", name(relay))),
    }
}

/// `None` if there are no names.
pub(super) fn list(names: impl IntoIterator<Item = String>) -> Option<String> {
    let names = Vec::from_iter(BTreeSet::from_iter(names));
    match names.len() {
        0 => None,
        1..=MAX_LISTED => Some(names.join(", ")),
        count => Some(format!("{} and {} more", names[..MAX_LISTED].join(", "), count - MAX_LISTED)),
    }
}

impl Observations<'_> {
    /// Causes come before their effects. `moves` are the groups with an incomplete or moving copy.
    pub fn alarms(&self, moves: &[ReplicaMove]) -> Vec<Alarm> {
        if planted!(self, Bug::StatusHidesFaults) {
            return Vec::new();
        }
        let mut alarms = BTreeSet::new();
        let mut raise = |kind, text| _ = alarms.insert(Alarm { kind, text });
        let me = self.name(self.me);
        self.of_peers(&me, &mut raise);
        self.of_own_resources(&me, &mut raise);
        for failure in &self.failures {
            raise(AlarmKind::CommandsFailing, format!("node {me}: {failure}"));
        }
        match self.catalogue.filter(|catalogue| catalogue.members.contains_key(&self.me)) {
            Some(catalogue) => {
                self.of_groups(&me, catalogue, &mut raise);
                self.of_copies(catalogue, moves, &mut raise);
            }
            None => raise(
                AlarmKind::IncompleteCopies,
                format!("node {me} has an incomplete copy of the catalogue"),
            ),
        }
        alarms.into_iter().collect()
    }

    fn of_peers(&self, me: &str, raise: &mut impl FnMut(AlarmKind, String)) {
        if let Some(names) = list(self.unreachable.iter().map(|node| self.name(*node))) {
            raise(AlarmKind::PeerUnreachable, format!("node {me} cannot reach {names}"));
        }
        for (node, cause) in &self.unfit {
            raise(AlarmKind::NodeUnfit, describe_unfit(&self.name(*node), *cause));
        }
        for (peer, reason) in &self.rejections {
            let peer = self.name(*peer);
            raise(
                AlarmKind::PeerRejected,
                format!("node {me} cannot open a new connection to {peer}: {reason}"),
            );
        }
        for (peer, route) in &self.routes {
            if let Some(text) = describe_route([self.me, *peer], *route, |node| self.name(node)) {
                raise(AlarmKind::LinkIndirect, text);
            }
        }
    }

    fn of_own_resources(&self, me: &str, raise: &mut impl FnMut(AlarmKind, String)) {
        if self.is_disk_full {
            raise(AlarmKind::DiskFull, format!("node {me}: the disk is full"));
        }
        if let Some(error) = &self.disk_error {
            raise(AlarmKind::NodeUnfit, format!("node {me} cannot write to its disk: {error}"));
        }
        if self.is_memory_full {
            raise(AlarmKind::OutOfMemory, format!("node {me}: memory is full (maxmemory)"));
        }
        if self.has_long_script {
            raise(AlarmKind::LongScript, format!("node {me} is busy running a script"));
        }
        if self.is_at_client_limit {
            raise(AlarmKind::ClientsNearLimit, format!("node {me} refuses new clients (maxclients)"));
        }
        for resource in &self.overloaded {
            raise(
                AlarmKind::Overloaded,
                format!("node {me} is overloaded: work waits for its {}", resource.name()),
            );
        }
        if self.damaged_files > 0 {
            raise(AlarmKind::FileDamaged, format!("node {me} has damaged files that await repair"));
        }
        if self.clock.alarm {
            let text = match self.clock.correction_ms {
                0 => format!("the nodes' wall clocks differ by up to {} ms", self.clock.skew_ms),
                ms @ 1.. => format!("its wall clock is {ms} ms behind cluster time"),
                ms => format!("its wall clock is {} ms ahead of cluster time", -ms),
            };
            // The clocks are compared by messages, whose delay counts as skew.
            let doubt = match self.round_trip.as_millis() {
                ms @ 500.. => format!(", or a slow link makes it seem so (a round trip takes {ms} ms)"),
                _ => String::new(),
            };
            raise(AlarmKind::ClockSkew, format!("node {me}: clock skew: {text}{doubt}"));
        }
    }

    fn of_groups(&self, me: &str, catalogue: &Catalogue, raise: &mut impl FnMut(AlarmKind, String)) {
        let diverged = self.replicas.iter().filter(|status| status.digest_mismatches > 0);
        if let Some(groups) = list(diverged.map(|status| catalogue.describe(status.partition))) {
            raise(
                AlarmKind::ReplicasDiverged,
                format!("{groups}: replicas have diverged; back up the data folders"),
            );
        }
        // A replica that has moved away hears from no leader while it waits to be dropped.
        let needed = self.without_leader().filter(|status| catalogue.counts_on(status.partition, self.me));
        if let Some(groups) = list(needed.map(|status| catalogue.describe(status.partition))) {
            raise(AlarmKind::NoLeader, format!("node {me} reaches no leader of {groups}"));
        }
        let lagging = self.replicas.iter().filter(|status| status.lagging.is_some());
        if let Some(groups) = list(lagging.map(|status| catalogue.describe(status.partition))) {
            let seconds = LAG_ALARM_AFTER.as_secs();
            raise(
                AlarmKind::ReplicationLag,
                format!("node {me} is more than {seconds} s behind in {groups}"),
            );
        }
        for feed in &catalogue.feeds {
            if let Some(reason) = self.feeds.get(&feed.id).and_then(|status| status.stall()) {
                raise(
                    AlarmKind::FeedStalled,
                    format!("the change feed {} {reason}", consort_data::database::describe(&feed.target)),
                );
            }
        }
        for (prefix, keyspace) in &catalogue.keyspaces {
            let Some(side) = self.predict(prefix, &self.unreachable) else { continue };
            let name = describe_keyspace(prefix);
            if catalogue.has_no_groups(keyspace.policy.number()) {
                let text = format!("{name} has no node in its regions: add one, or alter REGIONS");
                raise(AlarmKind::KeyspaceUnavailable, text);
            } else if side.writes.worst().max(side.reads.worst()) == Some(Answer::Refused) {
                let reason = side.reasons.first().map_or("", String::as_str);
                raise(AlarmKind::KeyspaceUnavailable, format!("node {me} cannot serve {name}: {reason}"));
            }
        }
    }

    fn of_copies(
        &self,
        catalogue: &Catalogue,
        moves: &[ReplicaMove],
        raise: &mut impl FnMut(AlarmKind, String),
    ) {
        let mut short: BTreeMap<(usize, usize), Vec<String>> = BTreeMap::new();
        for (prefix, keyspace) in &catalogue.keyspaces {
            let configured = catalogue.configured_copies(&keyspace.policy);
            if let Some(copies) =
                catalogue.fewest_copies(&keyspace.policy).filter(|copies| *copies < configured)
            {
                short.entry((copies, configured)).or_default().push(describe_keyspace(prefix));
            }
        }
        for ((copies, configured), names) in short {
            let names = list(names).unwrap_or_default();
            raise(AlarmKind::TooFewCopies, format!("only {copies} of {configured} copies exist of {names}"));
        }
        if catalogue.can_resume_ack_regions() && self.unreachable.is_empty() {
            let text = "ack-regions is still 1 after a fault, so the loss of the home region can lose writes";
            raise(AlarmKind::AckRegionsLowered, text.into());
        }
        let shortages = moves.iter().flat_map(|pending| &pending.shortages);
        for shortage in BTreeMap::from_iter(shortages.map(|shortage| (shortage.node, shortage))).values() {
            let could_evict = shortage.memory_bytes > 0
                && catalogue.memory_limit(b"").eviction != consort_data::Eviction::Never
                && catalogue.evict_for_copies != crate::catalogue::EvictForCopies::Always;
            let advice = if could_evict { "; with evict-for-copies always, keys would give way" } else { "" };
            raise(AlarmKind::NoRoom, format!("{}, so copies wait{advice}", shortage.describe(catalogue)));
        }
        let mut by_node: BTreeMap<NodeId, Vec<String>> = BTreeMap::new();
        for pending in moves {
            for node in pending.incomplete() {
                by_node.entry(node).or_default().push(catalogue.describe(pending.partition));
            }
        }
        // A restarted node lists its replicas until a leader confirms them, whatever their data.
        let lacks_majority = self.without_leader().next().is_some() && !self.unreachable.is_empty();
        for (node, groups) in by_node {
            let (name, groups) = (self.name(node), list(groups).unwrap_or_default());
            let text = match node == self.me && lacks_majority {
                true => format!("node {name} needs a majority to confirm that it is up to date in {groups}"),
                false => format!("node {name} has an incomplete copy of {groups}"),
            };
            raise(AlarmKind::IncompleteCopies, text);
        }
    }
}
