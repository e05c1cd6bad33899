//! Tells the shard about the node's memory, and measures the replies that it builds.

use std::time::Duration;

use consort_core::{Now, Time};
use consort_data::reply_memory;
use consort_replication::contract::Input;
use consort_replication::contract::wire::Message;
use consort_replication::model::memory::MemoryUsage;

use super::{InFlight, State, Worker};
use crate::base::charge::{self, TransitCharge};

const LOG_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Replies are dispatched once they reach this size, so that they count against their connections.
const DISPATCH_BYTES: usize = 1 << 20;
const CHARGE_STEP_BYTES: usize = 32 << 10;

/// The replies within the shard and its outputs.
#[derive(Debug, Default)]
pub(super) struct ShardReplies {
    undispatched_bytes: usize,
    charge: TransitCharge,
}

impl ShardReplies {
    #[inline]
    pub fn before_step(&mut self, input: &Input) {
        if let Input::Message { message: Message::Forwarded { value, .. }, .. } = input {
            self.undispatched_bytes += value.len();
        }
    }

    /// Returns whether the outputs must be dispatched before the next step.
    #[inline]
    pub fn after_step(&mut self) -> bool {
        self.undispatched_bytes += reply_memory::take_built_bytes();
        let bytes = self.undispatched_bytes + reply_memory::held_bytes();
        self.charge.set(bytes / CHARGE_STEP_BYTES * CHARGE_STEP_BYTES);
        self.undispatched_bytes >= DISPATCH_BYTES
    }

    pub fn on_dispatch(&mut self) {
        reply_memory::take_built_bytes();
        self.undispatched_bytes = 0;
        self.after_step();
    }
}

/// The usage that the shard knows, as the range of values that need no new report.
#[derive(Debug, Default)]
pub(super) struct Reported {
    limit_bytes: u64,
    lowest_bytes: u64,
    highest_bytes: u64,
    next_log_check: Time,
}

impl Reported {
    #[inline]
    fn covers(&self, usage: MemoryUsage) -> bool {
        usage.limit_bytes == self.limit_bytes
            && (self.lowest_bytes..=self.highest_bytes).contains(&usage.used_bytes)
    }

    /// A change of 1/256 of the limit is reported, and any that crosses the limit.
    fn set(&mut self, usage: MemoryUsage) {
        let MemoryUsage { used_bytes, limit_bytes } = usage;
        let (lowest, highest) =
            (used_bytes.saturating_sub(limit_bytes / 256), used_bytes + limit_bytes / 256);
        self.limit_bytes = limit_bytes;
        (self.lowest_bytes, self.highest_bytes) = match limit_bytes {
            0 => (0, u64::MAX),
            _ if usage.is_full() => (lowest.max(limit_bytes + 1), highest),
            _ => (lowest, highest.min(limit_bytes)),
        };
    }
}

impl Worker {
    /// Runs before every input, because one batch of large writes can use up all the room.
    #[inline]
    pub(super) fn report_memory(&self, state: &mut State, now: Now) {
        let limit = self.node.context.client_memory.transit_limit_bytes();
        // Whatever one request can write can be read.
        let max_reply_bytes = limit.max(self.node.context.config.limits.request_bytes);
        reply_memory::set_limits(max_reply_bytes, max_reply_bytes.saturating_sub(charge::transit_bytes()));
        let usage = self.node.context.memory.usage();
        if !state.memory.covers(usage) {
            state.memory.set(usage);
            state.in_flight_limit = InFlight::limit(usage.limit_bytes, self.bus.inboxes.len());
            state.shard.step(now, Input::Memory(usage), &mut state.outputs);
        }
    }

    /// Keeps the logs short enough for a restart to fit into memory.
    pub(super) fn check_logs(&self, state: &mut State, now: Time) {
        if now < state.memory.next_log_check {
            return;
        }
        state.memory.next_log_check = now + LOG_CHECK_INTERVAL;
        let bytes = self.node.context.memory.record_logs(self.index, state.shard.log_bytes());
        if bytes > 0 {
            state.inputs.push_back(Input::ShortenLogs { bytes });
        }
    }
}
