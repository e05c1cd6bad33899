//! Keeps large requests from filling a link while their target sends them back, as during a failover.

use std::collections::BTreeMap;
use std::time::Duration;

use consort_cluster::model::request::Call;
use consort_types::{NodeId, Time};

use super::{HINT_LIFETIME, RETRY_AFTER};

/// Smaller requests are never held, so they find a new leader at once.
const LARGE_BYTES: usize = 1 << 10;
/// After this much has come back from a node, it gets one large request at a time.
const MAX_WASTED_BYTES: usize = 64 << 10;
const MAX_TRIAL_INTERVAL: Duration = Duration::from_millis(250);

/// The nodes that have sent back large requests of one partition, and served none since.
#[derive(Debug, Default)]
pub(super) struct SentBack(BTreeMap<NodeId, Waste>);

#[derive(Debug, Default)]
struct Waste {
    bytes: usize,
    expires_at: Time,
    next_trial: Time,
}

fn large_size(call: &Call) -> Option<usize> {
    call.argument_bytes().filter(|bytes| *bytes >= LARGE_BYTES)
}

impl SentBack {
    pub fn record(&mut self, from: NodeId, call: &Call, now: Time) {
        if let Some(bytes) = large_size(call) {
            let waste = self.0.entry(from).or_default();
            waste.bytes += bytes;
            waste.expires_at = now + HINT_LIFETIME;
        }
    }

    pub fn on_served(&mut self, by: NodeId) {
        self.0.remove(&by);
    }

    /// Trials use about 1 MB/s.
    pub fn try_send(&mut self, to: NodeId, call: &Call, now: Time) -> bool {
        if let Some(waste) = self.0.get_mut(&to)
            && waste.bytes >= MAX_WASTED_BYTES
            && now < waste.expires_at
            && let Some(bytes) = large_size(call)
        {
            if now < waste.next_trial {
                consort_types::reached!("forward.large_held");
                return false;
            }
            waste.next_trial =
                now + Duration::from_micros(bytes as u64).clamp(RETRY_AFTER, MAX_TRIAL_INTERVAL);
        }
        true
    }
}
