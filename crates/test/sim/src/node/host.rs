//! The simulator's side of a connection: its user, and only the server commands that its clients send.

use std::convert::Infallible;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use consort_cluster::model::consistency::Consistency;
use consort_cluster::model::refusal::Refusal;
use consort_data::Command;
use consort_data::database::Selection;
use consort_data::route::unqualified;
use consort_data::script::{ScriptEnvelope, UserPermissions, is_script_command};
use consort_raft::group::Acknowledgement;
use consort_resp::{ErrorCode, Protocol, Value};
use consort_session::dispatch::{Admission, Diagnostics, Dispatch, Host, RunStage, Scripts};
use consort_session::node::Node;
use consort_session::run::Run;
use consort_session::state::SessionState;
use consort_session::tracking::{TrackingMode, TrackingState};

use super::worker::{SimClient, Worker};

pub const DATABASES: u16 = 100;
pub const DEFAULT_USER: Bytes = Bytes::from_static(b"default");

#[derive(Debug)]
pub struct SimHost {
    worker: Rc<Worker>,
    client: Arc<SimClient>,
    state: SessionState,
    consistency: Option<Consistency>,
    ack_level: Option<Acknowledgement>,
    /// `None` before the first `SELECT`.
    database: Option<u16>,
    /// `None` stands for a default user who may do everything.
    user: Option<Bytes>,
    /// Whether the client ignores `CLIENT CONSISTENCY`.
    is_plain: bool,
    pub orders_pipelines: bool,
    /// The counters to increment.
    pub counted: Vec<&'static str>,
}

impl SimHost {
    pub fn new(worker: Rc<Worker>, id: u64, is_plain: bool) -> SimHost {
        let client = Arc::new(SimClient { id, ..SimClient::default() });
        let user = worker.users.borrow().contains_key(&DEFAULT_USER).then_some(DEFAULT_USER);
        SimHost {
            worker,
            client,
            state: SessionState::default(),
            consistency: None,
            ack_level: None,
            database: None,
            user,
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
            "select" => self.database = String::from_utf8_lossy(&arguments[1]).parse().ok(),
            "auth" if self.worker.users.borrow().contains_key(&arguments[1]) => {
                self.user = Some(arguments[1].clone())
            }
            "auth" => return Value::error("WRONGPASS no such user"),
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

    fn acknowledgement(&self) -> Option<Acknowledgement> {
        self.ack_level
    }

    fn orders_pipelines(&self) -> bool {
        self.orders_pipelines
    }

    fn database(&self) -> u16 {
        self.database.unwrap_or(0)
    }

    fn selection(&self, database: u16) -> Option<Selection> {
        self.database.map(|_| Selection { database, count: DATABASES, aliases: Vec::new() })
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

    fn admit(
        dispatch: &mut Dispatch<Self>,
        command: &'static Command,
        arguments: &[Bytes],
    ) -> Result<(), Value> {
        command.check_arity(arguments)?;
        dispatch.host.permit(command, arguments, false)
    }

    fn run_step(_dispatch: &mut Dispatch<Self>, step: Infallible) {
        match step {}
    }

    /// Simulated clients never use a token for two writes.
    fn idempotency_token(&self, token: &Bytes, _command: &Command, _arguments: &[Bytes]) -> Bytes {
        token.clone()
    }
}

fn denial(worker: &Worker, user: &Bytes, command: &'static Command, arguments: &[Bytes]) -> Option<Refusal> {
    let permitted = worker.users.borrow()[user].permits(command, arguments);
    permitted.is_err().then(|| Refusal::new(ErrorCode::NoPerm, "denied"))
}

impl Admission for SimHost {
    fn permit(&self, command: &'static Command, arguments: &[Bytes], _: bool) -> Result<(), Value> {
        let denial = self.user.as_ref().and_then(|user| denial(&self.worker, user, command, arguments));
        denial.map_or(Ok(()), |refusal| Err(Value::error(refusal.to_string())))
    }

    fn permit_later(&self) -> impl Fn(&'static Command, &[Bytes]) -> Option<Refusal> + use<> {
        let (worker, user) = (self.worker.clone(), self.user.clone());
        move |command, arguments| denial(&worker, user.as_ref()?, command, &unqualified(command, arguments))
    }
}

impl Scripts for SimHost {
    fn attach_key_rules(
        &self,
        command: &'static Command,
        arguments: &mut [Bytes],
        _: consort_session::dispatch::ScriptPlace,
    ) {
        let Some(name) = self.user.clone().filter(|_| is_script_command(command)) else { return };
        let selectors = self.worker.users.borrow()[&name].script_selectors(false);
        let user = Some(UserPermissions { name, selectors });
        arguments[1] = ScriptEnvelope { user, ..ScriptEnvelope::decode(&arguments[1]) }.encode();
    }
}

impl Diagnostics for SimHost {
    type Row = ();

    fn rows(&self) -> impl Fn(&[u8]) + use<> {
        |_| ()
    }

    /// Some connections flush at a level that `raft` groups accept and a `sync` keyspace refuses.
    fn on_command(&mut self, command: &'static Command, _: &[Bytes], _: u64) {
        let has_sync = || {
            self.worker
                .placement()
                .groups
                .values()
                .any(|it| it.policy.acknowledgement == Acknowledgement::Sync)
        };
        let is_weak = command.name == "flushdb"
            && self.database.is_some()
            && self.client.id.is_multiple_of(3)
            && has_sync();
        self.ack_level = is_weak.then_some(Acknowledgement::SemiSync(1));
    }

    fn on_run(&mut self, run: &Arc<Run>, _: Range<usize>, stage: RunStage, _: u64) {
        if let RunStage::Answered { has_waited } = stage {
            self.counted.extend(has_waited.then_some("client.shared_read_index"));
            return self.counted.push("client.reads_in_place");
        }
        self.counted.push(if run.has_only_sets() { "client.coalesced_sets" } else { "client.runs" });
        self.counted.extend((run.reads() != 0).then_some("client.runs_with_reads"));
        self.counted
            .extend((run.group().is_none() && !run.has_only_sets()).then_some("client.scattered_runs"));
    }
}
