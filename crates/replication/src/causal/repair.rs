//! What a replica has missed: taken from one other replica, piece after piece, all asked for by who takes it.
//!
//! - *Steps*: what the giver has kept, folded. They are applied all together, since what is in them depends on one another in any way.
//! - A *state*: slices, each of the moment at which it was read, and then what came after the first of them, as steps. A slice has whole values,
//!   however long, and comes in as many pieces as it takes. Writes that the giver has not got are not in it: they are in what the taker has
//!   kept itself, and are applied to the new state in turn. The new state is made durable before it is looked at; until then the replica
//!   goes on with the one that it has.
//!
//! A giver gives nothing out that is not durable with it: it might die and use its names again. It keeps a list of pieces for each taker, and
//! folds little as long as somebody takes something, so that steps after a state are mostly single mutations.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use consort_core::{NodeId, Now, Time};
use consort_data::crdt::{
    HybridTime, MergedTable, Piece, Pieces, Step, VersionVector, resolve, resolve_pieces,
};
use consort_data::table::Malformed;

#[cfg(any(test, feature = "planted-bugs"))]
use super::Bug;
use super::flow_control::Pace;
use super::message::{Body, Want, What};
use super::retention::Kept;
use super::state::{Cursor, Meta, START, Slices, Which, slice_chunk, steps_chunk};
use super::{Causal, Event, Known, Message, Peer, SILENT, StateFile, flow_control};

/// A giver is asked again after this time.
const ASK_AGAIN: Duration = Duration::from_millis(300);
/// A giver that has not answered for this long is given up if its node shows no sign of life;
const GIVE_UP: Duration = Duration::from_secs(3);
/// or else after this time: a piece may take long over a slow line.
const GIVE_UP_AT_LAST: Duration = Duration::from_secs(20);
/// A taker that has not asked for this long is forgotten.
const FORGET_TAKER: Duration = Duration::from_secs(20);
/// To make a list takes long enough: what this replica asks for itself goes out before, and others can make theirs meanwhile.
const ASK_FIRST: Duration = Duration::from_millis(5);
/// And who else lacks what is in it may be on the way back, too: a second list would take longer than to wait for that.
const OTHERS_COME: Duration = Duration::from_millis(150);
/// The bytes of a piece, about: all else waits as long as one takes.
const PIECE_BYTES: usize = 128 << 10;
/// To apply what was missed takes long enough, and nothing is sent meanwhile: what others lack that is kept here goes out first. Whoever has not
/// asked for it is waited for so long,
const OTHERS_ASK: Duration = Duration::from_millis(300);
/// and who has asked for some of it, and has not said that all is there, for so long.
const OTHERS_TAKE: Duration = Duration::from_millis(500);
/// But for no longer than this.
const WAIT_FOR_OTHERS: Duration = Duration::from_secs(1);
/// Something that is missing may be on its way for this long.
const PATIENCE: Duration = Duration::from_millis(100);

/// In the log steps are pieces, each an entry, and then this one: they are applied all together, or not at all. Mutations may stand between.
#[derive(Debug)]
pub(super) struct StepsEnd {
    /// How many pieces stand before it.
    pub pieces: usize,
    /// What is known with them.
    pub vector: VersionVector,
}

impl StepsEnd {
    /// The first byte; mutations and pieces begin with theirs.
    pub const FIRST: u8 = 0x82;

    fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::new();
        bytes.put_u8(StepsEnd::FIRST);
        bytes.put_u32_le(self.pieces as u32);
        self.vector.encode(&mut bytes);
        bytes.freeze()
    }

    /// # Errors
    /// It is none.
    pub fn decode(mut bytes: Bytes) -> Result<StepsEnd, Malformed> {
        const CUT: Malformed = Malformed("the end of steps is cut off");
        bytes.try_get_u8().map_err(|_| CUT)?;
        let pieces = bytes.try_get_u32_le().map_err(|_| CUT)? as usize;
        Ok(StepsEnd { pieces, vector: VersionVector::decode(&mut bytes)? })
    }
}

/// What is given to another replica.
#[derive(Debug)]
pub(super) struct Outgoing {
    id: u64,
    /// Steps in pieces.
    steps: Option<List>,
    /// Steps that are asked for, and of which the list is to be made, since then.
    wanted: Option<(Time, Want)>,
    /// A slice that is given piece by piece, once what it has is durable.
    slice: Option<Read>,
    /// The next one, which will be asked for: what it has may be durable by then.
    next_slice: Option<Read>,
    /// What was applied when the state was begun with.
    since: Option<VersionVector>,
    asked_at: Time,
    pace: Pace,
}

/// A slice, read when the last entry was that one.
#[derive(Debug)]
struct Read {
    /// Another one for each: pieces of two readings do not fit together.
    number: u64,
    from: Cursor,
    next: Option<Cursor>,
    index: u64,
    vector: VersionVector,
    latest: HybridTime,
    bytes: Bytes,
    /// So much of it is on its way, or there.
    sent: usize,
    /// The taker wants more.
    is_wanted: bool,
}

impl Read {
    /// The next piece.
    fn piece(&mut self, most: usize) -> Body {
        let offset = self.sent;
        let end = self.bytes.len().min(offset + most);
        self.sent = end;
        Body::Slice {
            from: self.from,
            next: self.next,
            vector: self.vector.clone(),
            latest: self.latest,
            reading: self.number,
            offset: offset as u64,
            of: self.bytes.len() as u64,
            bytes: self.bytes.slice(offset..end),
        }
    }
}

impl Outgoing {
    /// If it is a state: who takes it will ask for what came after this.
    pub fn since(&self) -> Option<&VersionVector> {
        self.since.as_ref()
    }

    /// Has it said that all steps are there?
    fn is_taken(&self) -> bool {
        self.steps.as_ref().is_some_and(|list| list.have == list.pieces.len())
    }
}

/// Steps in pieces.
#[derive(Debug)]
struct List {
    /// Another one whenever they are cut anew: pieces of two lists do not fit together.
    number: u64,
    pieces: Vec<Bytes>,
    /// So many of them are on their way, or there.
    sent: usize,
    /// How many were there when it was asked last.
    have: usize,
    /// What is known with all of them.
    vector: VersionVector,
}

/// What is taken from another replica.
#[derive(Debug)]
pub(super) struct Incoming {
    from: NodeId,
    id: u64,
    asked_at: Time,
    heard_at: Time,
    /// The state, if it is one, as far as it has come.
    state: Option<IncomingState>,
    /// Steps, as far as the list of that number has come. They are looked at as they come: to apply them takes long enough.
    pieces: Vec<Piece>,
    list: u64,
    /// What is known with all of them.
    vector: VersionVector,
    /// Pieces that came before others which come before them.
    ahead: BTreeMap<u32, Bytes>,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Slices, from there on.
    Slices(Cursor),
    Steps,
    /// All is there, since then.
    There(Time),
    /// The steps are on their way to the log, and are to be applied.
    Logged,
    /// The state is on its way to the disk.
    Written,
}

#[derive(Debug, Default)]
struct IncomingState {
    table: MergedTable,
    slices: Slices,
    /// Nothing in them is of later than this.
    latest: HybridTime,
    /// The slice that is coming, as far as it has, and the number of that reading.
    coming: BytesMut,
    reading: u64,
    chunks: Vec<Bytes>,
    /// The steps behind the slices.
    steps: Vec<Step>,
    /// What tells what was taken away before: of steps that are in the slices, and of what the giver had forgotten.
    former: Vec<Step>,
    /// What is known with them.
    given: VersionVector,
    /// What was made here.
    own: Vec<Step>,
    /// What is known with all of it, and the last entry here that is in it.
    vector: VersionVector,
    index: u64,
}

impl Causal {
    /// When something of this is due.
    pub(super) fn repair_at(&self) -> Time {
        let asks_at = self.incoming.as_ref().map_or(Time::NEVER, |incoming| match incoming.stage {
            Stage::Slices(_) | Stage::Steps => incoming.asked_at + ASK_AGAIN,
            Stage::There(since) => self.others_have_at(since),
            Stage::Logged => Time::default(),
            Stage::Written => Time::NEVER,
        });
        let lacks = self.peers.values().filter_map(|peer| peer.lacking_since).min();
        let lacks_at = match self.incoming {
            None if !self.disk_full => {
                lacks.map_or(Time::NEVER, |since| (since + PATIENCE).max(self.repair_again_at))
            }
            _ => Time::NEVER,
        };
        let forgets = self.outgoing.values().map(|outgoing| outgoing.asked_at + FORGET_TAKER);
        asks_at.min(lacks_at).min(self.gives_at()).min(forgets.min().unwrap_or(Time::NEVER))
    }

    /// Is this replica taking what it missed from a member that shows signs of life?
    pub fn is_catching_up(&self) -> bool {
        let giver = self.incoming.as_ref().and_then(|incoming| self.peers.get(&incoming.from));
        giver.is_some_and(|giver| !giver.suspected)
    }

    /// When the list of what was asked for is made.
    fn gives_at(&self) -> Time {
        let wanted = self.outgoing.values().filter_map(|outgoing| outgoing.wanted.as_ref());
        let Some(since) =
            wanted.map(|(since, _)| *since).max().filter(|_| self.kept.fold_index <= self.persisted)
        else {
            return Time::NEVER;
        };
        let has_all = |peer: &Peer| peer.heard && peer.holds.includes(&self.kept.asked_for);
        let asks_no_more = |(node, peer)| self.outgoing.contains_key(node) || has_all(peer);
        since + if self.peers.iter().all(asks_no_more) { ASK_FIRST } else { OTHERS_COME }
    }

    /// When those will have the steps that they lack and that are kept here, by what they ask for. All is there that this replica takes itself,
    /// since then.
    fn others_have_at(&self, since: Time) -> Time {
        let is_there = |peer: &Peer| peer.heard && (peer.rests || peer.heard_at + SILENT > since);
        let have_at = |(node, peer): (&NodeId, &Peer)| match self.outgoing.get(node) {
            Some(outgoing) if outgoing.is_taken() => since,
            Some(outgoing) => outgoing.asked_at + OTHERS_TAKE,
            None if is_there(peer) && !peer.holds.includes(&self.kept.asked_for) => since + OTHERS_ASK,
            None => since,
        };
        let all_have_at = self.peers.iter().map(have_at).max();
        // The giver has to hear first that all is there.
        all_have_at.unwrap_or(since).clamp(since + ASK_FIRST, since + WAIT_FOR_OTHERS)
    }

    /// The disk ran full, or has space again. While it is full nothing is asked for: there is no room for it, and who gives it keeps more meanwhile.
    pub fn set_disk_full(&mut self, full: bool) {
        self.disk_full = full;
        if full {
            self.incoming.take_if(|incoming| !matches!(incoming.stage, Stage::Logged | Stage::Written));
        }
    }

    /// Asks for what is missed, gives what was waiting for the disk.
    pub(super) fn repair(&mut self, now: Now) {
        self.outgoing.retain(|_, outgoing| outgoing.asked_at + FORGET_TAKER > now.time);
        let (persisted, piece_bytes) = (self.persisted, self.options.slice_bytes.min(PIECE_BYTES));
        for (&node, Outgoing { id, slice, pace, .. }) in &mut self.outgoing {
            let Some(read) = slice.as_mut().filter(|read| read.is_wanted && read.index <= persisted) else {
                continue;
            };
            read.is_wanted = false;
            while read.sent < read.bytes.len() && pace.has_room() {
                let body = read.piece(piece_bytes);
                pace.leaves(read.sent as u64, now.time);
                self.effects.send.push((node, Message::Piece { id: *id, body }));
            }
        }
        if self.gives_at() <= now.time {
            let wants = self.outgoing.iter_mut();
            let wants = wants.filter_map(|(node, outgoing)| Some((*node, outgoing.wanted.take()?.1)));
            let wants = wants.collect();
            self.give_steps(wants, now);
        }
        for peer in self.peers.values_mut() {
            let lacks = peer.heard && !self.vector.includes(&peer.folded);
            // If it could not be heard until now, nothing of that is on its way.
            let is_back = peer.back_at + PATIENCE > now.time;
            let since = if is_back { now.time - PATIENCE } else { now.time };
            peer.lacking_since = lacks.then(|| peer.lacking_since.unwrap_or(since));
        }
        self.wants_state &= self.peers.values().any(|peer| peer.lacking_since.is_some());
        let is_member = |node: &NodeId| self.peers.contains_key(node);
        match &self.incoming {
            Some(Incoming { stage: Stage::Written, .. }) => {}
            Some(Incoming { stage: Stage::Logged, .. }) => self.take_steps(now),
            Some(Incoming { stage: Stage::There(since), from, .. }) if is_member(from) => {
                if self.others_have_at(*since) <= now.time {
                    self.take_incoming(now);
                }
            }
            Some(incoming) if self.is_given_up(incoming, now) => {
                self.incoming = None;
                self.begin_repair(now);
            }
            Some(incoming) if incoming.asked_at + ASK_AGAIN <= now.time => self.ask(now),
            Some(_) => {}
            None if self.disk_full || self.repair_again_at > now.time => {}
            None => self.begin_repair(now),
        }
    }

    fn is_given_up(&self, incoming: &Incoming, now: Now) -> bool {
        let Some(giver) = self.peers.get(&incoming.from) else { return true };
        let patience = if giver.suspected { GIVE_UP } else { GIVE_UP_AT_LAST };
        incoming.heard_at + patience <= now.time
    }

    fn begin_repair(&mut self, now: Now) {
        let is_late = |since: Time| since + PATIENCE <= now.time || self.is_blank();
        let lacking = self.peers.iter().filter(|(_, peer)| peer.lacking_since.is_some_and(is_late));
        // The one that was heard last, rather one that has what is missing in steps.
        let has_steps = |base: &VersionVector| !self.wants_state && self.vector.includes(base);
        let best = lacking.max_by_key(|(_, peer)| (has_steps(&peer.base), !peer.away, peer.heard_at));
        let is_member = |node: &NodeId| self.peers.contains_key(node);
        let (from, has_steps) = match (self.audits.rebuild_from().filter(is_member), best) {
            (Some(from), _) => (from, false),
            (None, Some((&from, peer))) => {
                // What one keeps no more another one may, which need not have folded it.
                let keeps = |other: &Peer| {
                    other.heard && has_steps(&other.base) && other.holds.includes(&peer.folded)
                };
                let other = self.peers.iter().find(|(_, other)| !has_steps(&peer.base) && keeps(other));
                other.map_or((from, has_steps(&peer.base)), |(&other, _)| (other, true))
            }
            (None, None) => return,
        };
        self.next_want += 1;
        self.incoming = Some(Incoming {
            from,
            id: self.next_want,
            asked_at: now.time,
            heard_at: now.time,
            state: (!has_steps).then(IncomingState::default),
            pieces: Vec::new(),
            list: 0,
            vector: VersionVector::new(),
            ahead: BTreeMap::new(),
            stage: if has_steps { Stage::Steps } else { Stage::Slices(START) },
        });
        self.ask(now);
    }

    fn ask(&mut self, now: Now) {
        let Some(incoming) = &mut self.incoming else { return };
        let what = match incoming.stage {
            Stage::Slices(from) => {
                let coming = incoming.state.as_ref().map(|state| (state.reading, state.coming.len() as u64));
                let (reading, have) = coming.unwrap_or_default();
                What::State { from, reading, have }
            }
            Stage::Steps => What::Steps { list: incoming.list, have: incoming.pieces.len() as u32 },
            Stage::There(_) | Stage::Logged | Stage::Written => return,
        };
        incoming.asked_at = now.time;
        // Behind a state: what came after its first slice.
        let vector = match &incoming.state {
            Some(state) => {
                state.slices.0.first().map_or_else(VersionVector::new, |(_, vector)| vector.clone())
            }
            None => self.vector.clone(),
        };
        let want = Want { id: incoming.id, vector, what };
        self.effects.send.push((incoming.from, Message::Want(want)));
    }

    /// Another replica has missed something.
    pub(super) fn on_want(&mut self, from: NodeId, want: Want, now: Now) {
        if !self.peers.contains_key(&from) {
            return;
        }
        let fresh = || Outgoing {
            id: want.id,
            steps: None,
            wanted: None,
            slice: None,
            next_slice: None,
            since: None,
            asked_at: now.time,
            pace: Pace::default(),
        };
        let outgoing = self.outgoing.entry(from).or_insert_with(fresh);
        if outgoing.id > want.id {
            return;
        }
        if outgoing.id < want.id {
            *outgoing = fresh();
        }
        outgoing.asked_at = now.time;
        match want.what {
            What::State { from: cursor, reading, have } => {
                if outgoing.since.is_none() {
                    outgoing.since = Some(self.vector.clone());
                }
                let mut read = |from: Cursor| {
                    let mut slice = BytesMut::new();
                    let next = self.table.slice(from, self.options.slice_bytes, &mut slice);
                    let bytes = slice_chunk(from.0, &slice);
                    let (vector, latest) = (self.vector.clone(), self.clock.latest());
                    self.next_want += 1;
                    let number = number_of(self.options.life, self.next_want);
                    Read {
                        number,
                        from,
                        next,
                        index: self.last_index,
                        vector,
                        latest,
                        bytes,
                        sent: 0,
                        is_wanted: true,
                    }
                };
                match outgoing.slice.as_mut().filter(|slice| slice.from == cursor) {
                    Some(slice) => {
                        let have = if reading == slice.number { have } else { 0 };
                        if outgoing.pace.has_arrived(have, now.time) {
                            slice.sent = have as usize;
                        }
                        slice.is_wanted = true;
                    }
                    None => {
                        let ahead = outgoing.next_slice.take().filter(|ahead| ahead.from == cursor);
                        let slice = ahead.unwrap_or_else(|| read(cursor));
                        outgoing.pace.begin(now.time);
                        outgoing.next_slice = slice.next.map(&mut read);
                        outgoing.slice = Some(slice);
                    }
                }
                // What was made for another state of this taker is of no use.
                outgoing.steps = None;
            }
            What::Steps { list, have } => {
                outgoing.slice = None;
                if !want.vector.includes(&self.kept.base) {
                    self.effects.send.push((from, Message::Piece { id: want.id, body: Body::Gone }));
                } else if outgoing.steps.is_some() {
                    self.send_steps(from, list, have, now);
                } else {
                    let since = outgoing.wanted.take().map_or(now.time, |(since, _)| since);
                    outgoing.wanted = Some((since, want));
                }
            }
        }
    }

    /// Makes the list of steps that others lack, and sends them the first of it. Those who were on the same side of a partition lack the same, so
    /// it is one for all.
    fn give_steps(&mut self, mut wants: Vec<(NodeId, Want)>, now: Now) {
        wants.retain(|(_, want)| want.vector.includes(&self.kept.base));
        let Some(mut known) = wants.first().map(|(_, want)| want.vector.clone()) else { return };
        wants.iter().for_each(|(_, want)| known.meet(&want.vector));
        let mut pieces = Pieces::new(&known, self.options.slice_bytes.min(PIECE_BYTES));
        self.kept.write_to(&mut pieces, self.persisted);
        let pieces = pieces.finish();
        self.next_want += 1;
        let number = number_of(self.options.life, self.next_want);
        for (to, _) in wants {
            let Some(outgoing) = self.outgoing.get_mut(&to) else { continue };
            let (pieces, vector) = (pieces.clone(), self.durable.clone());
            outgoing.steps = Some(List { number, pieces, sent: 0, have: 0, vector });
            outgoing.pace.begin(now.time);
            self.send_steps(to, number, 0, now);
        }
    }

    /// Sends what is next of a list to who has so many pieces of it.
    fn send_steps(&mut self, to: NodeId, list: u64, have: u32, now: Now) {
        let Some(Outgoing { id, steps: Some(list_here), pace, .. }) = self.outgoing.get_mut(&to) else {
            return;
        };
        let number = &list_here.number;
        #[cfg(any(test, feature = "planted-bugs"))]
        let list = if self.options.planted == Some(Bug::ListsMixed) { *number } else { list };
        let have = if list == *number { have as usize } else { 0 };
        list_here.have = have;
        if pace.has_arrived(have as u64, now.time) {
            list_here.sent = have;
        }
        let of = list_here.pieces.len() as u32;
        while list_here.sent < list_here.pieces.len() && pace.has_room() {
            let (list, number, vector) = (list_here.number, list_here.sent as u32, list_here.vector.clone());
            let bytes = list_here.pieces[list_here.sent].clone();
            list_here.sent += 1;
            pace.leaves(list_here.sent as u64, now.time);
            let body = Body::Steps { list, number, of, vector, bytes };
            self.effects.send.push((to, Message::Piece { id: *id, body }));
        }
    }

    /// A piece of what is missed has come.
    pub(super) fn on_piece(&mut self, from: NodeId, id: u64, body: Body, now: Now) {
        let Some(incoming) = &mut self.incoming else { return };
        if (incoming.from, incoming.id) != (from, id) {
            return;
        }
        incoming.heard_at = now.time;
        match (body, incoming.stage) {
            (Body::Gone, Stage::Steps) => {
                let had_state = incoming.state.is_some();
                self.incoming = None;
                // It said before that it keeps more: it will say what it keeps now.
                self.wants_state |= !had_state;
            }
            (
                Body::Slice { from: at, next, vector, latest, reading, offset, of, bytes },
                Stage::Slices(wanted),
            ) if at == wanted => {
                let Some(state) = &mut incoming.state else { return };
                if reading != state.reading {
                    state.reading = reading;
                    state.coming.clear();
                }
                if offset != state.coming.len() as u64 {
                    return;
                }
                state.coming.extend_from_slice(&bytes);
                if (state.coming.len() as u64) < of {
                    return self.ask(now);
                }
                let bytes = std::mem::take(&mut state.coming).freeze();
                let is_slice = bytes.first().is_some_and(|&first| first == slice_chunk(at.0, &[])[0]);
                if !is_slice || state.table.load(at.0, &bytes[1..]).is_err() {
                    self.incoming = None;
                    return self.effects.events.push(Event::Malformed { from });
                }
                state.slices.0.push((at, vector));
                state.latest = state.latest.max(latest);
                state.chunks.push(bytes);
                incoming.stage = next.map_or(Stage::Steps, Stage::Slices);
                self.ask(now);
            }
            (Body::Steps { list, number, of, vector, bytes }, Stage::Steps) => {
                #[cfg(any(test, feature = "planted-bugs"))]
                if self.options.planted == Some(Bug::ListsMixed) {
                    incoming.list = list;
                }
                if list != incoming.list {
                    incoming.list = list;
                    incoming.pieces.clear();
                    incoming.ahead.clear();
                }
                let have = incoming.pieces.len() as u32;
                if !(have..have.saturating_add(flow_control::MOST as u32)).contains(&number) {
                    return;
                }
                incoming.ahead.insert(number, bytes);
                while let Some(next) = incoming.ahead.remove(&(incoming.pieces.len() as u32)) {
                    let Ok(piece) = Piece::read(next) else {
                        self.incoming = None;
                        return self.effects.events.push(Event::Malformed { from });
                    };
                    incoming.pieces.push(piece);
                }
                if incoming.pieces.len() as u32 == have {
                    return;
                }
                // Also if that is all: the giver need not wait any more before it applies what it has missed itself.
                self.ask(now);
                if let Some(incoming) = &mut self.incoming
                    && incoming.pieces.len() as u32 >= of
                {
                    (incoming.vector, incoming.stage) = (vector, Stage::There(now.time));
                }
            }
            _ => {}
        }
    }

    /// All pieces have come: applies them, or begins to.
    fn take_incoming(&mut self, now: Now) {
        let Some(mut incoming) = self.incoming.take() else { return };
        let pieces = std::mem::take(&mut incoming.pieces);
        let Some(mut state) = incoming.state.take() else {
            // The log is written while they are applied.
            if let Some(new) = self.new_in(pieces, now) {
                self.log_pieces(&new);
                (incoming.pieces, incoming.stage) = (new, Stage::Logged);
                self.incoming = Some(incoming);
            }
            return;
        };
        let vector = std::mem::take(&mut incoming.vector);
        // What is not kept here any more has to be in it.
        if !vector.includes(&state.slices.all()) || !vector.includes(&self.kept.base) {
            return;
        }
        let slices = &state.slices;
        let nothing = VersionVector::new();
        let known = |facet, key: &[u8]| slices.of(facet, key).unwrap_or(&nothing);
        let steps: Vec<Step> = pieces.iter().flat_map(Piece::steps).collect();
        let former: Vec<Step> = steps.iter().filter(|step| step.has_seen()).cloned().collect();
        let Ok(steps) = resolve(steps, &state.table, known, &Vec::new) else { return };
        state.table.apply_steps(&steps, known);
        // And what was made here.
        let own = self.kept.all_steps(u64::MAX);
        #[cfg(any(test, feature = "planted-bugs"))]
        let own = if self.has_bug(Bug::StateWithoutOwn) { Vec::new() } else { own };
        let Ok(own) = resolve(own, &state.table, |_, _| &vector, &|| former.clone()) else { return };
        state.table.apply_steps(&own, |_, _| &vector);
        (state.steps, state.former, state.given) = (steps, former, vector.clone());
        (state.own, state.vector) = (own, vector);
        state.vector.merge(&self.vector);
        state.index = self.last_index;
        self.effects.state = Some(self.file_of(&state));
        incoming.state = Some(state);
        incoming.stage = Stage::Written;
        self.incoming = Some(incoming);
    }

    fn log_pieces(&mut self, pieces: &[Piece]) {
        for piece in pieces {
            self.last_index += 1;
            self.effects.persist.push((self.last_index, piece.bytes().clone()));
        }
    }

    /// What of steps is not known here. `None`: that cannot be told, and something else has to be asked for.
    fn new_in(&mut self, pieces: Vec<Piece>, now: Now) -> Option<Vec<Piece>> {
        let others = || self.kept.all_steps(u64::MAX);
        let new = resolve_pieces(pieces, &self.table, &self.vector, &others).ok();
        if new.is_none() {
            // Others who were not away know what it lacks to read this; or only a state is left.
            self.wants_state = self.peers.values().all(|peer| !peer.away);
            self.repair_again_at = now.time + ASK_AGAIN;
        }
        new
    }

    /// Applies the steps that have come and were logged.
    fn take_steps(&mut self, now: Now) {
        let Some(Incoming { from, pieces: logged, vector, .. }) = self.incoming.take() else { return };
        if self.vector.includes(&vector) {
            return;
        }
        let Some(new) = self.new_in(logged.clone(), now) else { return };
        let place = |piece: &Piece| piece.bytes().as_ptr();
        if !new.iter().map(place).eq(logged.iter().map(place)) {
            // Some of it has come in another way since: what is left takes the place of that in the log.
            self.log_pieces(&new);
        }
        let known = self.vector.clone();
        self.table.apply_pieces(&new, |_, _| &known);
        self.vector.merge(&vector);
        new.iter().for_each(|piece| self.clock.observe(piece.latest()));
        let end = StepsEnd { pieces: new.len(), vector: vector.clone() };
        let index = self.note(Known::Steps(vector.clone()), end.encode());
        self.unstable_all = index;
        self.kept.take_pieces(new, &vector, index);
        self.repairs += 1;
        self.effects.events.push(Event::Repaired { from, with_state: false });
    }

    /// Are steps in the log whose end is not? No state may be taken then that has the log up to there.
    pub(super) fn is_logging_steps(&self) -> bool {
        self.incoming.as_ref().is_some_and(|incoming| incoming.stage == Stage::Logged)
    }

    /// What these steps brought is applied.
    pub(super) fn learn(&mut self, steps: &[Step], vector: &VersionVector) {
        self.vector.merge(vector);
        steps.iter().for_each(|step| self.clock.observe(step.time()));
    }

    /// What a state has to be made durable with.
    fn file_of(&self, state: &IncomingState) -> StateFile {
        let from = state.slices.0.first().map_or_else(VersionVector::new, |(_, vector)| vector.clone());
        let mut latest = self.clock;
        latest.observe(state.latest);
        state.steps.iter().chain(&state.own).for_each(|step| latest.observe(step.time()));
        let mut chunks = state.chunks.clone();
        let all = [(&state.steps, Which::Kept), (&state.own, Which::Own), (&state.former, Which::Former)];
        for (steps, which) in all {
            let pieces = pieces_of(steps, self.options.slice_bytes);
            chunks.extend(pieces.iter().map(|piece| steps_chunk(&piece[1..], which)));
        }
        let meta = Meta {
            base: state.given.clone(),
            from,
            given: state.given.clone(),
            to: state.vector.clone(),
            index: self.last_index,
            latest: latest.latest(),
            slices: state.slices.clone(),
        };
        StateFile { chunks, meta: meta.encode(), index: self.last_index }
    }

    /// The state that came from elsewhere is durable, in the file that was given out: it takes the place of the one that is here.
    pub fn state_is_durable(&mut self) {
        let Some(incoming) = self.incoming.take_if(|incoming| incoming.stage == Stage::Written) else {
            return;
        };
        let Some(mut state) = incoming.state else { return };
        // What was made here meanwhile.
        let mut late = Vec::new();
        self.kept.for_recent(state.index, u64::MAX, &mut |step| late.push(step.own()));
        let others = || state.former.iter().chain(&state.own).cloned().collect();
        let Ok(late) = resolve(late, &state.table, |_, _| &state.vector, &others) else { return };
        state.table.apply_steps(&late, |_, _| &state.vector);
        let IncomingState { table, steps, given, own, vector, latest, mut former, .. } = state;
        // What this replica knew of what was taken away is as good as what the giver knew.
        self.kept.for_all(u64::MAX, &mut |step| former.extend(step.has_seen().then(|| step.own())));
        self.learn(&steps, &vector);
        self.clock.observe(latest);
        let own = own.into_iter().chain(late).collect();
        let mut table_before = std::mem::replace(&mut self.table, table);
        self.table.take_conflicts(&mut table_before);
        self.wants_state = false;
        self.audits.is_rebuilt();
        self.kept = Kept::of(given, own, self.vector.clone(), self.last_index, former);
        self.durable.merge(&vector);
        self.repairs += 1;
        self.effects.events.push(Event::Repaired { from: incoming.from, with_state: true });
    }

    /// The state that came from elsewhere could not be made durable.
    pub fn state_failed(&mut self) {
        self.incoming.take_if(|incoming| incoming.stage == Stage::Written);
    }
}

/// A number that no life of a replica gives twice.
fn number_of(life: u64, count: u64) -> u64 {
    life.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ count
}

/// All of these.
pub(super) fn pieces_of(steps: &[Step], piece_bytes: usize) -> Vec<Bytes> {
    let nothing = VersionVector::new();
    let mut pieces = Pieces::new(&nothing, piece_bytes);
    steps.iter().for_each(|step| pieces.push(step));
    pieces.finish()
}
