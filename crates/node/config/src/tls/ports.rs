//! Accepts and dials connections as the modes prescribe.

use std::io;
use std::time::Duration;

use consort_process::clock::monotonic_ms;
use consort_tls::{Connector, Detached, Stream, begins_with_tls, refuse, system_roots};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{Mode, Port, Tls};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Anyone can cause failures, so each port logs at most one in this time.
const LOG_INTERVAL_MS: u64 = 10_000;

/// The connections to a port since the start, unless its mode is `off`.
#[derive(Clone, Copy, Debug, Default)]
pub struct PortStats {
    pub tls: u64,
    pub plain: u64,
    pub failed: u64,
    next_log_ms: u64,
}

impl Tls {
    pub fn stats(&self, port: Port) -> PortStats {
        *self.live.ports[port as usize].lock()
    }

    /// Performs the handshake, if any, and logs a failure. A plain connection to a port that requires TLS is
    /// sent `refusal`.
    pub async fn accept(&self, port: Port, socket: TcpStream, refusal: &[u8]) -> Option<Detached> {
        let mode = self.mode(port);
        let is_tls = match mode {
            Mode::Off => return Detached::plain(socket).ok(),
            // A pooled plain connection may be silent for any time.
            Mode::Allowed | Mode::Preferred => begins_with_tls(&socket).await.ok()?,
            Mode::Required => timeout(HANDSHAKE_TIMEOUT, begins_with_tls(&socket)).await.ok()?.ok()?,
        };
        let address = socket.peer_addr().ok()?;
        let accepted = if is_tls {
            let acceptor = self.loaded().own.as_ref()?.acceptors[port as usize].clone();
            let accepted = timeout(HANDSHAKE_TIMEOUT, acceptor.accept(socket)).await;
            accepted.unwrap_or_else(|_| Err(io::Error::other("the TLS handshake timed out")))
        } else if mode == Mode::Required {
            refuse(socket, refusal).await;
            Err(io::Error::other("it does not use TLS"))
        } else {
            Detached::plain(socket)
        };
        let mut stats = self.live.ports[port as usize].lock();
        match &accepted {
            Ok(_) if is_tls => stats.tls += 1,
            Ok(_) => stats.plain += 1,
            Err(reason) => {
                stats.failed += 1;
                if monotonic_ms() >= stats.next_log_ms {
                    stats.next_log_ms = monotonic_ms() + LOG_INTERVAL_MS;
                    drop(stats);
                    tracing::warn!(port = port.name(), %address, %reason, "refused a connection");
                }
            }
        }
        accepted.ok()
    }

    /// Whether this node uses TLS when it dials a port of this kind.
    pub fn dials(&self, port: Port) -> bool {
        self.mode(port) >= Mode::Preferred
    }

    /// Starts TLS with a server that this cluster's CA vouches for. The caller checks which one it is.
    pub async fn connect_to_node(&self, socket: TcpStream, host: &str) -> io::Result<Stream> {
        match &self.loaded().own {
            Some(own) => own.connector.connect_to_node(socket, host).await,
            None => Err(io::Error::other("this node has no certificate")),
        }
    }

    /// The connector for servers outside the cluster.
    pub async fn remote(&self) -> io::Result<Connector> {
        let loaded = self.loaded();
        let own = loaded.own.as_ref().map(|own| &own.connector);
        let authorities = match loaded.remote_authorities.clone() {
            Some(authorities) => authorities,
            None => tokio::task::spawn_blocking(system_roots).await?.union(own.map(|own| &own.authorities)),
        };
        Ok(Connector {
            authorities,
            identity: loaded.remote_identity.clone().or_else(|| own?.identity.clone()),
        })
    }
}
