//! Per-command statistics, the slow log and latency events of this node's clients.
//!
//! A command's duration runs from its arrival to its reply, so it includes replication, but not the time that
//! a blocking command waits.

mod command_stats;
mod latency_events;
mod slow_log;
pub mod wire_size;

pub use command_stats::{CommandId, CommandStats, CommandTotals, Completion, NodeCommandStats};
use consort_process::sync::Mutex;
pub use latency_events::{LatencyEvents, LatencyHistory};
pub use slow_log::{SlowCall, SlowEntry, SlowLog};

#[derive(Debug)]
pub struct Diagnostics {
    pub commands: NodeCommandStats,
    pub slow_log: Mutex<SlowLog>,
    pub large_requests: Mutex<SlowLog>,
    pub large_replies: Mutex<SlowLog>,
    pub events: Mutex<LatencyEvents>,
}

impl Diagnostics {
    pub fn new(workers: usize) -> Diagnostics {
        Diagnostics {
            commands: NodeCommandStats::new(workers),
            slow_log: Mutex::default(),
            large_requests: Mutex::default(),
            large_replies: Mutex::default(),
            events: Mutex::default(),
        }
    }
}
