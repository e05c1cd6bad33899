//! Protects a node without a password in a cluster whose version cannot publish passwords.
//!
//! After it starts, the node sends `PING` to the client port of every other member. While any of them
//! requires a password, this node's default user admits nobody.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use consort_cluster::Version;
use consort_config::Address;
use consort_config::tls::{Mode, Port, Tls};
use consort_resp::{ErrorCode, KnownError};
use consort_state::Shared;
use consort_state::users::passwords;
use consort_tls::Stream;
use consort_types::NodeId;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

const TIMEOUT: Duration = Duration::from_secs(2);
const INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub struct Prober {
    needs_password: BTreeMap<NodeId, bool>,
    is_finished: bool,
}

impl Prober {
    /// Probes until every member is known to be open, or this node has a password to require.
    pub async fn run(mut self, node: Arc<Shared>) {
        while !self.is_finished {
            self = self.round(&node).await;
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Probes the members that are not known to be open.
    pub async fn round(mut self, node: &Shared) -> Prober {
        let (context, state) = (&node.context, node.context.cluster.state());
        let known = context.users.passwords();
        let is_v1 = state.catalogue.as_ref().is_some_and(|catalogue| catalogue.version == Version::V1);
        let has_password =
            known.own.is_some() || !known.published.is_empty() || context.users.has_default_record();
        let mut probes = JoinSet::new();
        if !has_password && (is_v1 || known.is_locked) {
            self.needs_password.retain(|id, _| state.node(*id).is_some());
            let others = state.nodes.iter().filter(|other| other.id != state.myself);
            for other in others.filter(|other| self.needs_password.get(&other.id) != Some(&false)) {
                let (id, address, tls) = (other.id, other.client.clone(), context.config.tls.clone());
                probes.spawn(async move {
                    Some((id, tokio::time::timeout(TIMEOUT, probe_member(&address, &tls)).await.ok()??))
                });
            }
        } else {
            self.needs_password.clear();
        }
        self.is_finished = probes.is_empty();
        while let Some(answer) = probes.join_next().await {
            self.needs_password.extend(answer.ok().flatten());
            self.apply(node);
        }
        self.apply(node);
        self
    }

    fn apply(&self, node: &Shared) {
        let is_locked = self.needs_password.values().any(|needs_password| *needs_password);
        if is_locked && !node.context.users.passwords().is_locked {
            tracing::warn!("other members require a password: set it here too, or run NODE UPGRADE FINALIZE");
        }
        passwords::update(&node.context.users, &node.context.clients, |passwords| {
            passwords.is_locked = is_locked
        });
    }
}

/// Whether the node at `address` requires a password; `None` without a clear answer.
async fn probe_member(address: &Address, tls: &Tls) -> Option<bool> {
    let connect = || TcpStream::connect((address.host.as_str(), address.port));
    // The member may run a release without TLS. Where TLS is required, a plain answer can only lock.
    let plain = ping(connect().await.ok()?.into()).await;
    match (plain, tls.mode(Port::Client)) {
        (Some(true), _) | (Some(false), Mode::Off | Mode::Allowed | Mode::Preferred) => plain,
        _ => ping(tls.connect_to_node(connect().await.ok()?, &address.host).await.ok()?).await,
    }
}

async fn ping(mut stream: Stream) -> Option<bool> {
    stream.write_all(b"PING\r\n").await.ok()?;
    let mut reply = String::new();
    BufReader::new(stream.take(1024)).read_line(&mut reply).await.ok()?;
    let reply = reply.trim_end();
    let Some(error) = reply.strip_prefix('-') else { return (reply == "+PONG").then_some(false) };
    // A locked node words its refusal differently, so that two of them do not keep each other locked.
    let has_password = KnownError::decode(error) == Some(KnownError::LoginRequired);
    (ErrorCode::of(error) == Some(ErrorCode::NoAuth)).then_some(has_password)
}
