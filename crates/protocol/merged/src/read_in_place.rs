//! Answers reads straight from the table, in the cases where [`Replica::handle`] would answer at once and
//! without notifications.

use bytes::Bytes;
use consort_causal::Bug;
use consort_cluster::contract::outbox::Outbox;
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
        if !self.is_serving()
            || !self.needs_no_peer(options, now)
            || self.seal() > outbox.locations.keyspaces_numbered
            || self.options.notification_filter.filter().has(NotificationFilter::MISSED)
        {
            return 0;
        }
        let now_ms = self.now_ms(now);
        let Some(causal) = &self.causal else { return 0 };
        let persisted = causal.persisted_index();
        let is_durable = |read: &&Member| {
            causal.last_index() <= persisted
                || read.keys(arguments).iter().all(|key| causal.barrier_index(key) <= persisted)
                || planted!(self.options, Bug::UndurableValueReadInPlace)
        };
        let reads = &reads[..reads.iter().take_while(is_durable).count()];
        let view = View::from_merged(causal.table(), causal.next_dot(), now_ms);
        let (answered, counts) = read_run::answer_merged((reads, arguments), &view, output);
        consort_types::reached!("merged.read_in_place", answered > 0);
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
