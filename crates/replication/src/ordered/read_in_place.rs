//! Answers reads straight from the table, in the cases where `read` would answer at once and without side
//! effects.

use bytes::Bytes;
use consort_core::{Now, Time, planted};
use consort_data::View;
use consort_data::events::NotificationFilter;
use consort_data::read_run::{self, Output, Read};

use super::Replica;
use crate::bug::Bug;
use crate::contract::outbox::Outbox;

impl Replica {
    /// Returns the number of reads before the first that needs a request. They had arrived by `arrived`.
    pub fn read_in_place(
        &mut self,
        reads: (&[Read], &[Bytes]),
        partition_count: u32,
        (arrived, now): (Time, Now),
        outbox: &mut Outbox,
        output: Output<'_>,
    ) -> usize {
        let is_current = match self.is_serving() {
            true => {
                (self.raft.has_lease(now.time) || planted!(self.options.raft, Bug::ShortPathWithoutLease))
                    && self.raft.commit() <= self.state.applied()
                    && !self.blocked.has_pending_pop(self.state.applied())
                    && !self.reads_have_effects()
            }
            false => self.reads.is_fresher_than(arrived) && self.reads_in_place_as_follower(),
        };
        if !is_current
            || self.has_applied_intents()
            || !self.owns_all_routed(partition_count)
            || self.seal() > outbox.locations.keyspaces_numbered
        {
            return 0;
        }
        let clock_ms = self.clock_ms(now);
        if self.is_serving() {
            self.state.observe(clock_ms, now.time);
        }
        let mut view = View::new(self.state.table(), None, clock_ms);
        view.ahead_ms = self.state.clock().ahead_ms(now);
        let (answered, counts) = read_run::answer(reads, &view, output);
        outbox.count(self.partition, counts);
        answered
    }

    /// Whether this follower answers reads in place once it has applied a read index that is newer than they.
    pub fn reads_in_place_as_follower(&self) -> bool {
        self.raft.leader().is_some_and(|leader| leader != self.options.node)
            && self.membership().contains(self.options.node)
            && !self.is_removed()
            && !self.is_loading()
            && self.state.is_exact()
            && !self.raft.applies_late()
            && !self.transfers.is_receiving()
            && !self.reads_have_effects()
    }

    fn reads_have_effects(&self) -> bool {
        self.state.table().is_accounted()
            || self.options.notification_filter.filter().has(NotificationFilter::MISSED)
    }
}
