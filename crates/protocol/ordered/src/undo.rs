//! The undo log. A primary that acknowledges a write before every in-sync member holds it may have to roll it
//! back.
//!
//! It keeps the inverse of each entry applied beyond the stable index. If deposed, it undoes those entries in
//! reverse order. The ones that the next primary holds are then reapplied as usual.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use consort_cluster::contract::event::Event;
use consort_cluster::contract::outbox::Outbox;
use consort_cluster::model::payload::{Payload, keys_written};
use consort_data::events::KeyspaceEvent;
use consort_data::table::{Hint, Malformed};
use consort_data::{Inverse, Mutation, View};
use consort_raft::Raft;
use consort_types::{Entry, Lost, Now, PartitionId, Watch};

use super::state::StateMachine;

#[derive(Debug)]
struct UndoRecord {
    index: u64,
    previous_term: u64,
    term: u64,
    hash: u64,
    inverse: Inverse,
    token: Option<Bytes>,
}

#[derive(Debug, Default)]
pub(super) struct UndoLog {
    /// The applied entries that some in-sync member lacks.
    records: VecDeque<UndoRecord>,
    /// The size of their inverses.
    bytes: u64,
    /// Keyspace events of entries that are not stable yet, in log order.
    events: VecDeque<(u64, Vec<KeyspaceEvent>)>,
    /// Lost writes for which the previous state of their keys is not recorded yet.
    lost: Vec<Lost>,
}

impl UndoLog {
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub fn is_full(&self, raft: &Raft) -> bool {
        raft.group().is_some_and(|group| self.bytes > group.policy.max_lag_bytes.saturating_mul(4))
    }

    /// The tokens of writes that may be rolled back. Snapshots omit them; a replica that loads one gets them
    /// from the log.
    pub fn tokens(&self) -> BTreeSet<&Bytes> {
        self.records.iter().filter_map(|record| record.token.as_ref()).collect()
    }

    /// Records an entry that is about to be [applied](UndoLog::apply) to `state`.
    pub fn record(&mut self, entry: &Entry, hash: u64, payload: Option<&Payload>, state: &StateMachine) {
        self.records.push_back(UndoRecord {
            index: entry.index,
            previous_term: state.applied_term(),
            term: entry.term,
            hash,
            inverse: Inverse::default(),
            token: payload.and_then(|payload| payload.token.as_ref()).map(|(token, _)| token.clone()),
        });
    }

    /// Applies the mutation of the next entry, and keeps its inverse if the entry was recorded.
    #[inline]
    pub fn apply(
        &mut self,
        mutation: &Mutation,
        hint: Option<Hint>,
        state: &mut StateMachine,
    ) -> Result<(), Malformed> {
        let Some(record) = self.records.back_mut().filter(|record| record.index > state.applied()) else {
            return state.apply(mutation, hint);
        };
        record.inverse = state.apply_reversibly(mutation, hint)?;
        self.bytes += record.inverse.bytes();
        Ok(())
    }

    pub fn defer_events(&mut self, index: u64, events: Vec<KeyspaceEvent>) {
        self.events.push_back((index, events));
    }

    /// Discards the records of stable entries and emits their events. With `announce`, also reports the
    /// entries to the oracles.
    pub fn release(&mut self, stable: u64, announce: Option<PartitionId>, outbox: &mut Outbox) {
        while let Some(UndoRecord { index, term, hash, inverse, .. }) =
            self.records.pop_front_if(|record| record.index <= stable)
        {
            self.bytes -= inverse.bytes();
            if let Some(partition) = announce {
                outbox.event(Event::Applied { partition, index, term, hash });
            }
        }
        while let Some((_, events)) = self.events.pop_front_if(|(index, _)| *index <= stable) {
            outbox.event(Event::KeyspaceEvents(events));
        }
    }

    /// Undoes the entries after `stable`. Returns true if there were any.
    pub fn roll_back(&mut self, stable: u64, state: &mut StateMachine) -> bool {
        let before = self.records.len();
        while let Some(undone) = self.records.pop_back_if(|record| record.index > stable) {
            self.bytes -= undone.inverse.bytes();
            state.undo(undone.inverse, undone.token.as_ref(), undone.previous_term);
        }
        self.events.retain(|(index, _)| *index <= stable);
        self.records.len() < before
    }

    /// Stores writes that a failover lost. They are stored again by [`UndoLog::fingerprint_lost`].
    pub fn record_lost(&mut self, lost: Vec<Lost>, partition: PartitionId, outbox: &mut Outbox) {
        outbox.record_lost(partition, lost.clone());
        self.lost = lost;
    }

    pub fn has_lost(&self) -> bool {
        !self.lost.is_empty()
    }

    /// Once the state is the one just before the lost writes, records the fingerprints of their keys, so that
    /// they are not replayed over later changes.
    pub fn fingerprint_lost(
        &mut self,
        state: &StateMachine,
        partition: PartitionId,
        now: Now,
        outbox: &mut Outbox,
    ) {
        let first = self.lost.first().map_or(0, |lost| lost.index);
        if state.applied() + 1 != first || !state.is_exact() {
            if state.applied() + 1 > first {
                self.lost.clear();
            }
            return;
        }
        let view = View::new(state.table(), None, state.clock().at(now));
        let mut lost = std::mem::take(&mut self.lost);
        for lost in &mut lost {
            let to_watch = |key: Bytes| Watch { fingerprint: consort_data::fingerprint(&key, &view), key };
            lost.before = Some(keys_written(&lost.payload).into_iter().map(to_watch).collect());
        }
        outbox.record_lost(partition, lost);
    }
}
