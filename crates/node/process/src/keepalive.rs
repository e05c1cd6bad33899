//! TCP keepalive for client connections. Without it, a blocked client whose machine has vanished would wait
//! forever, and be handed elements.

use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::sync::watch;

use crate::stats::Counter;

/// Linux refuses longer times.
pub const MAX_SECONDS: u64 = 32767;
const PROBES: u32 = 3;

/// The setting `tcp-keepalive`.
#[derive(Debug, Default)]
pub struct Keepalive {
    seconds: Counter,
    changes: watch::Sender<()>,
}

impl Keepalive {
    /// The silence after which a client is probed; 0 means never.
    pub fn seconds(&self) -> u64 {
        self.seconds.get()
    }

    pub fn set(&self, seconds: u64) {
        self.seconds.set(seconds);
        self.changes.send_replace(());
    }

    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Configures `socket` unless `applied`, which is 0 for a new one, is the current value. As in Redis, a
    /// silent peer is given up after twice the time.
    #[inline]
    pub fn apply(&self, socket: &TcpStream, applied: &mut u64) {
        let seconds = self.seconds().min(MAX_SECONDS);
        if std::mem::replace(applied, seconds) == seconds {
            return;
        }
        let probes = TcpKeepalive::new()
            .with_time(Duration::from_secs(seconds))
            .with_interval(Duration::from_secs((seconds / u64::from(PROBES)).max(1)))
            .with_retries(PROBES);
        let socket = SockRef::from(socket);
        let result =
            if seconds == 0 { socket.set_keepalive(false) } else { socket.set_tcp_keepalive(&probes) };
        if let Err(error) = result {
            tracing::debug!(%error, "cannot set TCP keepalive");
        }
    }
}
