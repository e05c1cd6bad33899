//! Answers reads straight from the table, in the cases where [`Replica::handle`] would answer at once and
//! without notifications.

use bytes::Bytes;
use consort_causal::Bug;
use consort_cluster::contract::outbox::{Outbox, Work};
use consort_cluster::model::command_list::ForwardedReads;
use consort_cluster::model::consistency::{Consistency, SessionPosition};
use consort_cluster::model::request::RequestOptions;
use consort_data::View;
use consort_data::events::NotificationFilter;
use consort_data::read_run::{self, Member, Output};
use consort_types::{Now, planted};

use super::Replica;

impl Replica {
    /// Returns the number of reads before the first that needs a request.
    pub fn read_in_place(
        &mut self,
        (reads, arguments): (&[Member], &[Bytes]),
        options: &RequestOptions,
        now: Now,
        outbox: &mut Outbox,
        output: Output<'_>,
    ) -> usize {
        let Some(causal) = self.causal.as_ref().filter(|_| self.needs_no_peer(options, now)) else {
            return 0;
        };
        let persisted = causal.persisted_index();
        let is_durable = |read: &&Member| {
            causal.last_index() <= persisted
                || read.keys(arguments).iter().all(|key| causal.barrier_index(key) <= persisted)
                || planted!(self.options, Bug::UndurableValueReadInPlace)
        };
        let reads = &reads[..reads.iter().take_while(is_durable).count()];
        let answered = self.read_table((reads, arguments), now, outbox, output);
        consort_types::reached!("merged.read_in_place", answered > 0);
        answered
    }

    /// Answers a run whose quorum round has ended, once its keys are durable.
    pub(super) fn read_run(&mut self, work: Work, run: &ForwardedReads, now: Now, outbox: &mut Outbox) {
        let (is_routed, mut barrier) = (work.keyspace_count == outbox.locations.keyspaces_numbered, 0);
        let reply = run.answer(|(reads, arguments), output| {
            let Some(causal) = self.causal.as_ref().filter(|_| is_routed) else { return 0 };
            let keys = reads.iter().flat_map(|read| read.keys(arguments));
            barrier = keys.map(|key| causal.barrier_index(key)).fold(barrier, u64::max);
            self.read_table((reads, arguments), now, outbox, output)
        });
        consort_types::reached!("quorum.run_of_reads", is_routed);
        self.answer_at(barrier, (reply.into_value(), Default::default()), work, None, now, outbox);
    }

    fn read_table(
        &mut self,
        reads: (&[Member], &[Bytes]),
        now: Now,
        outbox: &mut Outbox,
        output: Output<'_>,
    ) -> usize {
        if !self.is_serving()
            || self.seal() > outbox.locations.keyspaces_numbered
            || self.options.notification_filter.filter().has(NotificationFilter::MISSED)
        {
            return 0;
        }
        let now_ms = self.now_ms(now);
        let Some(causal) = &self.causal else { return 0 };
        let view = View::from_merged(causal.table(), causal.next_dot(), now_ms);
        let (answered, counts) = read_run::answer_merged(reads, &view, output);
        outbox.count(self.partition, counts);
        answered
    }

    fn needs_no_peer(&self, options: &RequestOptions, now: Now) -> bool {
        let covers_session = || {
            let is_reached = |position: &SessionPosition| matches!(position, SessionPosition::Vector(vector) if self.has_reached(vector, now));
            !self.replies.relayed.is_awaited() && options.position.as_ref().is_none_or(is_reached)
        };
        match options.consistency {
            Some(Consistency::Eventual) => true,
            Some(Consistency::Session) => covers_session(),
            None => self.in_force().is_none() && covers_session(),
            Some(Consistency::Bounded(_) | Consistency::Strong) => false,
        }
    }
}
