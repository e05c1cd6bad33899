//! The simulator's side of a connection: no users, and only the server commands that its clients send.

use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use consort_data::Command;
use consort_data::database::Selection;
use consort_replication::Placement;
use consort_replication::model::consistency::Consistency;
use consort_resp::{Limits, Protocol, Value};
use consort_session::dispatch::{Admission, Diagnostics, Dispatch, Host, Scripts};
use consort_session::node::Node;
use consort_session::short_path::Taken;
use consort_session::state::SessionState;
use consort_session::tracking::{TrackingMode, TrackingState};

use super::worker::{SimClient, Worker};

#[derive(Debug)]
pub struct SimHost {
    worker: Rc<Worker>,
    client: Arc<SimClient>,
    state: SessionState,
    consistency: Option<Consistency>,
    database: u16,
    /// Whether the client ignores `CLIENT CONSISTENCY`.
    is_plain: bool,
    pub orders_pipelines: bool,
    /// The counters to increment.
    pub counted: Vec<&'static str>,
}

impl SimHost {
    pub fn new(worker: Rc<Worker>, id: u64, is_plain: bool) -> SimHost {
        let client = Arc::new(SimClient { id, ..SimClient::default() });
        SimHost {
            worker,
            client,
            state: SessionState::default(),
            consistency: None,
            database: 0,
            is_plain,
            orders_pipelines: false,
            counted: Vec::new(),
        }
    }

    fn run(&mut self, command: &Command, arguments: &[Bytes]) -> Value {
        match command.resolve(arguments).name {
            "client|consistency" => {
                let level = Consistency::parse(&arguments[2..]).map(|(level, _)| level);
                self.consistency = level.filter(|_| !self.is_plain);
            }
            "client|tracking" => {
                let mode = match arguments {
                    [.., option, prefix] if option == "PREFIX" => {
                        TrackingMode::Broadcast(vec![prefix.clone()])
                    }
                    _ => TrackingMode::Read,
                };
                let state = self.state.tracking.insert(TrackingState::new(mode, None, false));
                self.worker.tracking().begin(&self.client, state);
            }
            "hello" => {
                self.state.protocol = Protocol::Resp3;
                self.client.is_resp3.store(true, Ordering::Relaxed);
            }
            "select" => self.database = u16::from(arguments[1] == "1"),
            "ping" => return Value::Simple("PONG".into()),
            name => unreachable!("no simulated client sends {name}"),
        }
        Value::OK
    }
}

impl Host for SimHost {
    type Node = Worker;
    type Step = Infallible;

    fn client(&self) -> &Arc<SimClient> {
        &self.client
    }

    fn state(&self) -> &SessionState {
        &self.state
    }

    fn state_mut(&mut self) -> &mut SessionState {
        &mut self.state
    }

    fn consistency(&self) -> Option<Consistency> {
        self.consistency
    }

    fn orders_pipelines(&self, placement: &Placement) -> bool {
        self.orders_pipelines || placement.was_founded_small
    }

    fn database(&self) -> u16 {
        self.database
    }

    fn selection(&self, database: u16) -> Option<Selection> {
        (database > 0).then(|| Selection { database, count: 2, aliases: Vec::new() })
    }

    fn run_local(dispatch: &mut Dispatch<Self>, command: &'static Command, arguments: Vec<Bytes>) {
        let reply = dispatch.host.run(command, &arguments);
        dispatch.reply(reply);
    }

    fn run_in_transaction(
        dispatch: &mut Dispatch<Self>,
        command: &'static Command,
        arguments: &[Bytes],
    ) -> Option<Value> {
        Some(dispatch.host.run(command, arguments))
    }

    fn run_step(_dispatch: &mut Dispatch<Self>, step: Infallible) {
        match step {}
    }

    /// Simulated clients never use a token for two writes.
    fn idempotency_token(&self, token: &Bytes, _command: &Command, _arguments: &[Bytes]) -> Bytes {
        token.clone()
    }
}

impl Admission for SimHost {}

impl Scripts for SimHost {}

impl Diagnostics for SimHost {
    type Row = ();

    fn on_short_path(
        &mut self,
        (command, ..): (&'static Command, Taken, ()),
        has_waited: bool,
        _: &Limits,
        _: u64,
    ) {
        self.counted.extend(has_waited.then_some("client.shared_read_index"));
        self.counted.push(if command.is_read() { "client.reads_in_place" } else { "client.coalesced_sets" });
    }
}
