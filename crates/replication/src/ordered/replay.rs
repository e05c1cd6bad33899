//! Fast replay at startup: entries known to be committed are applied before the replica exists.
//!
//! No request is waiting and nothing can be rolled back then, so only the resulting table, tokens and
//! timestamp matter. The entries are read once, in place, and applied as one batch
//! ([`consort_data::Table::apply_all`]). Replay stops at a split, which needs a replica; the replica applies
//! it and the later entries as usual.

use consort_core::{EntryKind, PartitionId};

use super::apply::{ENTRY_OVERHEAD_BYTES, hash_of};
use super::snapshot::StartState;
use crate::contract::event::Event;
use crate::contract::options::Options;
use crate::contract::outbox::Outbox;
use crate::model::payload::PayloadRef;

impl StartState {
    /// Applies the committed entries, if there are enough to be worth a batch.
    ///
    /// # Panics
    /// If an entry holds a malformed mutation, since continuing would let replicas diverge.
    pub(super) fn replay(&mut self, partition: PartitionId, options: &Options, outbox: &mut Outbox) {
        let committed = self.initial.committed();
        let (mut applied, count) = (committed.start - 1, committed.end - committed.start);
        if count < options.replay_from {
            return;
        }
        let StartState { initial, table, tokens, last_stamp_ms, log_bytes, applied_term, .. } = self;
        let mutations = initial.entries.slices(committed).map_while(|(run, payload)| {
            let parts = match run.kind {
                EntryKind::Normal => PayloadRef::parse(payload)?,
                _ => PayloadRef::default(),
            };
            (applied, *applied_term) = (applied + 1, run.term);
            *log_bytes += payload.len() as u64 + ENTRY_OVERHEAD_BYTES;
            *last_stamp_ms = parts.time_ms.max(*last_stamp_ms);
            if let Some((token, reply)) = parts.token {
                tokens.insert(token, reply, parts.time_ms, options.token_retention_ms, options.token_limit);
            }
            if options.announce_applied {
                let (index, term) = (applied, run.term);
                outbox.event(Event::Applied { partition, index, term, hash: hash_of(term, payload) });
            }
            Some(parts.mutation)
        });
        if let Err(malformed) = table.apply_all(mutations.flatten(), count as usize) {
            panic!("entry {applied} of partition {} is not a mutation: {}", partition.0, malformed.0);
        }
        initial.applied = applied;
    }
}
