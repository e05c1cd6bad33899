//! Tells the shard about the node's memory, and measures and limits the replies that it builds.

use std::collections::BTreeMap;
use std::time::Duration;

use consort_cluster::contract::Input;
use consort_cluster::contract::wire::Message;
use consort_cluster::model::memory::MemoryUsage;
use consort_cluster::model::request::Call;
use consort_data::reply_memory;
use consort_process::allocator;
use consort_process::charge::{self, TransitCharge};
use consort_shard::NodeCopies;
use consort_state::Context;
use consort_types::{NodeId, Now, Time};

use super::{Engine, InFlight, Worker};
use crate::peer::link::{Peers, ReplyBacklog};

const LOG_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Replies are dispatched once they reach this size, so that they count against their connections.
const DISPATCH_BYTES: usize = 1 << 20;
const CHARGE_STEP_BYTES: usize = 32 << 10;
/// The replies that one connection gets per batch above the transit limit. A connection that expects the size
/// of its replies never has more in flight.
const SHARE_BYTES: usize = 4 << 20;
/// A link that has sent less may have sent only heartbeats.
const HEARTBEAT_BYTES: u64 = 4 << 10;
/// The shard does not report its replies to backups and Redis replicas. A short request that allocates this
/// much may have built one, and dispatching charges it.
const STREAM_REPLY_BYTES: usize = 256 << 10;

/// A connection's id, with its node if that is another one.
type ConnectionId = (Option<NodeId>, u64);

/// The replies within the shard and its outputs.
#[derive(Debug, Default)]
pub(super) struct ShardReplies {
    undispatched_bytes: usize,
    charge: TransitCharge,
    /// The replies built above the transit limit, by connection.
    shares: BTreeMap<ConnectionId, Share>,
    /// The connection whose share this step uses, and the size of all replies before the step.
    sharer: Option<(ConnectionId, usize)>,
    /// The outputs are dispatched if this step allocates as much.
    max_step_bytes: usize,
}

#[derive(Debug, Default)]
struct Share {
    used_bytes: usize,
    /// The connection asked for more. It gets no new share until the replies in transit are below the limit.
    is_exceeded: bool,
    /// What the link to the connection's node had sent when the share's first batch ended.
    link_sent_bytes: Option<u64>,
}

impl Share {
    /// A busy worker's batches are short, so one pipeline would get many shares while its replies pile up.
    fn outlasts_batch(&mut self, link: Option<ReplyBacklog>) -> bool {
        let is_stalled = link.is_some_and(|link| {
            let before = *self.link_sent_bytes.get_or_insert(link.sent_bytes);
            link.held_bytes >= self.used_bytes && link.sent_bytes < before + HEARTBEAT_BYTES
        });
        self.is_exceeded || is_stalled
    }
}

impl ShardReplies {
    #[inline]
    pub fn before_step(&mut self, input: &Input, context: &Context) {
        let connection;
        (connection, self.max_step_bytes) = match input {
            Input::Request(request) => {
                let is_admin = matches!(request.call, Call::Admin(_));
                (Some((None, request.connection)), if is_admin { STREAM_REPLY_BYTES } else { usize::MAX })
            }
            Input::Message { from, message: Message::Forward { connection, call, .. }, .. } => {
                (Some((Some(*from), *connection)), STREAM_REPLY_BYTES.max(4 * call.len()))
            }
            Input::Turn { from, connection } => (Some((*from, *connection)), usize::MAX),
            Input::Message { message: Message::Forwarded { value, .. }, .. } => {
                self.undispatched_bytes += value.len();
                (None, usize::MAX)
            }
            _ => (None, usize::MAX),
        };
        self.set_limits(connection, context);
    }

    /// Limits the replies of the next step. One without a connection may answer any reads that have waited.
    #[inline]
    pub fn set_limits(&mut self, connection: Option<ConnectionId>, context: &Context) {
        let (budget, in_transit) = (context.clients.memory(), charge::transit_bytes());
        let request_bytes = context.config.limits.request_bytes;
        let limit = budget.transit_limit_bytes().max(request_bytes);
        if in_transit < limit && !self.shares.is_empty() {
            self.shares.clear();
        }
        let room = match connection {
            _ if in_transit < limit => (limit - in_transit).max(SHARE_BYTES),
            // The last reply below the limit may have been of the largest size.
            _ if in_transit - limit >= limit.max(budget.fitting_reply_bytes(0)) => 0,
            Some(connection) => self.remaining_share(connection),
            None => SHARE_BYTES,
        };
        reply_memory::set_limits(budget.max_reply_bytes(request_bytes), room);
    }

    #[cold]
    fn remaining_share(&mut self, connection: ConnectionId) -> usize {
        self.sharer = Some((connection, self.undispatched_bytes + reply_memory::held_bytes()));
        let share = self.shares.entry(connection).or_default();
        share.is_exceeded = share.used_bytes >= SHARE_BYTES;
        SHARE_BYTES.saturating_sub(share.used_bytes)
    }

    /// Returns whether the outputs must be dispatched before the next step.
    #[inline]
    pub fn after_step(&mut self, allocated_bytes: usize) -> bool {
        self.undispatched_bytes += reply_memory::take_built_bytes();
        let bytes = self.undispatched_bytes + reply_memory::held_bytes();
        if let Some((connection, before)) = self.sharer.take() {
            self.shares.entry(connection).or_default().used_bytes += bytes.saturating_sub(before);
        }
        self.charge.set(bytes / CHARGE_STEP_BYTES * CHARGE_STEP_BYTES);
        self.undispatched_bytes >= DISPATCH_BYTES || allocated_bytes >= self.max_step_bytes
    }

    pub fn on_dispatch(&mut self) {
        reply_memory::take_built_bytes();
        self.undispatched_bytes = 0;
        self.after_step(0);
    }

    /// Call it before and after each batch.
    #[inline]
    pub fn renew_shares(&mut self, peers: &Peers) {
        if !self.shares.is_empty() {
            self.shares.retain(|(node, _), share| {
                share.outlasts_batch(node.and_then(|node| peers.reply_backlog(node)))
            });
        }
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
    pub(super) fn report_memory(&self, engine: &mut Engine, now: Now) {
        let usage = self.node.context.memory.usage();
        if !engine.memory.covers(usage) {
            engine.memory.set(usage);
            engine.in_flight_limit = InFlight::limit(usage.limit_bytes, self.bus.inboxes.len());
            engine.shard.step(now, Input::Memory(usage), &mut engine.outputs);
        }
    }

    /// Keeps the logs short enough for a restart to fit into memory, frees spare blocks and measures the
    /// data.
    pub(super) fn check_logs(&self, engine: &mut Engine, now: Time) {
        if now < engine.memory.next_log_check {
            return;
        }
        engine.memory.next_log_check = now + LOG_CHECK_INTERVAL;
        // Defragmentation must not get back the blocks that it has just left.
        allocator::reset_block_cache(self.node.context.jobs.defrag().busy_workers.get() == 0);
        let is_mostly_overhead = self.node.context.memory.record_data(self.index, engine.shard.data_bytes());
        engine.shard.set_mostly_overhead(is_mostly_overhead);
        let cluster = self.node.context.cluster.state();
        engine.shard.set_sizes(cluster.sizes.clone(), now);
        let spares_cache = cluster.catalogue.as_ref().is_some_and(|it| it.spares_cache(&cluster.sizes));
        let evicts_for_copies =
            cluster.catalogue.as_ref().is_none_or(|it| it.evicts_for_copies(&cluster.sizes));
        let (memory, shard) = (&self.node.context.memory, &mut engine.shard);
        memory.record_copies(self.index, shard.holds_new_copies(now), shard.abandonments());
        if memory.record_catching_up(self.index, shard.is_catching_up()) {
            shard.note_catching_up(now);
        }
        let (are_held, is_limit_strict) = (memory.holds_new_copies(), memory.is_near_system_limit());
        shard.set_node_copies(NodeCopies { are_held, is_limit_strict, spares_cache, evicts_for_copies });
        let bytes = self.node.context.memory.record_logs(self.index, engine.shard.log_bytes());
        engine.shard.hurry_snapshots(bytes > 0 && memory.is_restart_tight());
        if bytes > 0 {
            engine.inputs.push_back(Input::ShortenLogs { bytes });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn share_lasts_while_its_replies_wait_on_a_stalled_link() {
        let mut share = Share { used_bytes: 1 << 20, ..Share::default() };
        let link = |held_bytes, sent_bytes| Some(ReplyBacklog { held_bytes, sent_bytes });
        assert!(share.outlasts_batch(link(30 << 20, 50_000)));
        assert!(share.outlasts_batch(link(30 << 20, 50_100)), "a heartbeat");
        assert!(!share.outlasts_batch(link(30 << 20, 90_000)), "the link moves");
        assert!(!share.outlasts_batch(link(0, 50_000)), "the replies left within their batch");
        assert!(!share.outlasts_batch(None), "a local connection");
    }
}
