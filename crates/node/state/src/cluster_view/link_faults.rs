//! Fault injection on peer links, for demonstrations and tests. Messages are dropped, delayed or slowed
//! while the connection stays open, as in a network partition.
//!
//! Requires `development.faults` in the configuration.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use consort_process::clock::monotonic;
use consort_process::sync::Mutex;
use consort_types::NodeId;

/// A narrowed link passes this much of its time at once, which also makes up for late timers.
const BURST: Duration = Duration::from_millis(10);

#[derive(Debug, Default)]
pub struct LinkFault {
    drops_outgoing: AtomicBool,
    drops_incoming: AtomicBool,
    /// The delay of incoming messages.
    delay_ms: AtomicU32,
    /// A further delay that simulates distance and is not healed.
    region_delay_ms: AtomicU32,
    /// The limit on outgoing bytes, or 0.
    bytes_per_second: AtomicU64,
    /// When that rate has carried all bytes sent so far.
    free_at: Mutex<Duration>,
}

impl LinkFault {
    pub fn drops_outgoing(&self) -> bool {
        self.drops_outgoing.load(Ordering::Relaxed)
    }

    pub fn drops_incoming(&self) -> bool {
        self.drops_incoming.load(Ordering::Relaxed)
    }

    pub fn is_cut(&self) -> bool {
        self.drops_outgoing() || self.drops_incoming()
    }

    pub fn delay_ms(&self) -> u32 {
        self.delay_ms.load(Ordering::Relaxed)
    }

    /// Starts dropping messages in the selected directions, leaving the others unchanged.
    pub fn cut(&self, outgoing: bool, incoming: bool) {
        self.drops_outgoing.fetch_or(outgoing, Ordering::Relaxed);
        self.drops_incoming.fetch_or(incoming, Ordering::Relaxed);
    }

    pub fn delay(&self, milliseconds: u32) {
        self.delay_ms.store(milliseconds, Ordering::Relaxed);
    }

    /// Returns true if it changed.
    pub fn set_region_delay(&self, delay: Duration) -> bool {
        let delay_ms = delay.as_millis() as u32;
        self.region_delay_ms.swap(delay_ms, Ordering::Relaxed) != delay_ms
    }

    pub fn total_delay_ms(&self) -> u32 {
        self.delay_ms().saturating_add(self.region_delay_ms.load(Ordering::Relaxed))
    }

    pub fn narrow(&self, bytes_per_second: u64) {
        self.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
        *self.free_at.lock() = Duration::ZERO;
    }

    pub fn bytes_per_second(&self) -> u64 {
        self.bytes_per_second.load(Ordering::Relaxed)
    }

    pub fn is_narrow(&self) -> bool {
        self.bytes_per_second() > 0
    }

    /// The bytes that may be sent now, by a lane that may be this far `ahead` of the rate.
    pub fn room(&self, ahead: Duration) -> usize {
        match self.bytes_per_second() {
            0 => usize::MAX,
            _ if *self.free_at.lock() > monotonic() + ahead => 0,
            rate => ((rate as f64 * BURST.as_secs_f64()) as usize).max(1),
        }
    }

    pub fn spend(&self, bytes: usize) {
        if let Some(takes_ns) = (bytes as u64 * 1_000_000_000).checked_div(self.bytes_per_second()) {
            let mut free_at = self.free_at.lock();
            *free_at = (*free_at).max(monotonic().saturating_sub(BURST)) + Duration::from_nanos(takes_ns);
        }
    }

    pub fn heal(&self) {
        self.narrow(0);
        self.drops_outgoing.store(false, Ordering::Relaxed);
        self.drops_incoming.store(false, Ordering::Relaxed);
        self.delay(0);
    }
}

#[derive(Debug, Default)]
pub struct LinkFaults {
    all: Mutex<BTreeMap<NodeId, Arc<LinkFault>>>,
    /// The peers that have a link, by name. A joined node has one before the local catalogue lists it.
    pub names: Mutex<BTreeMap<String, NodeId>>,
}

impl LinkFaults {
    /// The fault state of a peer, which is shared with its link.
    pub fn for_peer(&self, peer: NodeId) -> Arc<LinkFault> {
        self.all.lock().entry(peer).or_default().clone()
    }

    pub fn all(&self) -> Vec<(NodeId, Arc<LinkFault>)> {
        self.all.lock().iter().map(|(peer, fault)| (*peer, fault.clone())).collect()
    }
}
