//! This node's client connections, and what they share: a memory budget, subscriptions and tracked keys.

pub mod memory;
pub mod monitor;
pub mod pause;
pub mod query;
mod registry;
pub mod session;
pub mod tracking;

use std::sync::Arc;

use bytes::Bytes;
use consort_cluster::contract::event::SharedNotificationFilter;
use consort_config::runtime::Settings;
use consort_data::Command;
use consort_process::sync::Mutex;
use consort_session::pubsub::{ChannelKind, Channels, Topic};
use consort_session::receivers::Receivers;
use consort_session::tracking::Tracking;

use self::memory::ClientMemory;
use self::pause::Pause;
pub use self::registry::{Client, ClientRegistry, ExportProgress, Names};
use self::tracking::Connections;
use crate::users::{Denied, Users};

#[derive(Clone, Debug)]
pub struct Clients {
    registry: Arc<ClientRegistry>,
    memory: Arc<ClientMemory>,
    pause: Arc<Pause>,
    channels: Arc<Channels<Client>>,
    /// The subscribers of other nodes.
    receivers: Arc<Mutex<Receivers>>,
    notification_filter: Arc<SharedNotificationFilter>,
    tracking: Arc<Tracking<Connections>>,
}

impl Clients {
    accessors! {
        registry: Arc<ClientRegistry>,
        memory: Arc<ClientMemory>,
        pause: Pause,
        channels: Arc<Channels<Client>>,
        receivers: Mutex<Receivers>,
        notification_filter: Arc<SharedNotificationFilter>,
        tracking: Tracking<Connections>,
    }

    pub(crate) fn new(settings: Arc<Settings>) -> Clients {
        let (registry, notification_filter) =
            <(Arc<ClientRegistry>, Arc<SharedNotificationFilter>)>::default();
        let memory = Arc::new(ClientMemory::new(registry.clone()));
        let connections = Connections { clients: registry.clone(), settings, memory: memory.clone() };
        let tracking = Arc::new(Tracking::new(notification_filter.clone(), connections));
        let (pause, channels, receivers) = Default::default();
        Clients { registry, memory, pause, channels, receivers, notification_filter, tracking }
    }

    pub fn charge_tracking(&self) {
        self.memory.tracking.lock().set(self.tracking.memory_bytes());
    }

    /// Closes the connections that the current ACL no longer allows.
    pub fn recheck(&self, users: &Users) {
        let mut topics = self.channels.topics_by_client();
        for client in self.registry.all() {
            let user = users.find(&client.names().user);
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
            let mut has_denied_subscription =
                || !topics.remove(&client.id).into_iter().flatten().all(is_allowed);
            if user.is_none() || !client.recheck_login(users) || has_denied_subscription() {
                client.kill();
            }
        }
    }
}
