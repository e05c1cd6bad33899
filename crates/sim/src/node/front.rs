//! A minimal client frontend for a simulated node. It turns RESP bytes into [`Request`]s with the production
//! decoder and routing, and returns replies in command order.
//!
//! A command scattered over partitions is one command to the client. If it is a write and only some parts may
//! have happened, its outcome is unknown, never refused.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use consort_core::{NodeId, Now, PartitionId, Time, Watch};
use consort_data::route::Gather;
use consort_data::{Command, KeyLocation, KeyLocator, Route};
use consort_raft::group::Acknowledgement;
use consort_replication::model::consistency::{Consistency, SessionPosition};
use consort_replication::model::request::{Call, RequestId};
use consort_replication::{Placement, Reply, Request};
use consort_resp::{Limits, Protocol, RequestDecoder, Value};

use crate::oracle::Violation;

/// The deadline given to each request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A reply this far past its deadline counts as missing.
const OVERDUE: Duration = Duration::from_secs(2);

/// All connections of one process.
#[derive(Debug, Default)]
pub struct Frontend {
    connections: BTreeMap<u64, Connection>,
    pending: BTreeMap<RequestId, Pending>,
    next_request: u64,
}

#[derive(Debug)]
struct Connection {
    decoder: RequestDecoder,
    buffer: BytesMut,
    /// The sequence number of the first of `slots` on this connection.
    first: u64,
    slots: VecDeque<Slot>,
    transaction: Option<Vec<(&'static Command, Vec<Bytes>)>>,
    watches: Vec<Watch>,
    /// An unordered read is in flight, so no further commands are read until it is answered.
    exclusive: bool,
    /// Whether the session position is tracked.
    tracks_position: bool,
    /// Set if the client never sets a level or requests its token. Replies from a replica on this node then
    /// carry no position.
    plain_at: Option<NodeId>,
    /// `CLIENT CONSISTENCY`.
    consistency: Option<Consistency>,
    /// Whether all requests in flight are weak reads.
    weak_reads: bool,
    /// A command that waits until the requests in flight are answered.
    held: Option<(Slot, Vec<Part>)>,
    session: SessionState,
    /// The partition count of the requests in flight. If it grows, no commands are read until they are
    /// answered.
    partition_count: u32,
}

/// A session's positions: the contents of its token.
#[derive(Clone, Debug, Default)]
pub struct SessionState {
    /// The partition count when it was captured.
    pub partition_count: u32,
    positions: BTreeMap<PartitionId, SessionPosition>,
    /// Partitions accessed without getting a position back.
    untracked: BTreeSet<PartitionId>,
    /// Partitions with a request in flight whose reply will bring the position up to date.
    awaiting_position: BTreeSet<PartitionId>,
}

/// A command that has been read but not yet answered.
#[derive(Debug)]
struct Slot {
    answer: Option<Value>,
    parts: Vec<Option<Reply>>,
    gather: Option<Gather>,
    writes: bool,
    watched: Vec<Bytes>,
}

/// A request that the shard has not answered.
#[derive(Debug)]
struct Pending {
    connection: u64,
    slot: u64,
    part: usize,
    deadline: Time,
}

/// The output of handling client bytes or shard replies.
#[derive(Debug, Default)]
pub struct Effects {
    /// Requests for the shard.
    pub requests: Vec<Request>,
    /// Reply bytes, by connection.
    pub answers: Vec<(u64, Bytes)>,
}

/// The part of a command that goes to one partition.
#[derive(Debug)]
struct Part {
    partition: PartitionId,
    call: Call,
}

impl Part {
    fn set_consistency(&mut self, consistency: Option<Consistency>, position: Option<&SessionPosition>) {
        self.require_position(position);
        let call = self.take_call();
        self.call = Call::WithConsistency { consistency, call: Box::new(call) };
    }

    fn require_position(&mut self, position: Option<&SessionPosition>) {
        if let Some(position) = position {
            let call = self.take_call();
            self.call = Call::After { position: position.clone(), call: Box::new(call) };
        }
    }

    fn take_call(&mut self) -> Call {
        std::mem::replace(&mut self.call, Call::Fingerprint { keys: Vec::new() })
    }
}

impl SessionState {
    /// Whether any position is recorded. If not, the session's history is implicit in the replica that served
    /// it.
    pub fn has_positions(&self) -> bool {
        !self.positions.is_empty()
    }
}

impl Frontend {
    /// Registers a new connection.
    pub fn connect(&mut self, connection: u64, tracks_position: bool, plain_at: Option<NodeId>) {
        let fresh = Connection {
            decoder: RequestDecoder::new(Limits::default()),
            buffer: BytesMut::new(),
            first: 0,
            slots: VecDeque::new(),
            transaction: None,
            watches: Vec::new(),
            exclusive: false,
            consistency: None,
            tracks_position,
            plain_at,
            weak_reads: false,
            held: None,
            session: SessionState::default(),
            partition_count: 0,
        };
        self.connections.insert(connection, fresh);
    }

    /// Resumes a session on a connection.
    pub fn resume(&mut self, connection: u64, session: SessionState) {
        if let Some(open) = self.connections.get_mut(&connection) {
            open.session = session;
        }
    }

    /// The state of a connection's session.
    pub fn session(&self, connection: u64) -> Option<SessionState> {
        let open = self.connections.get(&connection)?;
        Some(SessionState {
            partition_count: open.partition_count,
            awaiting_position: BTreeSet::new(),
            ..open.session.clone()
        })
    }

    /// Closes a connection. Its requests keep running.
    pub fn disconnect(&mut self, connection: u64) {
        self.connections.remove(&connection);
    }

    pub fn open_connections(&self) -> Vec<u64> {
        self.connections.keys().copied().collect()
    }

    /// Handles bytes from a client.
    ///
    /// # Errors
    /// Fails if the decoder rejects them, since simulated clients send only valid RESP.
    pub fn on_bytes(
        &mut self,
        connection: u64,
        bytes: &[u8],
        now: Now,
        placement: &Placement,
        effects: &mut Effects,
    ) -> Result<(), Violation> {
        let Some(open) = self.connections.get_mut(&connection) else { return Ok(()) };
        open.buffer.extend_from_slice(bytes);
        self.take_commands(connection, now, placement, effects)
    }

    /// Submits buffered commands until one has to wait for earlier replies.
    fn take_commands(
        &mut self,
        connection: u64,
        now: Now,
        placement: &Placement,
        effects: &mut Effects,
    ) -> Result<(), Violation> {
        loop {
            self.flush(connection, effects);
            let Some(open) = self.connections.get_mut(&connection) else { return Ok(()) };
            open.exclusive &= !open.slots.is_empty();
            if open.exclusive
                || (open.partition_count != placement.partition_count() && !open.slots.is_empty())
            {
                return Ok(());
            }
            if open.partition_count != placement.partition_count() {
                let partition_count = open.partition_count.max(open.session.partition_count);
                placement.with_children(&mut open.session.untracked, partition_count);
                open.partition_count = placement.partition_count();
            }
            if let Some((slot, parts)) = open.held.take_if(|_| open.slots.is_empty()) {
                self.submit(connection, slot, parts, placement, now, effects);
                continue;
            }
            if open.held.is_some() {
                return Ok(());
            }
            let decoded = open.decoder.decode(&mut open.buffer);
            let arguments = decoded.map_err(|error| Violation::new("resp", error.to_string()))?;
            let Some(arguments) = arguments else { return Ok(()) };
            let (slot, parts) = open.take_command(arguments, placement);
            self.submit(connection, slot, parts, placement, now, effects);
        }
    }

    fn submit(
        &mut self,
        connection: u64,
        slot: Slot,
        mut parts: Vec<Part>,
        placement: &Placement,
        now: Now,
        effects: &mut Effects,
    ) {
        let Some(open) = self.connections.get_mut(&connection) else { return };
        let (partition_count, keyspaces) = (open.partition_count, placement.keyspaces_numbered);
        let in_flight = open.slots.iter().any(|slot| slot.answer.is_none());
        let weak_reads = open.apply_session_options(&mut parts, slot.writes, in_flight, placement);
        if in_flight && open.weak_reads && !weak_reads && !parts.is_empty() {
            open.held = Some((slot, parts));
            return;
        }
        if weak_reads {
            // No other kind of request is in flight, so each expected position has arrived or never will.
            open.session.awaiting_position.clear();
        } else if open.consistency.is_some() {
            open.session.awaiting_position.extend(parts.iter().map(|part| part.partition));
        }
        let ordered = match weak_reads {
            true => in_flight,
            false => slot.writes || !open.buffer.is_empty() || in_flight,
        };
        let writes = slot.writes;
        if !parts.is_empty() {
            open.weak_reads = weak_reads;
        }
        open.exclusive = !ordered && !weak_reads && !parts.is_empty();
        let number = open.first + open.slots.len() as u64;
        open.slots.push_back(slot);
        let deadline = now.time + REQUEST_TIMEOUT;
        for (index, part) in parts.into_iter().enumerate() {
            self.next_request += 1;
            let id = RequestId(self.next_request);
            self.pending.insert(id, Pending { connection, slot: number, part: index, deadline });
            let Part { partition, call } = part;
            // Some writes request a stricter acknowledgement level than the keyspace's.
            let ack_level = match self.next_request % 9 {
                0 => Some(Acknowledgement::Sync),
                1 => Some(Acknowledgement::SemiSync(1)),
                _ => None,
            };
            let call = match ack_level.filter(|_| writes && partition.keyspace() != 0) {
                Some(ack_level) => Call::WithAckLevel { ack_level, call: Box::new(call) },
                None => call,
            };
            let origin = connection;
            effects.requests.push(Request {
                id,
                connection: origin,
                partition,
                partition_count,
                keyspaces,
                call,
                deadline,
                ordered,
            });
        }
    }

    /// Builds a request from the simulator itself, whose reply is discarded.
    pub fn request(&mut self, partition: PartitionId, call: Call, now: Now) -> Request {
        self.next_request += 1;
        let id = RequestId(self.next_request);
        let deadline = now.time + REQUEST_TIMEOUT;
        self.pending.insert(id, Pending { connection: u64::MAX, slot: 0, part: 0, deadline });
        let origin = u64::MAX - id.0;
        Request {
            id,
            connection: origin,
            partition,
            partition_count: u32::MAX,
            keyspaces: u16::MAX,
            call,
            deadline,
            ordered: false,
        }
    }

    /// Handles a reply from the shard.
    ///
    /// # Errors
    /// Fails if the reply is unsolicited or a duplicate, or if its text contradicts its kind.
    pub fn on_reply(
        &mut self,
        id: RequestId,
        (reply, position): (Reply, Option<(PartitionId, SessionPosition)>),
        now: Now,
        placement: &Placement,
        effects: &mut Effects,
    ) -> Result<(), Violation> {
        let Some(pending) = self.pending.remove(&id) else {
            return Err(Violation::new(
                "replies",
                format!("request {} was answered again with {reply:?}", id.0),
            ));
        };
        if let Reply::Refused(text) = &reply
            && text.starts_with("UNKNOWN")
        {
            return Err(Violation::new("replies", format!("refused with {text:?}")));
        }
        let Some(open) = self.connections.get_mut(&pending.connection) else { return Ok(()) };
        if let Some((partition, position)) = position {
            let position = match open.session.positions.remove(&partition) {
                Some(former) => former.merge(position),
                None => position,
            };
            open.session.positions.insert(partition, position);
            if open.session.awaiting_position.remove(&partition) {
                open.session.untracked.remove(&partition);
            }
        }
        let Some(slot) = open.slots.get_mut((pending.slot - open.first) as usize) else { return Ok(()) };
        slot.parts[pending.part] = Some(reply);
        if slot.parts.iter().all(Option::is_some) {
            let value = slot.join();
            if !slot.watched.is_empty() {
                let watches = watches_of(&slot.watched, &value);
                let done = matches!(watches, Ok(Some(_)));
                open.watches.extend(watches?.unwrap_or_default());
                slot.answer = Some(if done { Value::OK } else { value });
            } else {
                slot.answer = Some(value);
            }
        }
        self.take_commands(pending.connection, now, placement, effects)
    }

    /// Checks that no request is long past its deadline.
    ///
    /// # Errors
    /// Reports the first overdue request.
    pub fn check_overdue(&self, now: Now) -> Result<(), Violation> {
        match self.pending.iter().find(|(_, pending)| pending.deadline + OVERDUE < now.time) {
            None => Ok(()),
            Some((id, pending)) => {
                let since = now.time.since(pending.deadline).as_millis();
                Err(Violation::new(
                    "replies",
                    format!("request {} has no reply {since} ms after its deadline", id.0),
                ))
            }
        }
    }

    /// Emits the completed replies at the front of the queue.
    fn flush(&mut self, connection: u64, effects: &mut Effects) {
        let Some(open) = self.connections.get_mut(&connection) else { return };
        let mut out = BytesMut::new();
        while let Some(answer) = open.slots.front_mut().and_then(|slot| slot.answer.take()) {
            consort_resp::encode(&answer, Protocol::Resp2, &mut out);
            open.slots.pop_front();
            open.first += 1;
        }
        if !out.is_empty() {
            effects.answers.push((connection, out.freeze()));
        }
    }
}

impl Slot {
    fn answered(value: Value) -> (Slot, Vec<Part>) {
        let slot =
            Slot { answer: Some(value), parts: Vec::new(), gather: None, writes: false, watched: Vec::new() };
        (slot, Vec::new())
    }

    fn waiting(
        parts: Vec<Part>,
        gather: Option<Gather>,
        writes: bool,
        watched: Vec<Bytes>,
    ) -> (Slot, Vec<Part>) {
        let slot =
            Slot { answer: None, parts: parts.iter().map(|_| None).collect(), gather, writes, watched };
        (slot, parts)
    }

    /// Combines the replies of all parts.
    fn join(&mut self) -> Value {
        let replies: Vec<Reply> = self.parts.drain(..).flatten().collect();
        let any_refused = replies.iter().any(|reply| matches!(reply, Reply::Refused(_)));
        let all_refused = replies.iter().all(|reply| matches!(reply, Reply::Refused(_)));
        if self.writes && any_refused && !all_refused {
            return Value::error("UNKNOWN some keys may have been written and others not");
        }
        let unknown = replies.iter().find_map(|reply| match reply {
            Reply::Unknown(text) => Some(format!("UNKNOWN {text}")),
            _ => None,
        });
        if let Some(text) = unknown {
            return Value::error(text);
        }
        let mut values: Vec<Value> = replies
            .into_iter()
            .map(|reply| match reply {
                Reply::Done(value) => value,
                Reply::Refused(text) | Reply::Unknown(text) => Value::error(text),
            })
            .collect();
        match &self.gather {
            Some(gather) => gather.join(values),
            None => values.pop().unwrap_or(Value::Null),
        }
    }
}

impl Connection {
    /// Attaches the consistency level and session position to each part, as the server does. Returns true if
    /// the parts are weak reads.
    fn apply_session_options(
        &mut self,
        parts: &mut [Part],
        writes: bool,
        in_flight: bool,
        placement: &Placement,
    ) -> bool {
        let Some(level) = self.consistency else {
            for part in parts {
                let replica_set =
                    placement.replica_sets.get(&part.partition).filter(|_| self.tracks_position);
                let position = self.session.positions.get(&part.partition);
                match replica_set {
                    // The server queries a local replica's position only when the client requests its token.
                    Some(group) if self.plain_at.is_none_or(|here| !group.members.contains_key(&here)) => {
                        part.set_consistency(None, position);
                    }
                    Some(_) => part.require_position(position),
                    None => drop(self.session.untracked.insert(part.partition)),
                }
            }
            return false;
        };
        let is_command = |part: &Part| matches!(part.call, Call::Command { .. });
        let is_merged = |part: &Part| placement.replica_sets.contains_key(&part.partition);
        // The session used this partition without learning its position, so the read must be strong. If one
        // part is strong, all are that can be.
        let needs_strong = |part: &Part| {
            level != Consistency::Eventual
                && !is_merged(part)
                && self.session.untracked.contains(&part.partition)
        };
        let weak_reads = !writes
            && level != Consistency::Strong
            && parts.iter().all(|part| is_command(part) && !needs_strong(part))
            && (self.weak_reads || !in_flight);
        for part in parts.iter_mut() {
            let is_merged = is_merged(part);
            let level = if is_merged || writes || weak_reads { level } else { Consistency::Strong };
            let ignores_position = matches!(level, Consistency::Strong | Consistency::Eventual);
            let position = self
                .session
                .positions
                .get(&part.partition)
                .filter(|_| !ignores_position && (is_merged || !writes));
            part.set_consistency(Some(level), position);
        }
        weak_reads
    }

    fn take_command(&mut self, mut arguments: Vec<Bytes>, placement: &Placement) -> (Slot, Vec<Part>) {
        let name = arguments[0].to_ascii_uppercase();
        match name.as_slice() {
            b"CLIENT" => {
                let level = Consistency::parse(&arguments[2..]).map(|(level, _)| level);
                self.consistency = level.filter(|_| self.plain_at.is_none());
                return Slot::answered(Value::OK);
            }
            b"MULTI" => {
                self.transaction = Some(Vec::new());
                return Slot::answered(Value::OK);
            }
            b"EXEC" => {
                let commands = self.transaction.take().unwrap_or_default();
                let watches = std::mem::take(&mut self.watches);
                return transaction(commands, watches, placement);
            }
            b"WATCH" => {
                let keys: Vec<Bytes> = arguments.split_off(1);
                let partition = placement.group_at(placement.location_of(&keys[0]));
                let call = Call::Fingerprint { keys: keys.clone() };
                return Slot::waiting(vec![Part { partition, call }], None, false, keys);
            }
            _ => {}
        }
        let token = (name == b"IDEMPOTENT" && arguments.len() > 2).then(|| arguments[1].clone());
        if token.is_some() {
            arguments.drain(..2);
        }
        let Some(command) = Command::lookup(&arguments[0]) else {
            return Slot::answered(Value::error("ERR unknown command"));
        };
        if let Err(error) = command.check_arity(&arguments) {
            return Slot::answered(error);
        }
        if let Some(commands) = &mut self.transaction {
            commands.push((command, arguments));
            return Slot::answered(Value::Simple("QUEUED".into()));
        }
        route_command(command, arguments, token, placement)
    }
}

/// Routes a command to one or more partitions.
fn route_command(
    command: &'static Command,
    arguments: Vec<Bytes>,
    token: Option<Bytes>,
    placement: &Placement,
) -> (Slot, Vec<Part>) {
    let writes = !command.is_read();
    let call = |arguments| Call::Command { command, arguments, token: token.clone() };
    match consort_data::route(command, &arguments, placement, 0) {
        Err(error) => Slot::answered(error),
        Ok(Route::Server) => Slot::answered(Value::error("ERR not in a simulation")),
        Ok(Route::Location(location)) => {
            let part = Part { partition: placement.group_at(location), call: call(arguments) };
            Slot::waiting(vec![part], None, writes, Vec::new())
        }
        Ok(Route::Scatter { parts, gather }) => {
            let parts = parts
                .into_iter()
                .map(|part| Part { partition: PartitionId(part.group), call: call(part.arguments) })
                .collect();
            Slot::waiting(parts, Some(gather), writes, Vec::new())
        }
        Ok(Route::Every { gather }) => {
            let parts =
                placement.all().map(|partition| Part { partition, call: call(arguments.clone()) }).collect();
            Slot::waiting(parts, Some(gather), writes, Vec::new())
        }
    }
}

/// Treats each slot as its own group, since a transaction must stay within one slot.
struct PerSlot<'a>(&'a Placement);

impl KeyLocator for PerSlot<'_> {
    fn keyspace_of(&self, key: &[u8]) -> u16 {
        self.0.keyspace_of(key)
    }

    fn group_of(&self, location: KeyLocation) -> u32 {
        u32::from(location.keyspace) << 16 | u32::from(location.slot)
    }
}

/// Routes `EXEC`, whose commands must share a slot.
fn transaction(
    commands: Vec<(&'static Command, Vec<Bytes>)>,
    watches: Vec<Watch>,
    placement: &Placement,
) -> (Slot, Vec<Part>) {
    let mut locations: Vec<KeyLocation> = Vec::new();
    for (command, arguments) in &commands {
        match consort_data::route(command, arguments, &PerSlot(placement), 0) {
            Ok(Route::Location(location)) => locations.push(location),
            Ok(Route::Scatter { parts, .. }) => locations.extend(parts.iter().map(|part| part.location)),
            Ok(_) => return Slot::answered(Value::error("EXECABORT not in a transaction")),
            Err(error) => return Slot::answered(error),
        }
    }
    locations.dedup();
    match locations[..] {
        [] => Slot::answered(Value::Array(Vec::new())),
        [location] => {
            let writes = commands.iter().any(|(command, _)| !command.is_read());
            let part = Part {
                partition: placement.group_at(location),
                call: Call::Transaction { commands, watches },
            };
            Slot::waiting(vec![part], None, writes, Vec::new())
        }
        _ => Slot::answered(Value::error("CROSSSLOT Keys in request don't hash to the same slot")),
    }
}

/// Converts a reply to [`Call::Fingerprint`] into watches; `None` if the call failed.
fn watches_of(keys: &[Bytes], value: &Value) -> Result<Option<Vec<Watch>>, Violation> {
    let Value::Array(fingerprints) = value else { return Ok(None) };
    let violation = || Violation::new("replies", format!("expected fingerprints: {value:?}"));
    let mut watches = Vec::new();
    for (key, fingerprint) in keys.iter().zip(fingerprints) {
        let Value::Bulk(bytes) = fingerprint else { return Err(violation()) };
        let bytes: [u8; 16] = bytes[..].try_into().map_err(|_| violation())?;
        watches.push(Watch { key: key.clone(), fingerprint: u128::from_le_bytes(bytes) });
    }
    Ok(Some(watches))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_strong_part_makes_all_parts_strong() {
        let (placement, now) = (Placement::with_equal_ranges(2), Now::default());
        let mut frontend = Frontend::default();
        (0..2).for_each(|connection| frontend.connect(connection, true, None));
        let mut execute = |connection, words: &str| {
            let mut effects = Effects::default();
            let bytes = format!("{words}\r\n");
            frontend.on_bytes(connection, bytes.as_bytes(), now, &placement, &mut effects).unwrap();
            for request in &effects.requests {
                let reply = (Reply::Done(Value::Array(vec![Value::Null])), None);
                frontend.on_reply(request.id, reply, now, &placement, &mut Effects::default()).unwrap();
            }
            let level = |request: Request| match request.call {
                Call::WithConsistency { consistency, .. } => consistency,
                _ => None,
            };
            effects.requests.into_iter().map(level).collect::<Vec<_>>()
        };
        // One key in each half of the slots.
        let keys = ["a", "b"];
        let partitions = keys.map(|key| placement.group_at(placement.location_of(key.as_bytes())));
        assert_ne!(partitions[0], partitions[1]);
        for (connection, key) in (0..).zip(keys) {
            assert_eq!(execute(connection, &format!("GET {key}")), [None], "no position is requested");
            execute(connection, "CLIENT CONSISTENCY session");
            assert_eq!(execute(connection, "MGET a b"), [Some(Consistency::Strong); 2], "{key}");
        }
    }
}
