//! The way of a write: admit, prepare, propose, apply, publish. Each stage has the file of its name.
//!
//! The leader takes the first three in [`Replica::write`]. Raft then replicates the entry, and every replica
//! takes the last two in [`Replica::on_committed`]. A feature decides in `admit` whether a write may run now,
//! and learns in `publish` what has changed.

mod admit;
mod apply;
mod prepare;
mod propose;
mod publish;
mod retry;
mod run;

use consort_cluster::bug::Bug;
use consort_cluster::contract::outbox::{LogOutcome, Outbox, Work};
use consort_cluster::model::payload::Payload;
use consort_data::Table;
use consort_data::table::Hint;
use consort_types::{Entry, Now, planted};

pub(super) use self::apply::hash_of;
pub(super) use self::retry::known_reply;
use super::Replica;

impl Replica {
    pub(super) fn write(&mut self, work: Work, now: Now, outbox: &mut Outbox) {
        if let Err(detour) = self.admit(&work, now, outbox) {
            return self.divert(work, detour, now, outbox);
        }
        let mut draft = self.prepare(&work, now, outbox);
        if let Err(detour) = self.admit_draft(&work, &mut draft, now, outbox) {
            return self.divert(work, detour, now, outbox);
        }
        self.propose(work, draft, &[], now, outbox);
    }

    #[inline]
    fn on_committed(&mut self, mut entry: Entry, hint: Option<Hint>, now: Now, outbox: &mut Outbox) {
        let hash = self.count_entry(&entry);
        let mut payload = self.take_payload(&mut entry);
        let is_new_term = entry.term != self.state.applied_term();
        self.apply((&entry, hash), payload.as_mut(), hint, now, outbox);
        self.publish(&entry, payload.as_ref(), is_new_term, now, outbox);
    }

    /// Returns true if resumed requests may have caused proposals.
    pub(super) fn apply_all(&mut self, entries: &mut Vec<Entry>, now: Now, outbox: &mut Outbox) -> bool {
        let mut more = false;
        let mut hints = None;
        let mut entries = entries.drain(..);
        for turn in (0..Table::PREFETCH_BATCH).cycle() {
            if turn == 0 {
                hints = self.prefetch(entries.as_slice());
            }
            let Some(entry) = entries.next() else { break };
            self.on_committed(entry, hints.as_ref().map(|hints| hints[turn]), now, outbox);
            // Wake after each entry, because a read must not see writes that came after it.
            more |= self.wake_applied(now, outbox);
        }
        if planted!(self.options.raft, Bug::RunReadsTooLate) {
            let applied = outbox.log_outcomes.iter().filter_map(|outcome| match outcome {
                LogOutcome::Applied { sequence, reply, .. } => Some((*sequence, reply.clone())),
                _ => None,
            });
            for (sequence, reply) in Vec::from_iter(applied) {
                self.read_left_values(sequence, (&reply, self.clock_ms(now)), outbox);
            }
        }
        more
    }

    fn prefetch(&self, entries: &[Entry]) -> Option<[Hint; Table::PREFETCH_BATCH]> {
        let keys = entries.iter().map(|entry| Payload::first_key(&entry.payload).unwrap_or_default());
        (entries.len() > 1).then(|| self.state.table().prefetch_for_apply(keys, 0))
    }
}
