//! The Consort side of the comparison.

use std::collections::VecDeque;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use consort_data::crdt::{CrdtMutation, Dot, HybridTime, MergedTable};
use consort_data::events::{KeyspaceEvent, NotificationFilter};
use consort_data::{Command, Mutation, Pending, SingleLocation, Stamp, Table, View};
use consort_resp::Value;
use consort_testing::Client;

/// Either a table with pending writes, or the only replica of a CRDT table.
pub struct Ours {
    pub table: Table,
    pub merged: MergedTable,
    pub merged_log: Vec<CrdtMutation>,
    pending: Pending,
    log: VecDeque<(u64, Mutation)>,
    pub position: u64,
    seed: u64,
    pub is_merged: bool,
    pub event_filter: NotificationFilter,
    pub events: Vec<KeyspaceEvent>,
    /// Takes the commands instead of the tables.
    node: Option<Client>,
}

impl Ours {
    pub fn new(is_merged: bool) -> Self {
        Ours {
            table: Table::new(),
            merged: MergedTable::new(),
            merged_log: Vec::new(),
            pending: Pending::default(),
            log: VecDeque::new(),
            position: 0,
            seed: 0,
            is_merged,
            event_filter: NotificationFilter::default(),
            events: Vec::new(),
            node: None,
        }
    }

    /// Uses the local node at `CONSORT_FLUSHED_PORT` if that is set, after deleting all its keys.
    pub fn or_node(mut self) -> Self {
        if let Some(port) = std::env::var("CONSORT_FLUSHED_PORT").ok().filter(|_| !self.is_merged) {
            let node = Client::connect(port.parse().expect("a port")).expect("a running node");
            self.node.insert(node).call_until_ok("FLUSHALL");
        }
        self
    }

    pub fn hello(&mut self, line: &str) {
        self.node.iter_mut().for_each(|node| drop(node.call(line)));
    }

    pub fn merge(
        &mut self,
        run: impl FnOnce(&MergedTable, Dot, &Stamp) -> consort_data::prepare::merged::Prepared,
    ) -> Value {
        let now_ms = now_ms();
        let dot = Dot { origin: 1 << 60, counter: self.position + 1 };
        self.seed += 1 << 16;
        let stamp = Stamp { time_ms: now_ms, seed: self.seed, ..Stamp::default() };
        let prepared = run(&self.merged, dot, &stamp);
        if !prepared.changes.is_empty() {
            let vector = [(dot.origin, self.position)].into_iter().collect();
            let time = HybridTime { ms: now_ms, logical: 0 };
            let mutation = CrdtMutation { dot, time, vector, changes: prepared.changes };
            let mutation = CrdtMutation::decode(&mutation.encode()).expect("mutation was just encoded");
            self.merged.apply(&mutation);
            self.merged_log.push(mutation);
            self.position += 1;
        }
        prepared.reply
    }

    pub fn prepare(&mut self, run: impl FnOnce(&View<'_>, &Stamp) -> consort_data::Prepared) -> Value {
        let now_ms = now_ms();
        self.seed += 1 << 16;
        let stamp = Stamp { time_ms: now_ms, seed: self.seed, notify: self.event_filter, ..Stamp::default() };
        let view = View::new(&self.table, Some(&self.pending), now_ms);
        let prepared = run(&view, &stamp);
        self.events.extend(prepared.events);
        if let Some(mutation) = prepared.mutation {
            self.position += 1;
            self.pending.record(self.position, &mutation);
            self.log.push_back((self.position, mutation));
        }
        prepared.reply
    }

    pub fn run(&mut self, arguments: &[Bytes]) -> Value {
        if let Some(node) = &mut self.node {
            if consort_data::blocking(command(arguments).name, arguments).is_none() {
                return node.try_call_args(arguments).expect("a reply");
            }
            // The tables make a single attempt too.
            return match self.run_transaction(&[(command(arguments), arguments.to_vec())]) {
                Value::Array(mut replies) => replies.remove(0),
                error => error,
            };
        }
        let command = command(arguments);
        if let Err(error) = command.check_arity(arguments) {
            return error;
        }
        if self.is_merged {
            return self.merge(|table, dot, stamp| {
                consort_data::prepare_merged(command, arguments, table, dot, stamp)
            });
        }
        self.prepare(|view, stamp| consort_data::prepare(command, arguments, view, stamp))
    }

    pub fn run_transaction(&mut self, commands: &[(&'static Command, Vec<Bytes>)]) -> Value {
        if let Some(node) = &mut self.node {
            node.call("MULTI");
            for (_, arguments) in commands {
                node.try_call_args(arguments).expect("a reply");
            }
            return node.call("EXEC");
        }
        if self.is_merged {
            return self.merge(|table, dot, stamp| {
                consort_data::prepare_merged_transaction(commands, &[], table, dot, stamp)
            });
        }
        self.prepare(|view, stamp| consort_data::prepare_transaction(commands, &[], view, stamp))
    }

    /// Runs a transaction whose commands and scripts may use any key.
    pub fn run_in_one_group(&mut self, batch: &[Vec<Bytes>], time_ms: u64) -> Vec<Value> {
        let commands = Vec::from_iter(batch.iter().map(|arguments| (command(arguments), arguments.clone())));
        let run = |mut view: View<'_>| {
            view.locator = &SingleLocation;
            consort_data::prepare_transaction(&commands, &[], &view, &Stamp { time_ms, ..Stamp::default() })
        };
        let reply = match self.is_merged {
            true => self.merge(|table, dot, _| {
                let prepared = run(View::from_merged(table, dot, time_ms));
                consort_data::prepare::merged::Prepared::new(prepared, table, dot, time_ms)
            }),
            false => self.prepare(|view, _| run(View::new(view.table, view.pending, time_ms))),
        };
        let Value::Array(replies) = reply else { panic!("{reply:?}") };
        replies
    }

    pub fn apply_all_but(&mut self, left: usize) {
        while self.log.len() > left {
            let Some((position, mutation)) = self.log.pop_front() else { break };
            self.table.apply(&mutation).expect("locally built mutation is well formed");
            self.pending.applied(position);
        }
        assert_eq!(self.pending.is_empty(), self.log.is_empty());
    }
}

pub fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_millis() as u64
}

pub fn command(arguments: &[Bytes]) -> &'static Command {
    Command::lookup(consort_data::database::command_name(&arguments[0]))
        .expect("generator produces only known commands")
}
