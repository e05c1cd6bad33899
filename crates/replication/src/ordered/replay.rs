//! At a start, what the log is known to have committed is applied before there is a replica.
//!
//! Nobody waits for anything then, and nothing has to be taken back. So all that counts of these entries is what they leave behind: the table, the tokens
//! and the time. They are read once where storage put them, and the table takes all of them together ([`data::Table::apply_all`]). A split ends that: it
//! needs a replica, which applies it and what follows like any other entry.

use consort_core::{EntryKind, PartitionId};

use super::apply::{ENTRY_OVERHEAD_BYTES, hash_of};
use super::payload::Parts;
use super::snapshot::Start;
use crate::contract::event::Event;
use crate::contract::outbox::Outbox;
use crate::shard::Options;

impl Start {
    /// See the module.
    ///
    /// # Panics
    /// An entry holds no mutation where it should: going on would let replicas differ.
    pub(super) fn replay(&mut self, partition: PartitionId, options: &Options, outbox: &mut Outbox) {
        let committed = self.initial.committed();
        let (mut applied, count) = (committed.start - 1, committed.end - committed.start);
        if count < options.replay_from {
            return;
        }
        let Start { initial, table, tokens, last_stamp_ms, log_bytes, applied_term, .. } = self;
        let mutations = initial.entries.slices(committed).map_while(|(run, payload)| {
            let parts = match run.kind {
                EntryKind::Normal => Parts::of(payload)?,
                _ => Parts::default(),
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
