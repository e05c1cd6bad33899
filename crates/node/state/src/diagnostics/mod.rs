//! What this node records for operators: statistics, logs of commands and events, and its health.
//!
//! A command's duration runs from its arrival to its reply, so it includes replication, but not the time that
//! a blocking command waits.

pub mod audit;
pub mod availability;
mod command_stats;
pub mod health;
pub mod history;
pub mod lag_history;
pub mod largest_prefixes;
mod latency_events;
pub mod load;
pub mod prefixes;
mod slow_log;
pub mod status;
pub mod traffic;
pub mod wire_size;

use std::sync::Arc;

use consort_process::sync::Mutex;

use self::audit::Audit;
use self::availability::AvailabilityLog;
pub use self::command_stats::{CommandId, CommandStats, CommandTotals, Completion, NodeCommandStats};
use self::health::Monitor;
use self::history::History;
use self::lag_history::LagHistory;
use self::largest_prefixes::LargestPrefixes;
pub use self::latency_events::{LatencyEvents, LatencyHistory};
use self::load::Load;
use self::prefixes::PrefixUsage;
pub use self::slow_log::{SlowCall, SlowEntry, SlowLog};
use self::traffic::Traffic;

#[derive(Clone, Debug)]
pub struct Diagnostics {
    commands: Arc<NodeCommandStats>,
    slow_log: Arc<Mutex<SlowLog>>,
    large_requests: Arc<Mutex<SlowLog>>,
    large_replies: Arc<Mutex<SlowLog>>,
    events: Arc<Mutex<LatencyEvents>>,
    traffic: Arc<Traffic>,
    lag: Arc<LagHistory>,
    history: Arc<History>,
    load: Arc<Load>,
    prefixes: Arc<PrefixUsage>,
    largest_prefixes: Arc<LargestPrefixes>,
    availability: Arc<AvailabilityLog>,
    health: Arc<Monitor>,
    audit: Arc<Audit>,
}

impl Diagnostics {
    accessors! {
        commands: NodeCommandStats,
        slow_log: Mutex<SlowLog>,
        large_requests: Mutex<SlowLog>,
        large_replies: Mutex<SlowLog>,
        events: Mutex<LatencyEvents>,
        traffic: Traffic,
        lag: LagHistory,
        history: History,
        load: Arc<Load>,
        prefixes: PrefixUsage,
        largest_prefixes: LargestPrefixes,
        availability: AvailabilityLog,
        health: Arc<Monitor>,
        audit: Arc<Audit>,
    }

    pub(crate) fn new(workers: usize) -> Diagnostics {
        Diagnostics {
            commands: Arc::new(NodeCommandStats::new(workers)),
            slow_log: Arc::default(),
            large_requests: Arc::default(),
            large_replies: Arc::default(),
            events: Arc::default(),
            traffic: Arc::new(Traffic::new(workers)),
            lag: Arc::default(),
            history: Arc::default(),
            load: Arc::default(),
            prefixes: Arc::default(),
            largest_prefixes: Arc::default(),
            availability: Arc::default(),
            health: Arc::default(),
            audit: Arc::default(),
        }
    }
}
