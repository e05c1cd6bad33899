//! The growth of a cluster that was founded with one partition because it was small.
//!
//! It splits by itself when members join and stay, unless a program has used keys of different slots
//! together: across groups, such a request is refused or has tighter limits. Both the first such use and the
//! decision to split are catalogue changes, so exactly one of them comes first.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use consort_types::{NodeId, PartitionId, Time};
use serde::{Deserialize, Serialize};

use super::replication_factor::DEFAULT_FACTOR;
use super::{Catalogue, Change, DEFAULT_PARTITIONS, LIVENESS_WINDOW, MemberState, Record};
use crate::model::cross_slot::{CrossSlotPolicy, CrossSlotUses, IMPORT};
use crate::model::placement::Placement;
use crate::model::policy::Policy;
use crate::model::version::Version;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Growth {
    /// The number of founders.
    pub founders: u32,
    pub uses: CrossSlotUses,
}

impl Catalogue {
    /// Lets a new cluster of one partition split by itself.
    #[must_use]
    pub fn with_growth(self) -> Catalogue {
        let growth = Growth { founders: self.members.len() as u32, uses: CrossSlotUses::default() };
        Catalogue { growth: Some(growth), ..self }
    }

    /// Whether there is one partition, and no split is decided.
    pub fn is_unsplit(&self) -> bool {
        self.partitions.len() == 1 && self.partitions_wanted <= 1 && self.split.is_none()
    }

    /// Whether the cluster splits when members join. A target count set by an operator, even 1, ends that.
    pub fn splits_automatically(&self) -> bool {
        let is_unused = self.growth.as_ref().is_some_and(|growth| growth.uses.is_empty());
        is_unused && self.is_unsplit() && self.partitions_wanted == 0
    }

    /// Whether transactions across groups can take over a recorded use. They serve no import, and no
    /// `primary-replica` keyspace, whose group would follow the split.
    pub fn runs_across_groups(&self, command: &str) -> bool {
        let follows =
            |policy: &Policy| matches!(policy, Policy::PrimaryReplica { .. }) && policy.groups() == 0;
        self.version >= Version::V3
            && command != IMPORT
            && !self.keyspaces.values().any(|keyspace| follows(&keyspace.policy))
    }

    /// Whether the keyspace with this prefix is one of [`Catalogue::gathered`].
    pub fn is_made_by_growth(&self, prefix: &[u8]) -> bool {
        self.keyspaces.get(prefix).is_some_and(|keyspace| self.gathered.contains(&keyspace.policy.number()))
    }

    /// Whether members have joined that get no share of the only partition.
    pub fn has_outgrown_one_partition(&self) -> bool {
        self.exceed_one_partition(self.eligible_members().count())
    }

    fn exceed_one_partition(&self, members: usize) -> bool {
        let Some(growth) = self.growth.as_ref().filter(|_| self.is_unsplit()) else { return false };
        // Spreading single copies over two nodes would only double the risk of losing some.
        let copies = self.min_automatic_factor.map_or(self.settings.replication_factor, |_| DEFAULT_FACTOR);
        members > growth.founders.max(copies) as usize
    }

    pub(super) fn eligible_members(&self) -> impl Iterator<Item = NodeId> {
        let members = self.members.iter();
        members
            .filter(|(_, member)| member.state == MemberState::Active && member.weight > 0)
            .map(|(id, _)| *id)
    }

    pub(super) fn cross_slot_policy(&self) -> CrossSlotPolicy {
        match &self.growth {
            None => CrossSlotPolicy::Untracked,
            Some(_) if self.splits_automatically() => CrossSlotPolicy::Undecided,
            Some(growth) if self.is_unsplit() => CrossSlotPolicy::Allowed(Arc::new(growth.uses.clone())),
            Some(growth) if growth.uses.is_empty() => CrossSlotPolicy::Refused,
            Some(_) => CrossSlotPolicy::Untracked,
        }
    }

    /// Returns the change that records `uses`, if it has an effect.
    pub fn record_of(&self, uses: &CrossSlotUses) -> Option<Change> {
        let growth = self.growth.as_ref().filter(|_| self.is_unsplit() && !uses.is_empty())?;
        (!growth.uses.includes(uses)).then(|| Change::CrossSlotUses(uses.clone()))
    }
}

pub(super) fn record_uses(catalogue: &mut Catalogue, touched: &mut BTreeSet<Record>, uses: &CrossSlotUses) {
    let is_unsplit = catalogue.is_unsplit();
    if let Some(growth) = catalogue.growth.as_mut().filter(|_| is_unsplit) {
        growth.uses.merge(uses);
        touched.insert(Record::Growth);
    }
}

/// Measures how long the members that may hold replicas have been the same. A new controller starts again,
/// which only delays the split.
#[derive(Debug, Default)]
pub struct StableMembers {
    members: Vec<NodeId>,
    since: Time,
}

impl StableMembers {
    pub fn observe(&mut self, catalogue: &Catalogue, now: Time) -> Duration {
        if !catalogue.eligible_members().eq(self.members.iter().copied()) {
            *self = StableMembers { members: catalogue.eligible_members().collect(), since: now };
        }
        now.since(self.since)
    }
}

/// The controller's decision to split. A member that is down does not count: the new one may replace it.
pub(super) fn next(catalogue: &Catalogue, silent_for: &dyn Fn(NodeId) -> Duration) -> Option<Change> {
    let up = catalogue.eligible_members().filter(|node| silent_for(*node) < LIVENESS_WINDOW);
    let is_due = catalogue.splits_automatically() && catalogue.exceed_one_partition(up.count());
    is_due.then_some(Change::Partitions(DEFAULT_PARTITIONS))
}

/// The next split towards equal ranges, if all earlier ones were on their boundaries. Halving would make some
/// of twelve partitions twice as wide as others.
pub(super) fn even_split(catalogue: &Catalogue) -> Option<Change> {
    catalogue.growth.as_ref()?;
    let ranges = Placement::with_equal_ranges(catalogue.partitions_wanted).partitions;
    let boundaries: Vec<u16> = ranges.iter().map(|range| range.first_slot).collect();
    let mut widest: Option<(PartitionId, &[u16])> = None;
    for (partition, record) in (0..).map(PartitionId).zip(&catalogue.partitions) {
        let first = boundaries.binary_search(&record.first_slot).ok()?;
        let within = &boundaries[first..boundaries.partition_point(|slot| *slot <= record.last_slot)];
        if within.len() > widest.map_or(1, |(_, most)| most.len()) {
            widest = Some((partition, within));
        }
    }
    widest.map(|(partition, within)| Change::Split { partition, first_slot: within[within.len() / 2] })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::catalogue::change::end_split;
    use crate::catalogue::{Finish, Member, Repair, Settings};

    pub fn member(id: u64) -> Member {
        let (client, peer, zone) = Default::default();
        let (name, state) = (format!("n{id}"), MemberState::Active);
        Member { name, client, peer, zone, weight: 1, state, format: id }
    }

    fn founded() -> Catalogue {
        let settings = Settings { replication_factor: 3, moves_at_once: 1, ..Settings::default() };
        Catalogue::genesis((1..=3).map(|id| (NodeId(id), member(id))).collect(), 1, settings).with_growth()
    }

    pub fn after(catalogue: &Catalogue, changes: &[Change]) -> Catalogue {
        Change::Sequence(changes.to_vec()).apply(catalogue).expect("the changes are valid").0
    }

    fn join() -> Change {
        Change::Join { node: NodeId(4), member: member(4), replaces: None }
    }

    fn next(catalogue: &Catalogue) -> Option<Change> {
        super::next(catalogue, &|_| Duration::ZERO)
    }

    fn first_use() -> Change {
        let mut uses = CrossSlotUses::default();
        uses.insert("exec", b"rq:");
        Change::CrossSlotUses(uses)
    }

    #[test]
    fn unused_cluster_grows_into_equal_ranges() {
        assert_eq!((next(&founded()), founded().cross_slot_policy()), (None, CrossSlotPolicy::Undecided));
        let mut catalogue = after(&founded(), &[join()]);
        catalogue = after(&catalogue, &[next(&catalogue).expect("a member has joined")]);
        while let Some(split) = even_split(&catalogue) {
            catalogue = after(&catalogue, &[split]);
            let split = catalogue.split.expect("a split has begun");
            end_split(&mut catalogue, &mut BTreeSet::new(), split);
        }
        let starts = |placement: Placement| -> Vec<u16> {
            placement.in_order().map(|(_, record)| record.first_slot).collect()
        };
        assert_eq!(starts(catalogue.placement()), starts(Placement::with_equal_ranges(12)));
    }

    #[test]
    fn first_use_and_split_exclude_each_other() {
        for version in (Version::V2.0..=Version::NEWEST.0).map(Version) {
            let used = after(&Catalogue { version, ..founded() }, &[first_use(), join()]);
            assert!(used.has_outgrown_one_partition() && next(&used).is_none(), "version {version}");
            assert!(matches!(used.cross_slot_policy(), CrossSlotPolicy::Allowed(uses) if !uses.is_empty()));
        }
        let late = after(&founded(), &[join(), Change::Partitions(12), first_use()]);
        assert_eq!(late.cross_slot_policy(), CrossSlotPolicy::Refused);
    }

    #[test]
    fn member_that_is_down_or_going_does_not_count() {
        let (joined, node) = (after(&founded(), &[join()]), NodeId(3));
        assert_eq!(super::next(&joined, &|other| LIVENESS_WINDOW * u32::from(other == node)), None);
        for state in [MemberState::Draining, MemberState::Leaving, MemberState::Silent] {
            assert_eq!(next(&after(&joined, &[Change::State { node, state }])), None, "{state:?}");
        }
    }

    #[test]
    fn each_replacement_starts_the_wait_again() {
        let (mut stable, first) = (StableMembers::default(), after(&founded(), &[join()]));
        let leave = Change::State { node: NodeId(3), state: MemberState::Leaving };
        let second =
            after(&first, &[leave, Change::Join { node: NodeId(5), member: member(5), replaces: None }]);
        for (catalogue, at, waited) in [(&first, 5, 0), (&first, 9, 4), (&second, 10, 0), (&second, 12, 2)] {
            assert_eq!(stable.observe(catalogue, Time(at)), Duration::from_nanos(waited));
        }
    }

    #[test]
    fn only_joining_members_cause_a_split() {
        let settings = Settings { replication_factor: 1, ..founded().settings };
        let finish = Finish {
            epoch: 1 << 40,
            dead: BTreeSet::new(),
            keyspaces_numbered: 0,
            partitions: Vec::new(),
            primaries: Vec::new(),
        };
        let examples = [
            vec![Change::Settings(settings)],
            vec![join(), Change::Weight { node: NodeId(4), weight: 0 }],
            vec![Change::Partitions(1), join()],
            // The lost majority may have recorded a use.
            vec![Change::Recover(Box::new(Repair::Finish(finish))), join()],
        ];
        for changes in examples {
            assert_eq!(next(&after(&founded(), &changes)), None, "{changes:?}");
        }
        assert_eq!(next(&after(&Catalogue { growth: None, ..founded() }, &[join()])), None);
    }
}
