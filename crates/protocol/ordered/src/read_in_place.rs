//! Answers reads straight from the table, in the cases where `read` would answer at once and without writes
//! or notifications.

use bytes::Bytes;
use consort_cluster::bug::Bug;
use consort_cluster::contract::outbox::Outbox;
use consort_cluster::model::consistency::Consistency;
use consort_cluster::model::request::{Call, RequestOptions};
use consort_data::View;
use consort_data::events::NotificationFilter;
use consort_data::read_run::{self, Member, Output};
use consort_types::{Now, Time, planted};

use super::Replica;

impl Replica {
    /// Returns the number of reads before the first that needs a request. They had arrived by `arrived`.
    pub fn read_in_place(
        &mut self,
        reads: (&[Member], &[Bytes]),
        (partition_count, options): (u32, Option<&RequestOptions>),
        (arrived, now): (Time, Now),
        outbox: &mut Outbox,
        output: Output<'_>,
    ) -> usize {
        let Some(first) = reads.0.first() else { return 0 };
        // A run stays within one keyspace.
        let mode = outbox.locations.local_reads_of(&reads.1[first.arguments.start + 1]);
        let weak = options.and_then(|it| Some((it.consistency.filter(|it| *it != Consistency::Strong)?, it)));
        // The last entry that the reads must not miss.
        let last = if let Some((level, options)) = weak {
            // Only a request makes the replica ask for a read index.
            (self.is_fresh_enough(level, options.position.as_ref(), now) && !self.reads.needs_refresh())
                .then_some(0)
        } else if self.is_serving() {
            let has_lease =
                self.raft.has_lease(now.time) || planted!(self.options.raft, Bug::ReadInPlaceWithoutLease);
            match has_lease {
                _ if self.blocked.has_pending_pop(self.state.applied()) => None,
                true => (self.raft.commit() <= self.state.applied()).then(|| self.raft.visible_index()),
                false => self.reads.is_fresher_than(arrived).then_some(0),
            }
        } else if self.reads.is_fresher_than(arrived) && self.has_usable_state() {
            Some(0)
        } else {
            self.has_follower_lease(mode, now.time).then(|| self.raft.last_index())
        };
        let Some(last) = last else { return 0 };
        if self.reads_have_effects()
            || !self.owns_all_routed(partition_count)
            || self.seal() > outbox.locations.keyspaces_numbered
        {
            return 0;
        }
        let mut reads = (&reads.0[..self.count_unaffected(reads, last)], reads.1);
        if self.has_applied_intents() {
            let is_free = |read: &&Member| {
                let arguments = reads.1[read.arguments.clone()].to_vec();
                !self.meets_intent(&Call::Command { command: read.command, arguments, token: None })
            };
            reads.0 = &reads.0[..reads.0.iter().take_while(is_free).count()];
        }
        let clock_ms = self.clock_ms(now);
        if self.is_serving() {
            self.state.observe(clock_ms, now.time);
        }
        let mut view = View::new(self.state.table(), None, clock_ms);
        view.ahead_ms = self.state.clock().ahead_ms(now);
        let accessed = view.table.counts_reads().then_some(&mut self.evictions.accessed);
        let (answered, counts) = read_run::answer(reads, &view, output, accessed);
        drop(view);
        if !self.evictions.accessed.is_empty() {
            self.record_accessed(now);
        }
        outbox.count(self.partition, counts);
        consort_types::reached!("read.weak_in_place", weak.is_some() && answered > 0);
        match weak {
            Some(_) => self.reads.count_weak(answered as u32),
            None => self.lease_demand.on_reads(mode, answered, now.time),
        }
        answered
    }

    /// The number of reads before the first whose keys an unapplied entry up to `last` may write.
    #[inline]
    fn count_unaffected(&mut self, (reads, arguments): (&[Member], &[Bytes]), last: u64) -> usize {
        let applied = self.state.applied();
        if last <= applied {
            return reads.len();
        }
        let unapplied = &mut self.unapplied;
        unapplied.index(&self.raft, &self.options, applied, last);
        reads
            .iter()
            .take_while(|read| {
                unapplied.last_write(read.keys(arguments)).max(unapplied.last_intent()) <= applied
            })
            .count()
    }

    /// Whether this replica needs a read index to answer reads in place, and does so once it has applied one
    /// that is newer than they.
    pub fn reads_after_index(&self, now: Time) -> bool {
        let needs_index = if self.is_serving() { !self.raft.has_lease(now) } else { self.has_usable_state() };
        needs_index && !self.reads_have_effects()
    }

    /// Whether this replica is a follower that can answer strong reads from its table.
    pub fn has_usable_state(&self) -> bool {
        self.raft.leader().is_some_and(|leader| leader != self.options.node)
            && self.membership().contains(self.options.node)
            && !self.is_removed()
            && !self.is_loading()
            && self.state.is_exact()
            && !self.raft.applies_late()
            && !self.transfers.is_receiving()
    }

    /// Whether this follower of an elected leader can index the entries up to `index`.
    pub(super) fn has_received(&self, index: u64) -> bool {
        !self.raft.is_appointed() && self.has_usable_state() && self.raft.received_index() >= index
    }

    pub(super) fn reads_have_effects(&self) -> bool {
        self.options.notification_filter.filter().has(NotificationFilter::MISSED)
    }
}
