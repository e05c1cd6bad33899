//! The part of the shared state that commands and HTTP routes use. It needs no data folder.

use std::sync::Arc;

use bytes::Bytes;
use consort_cluster::catalogue::Catalogue;
use consort_cluster::contract::event::SharedNotificationFilter;
use consort_config::Config;
use consort_config::runtime::Settings;
use consort_data::Command;
use consort_process::clock::{monotonic_ms, wall_clock_ms};
use consort_process::stats::Stats;
use consort_process::sync::Mutex;
use consort_resp::Value;
use consort_session::pubsub::{ChannelKind, Channels, Topic};
use consort_session::receivers::Receivers;
use consort_session::tracking::Tracking;

use crate::acl::{Denied, LogEntry, Users, passwords};
use crate::audit::{Audit, Event};
use crate::availability::AvailabilityLog;
use crate::client_memory::ClientMemory;
use crate::clients::{Client, Clients};
use crate::cluster_view::ClusterView;
use crate::defrag::Defrag;
use crate::diagnostics::Diagnostics;
use crate::functions::Functions;
use crate::health::Monitor;
use crate::history::History;
use crate::imports::Imports;
use crate::lag_history::LagHistory;
use crate::largest_prefixes::LargestPrefixes;
use crate::link_faults::LinkFaults;
use crate::load::Load;
use crate::logins::FailedLogins;
use crate::long_scripts::LongScripts;
use crate::memory::Memory;
use crate::names::KeyspaceNames;
use crate::pause::Pause;
use crate::prefixes::PrefixUsage;
use crate::rewrite::Rewrite;
use crate::run_id::RunId;
use crate::saves::Saves;
use crate::scripts::Scripts;
use crate::security::Security;
use crate::sentinel::Announcer;
use crate::tracking::Connections;
use crate::traffic::Traffic;

#[derive(Clone, Debug)]
pub struct Context {
    pub config: Arc<Config>,
    pub settings: Arc<Settings>,
    pub clients: Arc<Clients>,
    pub stats: Arc<Stats>,
    pub diagnostics: Arc<Diagnostics>,
    pub traffic: Arc<Traffic>,
    pub lag: Arc<LagHistory>,
    pub history: Arc<History>,
    pub keyspace_names: Arc<KeyspaceNames>,
    pub prefixes: Arc<PrefixUsage>,
    pub load: Arc<Load>,
    pub largest_prefixes: Arc<LargestPrefixes>,
    pub pause: Arc<Pause>,
    pub memory: Arc<Memory>,
    pub client_memory: Arc<ClientMemory>,
    pub defrag: Arc<Defrag>,
    pub cluster: Arc<ClusterView>,
    pub users: Arc<Users>,
    pub security: Arc<Security>,
    pub link_faults: Arc<LinkFaults>,
    pub availability: Arc<AvailabilityLog>,
    pub health: Arc<Monitor>,
    pub audit: Arc<Audit>,
    pub failed_logins: Arc<FailedLogins>,
    pub imports: Arc<Imports>,
    pub rewrite: Arc<Rewrite>,
    pub channels: Arc<Channels<Client>>,
    pub announcer: Arc<Announcer>,
    pub notification_filter: Arc<SharedNotificationFilter>,
    /// The subscribers of other nodes.
    pub receivers: Arc<Mutex<Receivers>>,
    pub tracking: Arc<Tracking<Connections>>,
    pub saves: Arc<Saves>,
    pub run_id: Arc<RunId>,
    pub scripts: Arc<Scripts>,
    pub long_scripts: Arc<LongScripts>,
    pub functions: Arc<Functions>,
    pub started: std::time::Instant,
    /// Random for each process; shown as `run_id` in `INFO`.
    pub incarnation: u64,
    /// The `CLUSTER` replies for the most recently requested version of the view.
    pub cluster_replies: Arc<Mutex<Option<Arc<ClusterReplies>>>>,
}

impl Context {
    pub fn new(config: Arc<Config>, cluster: Arc<ClusterView>, incarnation: u64) -> Context {
        let (notification_filter, clients) = <(Arc<SharedNotificationFilter>, Arc<Clients>)>::default();
        if config.is_standalone {
            clients.randomize_ids(incarnation);
        }
        let settings = Arc::new(Settings::new(&config));
        let users = Users::new(None);
        if config.password.is_set() {
            users.set_passwords(&config.password.accepted());
        }
        let client_memory = Arc::new(ClientMemory::new(clients.clone()));
        let context = Context {
            tracking: Arc::new(Tracking::new(
                notification_filter.clone(),
                Connections {
                    clients: clients.clone(),
                    settings: settings.clone(),
                    memory: client_memory.clone(),
                },
            )),
            memory: Arc::new(Memory::new(settings.clone(), config.workers())),
            client_memory,
            defrag: Arc::new(Defrag::new(config.workers())),
            traffic: Arc::new(Traffic::new(config.workers())),
            diagnostics: Arc::new(Diagnostics::new(config.workers())),
            lag: Arc::default(),
            history: Arc::default(),
            keyspace_names: Arc::default(),
            settings,
            users: Arc::new(users),
            security: Arc::default(),
            config,
            clients,
            link_faults: Arc::default(),
            availability: Arc::default(),
            health: Arc::default(),
            audit: Arc::default(),
            failed_logins: Arc::default(),
            imports: Arc::default(),
            rewrite: Arc::default(),
            receivers: Arc::default(),
            channels: Arc::default(),
            announcer: Arc::default(),
            notification_filter,
            saves: Arc::default(),
            run_id: Arc::new(RunId::new(incarnation)),
            scripts: Arc::default(),
            long_scripts: Arc::default(),
            functions: Arc::default(),
            stats: Arc::default(),
            pause: Arc::default(),
            load: Arc::default(),
            prefixes: Arc::default(),
            largest_prefixes: Arc::default(),
            cluster,
            started: std::time::Instant::now(),
            incarnation,
            cluster_replies: Arc::default(),
        };
        context.check_client_memory();
        context
    }

    /// Follows the settings and the free memory, and closes the clients above the limits.
    pub fn check_client_memory(&self) {
        let (setting, maxmemory) =
            (*self.settings.maxmemory_clients.read(), self.settings.maxmemory_bytes.get());
        self.client_memory.set_limits(setting, maxmemory, self.memory.available_bytes.get());
        self.charge_tracking();
        self.client_memory.enforce();
    }

    pub fn charge_tracking(&self) {
        self.client_memory.tracking.lock().set(self.tracking.memory_bytes());
    }

    /// An id of a connection that is unique in the cluster, to be logged with its writes.
    pub fn author_of(&self, client: u64) -> u64 {
        self.incarnation.wrapping_add(client)
    }

    /// The inverse of [`Context::author_of`]. For an author on another node, no such connection exists.
    pub fn client_of(&self, author: u64) -> u64 {
        author.wrapping_sub(self.incarnation)
    }

    pub fn follow_users(&self, catalogue: &Catalogue) {
        let before = self.users.version();
        self.users.load_records(&catalogue.users);
        let published = catalogue.passwords.values().copied().collect();
        passwords::update(self, |passwords| passwords.published = published);
        if self.users.version() != before {
            self.recheck_clients();
        }
    }

    /// Adds an entry to `ACL LOG`.
    pub fn log_denial(
        &self,
        client: &Client,
        reason: &'static str,
        log_context: &'static str,
        object: Bytes,
        user: Bytes,
    ) {
        let now_ms = wall_clock_ms();
        self.users.log_denial(LogEntry {
            id: 0,
            count: 1,
            reason,
            context: log_context,
            object: object.slice(..object.len().min(128)),
            user: user.slice(..user.len().min(128)),
            // The entry outlives the client, whose names may take megabytes.
            client: client.row(monotonic_ms()).chars().take(4 << 10).collect(),
            created_ms: now_ms,
            updated_ms: now_ms,
        });
    }

    /// Records a wrong password, and returns how long its reply should wait.
    pub fn on_failed_login(
        &self,
        port: &str,
        peer: std::net::SocketAddr,
        user: &[u8],
    ) -> std::time::Duration {
        // A name that is no user's may be a password in the wrong field.
        let user = if self.users.find(user).is_some() { user } else { b"(unknown)" };
        let event = Event::of_client("login", format!("failed to log in at {port}"), user, peer);
        self.audit.record(&self.cluster.state(), event);
        self.failed_logins.record(peer.ip(), monotonic_ms())
    }

    /// Closes the connections that the current ACL no longer allows.
    pub fn recheck_clients(&self) {
        for client in self.clients.all() {
            let user = self.users.find(&client.names().user);
            let is_allowed = |(kind, name): Topic| {
                let arguments = [Bytes::from_static(kind.confirmations()[0].as_bytes()), name];
                let command = Command::lookup(&arguments[0]).expect("known command");
                match user.as_ref().map(|user| user.permits(command, &arguments)) {
                    Some(Err(Denied::Channel(_))) => false,
                    // Losing permission for the command ends `MONITOR`, but not existing subscriptions.
                    Some(Err(_)) => kind != ChannelKind::Monitor,
                    _ => true,
                }
            };
            let has_denied_subscription = || {
                (client.is_subscribed() || client.is_monitor())
                    && !self.channels.topics_of(client.id).into_iter().all(is_allowed)
            };
            if user.is_none() || !client.recheck_login(&self.users) || has_denied_subscription() {
                client.kill();
            }
        }
    }
}

#[derive(Debug)]
pub struct ClusterReplies {
    pub version: u64,
    /// `slots` and `shards` are pre-encoded, because thousands of clients may ask at once after a failover.
    pub slots: Value,
    /// `CLUSTER SLOTS` for clients that read from replicas.
    pub slots_with_all_replicas: Value,
    pub shards: Value,
    pub nodes: Bytes,
}
