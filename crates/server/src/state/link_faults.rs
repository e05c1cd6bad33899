//! Fault injection on peer links, for demonstrations and tests. Messages are dropped or delayed while the
//! connection stays open, as in a network partition.
//!
//! Requires `development.faults` in the configuration.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use consort_core::NodeId;

use crate::base::sync::Mutex;

#[derive(Debug, Default)]
pub struct LinkFault {
    drops_outgoing: AtomicBool,
    drops_incoming: AtomicBool,
    /// The delay of incoming messages.
    delay_ms: AtomicU32,
    /// A further delay that simulates distance and is not healed.
    region_delay_ms: AtomicU32,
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

    pub fn heal(&self) {
        self.drops_outgoing.store(false, Ordering::Relaxed);
        self.drops_incoming.store(false, Ordering::Relaxed);
        self.delay(0);
    }
}

#[derive(Debug, Default)]
pub struct LinkFaults {
    all: Mutex<BTreeMap<NodeId, Arc<LinkFault>>>,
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
