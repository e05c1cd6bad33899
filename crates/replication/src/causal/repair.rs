//! Repair: a lagging replica (the receiver) pulls its missed mutations from one peer (the donor), piece by
//! piece.
//!
//! - A *delta* is the donor's retained log in compacted form. It is applied atomically, because its entries
//!   may depend on each other in any order.
//! - A *full state* consists of slices, each read at a different time, followed by a delta of everything
//!   since the first slice. A slice holds whole values of any size and is sent in as many pieces as needed.
//!   Writes that the donor lacks are reapplied from the receiver's own retained log. The new state is made
//!   durable before it is used; until then the replica serves from its old state, unless it has
//!   dropped that for lack of memory.
//!
//! A donor sends only durable mutations, because it could otherwise crash and reuse their dots. It keeps a
//! list of pieces for each receiver, and compacts little during a repair, so that the delta after a full
//! state consists mostly of single mutations.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use consort_core::{NodeId, Now, Time, planted};
use consort_data::crdt::{
    ChunkWriter, DeltaChunk, DeltaEntry, HybridTime, MergedTable, VersionVector, resolve, resolve_chunks,
};
use consort_data::table::Malformed;

use super::flow_control::FlowControl;
use super::message::{PieceBody, RepairKind, RepairRequest};
use super::retention::RetainedLog;
use super::state::{ChunkKind, Cursor, Meta, START, Slices, delta_chunk, slice_chunk};
use super::{Bug, Causal, Coverage, Event, Message, Peer, SILENT_AFTER, StateFile, flow_control};

const REQUEST_RETRY: Duration = Duration::from_millis(300);
const SUSPECTED_DONOR_TIMEOUT: Duration = Duration::from_secs(3);
/// For a donor that is not suspected; a piece may take long on a slow link.
const DONOR_TIMEOUT: Duration = Duration::from_secs(20);
const RECEIVER_TIMEOUT: Duration = Duration::from_secs(20);
/// Building a delta is slow, so this replica's own request goes first and peers build in parallel.
const SEND_FIRST_DELAY: Duration = Duration::from_millis(5);
/// How long to wait for other returning peers that need the same delta, to avoid building it twice.
const SHARED_DELTA_DELAY: Duration = Duration::from_millis(150);
/// Approximate. Other messages are delayed by the time that one piece takes.
const PIECE_BYTES: usize = 128 << 10;
/// The wait for a lagging peer's first request. Such peers are served first, because applying a repair is
/// slow and nothing is sent meanwhile.
const PEER_REQUEST_WAIT: Duration = Duration::from_millis(300);
/// How long to wait for a peer that has requested a delta but not acknowledged all of it.
const PEER_TRANSFER_WAIT: Duration = Duration::from_millis(500);
const MAX_PEER_WAIT: Duration = Duration::from_secs(1);
/// How long missing mutations may be in flight before a repair starts.
const IN_FLIGHT_GRACE: Duration = Duration::from_millis(100);

/// The log entry that commits a delta. The delta's pieces precede it as separate entries, possibly
/// interleaved with mutations, and are applied atomically.
#[derive(Debug)]
pub(super) struct DeltaEnd {
    pub pieces: usize,
    pub vector: VersionVector,
}

impl DeltaEnd {
    /// Distinct from the tags of mutations and pieces.
    pub const TAG: u8 = 0x82;

    fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::new();
        bytes.put_u8(DeltaEnd::TAG);
        bytes.put_u32_le(self.pieces as u32);
        self.vector.encode(&mut bytes);
        bytes.freeze()
    }

    pub fn decode(mut bytes: Bytes) -> Result<DeltaEnd, Malformed> {
        const TRUNCATED: Malformed = Malformed("a delta's end marker is truncated");
        bytes.try_get_u8().map_err(|_| TRUNCATED)?;
        let pieces = bytes.try_get_u32_le().map_err(|_| TRUNCATED)? as usize;
        Ok(DeltaEnd { pieces, vector: VersionVector::decode(&mut bytes)? })
    }
}

#[derive(Debug)]
pub(super) struct OutgoingRepair {
    id: u64,
    delta: Option<OutgoingDelta>,
    /// A request whose delta has yet to be built, and when it arrived.
    pending_request: Option<(Time, RepairRequest)>,
    /// Sent piece by piece once its contents are durable.
    slice: Option<OutgoingSlice>,
    /// Read ahead, so that its contents may be durable by the time it is requested.
    next_slice: Option<OutgoingSlice>,
    /// The applied vector when the state transfer began.
    since: Option<VersionVector>,
    requested_at: Time,
    flow: FlowControl,
}

/// A slice of the table, read at log entry `index`.
#[derive(Debug)]
struct OutgoingSlice {
    /// Unique per read, because pieces of different reads cannot be combined.
    number: u64,
    from: Cursor,
    next: Option<Cursor>,
    index: u64,
    vector: VersionVector,
    latest: HybridTime,
    bytes: Bytes,
    /// The number of bytes in flight or delivered.
    sent: usize,
    /// Whether the receiver has requested more.
    is_wanted: bool,
}

impl OutgoingSlice {
    fn piece(&mut self, max_bytes: usize) -> PieceBody {
        let offset = self.sent;
        let end = self.bytes.len().min(offset + max_bytes);
        self.sent = end;
        PieceBody::Slice {
            from: self.from,
            next: self.next,
            vector: self.vector.clone(),
            latest: self.latest,
            read_id: self.number,
            offset: offset as u64,
            total: self.bytes.len() as u64,
            bytes: self.bytes.slice(offset..end),
        }
    }
}

impl OutgoingRepair {
    /// For a state transfer, returns the vector after which the receiver will request a delta.
    pub fn since(&self) -> Option<&VersionVector> {
        self.since.as_ref()
    }

    fn is_delivered(&self) -> bool {
        self.delta.as_ref().is_some_and(|delta| delta.received == delta.pieces.len())
    }
}

#[derive(Debug)]
struct OutgoingDelta {
    /// Unique per encoding, because pieces of different encodings cannot be combined.
    number: u64,
    pieces: Vec<Bytes>,
    /// The number of pieces in flight or delivered.
    sent: usize,
    /// The number of pieces acknowledged by the last request.
    received: usize,
    vector: VersionVector,
}

#[derive(Debug)]
pub(super) struct IncomingRepair {
    from: NodeId,
    id: u64,
    requested_at: Time,
    last_piece_at: Time,
    state: Option<IncomingState>,
    /// Parsed on arrival, because applying them is slow enough already.
    pieces: Vec<DeltaChunk>,
    delta_id: u64,
    vector: VersionVector,
    out_of_order: BTreeMap<u32, Bytes>,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Slices(Cursor),
    Delta,
    /// All pieces had arrived at this time.
    Received(Time),
    /// The delta is being written to the log and has yet to be applied.
    Logged,
    /// The state is being written to disk.
    Written,
}

#[derive(Debug, Default)]
struct IncomingState {
    table: MergedTable,
    slices: Slices,
    /// An upper bound on the timestamps in the slices.
    latest: HybridTime,
    /// The partially received slice, and the id of its read.
    partial_slice: BytesMut,
    read_id: u64,
    /// The slices that have not been [taken](Causal::take_state_chunks) for the file yet.
    chunks: Vec<Bytes>,
    /// Whether too many slices wait for the disk to request another.
    is_paused: bool,
    delta: Vec<DeltaEntry>,
    /// The context of earlier removals: those in the slices and those that the donor had discarded.
    removal_context: Vec<DeltaEntry>,
    /// The mutations that the slices and the delta cover.
    donor_vector: VersionVector,
    /// Local mutations that the donor lacked.
    own: Vec<DeltaEntry>,
    /// The mutations that the combined state covers, and the last local log index included.
    vector: VersionVector,
    index: u64,
}

impl Causal {
    pub(super) fn repair_at(&self) -> Time {
        let request_at = self.incoming.as_ref().map_or(Time::NEVER, |incoming| match incoming.stage {
            Stage::Slices(_) | Stage::Delta => incoming.requested_at + REQUEST_RETRY,
            Stage::Received(since) => self.peers_served_at(since),
            Stage::Logged => Time::default(),
            Stage::Written => Time::NEVER,
        });
        let lacking_since = self.peers.values().filter_map(|peer| peer.lacking_since).min();
        let start_at = match self.incoming {
            None if !self.disk_full && !self.has_table && !self.peers.is_empty() => self.repair_retry_at,
            None if !self.disk_full => {
                lacking_since.map_or(Time::NEVER, |since| (since + IN_FLIGHT_GRACE).max(self.repair_retry_at))
            }
            _ => Time::NEVER,
        };
        let expiries = self.outgoing.values().map(|outgoing| outgoing.requested_at + RECEIVER_TIMEOUT);
        request_at.min(start_at).min(self.build_delta_at()).min(expiries.min().unwrap_or(Time::NEVER))
    }

    /// Whether this replica is being repaired by a peer whose node sends heartbeats.
    pub fn is_catching_up(&self) -> bool {
        let donor = self.incoming.as_ref().and_then(|incoming| self.peers.get(&incoming.from));
        donor.is_some_and(|donor| !donor.suspected)
    }

    fn build_delta_at(&self) -> Time {
        let wanted = self.outgoing.values().filter_map(|outgoing| outgoing.pending_request.as_ref());
        let Some(since) =
            wanted.map(|(since, _)| *since).max().filter(|_| self.retained.compacted_index <= self.persisted)
        else {
            return Time::NEVER;
        };
        let has_all = |peer: &Peer| peer.has_reported && peer.durable.includes(&self.retained.repair_only);
        let expects_no_request = |(node, peer)| self.outgoing.contains_key(node) || has_all(peer);
        since + if self.peers.iter().all(expects_no_request) { SEND_FIRST_DELAY } else { SHARED_DELTA_DELAY }
    }

    /// Until when lagging peers may fetch their deltas first, if the local repair arrived at `since`.
    fn peers_served_at(&self, since: Time) -> Time {
        let is_reachable =
            |peer: &Peer| peer.has_reported && (peer.quiesced || peer.last_message_at + SILENT_AFTER > since);
        let served_at = |(node, peer): (&NodeId, &Peer)| match self.outgoing.get(node) {
            Some(outgoing) if outgoing.is_delivered() => since,
            Some(outgoing) => outgoing.requested_at + PEER_TRANSFER_WAIT,
            None if is_reachable(peer) && !peer.durable.includes(&self.retained.repair_only) => {
                since + PEER_REQUEST_WAIT
            }
            None => since,
        };
        let all_served_at = self.peers.iter().map(served_at).max();
        // The donor must first receive the final acknowledgement.
        all_served_at.unwrap_or(since).clamp(since + SEND_FIRST_DELAY, since + MAX_PEER_WAIT)
    }

    /// A full disk suspends repairs: there is no room for the data, and the donor would retain more.
    pub fn set_disk_full(&mut self, full: bool) {
        self.disk_full = full;
        if full {
            self.incoming.take_if(|incoming| !matches!(incoming.stage, Stage::Logged | Stage::Written));
        }
    }

    /// Requests missed mutations, and sends pieces that were waiting for durability.
    pub(super) fn repair(&mut self, now: Now) {
        self.outgoing.retain(|_, outgoing| outgoing.requested_at + RECEIVER_TIMEOUT > now.time);
        let (persisted, piece_bytes) = (self.persisted, self.options.slice_bytes.min(PIECE_BYTES));
        for (&node, OutgoingRepair { id, slice, flow, .. }) in &mut self.outgoing {
            let Some(read) = slice.as_mut().filter(|read| read.is_wanted && read.index <= persisted) else {
                continue;
            };
            read.is_wanted = false;
            while read.sent < read.bytes.len() && flow.has_room() {
                let body = read.piece(piece_bytes);
                flow.on_send(read.sent as u64, now.time);
                self.effects.send.push((node, Message::Piece { id: *id, body }));
            }
        }
        if self.build_delta_at() <= now.time {
            let requests = self.outgoing.iter_mut();
            let requests =
                requests.filter_map(|(node, outgoing)| Some((*node, outgoing.pending_request.take()?.1)));
            let requests = requests.collect();
            self.build_delta(requests, now);
        }
        for peer in self.peers.values_mut() {
            let lacks = peer.has_reported && !self.vector.includes(&peer.compacted);
            // If the peer was unreachable until now, none of the missing mutations are in flight.
            let is_back = peer.returned_at + IN_FLIGHT_GRACE > now.time;
            let since = if is_back { now.time - IN_FLIGHT_GRACE } else { now.time };
            peer.lacking_since = lacks.then(|| peer.lacking_since.unwrap_or(since));
        }
        self.needs_full_state &= self.peers.values().any(|peer| peer.lacking_since.is_some());
        let is_member = |node: &NodeId| self.peers.contains_key(node);
        match &self.incoming {
            Some(IncomingRepair { stage: Stage::Written, .. }) => {}
            Some(IncomingRepair { stage: Stage::Logged, .. }) => self.apply_logged_delta(now),
            Some(IncomingRepair { stage: Stage::Received(since), from, .. }) if is_member(from) => {
                if self.peers_served_at(*since) <= now.time {
                    self.apply_incoming(now);
                }
            }
            Some(incoming) if self.has_timed_out(incoming, now) => {
                self.incoming = None;
                self.begin_repair(now);
            }
            Some(incoming) if incoming.requested_at + REQUEST_RETRY <= now.time => {
                self.send_repair_request(now)
            }
            Some(_) => {}
            None if self.disk_full || self.repair_retry_at > now.time => {}
            None => self.begin_repair(now),
        }
    }

    fn has_timed_out(&self, incoming: &IncomingRepair, now: Now) -> bool {
        let Some(donor) = self.peers.get(&incoming.from) else { return true };
        let timeout = if donor.suspected { SUSPECTED_DONOR_TIMEOUT } else { DONOR_TIMEOUT };
        incoming.last_piece_at + timeout <= now.time
    }

    fn begin_repair(&mut self, now: Now) {
        let is_late = |since: Time| since + IN_FLIGHT_GRACE <= now.time || self.is_blank();
        let lacking = self.peers.iter().filter(|(_, peer)| peer.lacking_since.is_some_and(is_late));
        // Prefer a peer that can send a delta, then an active one, then the one with the most recent message.
        let can_use_delta = |base: &VersionVector| !self.needs_full_state && self.vector.includes(base);
        let best =
            lacking.max_by_key(|(_, peer)| (can_use_delta(&peer.base), !peer.excluded, peer.last_message_at));
        let is_member = |node: &NodeId| self.peers.contains_key(node);
        let rebuild_from = self.anti_entropy.rebuild_from().filter(is_member);
        let (from, can_use_delta) = match (rebuild_from.or_else(|| self.donor_for_table()), best) {
            (Some(from), _) => (from, false),
            (None, Some((&from, peer))) => {
                // Another peer may still retain what this one discarded, possibly uncompacted.
                let still_retains = |other: &Peer| {
                    other.has_reported
                        && can_use_delta(&other.base)
                        && other.durable.includes(&peer.compacted)
                };
                let other =
                    self.peers.iter().find(|(_, other)| !can_use_delta(&peer.base) && still_retains(other));
                other.map_or((from, can_use_delta(&peer.base)), |(&other, _)| (other, true))
            }
            (None, None) => return,
        };
        self.next_request_id += 1;
        self.incoming = Some(IncomingRepair {
            from,
            id: self.next_request_id,
            requested_at: now.time,
            last_piece_at: now.time,
            state: (!can_use_delta).then(IncomingState::default),
            pieces: Vec::new(),
            delta_id: 0,
            vector: VersionVector::new(),
            out_of_order: BTreeMap::new(),
            stage: if can_use_delta { Stage::Delta } else { Stage::Slices(START) },
        });
        self.send_repair_request(now);
    }

    /// Without a table, any peer's full state is needed. Peers take turns, since one may lack its own.
    fn donor_for_table(&self) -> Option<NodeId> {
        let turn = self.next_request_id.checked_rem(self.peers.len() as u64).filter(|_| !self.has_table)?;
        self.peers.keys().nth(turn as usize).copied()
    }

    /// Frees the table while a full state is received, which does not depend on it. The caller must serve no
    /// requests until [`Causal::has_table`]. The stored state is unaffected, so a restart recovers the table.
    pub fn drop_table(&mut self) {
        let mut table = std::mem::take(&mut self.table);
        self.table.take_conflicts(&mut table);
        self.has_table = false;
    }

    pub fn has_table(&self) -> bool {
        self.has_table
    }

    fn send_repair_request(&mut self, now: Now) {
        let Some(incoming) = &mut self.incoming else { return };
        let kind = match incoming.stage {
            Stage::Slices(_) if incoming.state.as_ref().is_some_and(|state| state.is_paused) => {
                // The retry timer resumes the transfer.
                incoming.requested_at = now.time;
                return;
            }
            Stage::Slices(from) => {
                let partial_slice =
                    incoming.state.as_ref().map(|state| (state.read_id, state.partial_slice.len() as u64));
                let (read_id, received) = partial_slice.unwrap_or_default();
                RepairKind::State { from, read_id, received }
            }
            Stage::Delta => {
                RepairKind::Delta { delta_id: incoming.delta_id, received: incoming.pieces.len() as u32 }
            }
            Stage::Received(_) | Stage::Logged | Stage::Written => return,
        };
        incoming.requested_at = now.time;
        // After a full state, request everything since its first slice.
        let vector = match &incoming.state {
            Some(state) => {
                state.slices.0.first().map_or_else(VersionVector::new, |(_, vector)| vector.clone())
            }
            None => self.vector.clone(),
        };
        let request = RepairRequest { id: incoming.id, vector, kind };
        self.effects.send.push((incoming.from, Message::RepairRequest(request)));
    }

    pub(super) fn on_repair_request(&mut self, from: NodeId, request: RepairRequest, now: Now) {
        if !self.peers.contains_key(&from)
            || (!self.has_table && matches!(request.kind, RepairKind::State { .. }))
        {
            return;
        }
        let fresh = || OutgoingRepair {
            id: request.id,
            delta: None,
            pending_request: None,
            slice: None,
            next_slice: None,
            since: None,
            requested_at: now.time,
            flow: FlowControl::default(),
        };
        let outgoing = self.outgoing.entry(from).or_insert_with(fresh);
        if outgoing.id > request.id {
            return;
        }
        if outgoing.id < request.id {
            *outgoing = fresh();
        }
        outgoing.requested_at = now.time;
        match request.kind {
            RepairKind::State { from: cursor, read_id, received } => {
                if outgoing.since.is_none() {
                    outgoing.since = Some(self.vector.clone());
                }
                let mut read = |from: Cursor| {
                    let mut slice = BytesMut::new();
                    let next = self.table.slice(from, self.options.slice_bytes, &mut slice);
                    let bytes = slice_chunk(from.0, &slice);
                    let (vector, latest) = (self.vector.clone(), self.clock.latest());
                    self.next_request_id += 1;
                    let number = unique_id(self.options.incarnation, self.next_request_id);
                    OutgoingSlice {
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
                        let received = if read_id == slice.number { received } else { 0 };
                        if outgoing.flow.on_ack(received, now.time) {
                            slice.sent = received as usize;
                        }
                        slice.is_wanted = true;
                    }
                    None => {
                        let ahead = outgoing.next_slice.take().filter(|ahead| ahead.from == cursor);
                        let slice = ahead.unwrap_or_else(|| read(cursor));
                        outgoing.flow.begin(now.time);
                        outgoing.next_slice = slice.next.map(&mut read);
                        outgoing.slice = Some(slice);
                    }
                }
                // A delta built for this receiver's previous state is useless.
                outgoing.delta = None;
            }
            RepairKind::Delta { delta_id, received } => {
                outgoing.slice = None;
                if !request.vector.includes(&self.retained.base) {
                    self.effects
                        .send
                        .push((from, Message::Piece { id: request.id, body: PieceBody::NotRetained }));
                } else if outgoing.delta.is_some() {
                    self.send_delta(from, delta_id, received, now);
                } else {
                    let since = outgoing.pending_request.take().map_or(now.time, |(since, _)| since);
                    outgoing.pending_request = Some((since, request));
                }
            }
        }
    }

    /// Peers from the same side of a network partition lack the same mutations, so one delta serves all.
    fn build_delta(&mut self, mut requests: Vec<(NodeId, RepairRequest)>, now: Now) {
        requests.retain(|(_, request)| request.vector.includes(&self.retained.base));
        let Some(mut known) = requests.first().map(|(_, request)| request.vector.clone()) else { return };
        requests.iter().for_each(|(_, request)| known.meet(&request.vector));
        let mut pieces = ChunkWriter::new(&known, self.options.slice_bytes.min(PIECE_BYTES));
        self.retained.write_to(&mut pieces, self.persisted);
        let pieces = pieces.finish();
        self.next_request_id += 1;
        let number = unique_id(self.options.incarnation, self.next_request_id);
        for (to, _) in requests {
            let Some(outgoing) = self.outgoing.get_mut(&to) else { continue };
            let (pieces, vector) = (pieces.clone(), self.durable.clone());
            outgoing.delta = Some(OutgoingDelta { number, pieces, sent: 0, received: 0, vector });
            outgoing.flow.begin(now.time);
            self.send_delta(to, number, 0, now);
        }
    }

    fn send_delta(&mut self, to: NodeId, delta_id: u64, received: u32, now: Now) {
        let Some(OutgoingRepair { id, delta: Some(delta), flow, .. }) = self.outgoing.get_mut(&to) else {
            return;
        };
        let number = &delta.number;
        let delta_id = if planted!(self.options, Bug::DeltasMixed) { *number } else { delta_id };
        let received = if delta_id == *number { received as usize } else { 0 };
        delta.received = received;
        if flow.on_ack(received as u64, now.time) {
            delta.sent = received;
        }
        let total = delta.pieces.len() as u32;
        while delta.sent < delta.pieces.len() && flow.has_room() {
            let (delta_id, number, vector) = (delta.number, delta.sent as u32, delta.vector.clone());
            let bytes = delta.pieces[delta.sent].clone();
            delta.sent += 1;
            flow.on_send(delta.sent as u64, now.time);
            let body = PieceBody::Delta { delta_id, number, total, vector, bytes };
            self.effects.send.push((to, Message::Piece { id: *id, body }));
        }
    }

    pub(super) fn on_piece(&mut self, from: NodeId, id: u64, body: PieceBody, now: Now) {
        let Some(incoming) = &mut self.incoming else { return };
        if (incoming.from, incoming.id) != (from, id) {
            return;
        }
        incoming.last_piece_at = now.time;
        match (body, incoming.stage) {
            (PieceBody::NotRetained, Stage::Delta) => {
                let had_state = incoming.state.is_some();
                self.incoming = None;
                // The donor's last report overstated its retained log; the next one will correct that.
                self.needs_full_state |= !had_state;
            }
            (
                PieceBody::Slice { from: at, next, vector, latest, read_id, offset, total, bytes },
                Stage::Slices(wanted),
            ) if at == wanted => {
                let Some(state) = &mut incoming.state else { return };
                if read_id != state.read_id {
                    state.read_id = read_id;
                    state.partial_slice.clear();
                }
                if offset != state.partial_slice.len() as u64 {
                    return;
                }
                state.partial_slice.extend_from_slice(&bytes);
                if (state.partial_slice.len() as u64) < total {
                    return self.send_repair_request(now);
                }
                let bytes = std::mem::take(&mut state.partial_slice).freeze();
                let is_slice = bytes.first().is_some_and(|&first| first == slice_chunk(at.0, &[])[0]);
                if !is_slice || state.table.load(at.0, &bytes[1..]).is_err() {
                    self.incoming = None;
                    return self.effects.events.push(Event::Malformed { from });
                }
                state.slices.0.push((at, vector));
                state.latest = state.latest.max(latest);
                state.chunks.push(bytes);
                incoming.stage = next.map_or(Stage::Delta, Stage::Slices);
                self.send_repair_request(now);
            }
            (PieceBody::Delta { delta_id, number, total, vector, bytes }, Stage::Delta) => {
                if planted!(self.options, Bug::DeltasMixed) {
                    incoming.delta_id = delta_id;
                }
                if delta_id != incoming.delta_id {
                    incoming.delta_id = delta_id;
                    incoming.pieces.clear();
                    incoming.out_of_order.clear();
                }
                let received = incoming.pieces.len() as u32;
                if !(received..received.saturating_add(flow_control::MAX_WINDOW as u32)).contains(&number) {
                    return;
                }
                incoming.out_of_order.insert(number, bytes);
                while let Some(next) = incoming.out_of_order.remove(&(incoming.pieces.len() as u32)) {
                    let Ok(piece) = DeltaChunk::read(next) else {
                        self.incoming = None;
                        return self.effects.events.push(Event::Malformed { from });
                    };
                    incoming.pieces.push(piece);
                }
                if incoming.pieces.len() as u32 == received {
                    return;
                }
                // Acknowledge the last piece too, so that the donor can go on to its own repair.
                self.send_repair_request(now);
                if let Some(incoming) = &mut self.incoming
                    && incoming.pieces.len() as u32 >= total
                {
                    (incoming.vector, incoming.stage) = (vector, Stage::Received(now.time));
                }
            }
            _ => {}
        }
    }

    fn apply_incoming(&mut self, now: Now) {
        let Some(mut incoming) = self.incoming.take() else { return };
        let pieces = std::mem::take(&mut incoming.pieces);
        let Some(mut state) = incoming.state.take() else {
            // The log is written while the delta is applied.
            if let Some(new) = self.resolve_new(pieces, now) {
                self.log_pieces(&new);
                (incoming.pieces, incoming.stage) = (new, Stage::Logged);
                self.incoming = Some(incoming);
            }
            return;
        };
        let vector = std::mem::take(&mut incoming.vector);
        // The new state must cover everything that is no longer retained locally.
        if !vector.includes(&state.slices.all()) || !vector.includes(&self.retained.base) {
            return;
        }
        let slices = &state.slices;
        let empty = VersionVector::new();
        let known = |crdt_kind, key: &[u8]| slices.vector_of(crdt_kind, key).unwrap_or(&empty);
        let steps: Vec<DeltaEntry> = pieces.iter().flat_map(DeltaChunk::entries).collect();
        let removal_context: Vec<DeltaEntry> =
            steps.iter().filter(|step| step.has_observed()).cloned().collect();
        let Ok(steps) = resolve(steps, &state.table, known, &Vec::new) else { return };
        state.table.apply_entries(&steps, known);
        let own = self.retained.all_entries(u64::MAX);
        let own = if planted!(self.options, Bug::LocalWritesNotReapplied) { Vec::new() } else { own };
        let Ok(own) = resolve(own, &state.table, |_, _| &vector, &|| removal_context.clone()) else { return };
        state.table.apply_entries(&own, |_, _| &vector);
        (state.delta, state.removal_context, state.donor_vector) = (steps, removal_context, vector.clone());
        (state.own, state.vector) = (own, vector);
        state.vector.merge(&self.vector);
        state.index = self.last_index;
        self.effects.state = Some(self.state_file(incoming.id, &mut state));
        incoming.state = Some(state);
        incoming.stage = Stage::Written;
        self.incoming = Some(incoming);
    }

    fn log_pieces(&mut self, pieces: &[DeltaChunk]) {
        for piece in pieces {
            self.last_index += 1;
            self.effects.persist.push((self.last_index, piece.bytes().clone()));
        }
    }

    /// The part of a delta that is new here; `None` if that is undecidable and another repair is needed.
    fn resolve_new(&mut self, pieces: Vec<DeltaChunk>, now: Now) -> Option<Vec<DeltaChunk>> {
        let others = || self.retained.all_entries(u64::MAX);
        let new = resolve_chunks(pieces, &self.table, &self.vector, &others).ok();
        if new.is_none() {
            // Only a peer that was never excluded has the context for this; else a full state is needed.
            self.needs_full_state = self.peers.values().all(|peer| !peer.excluded);
            self.repair_retry_at = now.time + REQUEST_RETRY;
        }
        new
    }

    fn apply_logged_delta(&mut self, now: Now) {
        let Some(IncomingRepair { from, pieces: logged, vector, .. }) = self.incoming.take() else { return };
        if self.vector.includes(&vector) {
            return;
        }
        let Some(new) = self.resolve_new(logged.clone(), now) else { return };
        let address = |piece: &DeltaChunk| piece.bytes().as_ptr();
        if !new.iter().map(address).eq(logged.iter().map(address)) {
            // Some has since arrived by another route: log the rest in place of the earlier pieces.
            self.log_pieces(&new);
        }
        let known = self.vector.clone();
        self.table.apply_chunks(&new, |_, _| &known);
        self.vector.merge(&vector);
        new.iter().for_each(|piece| self.clock.observe(piece.latest()));
        let end = DeltaEnd { pieces: new.len(), vector: vector.clone() };
        let index = self.append(Coverage::Delta(vector.clone()), end.encode());
        self.all_keys_barrier = index;
        self.retained.append_pieces(new, &vector, index);
        self.repairs += 1;
        self.effects.events.push(Event::Repaired { from, with_state: false });
    }

    /// Whether the log holds delta pieces without their end marker, which no snapshot may cover.
    pub(super) fn is_logging_delta(&self) -> bool {
        self.incoming.as_ref().is_some_and(|incoming| incoming.stage == Stage::Logged)
    }

    pub(super) fn observe_delta(&mut self, entries: &[DeltaEntry], vector: &VersionVector) {
        self.vector.merge(vector);
        entries.iter().for_each(|entry| self.clock.observe(entry.time()));
    }

    fn state_file(&self, repair: u64, state: &mut IncomingState) -> StateFile {
        let from = state.slices.0.first().map_or_else(VersionVector::new, |(_, vector)| vector.clone());
        let mut latest = self.clock;
        latest.observe(state.latest);
        state.delta.iter().chain(&state.own).for_each(|step| latest.observe(step.time()));
        let mut chunks = std::mem::take(&mut state.chunks);
        let all = [
            (&state.delta, ChunkKind::Retained),
            (&state.own, ChunkKind::Local),
            (&state.removal_context, ChunkKind::RemovalContext),
        ];
        for (steps, kind) in all {
            let pieces = encode_pieces(steps, self.options.slice_bytes);
            chunks.extend(pieces.iter().map(|piece| delta_chunk(&piece[1..], kind)));
        }
        let meta = Meta {
            base: state.donor_vector.clone(),
            from,
            donor_vector: state.donor_vector.clone(),
            to: state.vector.clone(),
            index: self.last_index,
            latest: latest.latest(),
            slices: state.slices.clone(),
        };
        StateFile { repair, chunks, meta: meta.encode(), index: self.last_index }
    }

    /// Installs the received state, once the file emitted for it is durable.
    pub fn state_is_durable(&mut self) {
        let Some(incoming) = self.incoming.take_if(|incoming| incoming.stage == Stage::Written) else {
            return;
        };
        let Some(mut state) = incoming.state else { return };
        // Reapply the mutations logged since the file was built.
        let mut late = Vec::new();
        self.retained.for_recent(state.index, u64::MAX, &mut |entry| late.push(entry.to_owned_entry()));
        let others = || state.removal_context.iter().chain(&state.own).cloned().collect();
        let Ok(late) = resolve(late, &state.table, |_, _| &state.vector, &others) else { return };
        state.table.apply_entries(&late, |_, _| &state.vector);
        let IncomingState {
            table, delta: steps, donor_vector, own, vector, latest, mut removal_context, ..
        } = state;
        // The local removal context is as valid as the donor's.
        self.retained.for_all(u64::MAX, &mut |entry| {
            removal_context.extend(entry.has_observed().then(|| entry.to_owned_entry()))
        });
        self.observe_delta(&steps, &vector);
        self.clock.observe(latest);
        let own = own.into_iter().chain(late).collect();
        let mut table_before = std::mem::replace(&mut self.table, table);
        self.table.take_conflicts(&mut table_before);
        (self.needs_full_state, self.has_table) = (false, true);
        self.anti_entropy.mark_rebuilt();
        self.retained = RetainedLog::from_entries(
            donor_vector,
            own,
            self.vector.clone(),
            self.last_index,
            removal_context,
        );
        self.durable.merge(&vector);
        self.repairs += 1;
        self.effects.events.push(Event::Repaired { from: incoming.from, with_state: true });
    }

    /// The repair that is receiving a full state.
    pub fn state_repair(&self) -> Option<u64> {
        self.incoming.as_ref().filter(|incoming| incoming.state.is_some()).map(|incoming| incoming.id)
    }

    /// Takes the slices received so far, if there are more than `min_bytes`. They precede the chunks of the
    /// repair's [`StateFile`].
    pub fn take_state_chunks(&mut self, min_bytes: u64) -> Option<Vec<Bytes>> {
        let chunks = &mut self.incoming.as_mut()?.state.as_mut()?.chunks;
        (chunks.iter().map(|chunk| chunk.len() as u64).sum::<u64>() > min_bytes)
            .then(|| std::mem::take(chunks))
    }

    pub fn pause_state_transfer(&mut self, is_paused: bool) {
        if let Some(state) = self.incoming.as_mut().and_then(|incoming| incoming.state.as_mut()) {
            state.is_paused = is_paused;
        }
    }

    pub fn state_failed(&mut self, repair: u64) {
        self.incoming.take_if(|incoming| incoming.id == repair);
    }
}

/// Unique across a replica's restarts.
fn unique_id(incarnation: u64, count: u64) -> u64 {
    incarnation.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ count
}

pub(super) fn encode_pieces(entries: &[DeltaEntry], piece_bytes: usize) -> Vec<Bytes> {
    let empty = VersionVector::new();
    let mut pieces = ChunkWriter::new(&empty, piece_bytes);
    entries.iter().for_each(|entry| pieces.push(entry));
    pieces.finish()
}
