//! One replica of a `multi-primary` or `leaderless` keyspace: takes requests of clients, and stands between [`Causal`] and the shard.
//!
//! It serves once it has a seat with an origin ([`crate::primaries`]), has noted durably that the origin is its own, and holds something: what
//! it had before, or what another replica has. A request is served at once, from what is here ([`serve`]); its answer goes out when all that it
//! comes from is durable here. In a `multi-primary` keyspace no other replica is asked, so it does not matter who can be reached; in a `leaderless` one as
//! many as the keyspace or the client says ([`quorum`]).
//!
//! [`snapshot`] makes states durable and lets the log before them go.
//!
//! Invariant: as in `ordered::replica`, a request leaves in exactly one way.

mod complete;
mod escrow;
mod expiry;
pub mod leaderless;
mod serve;
mod snapshot;

use std::collections::BTreeMap;
use std::time::Duration;

use consort_core::{Entry, EntryKind, NodeId, Now, PartitionId, PersistToken, Role, Time, Write};
use consort_data::crdt::MergedTable;
use consort_raft::group::{Ask, Wish};
use consort_raft::{Lag, Membership};

use self::complete::Completion;
use self::escrow::Short;
use self::expiry::Ended;
use self::leaderless::quorum::Rounds;
use self::leaderless::sloppy::Sloppy;
use self::serve::Answers;
use self::snapshot::Snapshots;
use crate::causal;
use crate::causal::hlc::WallOfMost;
use crate::causal::{Causal, Message};
use crate::contract::event::Event;
use crate::contract::outbox::Outbox;
use crate::contract::wire;
use crate::model::placement::Placement;
use crate::model::replica_set::{Primaries, Seat};
use crate::shard::{Content, MergedStatus, Options, PartitionStatus, Recovered};

/// How often the catalogue is asked again.
const ASK_INTERVAL: Duration = Duration::from_millis(500);
/// A replica that was not heard for so long is not waited for if much is kept for it.
const SILENT: Duration = Duration::from_secs(2);
/// So many times `snapshot_log_bytes` are kept for it anyway: to take that is faster than to take a state.
const KEPT_FOR_SILENT: u64 = 4;
/// To so many counters rights are handed over with one write.
const HANDED_OVER_AT_ONCE: usize = 512;
/// The token of a state record.
const STATE_TOKEN: PersistToken = PersistToken(u64::MAX);
/// The same, of one that says what is known.
const KNOWN_TOKEN: PersistToken = PersistToken(u64::MAX - 1);
/// The version of state records; no other strategy's begin with it.
const STATE_VERSION: u8 = 0xc2;
/// All entries are of this term: nobody is elected.
const TERM: u64 = 1;

/// See the module.
#[derive(Debug)]
pub(crate) struct Replica {
    partition: PartitionId,
    options: Options,
    primaries: Primaries,
    /// The number that is drawn for a claim.
    claim: u64,
    /// The origin that is durably this replica's.
    origin: Option<u64>,
    /// The one that is being made so.
    noting: Option<u64>,
    /// The version of the catalogue's record in which one of the two was given to it, 0: none was.
    seated_in: u64,
    /// It goes durably by this version of the catalogue's record, or a later one: with an older one, as a node reads it that has just started, it
    /// does nothing that others rely on.
    known: u64,
    /// The version that is being made so.
    noting_known: u64,
    /// The version since which the members are these.
    members_since: u64,
    asked_at: Option<Time>,
    /// What storage found, until it is begun with.
    found: Option<Recovered>,
    causal: Option<Causal>,
    /// It holds what another one had, or had something itself.
    is_filled: bool,
    completion: Completion,
    /// The node is stopping, and other replicas take the requests.
    stopping: bool,
    answers: Answers,
    rounds: Rounds,
    ended: Ended,
    sloppy: Sloppy,
    /// Of the members of the cluster.
    zones: BTreeMap<NodeId, u16>,
    short: Short,
    snapshots: Snapshots,
    writes: Vec<Write>,
    /// What commands took for the time last.
    last_clock_ms: u64,
    /// What the wall clocks of most nodes show.
    wall_of_most: WallOfMost,
    /// When this node's own clock will do if nothing is known of others.
    own_clock_at: Time,
    /// Whether the time is known. A wrong clock would expire keys and decide conflicts.
    knows_time: bool,
    seed: u64,
    disk_full: bool,
    events: u64,
}

impl Replica {
    /// A replica as it starts, from what storage found. It goes by this node's own clock from then on, or once it has heard of [others](Replica::set_wall_of_most).
    pub fn new(options: Options, recovered: Recovered, primaries: &Primaries, own_clock_at: Time) -> Replica {
        let partition = recovered.partition;
        let seed = options.seed ^ options.incarnation.rotate_left(17) ^ u64::from(partition.0);
        let number = |bytes: &[u8]| bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte));
        let noted = recovered.state.as_ref().map(|state| match &state[..] {
            [STATE_VERSION, rest @ ..] if rest.len() == 16 => (number(&rest[..8]), number(&rest[8..])),
            _ => panic!("the state record of group {:08x} was written by another version", partition.0),
        });
        Replica {
            partition,
            claim: consort_core::Random::new(seed).draw() | 1,
            snapshots: Snapshots::after(recovered.newest_snapshot),
            options,
            primaries: primaries.clone(),
            origin: noted.map(|(origin, _)| origin),
            noting: None,
            seated_in: noted.map_or(0, |(_, version)| version),
            known: noted.map_or(0, |(_, version)| version),
            noting_known: 0,
            members_since: primaries.version,
            asked_at: None,
            found: Some(recovered),
            causal: None,
            is_filled: false,
            completion: Completion::default(),
            stopping: false,
            answers: Answers::default(),
            rounds: Rounds::default(),
            ended: Ended::default(),
            sloppy: Sloppy::default(),
            zones: BTreeMap::new(),
            short: Short::default(),
            writes: Vec::new(),
            last_clock_ms: 0,
            wall_of_most: WallOfMost::default(),
            own_clock_at,
            knows_time: false,
            seed,
            disk_full: false,
            events: 0,
        }
    }

    /// The catalogue says who takes part.
    pub fn set_primaries(&mut self, primaries: &Primaries, placement: &Placement) {
        let zones = &placement.zones;
        self.sloppy.set_active(&placement.active);
        self.completion.active.clone_from(&placement.active);
        if self.zones != *zones {
            self.zones.clone_from(zones);
        }
        if primaries.version <= self.primaries.version {
            return;
        }
        if !self.primaries.members().eq(primaries.members()) {
            self.members_since = primaries.version;
        }
        self.rounds.look_anew();
        if self
            .primaries
            .counted_origins()
            .any(|counted| !primaries.counted_origins().any(|one| one == counted))
        {
            self.rounds.ask_anew();
        }
        self.primaries = primaries.clone();
        self.asked_at = None;
        let members = self.other_members();
        if let Some(causal) = &mut self.causal {
            causal.set_members(&members);
            causal.set_away(|node| primaries.seats.get(&node).is_some_and(|seat| seat.away));
        }
    }

    /// This node may have a seat again, with another origin than what it has written by so far: that is no other replica.
    fn other_members(&self) -> Vec<(NodeId, u64)> {
        #[cfg(any(test, feature = "planted-bugs"))]
        if self.options.planted == Some(causal::Bug::CountsItself) {
            return self.primaries.members().collect();
        }
        self.primaries.members().filter(|(node, _)| *node != self.options.node).collect()
    }

    /// Does a record without a seat for this replica say that it has none any more? A node that has restarted may know only an old catalogue for
    /// a while, from a time when it had none yet.
    pub fn has_lost_its_seat(&self, primaries: &Primaries) -> bool {
        #[cfg(any(test, feature = "planted-bugs"))]
        if self.options.planted == Some(causal::Bug::OldCatalogueTaken) {
            return true;
        }
        primaries.version > self.seated_in
    }

    fn seat(&self) -> Option<Seat> {
        self.primaries.seats.get(&self.options.node).copied()
    }

    /// Does it take requests?
    pub fn is_serving(&self) -> bool {
        self.is_filled
            && !self.stopping
            && self.knows_time
            && self.causal.is_some()
            && self.seat().is_some_and(|seat| {
                let counts = seat.joined || self.primaries.leaderless.is_none();
                !seat.leaving && counts && Some(seat.origin) == self.origin
            })
            && self.primaries.version >= self.known
    }

    fn note(&mut self, origin: u64, version: u64, token: PersistToken, outbox: &mut Outbox) {
        let mut state = vec![STATE_VERSION];
        state.extend_from_slice(&origin.to_le_bytes());
        state.extend_from_slice(&version.to_le_bytes());
        let (partition, state) = (self.partition, state.into());
        self.writes.push(Write::State { partition, state });
        outbox.persist(self.partition, &mut self.writes, Some(token));
    }

    /// Does this replica go durably by that version? It will soon.
    fn note_known(&mut self, version: u64, outbox: &mut Outbox) -> bool {
        let Some(origin) = self.origin.filter(|_| self.known < version) else { return true };
        if self.noting_known <= self.known && self.noting.is_none() {
            self.noting_known = version;
            self.note(origin, version, KNOWN_TOKEN, outbox);
        }
        false
    }

    /// Gets an origin, begins with it, goes.
    fn take_seat(&mut self, now: Now, outbox: &mut Outbox) {
        let Some(seat) = self.seat() else { return };
        match self.origin {
            Some(origin) if origin == seat.origin => self.begin(origin, now),
            _ if seat.origin != 0 && seat.claim == self.claim => {
                if self.noting != Some(seat.origin) {
                    self.noting = Some(seat.origin);
                    self.seated_in = self.primaries.version;
                    self.note(seat.origin, self.seated_in, STATE_TOKEN, outbox);
                }
                return;
            }
            _ => return self.ask(Wish::Claim(self.claim), now, outbox),
        }
        // What is forgotten since all members hold it must not be forgotten after a start with fewer of them.
        let knows_all = self.note_known(self.members_since, outbox) && self.primaries.version >= self.known;
        if let Some(causal) = &mut self.causal {
            causal.set_knows_all_members(knows_all);
        }
        // Strict quorums have their own rule: any `needed_to_join` replicas hold every acknowledged write.
        let copies = self.primaries.copies as usize;
        let is_strict = self.primaries.leaderless.is_some_and(|of| of.is_strict(copies) == Some(true));
        let may_join = !seat.joined && !seat.leaving && (is_strict || self.holds_all_of_others(now));
        if may_join && self.primaries.leaderless.is_none() {
            self.ask(Wish::Join, now, outbox);
        }
        self.ask_about_absence(seat, now, outbox);
        self.tell_what_is_known(seat, now, outbox);
        let Some(causal) = &self.causal else { return };
        let seats = self.primaries.seats.len();
        self.is_filled |= match self.primaries.leaderless {
            None => !causal.is_blank() || causal.has_caught_up(seats),
            Some(_) => {
                let needed = self.primaries.needed_to_join(self.options.node);
                let counts = |node: NodeId| self.primaries.counted().any(|other| other == node);
                seat.joined || causal.has_caught_up_with(needed, counts, seats)
            }
        };
        #[cfg(any(test, feature = "planted-bugs"))]
        if self.options.planted == Some(causal::Bug::CountsBeforeCaughtUp) {
            self.is_filled = true;
        }
        if self.primaries.leaderless.is_some() && !seat.joined && !seat.leaving {
            if self.is_filled && may_join {
                self.ask(Wish::Join, now, outbox);
            }
            return;
        }
        let stays =
            |node: NodeId| self.primaries.seats.get(&node).is_some_and(|seat| !seat.leaving && !seat.away);
        let is_idle = self.answers.is_empty() && self.short.is_empty() && self.rounds.is_empty();
        #[cfg(any(test, feature = "planted-bugs"))]
        let at_once = self.options.planted == Some(causal::Bug::LeavesAtOnce);
        #[cfg(not(any(test, feature = "planted-bugs")))]
        let at_once = false;
        let me = self.options.node;
        // All that stay and are not away: a read that was asked before this one goes may be answered by the fewer that are there then. And so many of
        // all, since those that are away are asked again.
        let is_held = || {
            let counts = |node| self.primaries.staying(me).any(|other| other == node);
            let needed = match self.primaries.leaderless {
                Some(_) => self.primaries.needed_to_go(me),
                None => Some(0),
            };
            causal.is_held_by_others(stays)
                && needed.is_some_and(|needed| causal.copies_held(counts) >= needed)
        };
        if seat.leaving && is_idle && self.knows_time && (at_once || is_held()) {
            let heir = self.primaries.members().find(|(node, _)| stays(*node));
            let is_due = self.asked_at.is_none_or(|at| at + ASK_INTERVAL <= now.time);
            if let (true, Some((_, heir)), true, Some(causal)) =
                (self.primaries.bounded, heir, is_due, &mut self.causal)
                && causal.hand_over(heir, HANDED_OVER_AT_ONCE, now) > 0
            {
                // When they hold that, too.
                return;
            }
            if !self.note_known(self.primaries.version, outbox) {
                return;
            }
            if let Some(causal) = &mut self.causal {
                causal.set_going(true);
            }
            self.ask(Wish::Leave, now, outbox);
        } else if !seat.leaving
            && self.primaries.version >= self.known
            && let Some(causal) = &mut self.causal
        {
            causal.set_going(false);
        }
    }

    /// All replicas go by the number of copies that it was raised to.
    fn tell_what_is_known(&mut self, seat: Seat, now: Now, outbox: &mut Outbox) {
        let raised = self.primaries.raised;
        if raised == 0 || !self.note_known(raised, outbox) || !seat.joined {
            return;
        }
        let me = self.options.node;
        let others: Vec<NodeId> = self.primaries.counted().filter(|node| *node != me).collect();
        #[cfg(any(test, feature = "planted-bugs"))]
        let others = match self.options.planted {
            Some(causal::Bug::RaisedUnknown) => Vec::new(),
            _ => others,
        };
        if self.causal.as_mut().is_some_and(|causal| causal.is_known_to(&others, raised)) {
            self.ask(Wish::Known, now, outbox);
        }
    }

    /// Another replica is not to be waited for any more, or this one need not be, or can be again.
    fn ask_about_absence(&mut self, seat: Seat, now: Now, outbox: &mut Outbox) {
        let Some(causal) = &self.causal else { return };
        if self.disk_full {
            // It takes nothing, and is heard all the same: so it says itself that it may be left behind, if others keep too much for it.
            if !seat.away && !seat.leaving && causal.lacks_something() {
                self.ask(Wish::Eject(self.options.node), now, outbox);
            }
            return;
        }
        if seat.away && causal.is_level(now) {
            return self.ask(Wish::Return, now, outbox);
        }
        let most = (KEPT_FOR_SILENT * self.options.snapshot_log_bytes).max(causal.table().bytes());
        // Leaving replicas report no progress. Two of them would spend every request on excluding each
        // other, and neither would ask to leave.
        let both_leave =
            |node: &NodeId| seat.leaving && self.primaries.seats.get(node).is_some_and(|of| of.leaving);
        if let Some(node) =
            causal.is_kept_for(SILENT, most, now).filter(|node| !seat.away && !both_leave(node))
        {
            self.ask(Wish::Eject(node), now, outbox);
        }
    }

    fn ask(&mut self, wish: Wish, now: Now, outbox: &mut Outbox) {
        if self.asked_at.is_none_or(|at| at + ASK_INTERVAL <= now.time) {
            self.asked_at = Some(now.time);
            let (partition, version, from) = (self.partition, self.primaries.version, self.options.node);
            outbox.asks.push(Ask { partition, version, from, wish });
        }
    }

    fn begin(&mut self, origin: u64, now: Now) {
        if let Some(causal) = &mut self.causal {
            causal.set_origin(origin);
        }
        let Some(found) = self.found.take() else { return };
        let members = self.other_members();
        let state = found.snapshot.map(|(meta, content)| match content {
            Content::Merged(state) => (*state, meta),
            Content::Table(_) => panic!("group {:08x} has a snapshot of another strategy", self.partition.0),
        });
        let end = found.log_start + found.entries.count();
        let log: Vec<_> = found.entries.into_entries().map(|entry| (entry.index, entry.payload)).collect();
        // Else each start would put the next snapshot off, and the log grow for ever.
        self.snapshots.log_bytes = log.iter().map(|(_, payload)| payload.len() as u64).sum();
        let mut options = causal::Options { life: self.options.incarnation, ..causal::Options::new(origin) };
        #[cfg(any(test, feature = "planted-bugs"))]
        {
            options.planted = self.options.planted;
        }
        // What is small there is small here, so that a simulator sees all of it.
        options.recent_bytes = options.recent_bytes.min(self.options.snapshot_log_bytes as usize / 16);
        options.taken_bytes = options.taken_bytes.min(self.options.snapshot_log_bytes as usize / 2);
        if self.primaries.leaderless.is_some_and(|options| options.sloppy) {
            // What is folded a node that begins to stand in cannot take.
            options.recent_bytes *= 8;
            options.fold_for_silent_after = Duration::MAX;
        }
        options.slice_bytes = options.slice_bytes.min(self.options.snapshot_log_bytes as usize);
        let mut causal = Causal::new(options, &members, causal::Recovered { state, log }, now)
            .unwrap_or_else(|reason| panic!("group {:08x}: {reason}", self.partition.0));
        causal.set_wall_of_most(self.wall_of_most);
        causal.set_disk_full(self.disk_full);
        causal.set_knows(self.known);
        // It may have said that it is to go.
        causal.set_going(self.primaries.version < self.known);
        causal.set_away(|node| self.primaries.seats.get(&node).is_some_and(|seat| seat.away));
        if causal.last_index() > end {
            // The state is from after all that the log holds.
            self.writes.push(Write::Reset { partition: self.partition, index: causal.last_index() });
        }
        self.causal = Some(causal);
    }

    /// A message of another replica.
    pub fn receive(&mut self, from: NodeId, message: Message, now: Now) {
        // They are handed over with a write.
        let may_write = self.knows_time && !self.disk_full;
        if matches!(message, Message::Rights { .. }) && !(may_write && self.primaries.bounded) {
            return;
        }
        // What there is no room for is told again, since it is not said to be held here.
        if self.disk_full && matches!(message, Message::Mutations(_) | Message::Piece { .. }) {
            return;
        }
        // Who has not caught up yet does not know what it ought to hold.
        if matches!(message, Message::Ask { .. }) && !self.is_filled {
            return;
        }
        if let Some(causal) = &mut self.causal {
            causal.receive(from, message, now);
        }
    }

    /// The node of another replica has shown no sign of life for so long, or has started anew. Returns whether that is news here.
    pub fn suspect(&mut self, node: NodeId, silent_for: Duration, now: Now) -> bool {
        self.causal.as_mut().is_some_and(|causal| causal.suspect(node, silent_for, now))
    }

    /// What the token stands for is durable.
    pub fn persisted(&mut self, token: PersistToken) {
        if token == STATE_TOKEN {
            self.origin = self.noting.take().or(self.origin);
            self.known = self.known.max(self.seated_in);
        } else if token == KNOWN_TOKEN {
            self.known = self.known.max(self.noting_known);
            self.seated_in = self.seated_in.max(self.known);
            if let Some(causal) = &mut self.causal {
                causal.set_knows(self.known);
            }
        } else if let Some(causal) = &mut self.causal {
            causal.persisted(token.0);
        }
    }

    /// This is what the wall clocks of most nodes show.
    pub fn set_wall_of_most(&mut self, of_most: WallOfMost) {
        self.wall_of_most = of_most;
        self.knows_time |= of_most.knows_others();
        if let Some(causal) = &mut self.causal {
            causal.set_wall_of_most(of_most);
        }
    }

    /// The disk ran full, or has space again.
    pub fn set_disk_full(&mut self, full: bool) {
        self.disk_full = full;
        if let Some(causal) = &mut self.causal {
            causal.set_disk_full(full);
        }
    }

    /// When [`Replica::finish`] is to be called.
    pub fn wake_at(&self, now: Now) -> Time {
        let mut at = self
            .answers
            .wake_at()
            .min(self.short.wake_at())
            .min(self.rounds.wake_at())
            .min(self.sloppy.wake_at());
        if let Some(asked_at) = self.asked_at {
            at = at.min(asked_at + ASK_INTERVAL);
        }
        if !self.knows_time {
            at = at.min(self.own_clock_at);
        }
        let Some(causal) = &self.causal else { return at };
        at.min(causal.wake_at()).min(self.expires_at(now))
    }

    /// Ends a batch.
    pub fn finish(&mut self, now: Now, outbox: &mut Outbox) {
        self.knows_time |= self.own_clock_at <= now.time;
        self.take_seat(now, outbox);
        // What is not asked for any more need not be asked for again.
        self.asked_at = self.asked_at.filter(|at| *at + ASK_INTERVAL > now.time);
        self.retry_short(now, outbox);
        self.find_stand_ins(now);
        self.run_rounds(now, outbox);
        self.expire_due(now);
        self.resume_parked(now, outbox);
        self.give_out(now, outbox);
        if self.resume_parked(now, outbox) {
            // What is written by that is not to wait for the next batch.
            self.give_out(now, outbox);
        }
        self.answer_durable(now, outbox);
        self.take_snapshot(now, outbox);
    }

    /// Gives out what there is to persist and to send.
    fn give_out(&mut self, now: Now, outbox: &mut Outbox) {
        let partition = self.partition;
        if let Some(causal) = &mut self.causal {
            let causal::Effects { persist, send, events, state } = causal.finish(now);
            let last = persist.last().map(|(index, _)| *index);
            for (index, payload) in persist {
                self.snapshots.log_bytes += payload.len() as u64;
                let entry = Entry { index, term: TERM, kind: EntryKind::Normal, payload };
                self.writes.push(Write::Append { partition, entry });
            }
            outbox.persist(partition, &mut self.writes, last.map(PersistToken));
            for (to, message) in send {
                outbox.send(to, wire::Message::Causal { partition, message: Box::new(message) });
            }
            if let Some(file) = state {
                self.snapshots.write_incoming(partition, file, outbox);
            }
            self.events += events.len() as u64;
            outbox.outputs.extend(
                events
                    .into_iter()
                    .map(|event| crate::contract::Output::Event(Event::Causal { partition, event })),
            );
        }
    }

    /// The replica is given up: who waits is answered.
    pub fn give_up(&mut self, outbox: &mut Outbox) {
        self.answers.give_up(outbox);
        self.rounds.give_up(outbox);
        self.short.give_up(outbox);
    }

    /// The state.
    pub fn merged_table(&self) -> Option<&MergedTable> {
        self.causal.as_ref().map(Causal::table)
    }

    /// The replica's causal state.
    pub fn causal(&self) -> Option<&Causal> {
        self.causal.as_ref()
    }

    fn merged_status(&self, causal: &Causal, applied: u64) -> MergedStatus {
        let (written, replicated) = causal.own_writes();
        MergedStatus {
            written,
            replicated,
            catching_up: causal.is_catching_up(),
            origin: self.origin.unwrap_or(0),
            others: causal.others() as u64,
            away: self.primaries.seats.values().filter(|seat| seat.away).count() as u64,
            not_everywhere: applied - causal.stable().iter().map(|dot| dot.counter).sum::<u64>(),
            kept: causal.kept() as u64,
            kept_bytes: causal.kept_bytes(),
            held: causal.held() as u64,
            repairs: causal.repairs(),
            conflicts: causal.table().conflicts().noted,
            leaderless: self.primaries.leaderless.is_some(),
            rounds: self.rounds.asked,
            read_repairs: causal.read_repairs(),
            stand_ins: causal.stand_ins().filter(|node| causal.has_stand_in(*node)).count() as u64,
        }
    }

    /// A look at this replica.
    pub fn status(&self) -> PartitionStatus {
        let empty = MergedTable::new();
        let table = self.merged_table().unwrap_or(&empty);
        let mut voters: Vec<NodeId> = self.primaries.seats.keys().copied().collect();
        voters.sort_unstable();
        let applied =
            self.causal.as_ref().map_or(0, |causal| causal.vector().iter().map(|dot| dot.counter).sum());
        let durable =
            self.causal.as_ref().map_or(0, |causal| causal.durable().iter().map(|dot| dot.counter).sum());
        let serving = self.is_serving();
        PartitionStatus {
            partition: self.partition,
            role: if serving { Role::Leader } else { Role::Learner },
            term: self.origin.unwrap_or(0),
            leader: serving.then_some(self.options.node),
            membership: Membership { voters, ..Membership::default() },
            commit: durable,
            applied,
            last_index: self.causal.as_ref().map_or(0, Causal::last_index),
            log_start: self.snapshots.log_start,
            keys: table.len() as u64,
            expiring: table.expiring() as u64,
            bytes: table.bytes(),
            digest: table.digest(),
            digest_mismatches: self.causal.as_ref().map_or(0, Causal::differences),
            tokens: 0,
            quiet: self.causal.as_ref().is_some_and(Causal::rests),
            caught_up: serving,
            group: None,
            stable: self
                .causal
                .as_ref()
                .map_or(0, |causal| causal.stable().iter().map(|dot| dot.counter).sum()),
            lag: Lag::default(),
            replica_lag: self.causal.as_ref().map(Causal::replica_lag).unwrap_or_default(),
            merged: self.causal.as_ref().map(|causal| self.merged_status(causal, applied)),
            staleness: self.causal.as_ref().and_then(Causal::staleness),
        }
    }
}
