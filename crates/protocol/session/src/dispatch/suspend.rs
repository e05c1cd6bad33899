//! Takes a connection off its thread between commands, and continues it on another of the same node.

use std::rc::Rc;

use consort_types::{PartitionId, planted};

use super::last_write::WrittenGroups;
use super::{Dispatch, Host, HostPipeline, Options};
use crate::bug::Bug;
use crate::client::Client;
use crate::node::{ClientOf, Node};
use crate::pubsub::Subscriptions;
use crate::replies::ReplyHistory;
use crate::transaction::Transaction;

/// A connection belongs with a group after this many consecutive requests to it.
const MIN_STREAK: u8 = 16;

/// The group of the latest request, and how many in a row have gone there.
#[derive(Clone, Copy, Debug)]
pub(super) struct Streak(PartitionId, u8);

impl Streak {
    pub const NONE: Streak = Streak(PartitionId(0), 0);

    #[inline]
    pub fn record(&mut self, group: PartitionId) {
        *self = Streak(group, if self.0 == group { self.1.saturating_add(1) } else { 1 });
    }
}

/// What later commands of a connection need of its earlier ones, besides the host's state.
#[derive(Debug)]
pub struct Suspended<C: Client> {
    options: Options,
    transaction: Transaction,
    subscriptions: Subscriptions<C>,
    replies: ReplyHistory,
    is_sequenced: bool,
    reads_paused_until_ms: [u64; 2],
    partition_count: u32,
    switched_at: u16,
    written: WrittenGroups,
    wrote_partitions: bool,
    group_followers: Option<i64>,
    streak: Streak,
    /// That of the placement which the connection has seen. It must not continue with an older one.
    pub epoch: u64,
}

impl<H: Host> Dispatch<H> {
    /// The group of all recent requests.
    pub fn usual_group(&self) -> Option<PartitionId> {
        (self.streak.1 >= MIN_STREAK).then_some(self.streak.0)
    }

    /// Whether all commands have ended, and their replies are sent.
    pub fn may_suspend(&self) -> bool {
        let pipeline = self.pipeline.borrow();
        pipeline.is_empty()
            && !pipeline.has_output()
            && !pipeline.is_disconnected
            && !self.has_deferred()
            && !self.transaction.is_open()
            && !self.closing
    }

    pub fn suspend(mut self) -> (H, Suspended<ClientOf<H::Node>>) {
        assert!(self.may_suspend(), "a reply would be lost");
        self.collect_positions();
        if planted!(self.options, Bug::WatchLostBetweenWorkers) {
            self.transaction = Transaction::default();
        }
        let suspended = Suspended {
            options: Options { seed: self.seed, ..self.options },
            transaction: self.transaction,
            subscriptions: self.subscriptions,
            replies: self.pipeline.borrow_mut().take_history(),
            is_sequenced: self.sequence.is_active,
            reads_paused_until_ms: self.reads.paused_until_ms,
            partition_count: self.partition_count,
            switched_at: self.switched_at,
            written: self.written,
            wrote_partitions: self.wrote_partitions,
            group_followers: self.group_followers,
            streak: self.streak,
            epoch: self.node.borrow_placement().epoch,
        };
        (self.host, suspended)
    }

    /// `pipeline` must be new.
    pub fn resume(
        node: Rc<H::Node>,
        host: H,
        pipeline: HostPipeline<H>,
        from: Suspended<ClientOf<H::Node>>,
    ) -> Self {
        pipeline.borrow_mut().set_history(from.replies);
        let mut dispatch = Dispatch {
            transaction: from.transaction,
            partition_count: from.partition_count,
            switched_at: from.switched_at,
            written: from.written,
            wrote_partitions: from.wrote_partitions,
            group_followers: from.group_followers,
            streak: from.streak,
            ..Dispatch::with_subscriptions(node, host, pipeline, from.options, from.subscriptions)
        };
        dispatch.sequence.is_active = from.is_sequenced;
        dispatch.reads.paused_until_ms = from.reads_paused_until_ms;
        dispatch
    }
}
