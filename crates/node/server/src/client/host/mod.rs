//! The server's side of a connection's [dispatch](consort_session::dispatch): users, the commands about the
//! node and the cluster, scripts, redirection and statistics.

mod actions;
mod admission;
mod diagnostics;
mod load;
mod migrate;
mod pause;
mod sampling;
mod scripts;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use consort_acl::profile::Profile;
use consort_admin::command::Action;
use consort_admin::operation::RedisReplica;
use consort_cluster::model::consistency::Consistency;
use consort_cluster::model::replica_set::Quorum;
use consort_cluster::model::token;
use consort_config::Redirect;
use consort_data::database::Selection;
use consort_data::registry::Kind;
use consort_data::{Command, KeyLocator};
use consort_process::clock::monotonic_at;
use consort_process::random;
use consort_raft::group::Acknowledgement;
use consort_resp::Value;
use consort_session::dispatch::{Host, Options, Suspended};
use consort_session::state::SessionState;
use consort_state::Context;
use consort_state::clients::Client;
use consort_state::clients::session::Session;
use consort_state::users;
use consort_types::PartitionId;
use sha2::{Digest, Sha256};

pub use self::admission::TOO_MANY_CLIENTS;
use crate::ops::backup::ConnectionStream;
use crate::worker::Worker;
use crate::worker::recorder::Recorder;
use crate::worker::replies::SharedPipeline;

pub type Dispatch = consort_session::dispatch::Dispatch<ServerHost>;

#[derive(Debug)]
pub enum Step {
    Migrate(Vec<Bytes>),
    Select(u16, Profile),
    /// Start a long-running action. A catalogue change affects the routing of later commands and can hide the
    /// keys of earlier ones.
    Begin(Action),
}

#[derive(Debug)]
pub struct ServerHost {
    worker: Rc<Worker>,
    session: Session,
    pipeline: SharedPipeline,
    /// If set, the connection switches to exporting to this Redis replica instead of closing.
    pub follower: Option<RedisReplica>,
    backup: ConnectionStream,
    /// The start of this turn, or the end of its last command that the node answered itself.
    command_started: Instant,
    /// The start of the reads that wait for another worker or a leader.
    reads_started: Instant,
    /// The reads that were answered in place since `command_started`, which share that time.
    reads_in_turn: Cell<u32>,
    /// The next command has had its turn, however much others have published meanwhile.
    has_awaited_links: bool,
}

impl ServerHost {
    pub fn dispatch(
        worker: Rc<Worker>,
        session: Session,
        pipeline: SharedPipeline,
        suspended: Option<Suspended<Client>>,
    ) -> Dispatch {
        let config = &worker.node.context.config;
        let options = Options {
            in_flight: config.limits.in_flight.max(1),
            request_bytes: config.limits.request_bytes,
            max_entry_bytes: config.max_entry_bytes(),
            run_commands: consort_cluster::model::run::MAX_COMMANDS,
            wants_local_positions: false,
            seed: random::number(),
            planted: None,
        };
        session.client.deliveries.lock().worker = worker.index;
        pipeline.borrow_mut().sink.recorder = Some(Recorder::new(&worker, session.client.clone()));
        let now = Instant::now();
        let host = ServerHost {
            worker: worker.clone(),
            session,
            pipeline: pipeline.clone(),
            follower: None,
            backup: ConnectionStream::default(),
            command_started: now,
            reads_started: now,
            reads_in_turn: Cell::new(0),
            has_awaited_links: false,
        };
        match suspended {
            Some(suspended) => Dispatch::resume(worker, host, pipeline, suspended),
            None => Dispatch::new(worker, host, pipeline, options),
        }
    }

    pub fn into_session(self) -> Session {
        self.session
    }

    /// The tasks of a backup stream tie the connection to its worker.
    pub fn has_backup(&self) -> bool {
        self.backup.is_open()
    }

    pub fn context(&self) -> &Context {
        &self.worker.node.context
    }

    /// The read buffer shared by all connections of the worker.
    pub fn scratch(&self) -> std::cell::RefMut<'_, Box<[u8]>> {
        self.worker.scratch.borrow_mut()
    }

    pub fn is_draining(&self) -> bool {
        self.worker.is_draining()
    }

    /// Resets the idle timer of a client that is slowly reading its replies.
    pub fn mark_active(&self) {
        self.session.client.mark_active();
    }

    pub fn note_input(&self, bytes: usize) {
        self.session.client.input_bytes.store(bytes, Ordering::Relaxed);
    }

    pub fn note_unsent(&self, bytes: usize) {
        self.session.client.output_bytes.store(bytes, Ordering::Relaxed);
    }

    /// An import sends all its commands to its own node.
    fn is_import(&self) -> bool {
        self.session.client.names().user == users::INTERNAL_USER
    }
}

impl Host for ServerHost {
    type Node = Worker;
    type Step = Step;

    fn client(&self) -> &Arc<Client> {
        &self.session.client
    }

    fn is_transient(&self) -> bool {
        self.context().config.is_transient()
    }

    fn state(&self) -> &SessionState {
        &self.session.state
    }

    fn state_mut(&mut self) -> &mut SessionState {
        &mut self.session.state
    }

    fn consistency(&self) -> Option<Consistency> {
        self.session.consistency()
    }

    fn acknowledgement(&self) -> Option<Acknowledgement> {
        self.session.acknowledgement()
    }

    fn quorum(&self) -> Option<Quorum> {
        self.session.quorum()
    }

    fn database(&self) -> u16 {
        self.session.database()
    }

    fn selection(&self, database: u16) -> Option<Selection> {
        Some(self.context().config.selection(database))
    }

    fn reselect(&self) -> Option<Step> {
        Some(Step::Select(self.session.database(), self.session.selected))
    }

    fn begin_turn(&mut self) -> Option<u64> {
        self.session.follow(&self.worker.node.context.users);
        self.command_started = Instant::now();
        self.reads_in_turn.set(0);
        self.follow_sample_ratio();
        Some(monotonic_at(self.command_started).as_millis() as u64)
    }

    fn run_local(dispatch: &mut Dispatch, command: &'static Command, arguments: Vec<Bytes>) {
        match command.name {
            "migrate" => dispatch.defer_step(Step::Migrate(arguments)),
            _ => actions::run_local(dispatch, command, &arguments),
        }
    }

    fn run_in_transaction(
        dispatch: &mut Dispatch,
        command: &'static Command,
        arguments: &[Bytes],
    ) -> Option<Value> {
        actions::run_in_transaction(dispatch, command, arguments)
    }

    fn run_step(dispatch: &mut Dispatch, step: Step) {
        match step {
            Step::Migrate(arguments) => migrate::begin_migrate(dispatch, &arguments),
            Step::Select(database, profile) => dispatch.host.session.select(database, profile),
            Step::Begin(action) => actions::begin_action(dispatch, action),
        }
    }

    fn holds_for_scripts(dispatch: &mut Dispatch, arguments: &mut Vec<Bytes>) -> bool {
        scripts::fetch(dispatch, arguments)
    }

    fn holds_for_pause(
        dispatch: &mut Dispatch,
        command: &'static Command,
        arguments: &mut Vec<Bytes>,
        now_ms: u64,
    ) -> bool {
        pause::hold(dispatch, command, arguments, now_ms)
    }

    fn admit(dispatch: &mut Dispatch, command: &'static Command, arguments: &[Bytes]) -> Result<(), Value> {
        admission::admit(dispatch, command, arguments)
    }

    /// Hashes the command with the token. A different write with the same token, perhaps from a client that
    /// must not see the first reply, is thus distinct.
    fn idempotency_token(&self, token: &Bytes, command: &Command, arguments: &[Bytes]) -> Bytes {
        let rest = arguments[1..].iter().map(|part| &part[..]);
        let write = digest([&token[..], command.name.as_bytes()].into_iter().chain(rest));
        // Other commands name all that they use, and each retry is checked for that.
        if command.group != "scripting" {
            return Bytes::copy_from_slice(&write);
        }
        let user = &self.session.user;
        let permissions =
            (!user.is_unlimited()).then(|| digest(user.permissions().map(|set| digest(set.words()))));
        token::with_caller(&write, &digest([self.session.client.names().user]), permissions.as_ref())
    }

    fn is_cluster_aware(&self) -> bool {
        self.session.cluster_aware && !self.context().config.is_standalone
    }

    fn orders_pipelines(&self) -> bool {
        !self.is_cluster_aware() && !self.redirects() && !self.is_import()
    }

    fn redirects(&self) -> bool {
        match self.context().settings.redirect() {
            Redirect::Never => false,
            Redirect::Aware => self.is_cluster_aware(),
            // A node in cluster mode may have set this for all.
            Redirect::Always => !self.context().config.is_standalone,
        }
    }

    fn redirection(&self, command: &'static Command, arguments: &[Bytes]) -> Option<Value> {
        if self.is_import() {
            return None;
        }
        // Commands without a key (SCAN, RANDOMKEY) go to a partition that the client did not choose.
        let keys = consort_data::route::keys_of(command, arguments).ok()?;
        let placement = self.worker.placement();
        let key = &arguments[*keys.first()?];
        let location = placement.location_of(key);
        let (slot, partition) = (consort_data::slot::key_slot(key), placement.group_at(location));
        if location.keyspace != 0 {
            // A cluster client has only one slot map, which describes the `raft` partitions.
            return None;
        }
        // With `always`, some clients read from replicas without sending `READONLY`, because every node is
        // listed as a primary.
        let wants_replicas = self.session.readonly || self.context().settings.redirect() == Redirect::Always;
        let any_replica = wants_replicas && command.kind != Kind::Write;
        let state = self.context().cluster.state();
        let node = state.redirect_target(partition, any_replica)?;
        Some(Value::error(format!("MOVED {slot} {}:{}", node.client.host, node.client.port)))
    }

    fn scan_scope(&self) -> Option<BTreeSet<PartitionId>> {
        if self.context().config.is_standalone || self.is_import() {
            return None;
        }
        self.context().cluster.state().share()
    }

    fn key_count(&self) -> u64 {
        self.context().cluster.state().statuses().map(|status| status.keys).sum()
    }

    fn has_notifications(&self) -> bool {
        !self.context().clients.notification_filter().filter().is_disabled()
    }
}

fn digest(parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> token::Digest {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update((part.as_ref().len() as u64).to_le_bytes());
        hash.update(part);
    }
    hash.finalize().into()
}
