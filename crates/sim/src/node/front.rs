//! A minimal client frontend for a simulated node. It turns RESP bytes into [`Request`]s with the production
//! decoder, routing and session router, and returns replies in command order.
//!
//! A command scattered over partitions is one command to the client. If it is a write and only some parts may
//! have happened, its outcome is unknown, never refused.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use consort_core::{NodeId, Now, PartitionId, Time, Watch};
use consort_data::route::Gather;
use consort_data::{Command, KeyLocation, KeyLocator, Route};
use consort_raft::group::Acknowledgement;
use consort_replication::client::session::{SessionHistory, SessionRouter, SessionSettings};
use consort_replication::client::short_path::{ShortPath, replies_of};
use consort_replication::model::consistency::{Consistency, SessionPosition};
use consort_replication::model::request::{Call, RequestId};
use consort_replication::{Placement, Reply, Request, Shard};
use consort_resp::{ErrorCode, Limits, Protocol, RequestDecoder, Value};

use crate::oracle::Violation;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A reply this far past its deadline counts as missing.
const OVERDUE: Duration = Duration::from_secs(2);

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
    settings: SessionSettings,
    /// Whether the client ignores `CLIENT CONSISTENCY`.
    is_plain: bool,
    router: SessionRouter,
    /// A command that waits until the requests in flight are answered.
    held: Option<(Slot, Vec<Part>)>,
    /// The partition count of the requests in flight. If it grows, reading pauses until they are answered.
    partition_count: u32,
    /// The partition count of the resumed session, if any.
    resumed_at: u32,
}

/// A session's positions: the contents of its token.
#[derive(Clone, Debug, Default)]
pub struct SessionState {
    /// The partition count when it was captured.
    pub partition_count: u32,
    pub history: SessionHistory,
}

#[derive(Debug)]
struct Slot {
    answer: Option<Value>,
    /// More than 1 for coalesced `SET`s.
    commands: usize,
    parts: Vec<Option<Reply>>,
    gather: Option<Gather>,
    writes: bool,
    watched: Vec<Bytes>,
}

#[derive(Debug)]
struct Pending {
    connection: u64,
    slot: u64,
    part: usize,
    deadline: Time,
}

#[derive(Debug, Default)]
pub struct Effects {
    pub requests: Vec<Request>,
    /// The counters to increment.
    pub counted: Vec<&'static str>,
    /// Reply bytes, by connection.
    pub answers: Vec<(u64, Bytes)>,
}

/// The part of a command that goes to one partition.
type Part = (PartitionId, Call);

impl Frontend {
    /// A plain client never sets a consistency level.
    pub fn connect(&mut self, connection: u64, here: NodeId, checks_sessions: bool, is_plain: bool) {
        // The server queries local replicas for a client's token. Simulated clients take their session along
        // without a query, so they need a position in every reply of a merged group.
        let local_node = (is_plain || !checks_sessions).then_some(here);
        let fresh = Connection {
            decoder: RequestDecoder::new(Limits::default()),
            buffer: BytesMut::new(),
            first: 0,
            slots: VecDeque::new(),
            transaction: None,
            watches: Vec::new(),
            exclusive: false,
            settings: SessionSettings { local_node, ..SessionSettings::default() },
            is_plain,
            router: SessionRouter::default(),
            held: None,
            partition_count: 0,
            resumed_at: 0,
        };
        self.connections.insert(connection, fresh);
    }

    pub fn resume(&mut self, connection: u64, session: SessionState) {
        if let Some(open) = self.connections.get_mut(&connection) {
            open.resumed_at = session.partition_count;
            open.router.resume(session.history);
        }
    }

    pub fn session(&self, connection: u64) -> Option<SessionState> {
        let open = self.connections.get(&connection)?;
        Some(SessionState { partition_count: open.partition_count, history: open.router.history().clone() })
    }

    /// The connection's requests keep running.
    pub fn disconnect(&mut self, connection: u64) {
        self.connections.remove(&connection);
    }

    pub fn open_connections(&self) -> Vec<u64> {
        self.connections.keys().copied().collect()
    }

    /// Fails if the decoder rejects the bytes, since simulated clients send only valid RESP. `shard` is
    /// `None` during a batch.
    pub fn on_bytes(
        &mut self,
        connection: u64,
        bytes: &[u8],
        (shard, now): (Option<&mut Shard>, Now),
        placement: &Placement,
        effects: &mut Effects,
    ) -> Result<(), Violation> {
        let Some(open) = self.connections.get_mut(&connection) else { return Ok(()) };
        open.buffer.extend_from_slice(bytes);
        if let Some(shard) = shard
            && open.slots.is_empty()
            && let Some(mut path) = open.short_path(placement)
        {
            let mut output = BytesMut::new();
            if path
                .answer_gets(&mut open.buffer, (shard, now), &mut open.router, (&mut output, Protocol::Resp2))
                .is_some()
            {
                effects.answers.push((connection, output.freeze()));
                effects.counted.push("client.leased_gets");
            }
        }
        self.take_commands(connection, now, placement, effects)
    }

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
                open.router.on_split(placement, open.partition_count.max(open.resumed_at));
                open.partition_count = placement.partition_count();
            }
            if let Some((slot, parts)) = open.held.take_if(|_| open.slots.is_empty()) {
                self.submit(connection, slot, parts, placement, now, effects);
                continue;
            }
            if open.held.is_some() {
                return Ok(());
            }
            if let Some(mut path) = open.short_path(placement)
                && let Some((group, call, taken)) = path.coalesce_sets(&mut open.buffer, &open.router)
            {
                let (slot, parts) = Slot::waiting(vec![(group, call)], None, true, Vec::new());
                self.submit(
                    connection,
                    Slot { commands: taken.count, ..slot },
                    parts,
                    placement,
                    now,
                    effects,
                );
                effects.counted.push("client.coalesced_sets");
                continue;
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
        parts: Vec<Part>,
        placement: &Placement,
        now: Now,
        effects: &mut Effects,
    ) {
        let Some(open) = self.connections.get_mut(&connection) else { return };
        if parts.is_empty() {
            return open.slots.push_back(slot);
        }
        let (partition_count, keyspaces) = (open.partition_count, placement.keyspaces_numbered);
        let (writes, in_flight) = (slot.writes, open.slots.iter().any(|slot| slot.answer.is_none()));
        let Some(plan) = open.router.plan(placement, &open.settings, &parts, writes, in_flight) else {
            open.held = Some((slot, parts));
            return;
        };
        open.router.record(&parts, &plan);
        let ordered = in_flight || (!plan.is_weak && (writes || !open.buffer.is_empty()));
        open.exclusive = !ordered && !plan.is_weak;
        let number = open.first + open.slots.len() as u64;
        let is_coalesced = slot.commands > 1;
        open.slots.push_back(slot);
        let deadline = now.time + REQUEST_TIMEOUT;
        for (index, ((partition, call), mut options)) in parts.into_iter().zip(plan.options).enumerate() {
            self.next_request += 1;
            let id = RequestId(self.next_request);
            self.pending.insert(id, Pending { connection, slot: number, part: index, deadline });
            // Some writes request a stricter acknowledgement level than the keyspace's.
            let ack_level = match self.next_request % 9 {
                0 => Some(Acknowledgement::Sync),
                1 => Some(Acknowledgement::SemiSync(1)),
                _ => None,
            };
            options.ack_level = ack_level.filter(|_| writes && !placement.elects(partition));
            options.is_coalesced = is_coalesced;
            effects.requests.push(Request {
                id,
                connection,
                partition,
                partition_count,
                keyspaces,
                call,
                options: options.boxed(),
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
        Request {
            id,
            connection: u64::MAX - id.0,
            partition,
            partition_count: u32::MAX,
            keyspaces: u16::MAX,
            call,
            options: None,
            deadline,
            ordered: false,
        }
    }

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
        if let Reply::Refused(refusal) = &reply
            && refusal.code() == Some(ErrorCode::Unknown)
        {
            return Err(Violation::new("replies", format!("refused with {:?}", refusal.to_string())));
        }
        let Some(open) = self.connections.get_mut(&pending.connection) else { return Ok(()) };
        if let Some((partition, position)) = position {
            open.router.on_position(partition, position);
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

    /// Gives the pending requests more time before they count as overdue.
    pub fn excuse_delay(&mut self, delay: Duration) {
        self.pending.values_mut().for_each(|pending| pending.deadline = pending.deadline + delay);
    }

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

    fn flush(&mut self, connection: u64, effects: &mut Effects) {
        let Some(open) = self.connections.get_mut(&connection) else { return };
        let mut out = BytesMut::new();
        while let Some(answer) = open.slots.front_mut().and_then(|slot| slot.answer.take()) {
            for reply in replies_of(&answer, open.slots[0].commands) {
                consort_resp::encode(reply, Protocol::Resp2, &mut out);
            }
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
        let slot = Slot {
            answer: Some(value),
            commands: 1,
            parts: Vec::new(),
            gather: None,
            writes: false,
            watched: Vec::new(),
        };
        (slot, Vec::new())
    }

    fn waiting(
        parts: Vec<Part>,
        gather: Option<Gather>,
        writes: bool,
        watched: Vec<Bytes>,
    ) -> (Slot, Vec<Part>) {
        let slot = Slot {
            answer: None,
            commands: 1,
            parts: parts.iter().map(|_| None).collect(),
            gather,
            writes,
            watched,
        };
        (slot, parts)
    }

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
        let mut values: Vec<Value> = replies.into_iter().map(Reply::into_value).collect();
        match &self.gather {
            Some(gather) => gather.join(values),
            None => values.pop().unwrap_or(Value::Null),
        }
    }
}

impl Connection {
    fn short_path<'a>(&self, placement: &'a Placement) -> Option<ShortPath<'a, fn(&[u8]) -> bool>> {
        let is_plain = self.decoder.is_between_requests()
            && self.transaction.is_none()
            && self.held.is_none()
            && self.settings.consistency.is_none()
            && self.partition_count == placement.partition_count();
        let limits = *self.decoder.limits();
        is_plain.then_some(ShortPath {
            placement,
            limits,
            database: 0,
            max_commands: usize::MAX,
            accepts: |_| true,
        })
    }

    fn take_command(&mut self, mut arguments: Vec<Bytes>, placement: &Placement) -> (Slot, Vec<Part>) {
        let name = arguments[0].to_ascii_uppercase();
        match name.as_slice() {
            b"CLIENT" => {
                let level = Consistency::parse(&arguments[2..]).map(|(level, _)| level);
                self.settings.consistency = level.filter(|_| !self.is_plain);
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
                return Slot::waiting(vec![(partition, call)], None, false, keys);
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
            let part = (placement.group_at(location), call(arguments));
            Slot::waiting(vec![part], None, writes, Vec::new())
        }
        Ok(Route::Scatter { parts, gather }) => {
            let parts =
                parts.into_iter().map(|part| (PartitionId(part.group), call(part.arguments))).collect();
            Slot::waiting(parts, Some(gather), writes, Vec::new())
        }
        Ok(Route::Every { gather }) => {
            let parts = placement.all().map(|partition| (partition, call(arguments.clone()))).collect();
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
            let part = (placement.group_at(location), Call::Transaction { commands, watches });
            Slot::waiting(vec![part], None, writes, Vec::new())
        }
        _ => Slot::answered(Value::error("CROSSSLOT Keys in request don't hash to the same slot")),
    }
}

/// `None` if the [`Call::Fingerprint`] failed.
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
