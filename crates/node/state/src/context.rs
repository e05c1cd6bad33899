//! The part of the shared state that commands and HTTP routes use. It needs no data folder.

use std::sync::Arc;

use consort_cluster::catalogue::Catalogue;
use consort_config::Config;
use consort_config::runtime::Settings;
use consort_process::stats::Stats;

use crate::clients::Clients;
use crate::cluster_view::ClusterView;
use crate::diagnostics::Diagnostics;
use crate::diagnostics::audit::Event;
use crate::jobs::Jobs;
use crate::memory::Memory;
use crate::parameters::{self, NodeParameters};
use crate::scripts::Scripts;
use crate::users::{Users, passwords};

/// A function that uses only one of the parts takes that part instead.
#[derive(Clone, Debug)]
pub struct Context {
    pub config: Arc<Config>,
    pub settings: Arc<Settings>,
    pub parameters: Arc<NodeParameters>,
    pub stats: Arc<Stats>,
    pub memory: Arc<Memory>,
    pub clients: Clients,
    pub users: Arc<Users>,
    pub scripts: Scripts,
    pub cluster: Arc<ClusterView>,
    pub diagnostics: Diagnostics,
    pub jobs: Jobs,
    pub started: std::time::Instant,
    /// Random for each process; shown as `run_id` in `INFO`.
    pub incarnation: u64,
}

impl Context {
    pub fn new(config: Arc<Config>, cluster: Arc<ClusterView>, incarnation: u64) -> Context {
        let settings = Arc::new(Settings::new(&config));
        settings.set_max_clients(config.limits.max_clients);
        let clients = Clients::new(settings.clone());
        if config.is_standalone {
            clients.registry().randomize_ids(incarnation);
        }
        let users = Arc::new(Users::new(None));
        if config.password.is_set() {
            users.set_passwords(&config.password.accepted());
        }
        let context = Context {
            parameters: Arc::new(NodeParameters::new(&config)),
            stats: Arc::default(),
            memory: Arc::new(Memory::new(settings.clone(), config.workers())),
            scripts: Scripts::new(incarnation),
            diagnostics: Diagnostics::new(config.workers()),
            jobs: Jobs::new(config.workers()),
            started: std::time::Instant::now(),
            config,
            settings,
            clients,
            users,
            cluster,
            incarnation,
        };
        context.check_client_memory();
        context
    }

    /// Follows the settings and the free memory, and closes the clients above the limits.
    pub fn check_client_memory(&self) {
        let (setting, maxmemory) =
            (*self.settings.maxmemory_clients.read(), self.settings.maxmemory_bytes.get());
        self.clients.memory().set_limits(setting, maxmemory, self.memory.available_bytes.get());
        self.clients.charge_tracking();
        self.clients.memory().enforce();
    }

    /// An id of a connection that is unique in the cluster, to be logged with its writes.
    pub fn author_of(&self, client: u64) -> u64 {
        self.incarnation.wrapping_add(client)
    }

    /// The inverse of [`Context::author_of`]. For an author on another node, no such connection exists.
    pub fn client_of(&self, author: u64) -> u64 {
        author.wrapping_sub(self.incarnation)
    }

    /// Adopts the catalogue's users and settings.
    pub fn follow_configuration(&self, catalogue: &Catalogue) {
        let wanted = parameters::wanted(self, catalogue);
        let shared = wanted.get(passwords::PARAMETER).cloned();
        parameters::follow(self, catalogue, wanted);
        let before = self.users.version();
        // First, because the removal of the default user's record must not uncover a former password.
        self.users.change_passwords(|passwords| passwords.shared = shared);
        self.users.load_records(&catalogue.users);
        let published = catalogue.passwords.values().copied().collect();
        passwords::update(&self.users, &self.clients, |passwords| passwords.published = published);
        if self.users.version() != before {
            self.clients.recheck(&self.users);
        }
    }

    pub fn record_event(&self, event: Event) {
        self.diagnostics.audit().record(&self.cluster.state(), event);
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
        self.record_event(event);
        self.users.count_failed_login(peer.ip())
    }
}
