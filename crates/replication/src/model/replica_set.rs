//! Who takes the writes of a `multi-primary` or `leaderless` keyspace: what the catalogue decides about it.
//!
//! Each of its replicas has a *seat*, and with it the number by which its writes are named (its *origin*). Two mutations must never have one
//! name, so an origin belongs to what is on one disk: a replica that finds nothing there claims a new one, with a number that it has drawn
//! ([`Seat::claim`]), and uses it once it has noted durably that it is its own. A disk that was lost takes its origin with it, and one that
//! comes back later does not share it with anybody. Small numbers also keep names short.
//!
//! Others keep what a replica has not got, however long it is cut off; until that is more than it takes to give it all ([`Seat::away`]). Then it is not
//! waited for, and takes a state when it is back, with what it has written meanwhile on top. More than half of the seats are always waited
//! for: so what two replicas let go, that they knew as away, both was held by some third one (which holds it still).
//!
//! A replica that is to go ([`Seat::leaving`]) takes no more writes, and stays until others hold all that it has.
//!
//! In a `leaderless` keyspace so many replicas have to answer a read, and so many to hold a write ([`Leaderless`]); of both there are more while
//! there are more replicas than there are to be, since one takes another's place ([`Primaries::needed`]).

use std::collections::BTreeMap;

use consort_core::NodeId;
use serde::{Deserialize, Serialize};

/// What becomes of values that were written at the same time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Conflict {
    /// The last one by hybrid time is shown, until somebody writes.
    #[default]
    Lww,
    /// The same, and all of them can be read, and resolved by a client (`SIBLINGS`, `RESOLVE`).
    Siblings,
}

impl Conflict {
    /// As it is spelled in `KEYSPACE CREATE ... CONFLICT`.
    pub fn name(self) -> &'static str {
        match self {
            Conflict::Lww => "lww",
            Conflict::Siblings => "siblings",
        }
    }
}

/// What counters may come to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Counters {
    /// The sum of what was added and taken off.
    #[default]
    Sum,
    /// The same, and never less than zero: who takes something off needs the right to ([`data::merged::bounded`]).
    Bounded,
}

impl Counters {
    /// As it is spelled in `KEYSPACE CREATE ... COUNTERS`.
    pub fn name(self) -> &'static str {
        match self {
            Counters::Sum => "sum",
            Counters::Bounded => "bounded",
        }
    }
}

/// On how many nodes a keyspace is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Replicas {
    /// So many; 0: as many as the cluster's replication factor.
    Count(u32),
    /// As many as the replication factor, and at least one in each zone.
    AllZones,
}

/// The options of a `multi-primary` keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MultiPrimary {
    /// What becomes of values that were written at the same time.
    pub conflict: Conflict,
    /// On how many nodes it is.
    pub replicas: Replicas,
    /// What counters may come to.
    pub counters: Counters,
}

/// Of how many replicas a request of a `leaderless` keyspace wants to know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Level {
    /// Of so many.
    Count(u32),
    /// Of more than half.
    Quorum,
    /// Of all.
    All,
    /// Of more than half of those in the zone of the replica that takes the request.
    LocalQuorum,
}

impl Level {
    /// The one that is spelled so: a number, `ONE`, `QUORUM`, `ALL` or `LOCAL-QUORUM`, in any case.
    pub fn parse(word: &[u8]) -> Option<Level> {
        let word = std::str::from_utf8(word).ok()?.to_ascii_lowercase();
        match word.as_str() {
            "one" => Some(Level::Count(1)),
            "quorum" => Some(Level::Quorum),
            "all" => Some(Level::All),
            "local-quorum" => Some(Level::LocalQuorum),
            number => number.parse().ok().filter(|count| *count > 0).map(Level::Count),
        }
    }

    /// As it is spelled.
    pub fn name(self) -> String {
        match self {
            Level::Count(count) => count.to_string(),
            Level::Quorum => "QUORUM".into(),
            Level::All => "ALL".into(),
            Level::LocalQuorum => "LOCAL-QUORUM".into(),
        }
    }

    /// How many that are of so many replicas; of those in a zone, for [`Level::LocalQuorum`].
    pub fn of(self, replicas: usize) -> usize {
        match self {
            Level::Count(count) => count as usize,
            Level::Quorum | Level::LocalQuorum => replicas / 2 + 1,
            Level::All => replicas,
        }
    }

    /// As a number, for [`Level::of_rank`].
    pub(crate) fn rank(self) -> u32 {
        match self {
            Level::Count(count) => count,
            Level::Quorum => u32::MAX,
            Level::All => u32::MAX - 1,
            Level::LocalQuorum => u32::MAX - 2,
        }
    }

    /// The one of that [rank](Level::rank).
    pub(crate) fn of_rank(rank: u32) -> Level {
        match u32::MAX - rank {
            0 => Level::Quorum,
            1 => Level::All,
            2 => Level::LocalQuorum,
            _ => Level::Count(rank),
        }
    }
}

/// What a client asks for in the place of what its `leaderless` keyspace says (`CLIENT QUORUM`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quorum {
    /// So many replicas are asked by a read, and before a write.
    pub read: Option<Level>,
    /// So many hold a write durably before it is acknowledged.
    pub write: Option<Level>,
}

/// The options of a `leaderless` keyspace (DeCandia et al., Dynamo, SOSP 2007, section 4.5).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leaderless {
    /// N: on so many nodes each of its groups is; 0: as many as the cluster's replication factor.
    pub replicas: u32,
    /// R: so many replicas are asked by a read, and before a write.
    pub read: Level,
    /// W: so many hold a write durably before it is acknowledged.
    pub write: Level,
    /// What becomes of values that were written at the same time.
    pub conflict: Conflict,
    /// Nodes that hold no replica count while they stand in for those that cannot be reached.
    #[serde(default)]
    pub sloppy: bool,
}

impl Leaderless {
    /// N, where each partition has so many copies.
    pub fn copies(&self, replication_factor: u32) -> usize {
        if self.replicas == 0 { replication_factor as usize } else { self.replicas as usize }
    }

    /// Does every read ask one replica at least that holds what was acknowledged last? `None`: that depends on the zones.
    pub fn is_strict(&self, copies: usize) -> Option<bool> {
        let is_local = |level: Level| level == Level::LocalQuorum;
        match is_local(self.read) || is_local(self.write) {
            true => None,
            false => Some(self.read.of(copies) + self.write.of(copies) > copies),
        }
    }
}

/// Among R and W of before: nodes stood in for replicas (`SLOPPY yes`), so that only one of these may hold what was acknowledged. Nobody asks fewer for that.
const WITH_STAND_INS: (Level, Level) = (Level::Count(0), Level::Count(1));

/// A replica of a `multi-primary` or `leaderless` keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seat {
    /// The number by which its writes are named; 0: none yet.
    pub origin: u64,
    /// The number that was drawn by the replica to which the origin was given.
    pub claim: u64,
    /// It is to go.
    pub leaving: bool,
    /// Others do not wait for it: it was silent for so long that what they kept for it is as much as all there is.
    pub away: bool,
    /// It holds what the others held when it came. In a `leaderless` keyspace its answers count from then on.
    pub joined: bool,
    /// Another origin had this seat before, and may have acknowledged what is lost with it.
    pub again: bool,
}

impl Seat {
    /// Has it caught up, and not fallen so far behind since that it needs a whole state?
    pub fn is_complete(&self) -> bool {
        self.joined && !self.away
    }
}

/// The replicas of a `multi-primary` keyspace, or those of a `leaderless` one that hold a range of slots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Primaries {
    /// Rises with every change.
    pub version: u64,
    /// By node.
    pub seats: BTreeMap<NodeId, Seat>,
    /// So many origins were given out so far: none is ever given twice.
    pub origins: u64,
    /// Counters never fall below zero.
    pub bounded: bool,
    /// The first slot that it holds, and the last.
    pub slots: (u16, u16),
    /// How many are asked. `None`: none, the keyspace is `multi-primary`.
    pub leaderless: Option<Leaderless>,
    /// There are to be so many replicas.
    pub copies: u32,
    /// The version in which that was raised, or quorums were changed, as long as not all replicas are known to go by it; 0: they do.
    pub raised: u64,
    /// R and W of before, as long as that is so. Records of before this was there end without it.
    pub former: Vec<(Level, Level)>,
    /// So many copies there were to be before that was raised, as long as not all replicas are known to go by the present number; 0: they do.
    pub lower: u32,
}

impl Primaries {
    /// The first ones.
    pub fn founding(nodes: &[NodeId], counters: Counters) -> Primaries {
        let bounded = counters == Counters::Bounded;
        Primaries { bounded, ..Primaries::of(nodes, (0, consort_data::slot::SLOTS - 1), None) }
    }

    /// The first ones of a group of a `leaderless` keyspace.
    pub fn founding_peers(nodes: &[NodeId], slots: (u16, u16), options: Leaderless) -> Primaries {
        Primaries::of(nodes, slots, Some(options))
    }

    fn of(nodes: &[NodeId], slots: (u16, u16), leaderless: Option<Leaderless>) -> Primaries {
        let seats = nodes.iter().map(|&node| (node, Seat::default())).collect();
        let copies = nodes.len() as u32;
        Primaries {
            version: 1,
            seats,
            origins: 0,
            bounded: false,
            slots,
            leaderless,
            copies,
            raised: 0,
            former: Vec::new(),
            lower: 0,
        }
    }

    /// Other options hold for a `leaderless` keyspace. Until all replicas are known to go by them, and to have what was acknowledged before, who goes by
    /// them asks as many as either say: so those who go by the former ones miss nothing of theirs, nor they of those'.
    pub(crate) fn alter(&mut self, options: Leaderless) {
        self.version += 1;
        let (had, quorums) = (self.leaderless, |of: Leaderless| (of.read, of.write));
        let others = had.map(quorums).filter(|had| *had != quorums(options));
        let stood_in = had.is_some_and(|had| had.sloppy && !options.sloppy).then_some(WITH_STAND_INS);
        for former in others.into_iter().chain(stood_in) {
            self.raised = self.version;
            if !self.former.contains(&former) {
                self.former.push(former);
            }
        }
        self.leaderless = Some(options);
    }

    /// May nodes still hold what was acknowledged while they stood in for replicas, though nobody stands in any more?
    pub fn awaits_hints(&self) -> bool {
        self.former.contains(&WITH_STAND_INS) && self.leaderless.is_some_and(|options| !options.sloppy)
    }

    /// All replicas are known to go by this version, and to have what was acknowledged before.
    pub(crate) fn settle(&mut self) {
        self.raised = 0;
        self.former.clear();
        self.lower = 0;
    }

    /// The options of a `leaderless` keyspace as they are to be kept now: with R and W no less than those that somebody may still go by. What is said
    /// by zone promises nothing to anybody else, and holds at once.
    pub fn in_force(&self) -> Option<Leaderless> {
        let options = self.leaderless?;
        let copies = self.copies as usize;
        let more = |one: Level, other: Level| match (one, other) {
            (Level::LocalQuorum, _) | (_, Level::LocalQuorum) => one,
            _ if other.of(copies) > one.of(copies) => other,
            _ => one,
        };
        let mut read = self.former.iter().fold(options.read, |read, former| more(read, former.0));
        let mut write = self.former.iter().fold(options.write, |write, former| more(write, former.1));
        if self.lower > 0 && options.is_strict(copies) == Some(true) {
            // Who goes by fewer copies still has a write held by fewer, and asks fewer: of all that there are as many are asked, and hold a write, as
            // meet those (of five three, where all of three hold a write and one is asked).
            let lower = self.lower as usize;
            let least = |levels: &mut dyn Iterator<Item = Level>| {
                levels.map(|level| level.of(lower).max(1)).min().unwrap_or(lower)
            };
            let held_by = least(&mut self.former.iter().map(|(_, write)| *write).chain([options.write]));
            let asked = least(&mut self.former.iter().map(|(read, _)| *read).chain([options.read]));
            // What there is beside the copies is added by `needed`.
            let meets = |level: Level, others: usize| {
                Level::Count(level.of(copies).max((copies + 1).saturating_sub(others)) as u32)
            };
            (read, write) = (meets(read, held_by), meets(write, asked));
        }
        Some(Leaderless { read, write, ..options })
    }

    /// By so many, at the least, what was acknowledged is held; `None`: by some of a zone.
    pub(crate) fn least_held_by(&self) -> Option<Level> {
        let options = self.leaderless?;
        let all = self.former.iter().map(|(_, write)| *write).chain([options.write]);
        let all: Vec<Level> = all.collect();
        let copies = self.copies as usize;
        let least = all.iter().copied().min_by_key(|level| level.of(copies));
        least.filter(|_| !all.contains(&Level::LocalQuorum))
    }

    /// Who asks so many has what was acknowledged, as the keyspace acknowledges.
    pub(crate) fn all_acknowledged(&self) -> Level {
        match self.least_held_by() {
            None => Level::All,
            Some(write) => {
                let held_by = write.of(if self.lower > 0 { self.lower } else { self.copies } as usize);
                Level::Count((self.copies + 1).saturating_sub(held_by as u32).max(1))
            }
        }
    }

    /// How many replicas that level means now. While there are more than there are to be, so many more: any read asks one that holds a write, though they
    /// may be of this time and the time before, or of this one and the next.
    pub fn needed(&self, level: Level) -> usize {
        let copies = self.copies as usize;
        level.of(copies) + self.counted().count().saturating_sub(copies)
    }

    /// Those who count where a request of a `leaderless` keyspace asks others.
    pub fn counted(&self) -> impl Iterator<Item = NodeId> {
        self.counted_origins().map(|(node, _)| node)
    }

    /// With their origins: a node that comes again is another replica.
    pub fn counted_origins(&self) -> impl Iterator<Item = (NodeId, u64)> {
        self.members().filter(|(node, _)| self.seats.get(node).is_some_and(|seat| seat.joined))
    }

    /// From how many of those that count a replica that comes to this node has to have what they hold: then it has what was acknowledged. Any
    /// write is held by W of those that counted, of whom some may be gone.
    pub fn needed_to_join(&self, node: NodeId) -> usize {
        let counted = self.counted().filter(|other| *other != node).count();
        let Some(options) = self.leaderless.filter(|of| of.is_strict(self.copies as usize) != Some(false))
        else {
            return 1;
        };
        let again = self.seats.get(&node).is_some_and(|seat| seat.again);
        // One that goes by fewer copies may acknowledge with one less.
        let write = self.least_held_by().unwrap_or(options.write);
        let held_by = match self.lower {
            0 => self.needed(write),
            lower => write.of(lower as usize),
        };
        let before = (counted + usize::from(again)).max(self.copies as usize);
        (before + 1).saturating_sub(held_by).clamp(1, counted.max(1))
    }

    /// How many of those that stay have to hold what a replica holds that goes: then any read asks one of them, and as many of them hold it as hold a
    /// write. Those that are away count: they are asked again when they are back. `None`: there is nobody, or it is no `leaderless` keyspace.
    pub(crate) fn needed_to_go(&self, node: NodeId) -> Option<usize> {
        let options = self.in_force()?;
        let stays = self.staying(node).count();
        if [options.read, options.write].contains(&Level::LocalQuorum) {
            // Any one of a zone may be asked.
            return (stays > 0).then_some(stays);
        }
        let (asked, held_by) = (options.read.of(stays), options.write.of(stays));
        (stays > 0).then(|| (stays + 1).saturating_sub(asked).max(held_by).clamp(1, stays))
    }

    /// Those that count and stay when that one goes.
    pub(crate) fn staying(&self, node: NodeId) -> impl Iterator<Item = NodeId> {
        self.counted()
            .filter(move |other| *other != node && self.seats.get(other).is_some_and(|seat| !seat.leaving))
    }

    /// The replica there has caught up.
    pub(crate) fn join(&mut self, node: NodeId) {
        if let Some(seat) = self.seats.get_mut(&node).filter(|seat| seat.origin != 0 && !seat.leaving) {
            seat.joined = true;
        }
    }

    /// How many joined replicas of a `leaderless` group must remain when one is discarded: enough to include
    /// a holder of every acknowledged write, or all the others if one replica alone may acknowledge.
    pub(crate) fn needed_without_one(&self) -> usize {
        let copies = self.copies as usize;
        self.all_acknowledged().of(copies).min(copies.saturating_sub(1)).max(1)
    }

    /// Lets no replica leave until all the `wanted` ones are complete.
    pub(crate) fn await_complete(&mut self, wanted: &[NodeId]) {
        if !wanted.iter().all(|node| self.seats.get(node).is_some_and(Seat::is_complete)) {
            self.seats.values_mut().for_each(|seat| seat.leaving = false);
        }
    }

    /// There are to be so many replicas: as soon as there are, or are no more. One that has not heard of it goes by the number of before, and what
    /// it acknowledges is read by enough all the same, since one comes or goes at a time, and who goes has given others what it held. But not with two
    /// more: two of three are none of the three of five that a read asks. So all have to know of one more, and to have what was acknowledged
    /// before, for another one.
    pub(crate) fn resize(&mut self, copies: u32) {
        let counted = self.counted().count() as u32;
        if copies < self.copies {
            self.copies = self.copies.min(copies.max(counted));
        } else if copies.min(counted) > self.copies && self.raised == 0 {
            self.lower = self.copies;
            self.copies += 1;
            self.raised = self.version + 1;
        }
    }

    /// The nodes that take part, with their origins.
    pub fn members(&self) -> impl Iterator<Item = (NodeId, u64)> {
        self.seats.iter().filter(|(_, seat)| seat.origin != 0).map(|(&node, seat)| (node, seat.origin))
    }

    /// Nobody waits for the replica there from now on; unless too few would be left.
    pub(crate) fn eject(&mut self, node: NodeId) {
        let others =
            self.seats.iter().filter(|(other, seat)| **other != node && !seat.away && seat.origin != 0);
        if 2 * others.count() > self.seats.len()
            && let Some(seat) = self.seats.get_mut(&node)
        {
            seat.away = true;
        }
    }

    /// The replica there can be waited for again.
    pub(crate) fn take_back(&mut self, node: NodeId) {
        if let Some(seat) = self.seats.get_mut(&node) {
            seat.away = false;
        }
    }

    /// A replica that has nothing has drawn this number.
    pub(crate) fn claim(&mut self, node: NodeId, claim: u64) {
        if let Some(seat) = self.seats.get_mut(&node).filter(|seat| seat.claim != claim) {
            self.origins += 1;
            let (leaving, again) = (seat.leaving, seat.again || seat.origin != 0);
            *seat = Seat { origin: self.origins, claim, leaving, again, ..Seat::default() };
        }
    }

    /// These nodes are to hold the keyspace. The others go as soon as one of these has a seat and an origin.
    pub(crate) fn follow(&mut self, wanted: &[NodeId]) {
        for &node in wanted {
            self.seats.entry(node).or_default().leaving = false;
        }
        // Where answers are counted all who are to stay have to be there: whoever goes takes its own with it.
        let is_leaderless = self.leaderless.is_some();
        let takes_part = |node: &NodeId| match is_leaderless {
            true => self.counted().any(|other| other == *node),
            false => self.members().any(|(other, _)| other == *node),
        };
        let others_take_part = match is_leaderless {
            true => !wanted.is_empty() && wanted.iter().all(takes_part),
            false => wanted.iter().any(takes_part),
        };
        self.seats.retain(|node, seat| {
            let stays = wanted.contains(node);
            seat.leaving = !stays && others_take_part;
            // Who has no origin has written nothing.
            stays || seat.origin != 0
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_is_given_once() {
        let (one, other) = (NodeId(7), NodeId(9));
        let mut primaries = Primaries::founding(&[one, other], Counters::Sum);
        primaries.claim(one, 100);
        primaries.claim(other, 200);
        assert_eq!(primaries.members().collect::<Vec<_>>(), [(one, 1), (other, 2)]);
        primaries.claim(one, 100);
        assert_eq!(primaries.seats[&one].origin, 1, "it asked twice");
        primaries.claim(one, 101);
        assert_eq!(primaries.seats[&one].origin, 3, "its disk was lost");
        primaries.claim(NodeId(8), 300);
        assert_eq!(primaries.seats.len(), 2, "who has no seat gets no origin");
    }

    #[test]
    fn more_than_half_are_waited_for() {
        let nodes = [NodeId(1), NodeId(2), NodeId(3), NodeId(4), NodeId(5)];
        let mut primaries = Primaries::founding(&nodes, Counters::Sum);
        primaries.eject(nodes[0]);
        assert!(!primaries.seats[&nodes[0]].away, "nobody else takes part yet");
        nodes.iter().for_each(|node| primaries.claim(*node, node.0));
        nodes.iter().for_each(|node| primaries.eject(*node));
        let away = |primaries: &Primaries| primaries.seats.values().filter(|seat| seat.away).count();
        assert_eq!(away(&primaries), 2);
        primaries.take_back(nodes[0]);
        assert_eq!(away(&primaries), 1);
        primaries.claim(nodes[1], 77);
        assert_eq!(away(&primaries), 0, "one that begins anew is none that comes back");
    }

    #[test]
    fn a_replica_goes_when_another_has_taken_its_place() {
        let (one, other, next) = (NodeId(7), NodeId(9), NodeId(11));
        let mut primaries = Primaries::founding(&[one], Counters::Sum);
        primaries.claim(one, 100);
        primaries.follow(&[other]);
        assert!(!primaries.seats[&one].leaving, "nobody else takes part yet");
        primaries.claim(other, 200);
        primaries.follow(&[other]);
        assert!(primaries.seats[&one].leaving);
        primaries.follow(&[other, next]);
        primaries.follow(&[one, other]);
        assert!(!primaries.seats[&one].leaving, "it is wanted again");
        assert!(!primaries.seats.contains_key(&next), "it never had an origin");
    }

    const QUORUMS: Leaderless = Leaderless {
        replicas: 3,
        read: Level::Quorum,
        write: Level::Quorum,
        conflict: Conflict::Lww,
        sloppy: false,
    };

    /// Three that count.
    fn peers() -> ([NodeId; 4], Primaries) {
        let nodes = [NodeId(1), NodeId(2), NodeId(3), NodeId(4)];
        let mut primaries = Primaries::founding_peers(&nodes[..3], (0, 99), QUORUMS);
        nodes[..3].iter().for_each(|node| primaries.claim(*node, node.0));
        nodes[..3].iter().for_each(|node| primaries.join(*node));
        (nodes, primaries)
    }

    /// Whoever goes by the former ones, and whoever goes by these, ask one another's.
    #[test]
    fn other_quorums_hold_once_all_know_them_and_have_what_was_acknowledged_before() {
        let (_, mut primaries) = peers();
        let levels = |primaries: &Primaries| {
            let options = primaries.in_force().expect("it is leaderless");
            [options.read, options.write].map(|level| primaries.needed(level))
        };
        let write_all = Leaderless { read: Level::Count(1), write: Level::All, ..QUORUMS };
        let read_all = Leaderless { read: Level::All, write: Level::Count(1), ..QUORUMS };
        let version = primaries.version;
        primaries.alter(write_all);
        assert_eq!((levels(&primaries), primaries.raised), ([2, 3], version + 1));
        assert_eq!(
            primaries.needed(primaries.all_acknowledged()),
            2,
            "two hold what was acknowledged before"
        );
        primaries.alter(read_all);
        assert_eq!(
            (levels(&primaries), primaries.former.len()),
            ([3, 3], 2),
            "a replica may go by any of them"
        );
        assert_eq!(primaries.needed(primaries.all_acknowledged()), 3);
        primaries.alter(read_all);
        assert_eq!(primaries.former.len(), 2, "nothing is other than it was");
        primaries.settle();
        assert_eq!((levels(&primaries), primaries.raised), ([3, 1], 0));
        let by_zone = Leaderless { read: Level::LocalQuorum, write: Level::LocalQuorum, ..QUORUMS };
        primaries.alter(by_zone);
        assert_eq!(primaries.in_force(), Some(by_zone), "it promises nothing that had to be kept");
        assert_eq!(primaries.all_acknowledged(), Level::All);
    }

    /// One replica alone may hold what was acknowledged, and nodes that stood in for the others.
    #[test]
    fn who_stood_in_for_replicas_is_waited_for_when_nobody_does_any_more() {
        let (_, mut primaries) = peers();
        let sloppy = Leaderless { sloppy: true, ..QUORUMS };
        primaries.alter(sloppy);
        assert!(!primaries.awaits_hints() && primaries.raised == 0, "less is promised, at once");
        primaries.alter(QUORUMS);
        assert!(primaries.awaits_hints() && primaries.raised == primaries.version);
        assert_eq!(primaries.in_force(), Some(QUORUMS), "and no more are asked than a quorum");
        assert_eq!(primaries.needed(primaries.all_acknowledged()), 3, "but where all is to be there");
        primaries.alter(sloppy);
        assert!(!primaries.awaits_hints());
        primaries.alter(QUORUMS);
        primaries.settle();
        assert!(!primaries.awaits_hints() && primaries.former.is_empty());
    }

    /// Two of five go, and two of those that stay are away (seed 71325 of `--focus leaderless`): what one alone of those holds may be missed by the rest.
    #[test]
    fn who_goes_waits_until_enough_of_those_that_stay_hold_what_it_has() {
        let nodes = [1, 2, 3, 4, 5].map(NodeId);
        let go = |read, write| {
            let mut primaries =
                Primaries::founding_peers(&nodes, (0, 99), Leaderless { read, write, ..QUORUMS });
            nodes.iter().for_each(|node| primaries.claim(*node, node.0));
            nodes.iter().for_each(|node| primaries.join(*node));
            primaries.follow(&nodes[2..]);
            primaries.resize(3);
            primaries.eject(nodes[3]);
            assert!(primaries.seats[&nodes[3]].away);
            assert_eq!(primaries.staying(nodes[0]).collect::<Vec<_>>(), nodes[2..]);
            primaries.needed_to_go(nodes[0])
        };
        assert_eq!(go(Level::Quorum, Level::Quorum), Some(2));
        assert_eq!(go(Level::Count(1), Level::All), Some(3));
        assert_eq!(go(Level::All, Level::Count(1)), Some(1));
        assert_eq!(go(Level::LocalQuorum, Level::Quorum), Some(3), "a read may ask any one of a zone");
        assert_eq!(Primaries::founding(&nodes, Counters::Sum).needed_to_go(nodes[0]), None);
    }

    /// One replica goes by three copies, and has not heard of the two that count since (seed 70401 of `--focus leaderless`).
    #[test]
    fn who_goes_by_fewer_copies_is_met_whatever_the_levels() {
        let nodes = [1, 2, 3, 4, 5].map(NodeId);
        for (read, write) in
            [(Level::Count(1), Level::All), (Level::All, Level::Count(1)), (Level::Quorum, Level::Quorum)]
        {
            let (_, mut primaries) = peers();
            primaries.leaderless = Some(Leaderless { read, write, ..QUORUMS });
            primaries.follow(&nodes);
            primaries.claim(nodes[3], 44);
            primaries.join(nodes[3]);
            primaries.resize(5);
            primaries.version += 1;
            primaries.claim(nodes[4], 55);
            let joins_from = primaries.needed_to_join(nodes[4]);
            assert!(
                joins_from + write.of(3) > 4,
                "{read:?} {write:?}: it has what three copies acknowledged"
            );
            primaries.join(nodes[4]);
            assert_eq!((primaries.copies, primaries.lower, primaries.counted().count()), (4, 3, 5));
            let options = primaries.in_force().expect("it is leaderless");
            let [asked, held_by] = [options.read, options.write].map(|level| primaries.needed(level));
            assert!(
                asked + write.of(3) > 5 && held_by + read.of(3) > 5,
                "{read:?} {write:?}: {asked} {held_by}"
            );
            assert!(
                asked + held_by > 5 && asked <= 5 && held_by <= 5,
                "{read:?} {write:?}: {asked} {held_by}"
            );
            assert!(primaries.needed(primaries.all_acknowledged()) + write.of(3) > 5);
            primaries.settle();
            let options = primaries.in_force().expect("it is leaderless");
            assert_eq!([options.read, options.write], [read, write]);
        }
    }

    #[test]
    fn any_two_quorums_meet_while_one_takes_the_place_of_another() {
        let (nodes, mut primaries) = peers();
        let needed = |primaries: &Primaries| {
            [Level::Count(1), Level::Quorum, Level::All].map(|level| primaries.needed(level))
        };
        assert_eq!(needed(&primaries), [1, 2, 3]);
        let wanted = [nodes[0], nodes[1], nodes[3]];
        primaries.follow(&wanted);
        primaries.claim(nodes[3], 44);
        primaries.follow(&wanted);
        assert_eq!(needed(&primaries), [1, 2, 3], "who has not caught up does not count");
        assert!(!primaries.seats[&nodes[2]].leaving, "nor does anybody go for it");
        primaries.join(nodes[3]);
        primaries.follow(&wanted);
        primaries.resize(3);
        assert!(primaries.seats[&nodes[2]].leaving);
        assert_eq!(needed(&primaries), [2, 3, 4], "of four any two of these meet, and those of three");
        primaries.seats.remove(&nodes[2]);
        assert_eq!(needed(&primaries), [1, 2, 3]);
        // Whoever lost its disk counts again when it has caught up.
        primaries.claim(nodes[0], 55);
        assert_eq!(primaries.counted().count(), 2);
        assert_eq!(needed(&primaries), [1, 2, 3]);
    }

    #[test]
    fn there_are_more_when_they_count_and_fewer_when_they_are_gone() {
        let (nodes, mut primaries) = peers();
        primaries.resize(4);
        assert_eq!(primaries.copies, 3, "there are only three");
        primaries.follow(&nodes);
        primaries.claim(nodes[3], 4);
        primaries.join(nodes[3]);
        assert_eq!(primaries.needed(Level::Quorum), 3);
        primaries.resize(4);
        assert_eq!((primaries.copies, primaries.needed(Level::Quorum)), (4, 3));
        assert_eq!(primaries.raised, primaries.version + 1);
        let fifth = NodeId(5);
        primaries.follow(&[&nodes[..], &[fifth]].concat());
        primaries.claim(fifth, 5);
        assert_eq!(primaries.needed_to_join(fifth), 3, "one that goes by three may acknowledge with two");
        primaries.join(fifth);
        primaries.resize(5);
        assert_eq!((primaries.copies, primaries.needed(Level::Quorum)), (4, 4), "some may go by three still");
        primaries.raised = 0;
        primaries.resize(5);
        assert_eq!((primaries.copies, primaries.needed(Level::Quorum)), (5, 3));
        primaries.raised = 0;
        primaries.seats.remove(&fifth);
        primaries.resize(4);
        assert_eq!((primaries.copies, primaries.raised), (4, 0));
        primaries.resize(3);
        assert_eq!(primaries.copies, 4, "there are still four");
        primaries.seats.remove(&nodes[0]);
        assert_eq!(primaries.needed(Level::Quorum), 3);
        primaries.resize(3);
        assert_eq!((primaries.copies, primaries.needed(Level::Quorum)), (3, 2));
        primaries.seats.remove(&nodes[1]);
        primaries.resize(3);
        assert_eq!(primaries.copies, 3, "one is lost, and there are to be three");
    }

    #[test]
    fn who_comes_has_what_was_acknowledged() {
        let (nodes, mut primaries) = peers();
        let needed = |primaries: &Primaries, node: usize| primaries.needed_to_join(nodes[node]);
        primaries.follow(&[nodes[0], nodes[1], nodes[3]]);
        primaries.claim(nodes[3], 44);
        assert_eq!(needed(&primaries, 3), 2, "of three of which two hold a write: one of them may be dead");
        primaries.seats.remove(&nodes[2]);
        assert_eq!(needed(&primaries, 3), 2, "one is gone, with what it held");
        primaries.join(nodes[3]);
        primaries.claim(nodes[0], 55);
        assert_eq!(needed(&primaries, 0), 2, "what was held here is lost");
        primaries.seats.remove(&nodes[1]);
        assert_eq!(needed(&primaries, 0), 1, "there is only one");
        let (_, mut eventual) = peers();
        eventual.leaderless = Some(Leaderless { read: Level::Count(1), ..QUORUMS });
        eventual.claim(nodes[0], 55);
        assert_eq!(eventual.needed_to_join(nodes[0]), 1, "no more is promised");
    }

    #[test]
    fn levels_are_spelled_and_counted() {
        for (word, level, of_three) in [
            ("2", Level::Count(2), 2),
            ("one", Level::Count(1), 1),
            ("Quorum", Level::Quorum, 2),
            ("ALL", Level::All, 3),
            ("local-quorum", Level::LocalQuorum, 2),
        ] {
            assert_eq!(Level::parse(word.as_bytes()), Some(level));
            assert_eq!(Level::parse(level.name().as_bytes()), Some(level));
            assert_eq!(Level::of_rank(level.rank()), level);
            assert_eq!(level.of(3), of_three);
        }
        for word in ["0", "-1", "", "two", "4294967296"] {
            assert_eq!(Level::parse(word.as_bytes()), None, "{word}");
        }
        let strict = |read, write| Leaderless { read, write, ..QUORUMS }.is_strict(3);
        assert_eq!(strict(Level::Quorum, Level::Quorum), Some(true));
        assert_eq!(strict(Level::Count(1), Level::Quorum), Some(false));
        assert_eq!(strict(Level::Count(1), Level::All), Some(true));
        assert_eq!(strict(Level::LocalQuorum, Level::All), None);
    }
}
