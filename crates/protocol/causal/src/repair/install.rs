//! Applies a repair whose pieces have all arrived: logs a delta, or persists a full state and installs it.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use consort_data::crdt::{
    AmbiguousIncrement, ChunkWriter, DeltaChunk, DeltaEntry, VersionVector, resolve, resolve_chunks,
};
use consort_data::table::Malformed;
use consort_types::{Now, planted};

use super::receiver::REQUEST_RETRY;
use super::{IncomingRepair, IncomingState, Stage};
use crate::retention::RetainedLog;
use crate::state::{ChunkKind, Meta, delta_chunk, merged_chunk, truncation_chunk};
use crate::{Bug, Causal, Coverage, Event, StateFile};

/// The log entry that commits a delta. The delta's pieces precede it as separate entries, possibly
/// interleaved with mutations, and are applied atomically.
#[derive(Debug)]
pub(crate) struct DeltaEnd {
    pub pieces: usize,
    pub vector: VersionVector,
}

impl DeltaEnd {
    /// Distinct from the tags of mutations and pieces.
    pub const TAG: u8 = 0x82;

    fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::new();
        bytes.put_u8(DeltaEnd::TAG);
        bytes.put_u32_le(self.pieces as u32);
        self.vector.encode(&mut bytes);
        bytes.freeze()
    }

    pub fn decode(mut bytes: Bytes) -> Result<DeltaEnd, Malformed> {
        const TRUNCATED: Malformed = Malformed("a delta's end marker is truncated");
        bytes.try_get_u8().map_err(|_| TRUNCATED)?;
        let pieces = bytes.try_get_u32_le().map_err(|_| TRUNCATED)? as usize;
        Ok(DeltaEnd { pieces, vector: VersionVector::decode(&mut bytes)? })
    }
}

impl Causal {
    pub(super) fn apply_incoming(&mut self, now: Now) {
        let Some(mut incoming) = self.repairs.incoming.take() else { return };
        let pieces = std::mem::take(&mut incoming.pieces);
        let Some(mut state) = incoming.state.take() else {
            // The log is written while the delta is applied.
            if let Some(new) = self.resolve_new(pieces, now) {
                self.log_pieces(&new);
                (incoming.pieces, incoming.stage) = (new, Stage::Logged);
                self.repairs.incoming = Some(incoming);
            }
            return;
        };
        let vector = std::mem::take(&mut incoming.vector);
        // What is no longer retained locally must be in the new state, or be taken from the local table.
        let must_merge = !vector.includes(&self.retained.base);
        if !vector.includes(&state.slices.all())
            || (must_merge && !(self.merges_states() && self.repairs.has_table))
        {
            return;
        }
        let slices = &state.slices;
        let empty = VersionVector::new();
        let known = |crdt_kind, key: &[u8]| slices.vector_of(crdt_kind, key).unwrap_or(&empty);
        let steps: Vec<DeltaEntry> = pieces.iter().flat_map(DeltaChunk::entries).collect();
        drop(pieces);
        let removal_context: Vec<DeltaEntry> =
            steps.iter().filter(|step| step.has_observed()).cloned().collect();
        let Ok(steps) = resolve(steps, &state.table, known, &Vec::new) else { return };
        state.table.apply_entries(&steps, known);
        state.latest = steps.iter().map(DeltaEntry::time).fold(state.latest, Ord::max);
        (state.removal_context, state.donor_vector, state.base) =
            (removal_context, vector.clone(), vector.clone());
        let mut merged = Vec::new();
        if must_merge {
            merged = self.merge_local_state(&mut state);
        } else if self.reapply_local_writes(&mut state).is_err() {
            return;
        }
        state.vector = vector;
        state.vector.merge(&self.vector);
        state.index = self.log.last_index();
        self.effects.state = Some(self.state_file(incoming.id, &mut state, &steps, merged));
        incoming.state = Some(state);
        incoming.stage = Stage::Written;
        self.repairs.incoming = Some(incoming);
    }

    fn reapply_local_writes(&self, state: &mut IncomingState) -> Result<(), AmbiguousIncrement> {
        let vector = &state.donor_vector;
        // After a restart the whole log may be retained. Entries that the donor has matter only as context.
        let mut own = Vec::new();
        self.retained.for_all(u64::MAX, &mut |entry| {
            own.extend(
                (!vector.covers(entry.dot()) || entry.has_observed())
                    .then(|| entry.resolve_edit(&self.table).to_owned_entry()),
            )
        });
        let own = if planted!(self.options, Bug::LocalWritesNotReapplied) { Vec::new() } else { own };
        state.own = resolve(own, &state.table, |_, _| vector, &|| state.removal_context.clone())?;
        state.table.apply_entries(&state.own, |_, _| vector);
        Ok(())
    }

    /// Returns the chunks that record the merge in the state's file; there is at least one.
    fn merge_local_state(&self, state: &mut IncomingState) -> Vec<Bytes> {
        state.base.merge(&self.retained.base);
        state.truncated_from = Some(self.retained.replicated_base().clone());
        self.retained.for_all(u64::MAX, &mut |entry| {
            state.removal_context.extend(entry.observed_only(|_| true).map(|entry| entry.to_owned_entry()));
            state.own.extend(
                (!state.base.covers(entry.dot())).then(|| entry.resolve_edit(&self.table).to_owned_entry()),
            );
        });
        let changes = match planted!(self.options, Bug::StatesNotMerged) {
            true => Vec::new(),
            false => {
                state.table.merge(&state.donor_vector, (&self.table, &self.vector), &state.removal_context)
            }
        };
        changes.into_iter().chain([Bytes::new()]).map(|chunk| merged_chunk(&chunk)).collect()
    }

    fn log_pieces(&mut self, pieces: &[DeltaChunk]) {
        for piece in pieces {
            self.effects.persist.push((self.log.append_piece(), piece.bytes().clone()));
        }
    }

    /// The part of a delta that is new here; `None` if that is undecidable and another repair is needed.
    fn resolve_new(&mut self, pieces: Vec<DeltaChunk>, now: Now) -> Option<Vec<DeltaChunk>> {
        let others = || self.retained.all_entries(u64::MAX);
        let new = resolve_chunks(pieces, &self.table, &self.vector, &others).ok();
        if new.is_none() {
            // Only a peer that was never excluded has the context for this; else a full state is needed.
            self.repairs.needs_full_state = self.peers.values().all(|peer| !peer.excluded);
            self.repairs.retry_at = now.time + REQUEST_RETRY;
        }
        new
    }

    pub(super) fn apply_logged_delta(&mut self, now: Now) {
        let Some(IncomingRepair { from, pieces: logged, vector, .. }) = self.repairs.incoming.take() else {
            return;
        };
        if self.vector.includes(&vector) {
            return;
        }
        let Some(new) = self.resolve_new(logged.clone(), now) else { return };
        let address = |piece: &DeltaChunk| piece.bytes().as_ptr();
        if !new.iter().map(address).eq(logged.iter().map(address)) {
            // Some has since arrived by another route: log the rest in place of the earlier pieces.
            self.log_pieces(&new);
        }
        let known = self.vector.clone();
        self.table.recorders.before_delta();
        self.table.apply_chunks(&new, |_, _| &known);
        self.vector.merge(&vector);
        new.iter().for_each(|piece| self.clock.observe(piece.latest()));
        let end = DeltaEnd { pieces: new.len(), vector: vector.clone() };
        let index = self.append(Coverage::Delta(vector.clone()), end.encode());
        self.log.record_delta(index, &new);
        self.retained.append_pieces(new, &vector, index);
        self.repairs.completed += 1;
        self.effects.events.push(Event::Repaired { from, with_state: false });
    }

    /// Whether the log holds delta pieces without their end marker, which no snapshot may cover.
    pub(crate) fn is_logging_delta(&self) -> bool {
        self.repairs.incoming.as_ref().is_some_and(|incoming| incoming.stage == Stage::Logged)
    }

    pub(crate) fn is_installing_state(&self) -> bool {
        self.repairs.incoming.as_ref().is_some_and(|incoming| incoming.stage == Stage::Written)
    }

    fn state_file(
        &self,
        repair: u64,
        state: &mut IncomingState,
        delta: &[DeltaEntry],
        merged: Vec<Bytes>,
    ) -> StateFile {
        let from = state.slices.0.first().map_or_else(VersionVector::new, |(_, vector)| vector.clone());
        let mut latest = self.clock;
        latest.observe(state.latest);
        state.own.iter().for_each(|step| latest.observe(step.time()));
        let mut chunks = Vec::from(std::mem::take(&mut state.chunks));
        let all = [
            (delta, ChunkKind::Retained),
            (&state.own[..], ChunkKind::Local),
            (&state.removal_context[..], ChunkKind::RemovalContext),
        ];
        for (steps, kind) in all {
            let pieces = encode_pieces(steps, self.options.slice_bytes);
            chunks.extend(pieces.into_iter().map(|piece| delta_chunk(&piece[1..], kind)));
        }
        chunks.extend(merged.into_iter().chain(state.truncated_from.iter().map(truncation_chunk)));
        for table in [&self.table, &state.table] {
            chunks.extend(self.conflict_chunks(table, self.options.slice_bytes));
        }
        let meta = Meta {
            base: state.base.clone(),
            from,
            donor_vector: state.donor_vector.clone(),
            to: state.vector.clone(),
            index: self.log.last_index(),
            latest: latest.latest(),
            slices: state.slices.clone(),
        };
        StateFile { repair, chunks, meta: meta.encode(), index: self.log.last_index() }
    }

    /// Installs the received state, once the file emitted for it is durable.
    pub fn state_is_durable(&mut self) {
        let Some(incoming) = self.repairs.incoming.take_if(|incoming| incoming.stage == Stage::Written)
        else {
            return;
        };
        let Some(mut state) = incoming.state else { return };
        // Reapply the mutations logged since the file was built.
        let mut late = Vec::new();
        self.retained.for_recent(state.index, u64::MAX, &mut |entry| late.push(entry.to_owned_entry()));
        let others = || state.removal_context.iter().chain(&state.own).cloned().collect();
        let Ok(late) = resolve(late, &state.table, |_, _| &state.vector, &others) else { return };
        state.table.apply_entries(&late, |_, _| &state.vector);
        let IncomingState { table, base, truncated_from, own, vector, latest, mut removal_context, .. } =
            state;
        // The local removal context is as valid as the donor's.
        self.retained.for_all(u64::MAX, &mut |entry| {
            removal_context.extend(entry.has_observed().then(|| entry.to_owned_entry()))
        });
        self.vector.merge(&vector);
        self.clock.observe(latest);
        let own = own.into_iter().chain(late).collect();
        let mut table_before = std::mem::replace(&mut self.table, table);
        self.table.take_conflicts(&mut table_before);
        (self.repairs.needs_full_state, self.repairs.has_table) = (false, true);
        self.anti_entropy.mark_rebuilt();
        self.retained =
            RetainedLog::from_entries(base, own, self.vector.clone(), self.log.last_index(), removal_context);
        self.retained.truncated_from = truncated_from;
        self.absence.on_state_installed();
        self.log.add_durable(&vector);
        self.repairs.completed += 1;
        self.effects.events.push(Event::Repaired { from: incoming.from, with_state: true });
    }
}

fn encode_pieces(entries: &[DeltaEntry], piece_bytes: usize) -> Vec<Bytes> {
    let empty = VersionVector::new();
    let mut pieces = ChunkWriter::new(&empty, piece_bytes);
    entries.iter().for_each(|entry| pieces.push(entry));
    pieces.finish()
}
