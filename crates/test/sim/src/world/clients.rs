//! The ordinary clients: their connections, and their events.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::stages::Stage;
use super::{CLIENT_STREAMS, Event, PROGRESS_BOUND, World};
use crate::client::intent::Intent;
use crate::client::{Client, Connection, Next, Shared};
use crate::clock::{MILLISECOND, SECOND, TrueTime};
use crate::oracle::Violation;
use crate::program::Program;
use crate::random::Random;
use crate::scenario::Scenario;

#[derive(Debug, Default)]
pub(super) struct Clients {
    all: Vec<Client>,
    next_connection: u64,
    last_unique: u64,
    by_connection: BTreeMap<u64, usize>,
    /// When the latest bytes on each connection reach the client.
    last_answer: BTreeMap<u64, TrueTime>,
    rest_until: TrueTime,
    /// Operations for the later stages, each optionally bound to a node.
    tasks: VecDeque<(Option<usize>, Intent)>,
}

impl Clients {
    pub fn new(scenario: &Scenario) -> Clients {
        let new = |number| Client::new(Random::for_stream(scenario.chance, CLIENT_STREAMS + number));
        let all = (0..scenario.clients as u64).map(new).collect();
        Clients { all, next_connection: 1, last_unique: 1, ..Clients::default() }
    }

    pub fn unique_value(&mut self) -> u64 {
        self.last_unique += 1;
        self.last_unique
    }

    pub fn rest_until(&mut self, at: TrueTime) {
        self.rest_until = at;
    }

    pub fn assign(&mut self, node: Option<usize>, intent: Intent) {
        self.tasks.push_back((node, intent));
    }

    pub fn has_tasks(&self) -> bool {
        !self.tasks.is_empty()
    }

    pub fn busy(&self) -> impl Iterator<Item = (usize, &Client)> {
        self.all.iter().enumerate().filter(|(_, client)| !client.is_idle())
    }
}

impl World {
    pub(super) fn start_clients(&mut self) {
        for client in 0..self.clients.all.len() {
            let at = self.clients.all[client].random.between(MILLISECOND, 500 * MILLISECOND);
            self.queue.push(at, Event::ClientTurn { client });
        }
    }

    pub(super) fn answer(&mut self, connection: u64, bytes: Bytes) {
        if let Some(&client) = self.clients.by_connection.get(&connection) {
            // A connection delivers its bytes in order.
            let at = self.at + self.clients.all[client].random.between(20_000, 300_000);
            let last = self.clients.last_answer.entry(connection).or_default();
            let at = at.max(*last + 1);
            *last = at;
            self.queue.push(at, Event::ToClient { client, connection, bytes });
        } else {
            self.answer_program(connection, bytes);
        }
    }

    pub(super) fn break_connections(&mut self, connections: Vec<u64>) {
        for connection in connections {
            if let Some(&client) = self.clients.by_connection.get(&connection) {
                let at = self.at + self.clients.all[client].random.between(50_000, 2 * MILLISECOND);
                self.queue.push(at, Event::ConnectionLost { client, connection });
            }
        }
    }

    fn with_client<R>(&mut self, client: usize, act: impl FnOnce(&mut Client, &mut Shared<'_>) -> R) -> R {
        let mut shared = Shared {
            at: self.at,
            expiry_tolerance_ms: self.scenario.expiry_tolerance_ms(),
            checks_sessions: !self.scenario.workload.levels.is_empty(),
            history: &mut self.oracles.history,
            counters: &mut self.counters,
        };
        act(&mut self.clients.all[client], &mut shared)
    }

    pub(super) fn on_client_turn(&mut self, client: usize) -> Result<(), Violation> {
        if self.with_client(client, Client::abandon_expired_retry)? {
            self.counters.add("client.left_too_old");
        }
        if self.clients.all[client].is_idle() && !self.start_next_operation(client) {
            let at = self.at + 20 * MILLISECOND;
            self.queue.push(at.max(self.clients.rest_until), Event::ClientTurn { client });
            return Ok(());
        }
        if !self.connect(client) {
            let at = self.at + self.clients.all[client].random.between(5, 60) * MILLISECOND;
            self.queue.push(at, Event::ClientTurn { client });
            return Ok(());
        }
        if let Some(bytes) = self.clients.all[client].attempt() {
            self.send_from_client(client, bytes);
        }
        Ok(())
    }

    /// Returns false if there is none.
    fn start_next_operation(&mut self, client: usize) -> bool {
        let (node, intent, retry_until_done) = match self.stages.current {
            Stage::Break | Stage::Calm => {
                // A slow replica may absorb fewer writes than the others commit, so it is filled without
                // load at the latest, as in the stages after any other fault.
                let is_overdue = self.procedures.disaster.has_struck()
                    && self.stages.current == Stage::Calm
                    && self.at + PROGRESS_BOUND > self.stages.ends;
                if self.clients.rest_until > self.at || is_overdue {
                    return false;
                }
                let unique = self.clients.unique_value();
                let (workload, random) = (&self.scenario.workload, &mut self.clients.all[client].random);
                (None, workload.next(client, self.at, unique, random), false)
            }
            Stage::Probe | Stage::Audit => match self.clients.tasks.pop_front() {
                Some((node, intent)) => (node, intent, true),
                None => return false,
            },
            _ => return false,
        };
        let is_final = self.stages.current == Stage::Audit;
        self.with_client(client, |state, shared| {
            state.begin(intent, node, retry_until_done, is_final, shared)
        });
        true
    }

    /// Usually keeps the current connection.
    fn connect(&mut self, client: usize) -> bool {
        // Do not wait for a node that has been removed.
        let required = self.clients.all[client].required_node().filter(|&node| !self.nodes[node].outside);
        let is_winding_down = !matches!(self.stages.current, Stage::Break | Stage::Calm);
        if is_winding_down && !self.scenario.workload.levels.is_empty() {
            // The later stages use fresh sessions.
            self.disconnect(client);
            (self.clients.all[client].session_state, self.clients.all[client].pinned_to) = (None, None);
        }
        if let Some(connection) = &self.clients.all[client].connection {
            let fits = required.is_none_or(|required| required == connection.node);
            if fits && !self.clients.all[client].random.chance(150) {
                return true;
            }
            self.disconnect(client);
        }
        let node = required.unwrap_or_else(|| self.clients.all[client].random.index(self.nodes.len()));
        let id = self.clients.next_connection;
        let is_plain = self.is_plain(client);
        let (node_id, generation) = (self.nodes[node].id, self.nodes[node].generation);
        if self.procedures.disaster.is_dead(node_id) {
            return false;
        }
        let Some(process) = &mut self.nodes[node].process else { return false };
        self.clients.next_connection += 1;
        let checks_sessions = !self.scenario.workload.levels.is_empty();
        // These clients set a level before each read, and would otherwise never read in place.
        let reads_in_place =
            self.scenario.program == Some(Program::Pipelines) || (checks_sessions && id.is_multiple_of(2));
        process.frontend.connect(id, checks_sessions, is_plain, reads_in_place);
        if checks_sessions {
            let state = &mut self.clients.all[client];
            let session = state
                .session_state
                .take()
                .filter(|session| session.partition_count <= process.placement.partition_count());
            let member =
                process.placement.replica_sets.values().find_map(|group| group.members.get(&node_id));
            let pinned_to =
                member.filter(|member| is_plain && member.origin != 0).map(|member| (node_id, member.origin));
            let was_pinned_to = std::mem::replace(&mut state.pinned_to, pinned_to);
            let was_connected_to = std::mem::replace(&mut state.connected_to, generation);
            // Recorded positions came from other nodes, and a restart forgets them.
            if session.as_ref().is_some_and(|session| !session.history.positions.is_empty()) {
                state.relayed_by.get_or_insert(was_connected_to);
            }
            let is_remembered = state.relayed_by.is_none_or(|relayed_by| relayed_by == generation);
            if pinned_to.is_some() && pinned_to == was_pinned_to && is_remembered {
                self.counters.add("client.session_stayed");
            } else if let Some(session) = session.filter(|_| !is_plain && state.random.chance(800)) {
                self.counters.add("client.session_resumed");
                process.frontend.resume(id, session);
            } else {
                self.clients.next_connection += 1;
                (state.session, state.relayed_by) = (self.clients.next_connection, None);
            }
        }
        self.clients.by_connection.insert(id, client);
        self.clients.all[client].connection = Some(Connection::new(id, node));
        true
    }

    /// In a `multi-primary` keyspace, half of the clients set no level and carry no session token. Their
    /// session is their connection, or all their connections to one node with a replica.
    fn is_plain(&self, client: usize) -> bool {
        // The checker expects a bounded read to be one.
        let has_bound = self.scenario.workload.levels.iter().any(|level| level.max_staleness(0).is_some());
        self.scenario.merged && self.scenario.leaderless.is_none() && !has_bound && client % 2 == 1
    }

    fn disconnect(&mut self, client: usize) {
        let Some(connection) = self.clients.all[client].connection.take() else { return };
        self.clients.by_connection.remove(&connection.id);
        self.clients.last_answer.remove(&connection.id);
        if let Some(process) = &mut self.nodes[connection.node].process {
            process.frontend.disconnect(connection.id);
        }
    }

    fn send_from_client(&mut self, client: usize, bytes: Bytes) {
        let operation = self.clients.all[client].describe();
        let attempt = self.clients.all[client].attempt;
        let Some((connection, node)) = self.clients.all[client].connection.as_ref().map(|c| (c.id, c.node))
        else {
            return;
        };
        let id = self.nodes[node].id.0;
        self.log(|| format!("client {client} sends to node {id}: {operation}"));
        let generation = self.nodes[node].generation;
        let random = &mut self.clients.all[client].random;
        let mut at = self.at + random.between(20_000, 300_000);
        let cut = if random.chance(100) { random.index(bytes.len()) } else { bytes.len() };
        for piece in [bytes.slice(..cut), bytes.slice(cut..)] {
            if !piece.is_empty() {
                self.queue.push(at, Event::ToNode { node, generation, connection, bytes: piece });
                at += random.between(1_000, 100_000);
            }
        }
        let timeout = if random.chance(30) { random.between(1, 50) * MILLISECOND } else { 5 * SECOND };
        self.queue.push(self.at + timeout, Event::Timeout { client, attempt });
    }

    pub(super) fn on_to_node(
        &mut self,
        node: usize,
        generation: u64,
        connection: u64,
        bytes: Bytes,
    ) -> Result<(), Violation> {
        let paused_until = self.nodes[node].paused_until;
        if paused_until > self.at && self.nodes[node].generation == generation {
            self.queue.push(paused_until, Event::ToNode { node, generation, connection, bytes });
            return Ok(());
        }
        let (at, now) = (self.at, self.nodes[node].now(self.at));
        if let Some(process) = self.process(node, generation) {
            let worker = connection as usize / 2 % process.threads.len();
            let shard = process.is_free(worker).then_some(&mut process.shard.0[worker]);
            let effects = process.frontend.on_bytes(connection, &bytes, (shard, now));
            process.note_clock_reading(worker, now, at);
            self.on_frontend_effects(node, generation, effects);
        }
        Ok(())
    }

    pub(super) fn on_to_client(
        &mut self,
        client: usize,
        connection: u64,
        bytes: &[u8],
    ) -> Result<(), Violation> {
        if self.clients.all[client].connection.as_ref().is_none_or(|open| open.id != connection) {
            return Ok(());
        }
        self.story.mark(self.at, connection, xxhash_rust::xxh3::xxh3_64(bytes));
        self.log(|| format!("client {client} receives {}", String::from_utf8_lossy(bytes).escape_debug()));
        if !self.scenario.workload.levels.is_empty() {
            let node = self.clients.all[client].connection.as_ref().map_or(0, |open| open.node);
            // If the node has crashed, the session's position is lost.
            let process = self.nodes[node].process.as_mut();
            self.clients.all[client].session_state =
                process.and_then(|process| process.frontend.session(connection));
        }
        if bytes.starts_with(b"-OOM") {
            self.check_oom()?;
        }
        let growing_since = self.clients.all[client].growing_since();
        let next = self.with_client(client, |state, shared| state.on_bytes(bytes, shared))?;
        if let (Some(sent), Next::Ready, Some(b'+' | b':')) = (growing_since, &next, bytes.first()) {
            self.check_growth(sent)?;
        }
        self.schedule_next(client, next);
        Ok(())
    }

    pub(super) fn on_connection_lost(&mut self, client: usize, connection: u64) -> Result<(), Violation> {
        if self.clients.all[client].connection.as_ref().is_none_or(|open| open.id != connection) {
            return Ok(());
        }
        self.counters.add("client.connection_lost");
        self.abandon_attempt(client)
    }

    pub(super) fn on_timeout(&mut self, client: usize, attempt: u64) -> Result<(), Violation> {
        if self.clients.all[client].attempt != attempt || self.clients.all[client].is_idle() {
            return Ok(());
        }
        if self.clients.all[client].connection.is_none() {
            return Ok(());
        }
        self.counters.add("client.timeout");
        self.abandon_attempt(client)
    }

    fn abandon_attempt(&mut self, client: usize) -> Result<(), Violation> {
        self.log(|| format!("client {client} got no reply"));
        self.disconnect(client);
        let next = self.with_client(client, |state, shared| state.on_connection_lost(shared))?;
        self.schedule_next(client, next);
        Ok(())
    }

    fn schedule_next(&mut self, client: usize, next: Next) {
        let pause: TrueTime = match next {
            Next::Wait => return,
            Next::Send(bytes) => return self.send_from_client(client, bytes),
            Next::Reconnect => {
                if self.clients.all[client].random.chance(700) {
                    self.disconnect(client);
                }
                self.clients.all[client].random.between(1, 60) * MILLISECOND
            }
            Next::Ready if matches!(self.stages.current, Stage::Break | Stage::Calm) => {
                self.clients.all[client].random.below(self.scenario.workload.think)
            }
            Next::Ready => MILLISECOND,
        };
        self.queue.push(self.at + pause, Event::ClientTurn { client });
    }
}
