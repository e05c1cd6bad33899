//! Local snapshots, which allow the log to be trimmed, and recovery from them.
//!
//! A snapshot is taken while the partition serves: the table is written in slices, a few in flight at a time.
//! It covers `index`, the applied index when it began. Later slices also include effects of later entries, up
//! to `exact_at`. Mutations are absolute, so applying all entries after `index` to the slices gives the exact
//! state from `exact_at` on. The file is finished only once the local log is durable up to `exact_at`.

use std::collections::BTreeSet;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use consort_core::{Now, SnapshotWrite, planted};
use consort_data::{Cursor, Table};
use consort_raft::{Bug, HardState, Initial, Membership, SnapshotMeta};

use super::Replica;
use super::idempotency::Tokens;
use super::split::SplitState;
use super::undo::UndoRecord;
use crate::contract::Output;
use crate::contract::event::Event;
use crate::contract::options::Options;
use crate::contract::outbox::Outbox;
use crate::contract::recovered::{Recovered, SnapshotContent};
use crate::model::placement::PartitionPlacement;

/// The approximate size of a slice. Larger values span several.
const SLICE_BYTES: usize = 256 << 10;
/// The minimum slice size, since each slice waits for the disk.
const MIN_SLICE_BYTES: usize = 256;
/// The maximum number of slices in flight to the disk.
const MAX_SLICES_IN_FLIGHT: u64 = 2;
const VERSION: u8 = 1;
/// The snapshot version for the parent or child of a split, which starts with the [`SplitState`].
const VERSION_SPLIT_STATE: u8 = 2;
/// The snapshot version for appointed groups, which starts with the [`SplitState`] and the log's terms.
const VERSION_TERMS: u8 = 3;

/// A snapshot that is being written.
#[derive(Debug)]
pub(crate) struct SnapshotInProgress {
    id: u64,
    meta: SnapshotMeta,
    /// The start of the next slice; `None` once all are submitted.
    cursor: Option<Cursor>,
    /// The sequence number of the next chunk.
    sequence: u64,
    written: u64,
    /// Set once all slices are taken: the index that must be durable before the file is finished.
    exact_at: Option<u64>,
    finishing: bool,
}

impl SnapshotInProgress {
    /// Whether all slices are written and only the trailer remains.
    pub fn is_finishing(&self) -> bool {
        self.finishing
    }
}

/// Scales with the snapshot threshold, so that the simulator's small states span several slices.
pub(super) fn slice_bytes(options: &Options) -> usize {
    (options.snapshot_log_bytes as usize).clamp(MIN_SLICE_BYTES, SLICE_BYTES)
}

/// The part of a snapshot that follows the table.
#[derive(Debug)]
pub(super) struct Trailer {
    pub meta: SnapshotMeta,
    pub split_state: SplitState,
    pub last_stamp_ms: u64,
    pub tokens: Tokens,
}

impl Trailer {
    /// Encodes the trailer of a snapshot file or transfer.
    pub fn encode(
        meta: &SnapshotMeta,
        split_state: &SplitState,
        last_stamp_ms: u64,
        (tokens, without): (&Tokens, &BTreeSet<&Bytes>),
    ) -> Bytes {
        let meta_terms = &meta.terms;
        let meta = postcard::to_allocvec(meta).unwrap_or_default();
        let mut out = BytesMut::with_capacity(32 + meta.len());
        if !meta_terms.is_empty() {
            out.put_u8(VERSION_TERMS);
            split_state.encode(&mut out);
            out.put_u32_le(meta_terms.len() as u32);
            for &(first, term) in meta_terms {
                out.put_u64_le(first);
                out.put_u64_le(term);
            }
        } else if *split_state == SplitState::default() {
            out.put_u8(VERSION);
        } else {
            out.put_u8(VERSION_SPLIT_STATE);
            split_state.encode(&mut out);
        }
        out.put_u64_le(last_stamp_ms);
        out.put_u32_le(meta.len() as u32);
        out.put_slice(&meta);
        tokens.encode(without, &mut out);
        out.freeze()
    }

    /// Decodes a trailer; `None` if it is invalid.
    pub fn decode(mut bytes: Bytes) -> Option<Trailer> {
        let mut terms = Vec::new();
        let split_state = match bytes.try_get_u8().ok()? {
            VERSION => SplitState::default(),
            VERSION_SPLIT_STATE => SplitState::decode(&mut bytes)?,
            VERSION_TERMS => {
                let split_state = SplitState::decode(&mut bytes)?;
                for _ in 0..bytes.try_get_u32_le().ok()? {
                    terms.push((bytes.try_get_u64_le().ok()?, bytes.try_get_u64_le().ok()?));
                }
                split_state
            }
            _ => return None,
        };
        let last_stamp_ms = bytes.try_get_u64_le().ok()?;
        let length = bytes.try_get_u32_le().ok()? as usize;
        if length > bytes.len() {
            return None;
        }
        let meta = postcard::from_bytes(&bytes.split_to(length)).ok()?;
        let meta = SnapshotMeta { terms, ..meta };
        let tokens = Tokens::decode(&mut bytes)?;
        Some(Trailer { meta, split_state, last_stamp_ms, tokens })
    }
}

impl Replica {
    /// Starts, continues or finishes a snapshot, depending on the log size and the disk's progress.
    pub(super) fn take_snapshot(&mut self, outbox: &mut Outbox) {
        self.drop_overtaken_incoming(outbox);
        if self.snapshot_in_progress.is_none() && !self.begin_snapshot() {
            return;
        }
        let Some(writing) = &mut self.snapshot_in_progress else { return };
        let partition = self.partition;
        let snapshot = writing.id;
        while writing.sequence < writing.written + MAX_SLICES_IN_FLIGHT
            && let Some(cursor) = writing.cursor.take()
        {
            let mut out = BytesMut::new();
            writing.cursor = self.table.slice(&cursor, slice_bytes(&self.options), &mut out);
            let (sequence, bytes) = (writing.sequence, out.freeze());
            outbox.outputs.push(Output::Snapshot(SnapshotWrite::Chunk {
                partition,
                snapshot,
                sequence,
                bytes,
            }));
            writing.sequence += 1;
        }
        if writing.cursor.is_some() || writing.finishing {
            return;
        }
        let exact_at = *writing.exact_at.get_or_insert(self.applied.max(self.exact_at));
        if self.raft.durable_index() < exact_at || self.raft.stable() < exact_at || self.applied < exact_at {
            return;
        }
        writing.finishing = true;
        writing.meta.exact_at = exact_at;
        let sequence = writing.sequence;
        // The tokens are captured now and may include those of later entries, which will be reapplied.
        let meta = writing.meta.clone();
        let meta = self.encode_trailer(&meta);
        outbox.outputs.push(Output::Snapshot(SnapshotWrite::Finish { partition, snapshot, sequence, meta }));
    }

    fn begin_snapshot(&mut self) -> bool {
        let threshold = self.options.snapshot_log_bytes.max(self.table.bytes());
        // A local snapshot is useless while another one is being received.
        if (self.log_bytes <= threshold && !self.wants_snapshot)
            || self.is_needed_by_children()
            || self.incoming.is_some()
            || self.disk_full
            || self.applied < self.exact_at
        {
            return false;
        }
        let Some(meta) = self.raft.meta_at(self.applied.min(self.raft.stable())) else { return false };
        let id = self.next_snapshot_id();
        self.log_bytes = 0;
        self.wants_snapshot = false;
        if planted!(self.options.raft, Bug::LogTruncatedTooEarly) {
            self.raft.compact(self.applied);
        }
        self.snapshot_in_progress = Some(SnapshotInProgress {
            id,
            meta,
            cursor: Some(Cursor::default()),
            sequence: 0,
            written: 0,
            exact_at: None,
            finishing: false,
        });
        true
    }

    pub(super) fn next_snapshot_id(&mut self) -> u64 {
        self.next_snapshot += 1;
        self.next_snapshot
    }

    /// Reports that a chunk of a snapshot file is on disk.
    pub fn snapshot_written(&mut self, snapshot: u64, sequence: u64, now: Now, outbox: &mut Outbox) {
        if self.incoming_written(snapshot, sequence, now, outbox) {
            return;
        }
        let Some(writing) = self.snapshot_in_progress.as_mut().filter(|writing| writing.id == snapshot)
        else {
            return;
        };
        if !writing.finishing || sequence != writing.sequence {
            writing.written = writing.written.max(sequence + 1);
            return;
        }
        let index = writing.meta.index;
        self.snapshot_in_progress = None;
        self.compactable = self.compactable.max(index);
        outbox.event(Event::SnapshotTaken { partition: self.partition, index });
        self.compact();
    }

    /// Reports that a snapshot file was discarded for lack of space. It is retried when the log has grown
    /// further or the leader offers it again.
    pub fn snapshot_failed(&mut self, snapshot: u64) {
        if self.snapshot_in_progress.as_ref().is_some_and(|writing| writing.id == snapshot) {
            let is_first = self.compactable == 0 && self.applied > 0;
            self.wants_snapshot = is_first && self.split_state != SplitState::default();
            self.snapshot_in_progress = None;
            self.log_bytes = self.options.snapshot_log_bytes / 2;
        }
        if self.incoming.as_ref().is_some_and(|incoming| incoming.is_file(snapshot)) {
            self.incoming = None;
        }
    }

    /// Encodes the trailer. It omits the tokens of writes that may be rolled back; a replica that loads the
    /// snapshot gets those from the log.
    pub(super) fn encode_trailer(&self, meta: &SnapshotMeta) -> Bytes {
        let unstable = self.undo_log.iter().filter_map(UndoRecord::token).collect();
        Trailer::encode(meta, &self.split_state, self.clock.latest_ms(), (&self.tokens, &unstable))
    }

    /// Trims the log up to the newest durable snapshot, keeping entries that are unstable or that a transfer
    /// or split still needs.
    pub(super) fn compact(&mut self) {
        let mut index = self.compactable.min(self.needed_for_split()).min(self.raft.stable());
        for transfer in self.transfers.values() {
            index = index.min(transfer.index());
        }
        if index > self.raft.log_start() {
            self.raft.compact(index);
        }
    }

    /// Aborts the snapshot in progress.
    pub(super) fn abort_snapshot(&mut self, outbox: &mut Outbox) {
        if let Some(writing) = self.snapshot_in_progress.take() {
            let (partition, snapshot) = (self.partition, writing.id);
            outbox.outputs.push(Output::Snapshot(SnapshotWrite::Abort { partition, snapshot }));
        }
    }
}

/// The recovered state of a replica.
pub(super) struct StartState {
    pub initial: Initial,
    pub table: Table,
    pub split_state: SplitState,
    pub last_stamp_ms: u64,
    pub tokens: Tokens,
    pub next_snapshot: u64,
    /// The term of the last applied entry, and the size of the entries applied since the snapshot.
    pub applied_term: u64,
    pub log_bytes: u64,
}

/// Builds the initial state from what storage recovered. If a received snapshot became durable before the log
/// was reset, Raft resets the log.
///
/// # Panics
/// If the snapshot's trailer or the hard state cannot be decoded (their checksums were valid, so a newer
/// version wrote them), or if entries are missing between the snapshot and the log.
pub(super) fn start_from(recovered: Recovered, placement: Option<&PartitionPlacement>) -> StartState {
    let partition = recovered.partition;
    let hard_state = recovered.state.as_ref().map(|state| match HardState::decode(state) {
        Some(hard_state) => hard_state,
        None => panic!("the state record of partition {} was written by another version", partition.0),
    });
    let mut start = StartState {
        initial: Initial { hard_state: hard_state.unwrap_or_default(), ..Initial::default() },
        table: empty_table(placement),
        split_state: SplitState::default(),
        last_stamp_ms: 0,
        tokens: Tokens::default(),
        next_snapshot: 0,
        applied_term: 0,
        log_bytes: 0,
    };
    match recovered.snapshot {
        Some((_, SnapshotContent::Merged(_))) => {
            panic!("partition {} has a snapshot of another strategy", partition.0)
        }
        Some((meta, SnapshotContent::Table(table))) => {
            let Some(trailer) = Trailer::decode(meta) else {
                panic!("the snapshot of partition {} was written by another version", partition.0);
            };
            start.table = table;
            trailer.split_state.narrow(&mut start.table);
            start.split_state = trailer.split_state;
            start.last_stamp_ms = trailer.last_stamp_ms;
            start.tokens = trailer.tokens;
            (start.initial.applied, start.applied_term) = (trailer.meta.index, trailer.meta.term);
            start.initial.snapshot = trailer.meta;
        }
        None if start.initial.hard_state.unadmitted => {}
        None => {
            let voters = placement.map(|placement| placement.replicas.clone()).unwrap_or_default();
            start.initial.snapshot.membership = sorted_voters(voters);
        }
    }
    start.next_snapshot = recovered.newest_snapshot;
    let base = start.initial.snapshot.index;
    assert!(
        recovered.log_start <= base,
        "partition {}: entries {} to {} are in no log and no snapshot",
        partition.0,
        base + 1,
        recovered.log_start
    );
    start.initial.entries = recovered.entries;
    start
}

pub(super) fn sorted_voters(mut voters: Vec<consort_core::NodeId>) -> Membership {
    voters.sort_unstable();
    Membership { voters, ..Membership::default() }
}

/// An empty table for the partition's slots.
pub(super) fn empty_table(placement: Option<&PartitionPlacement>) -> Table {
    placement
        .map_or_else(Table::new, |placement| Table::with_slots(placement.first_slot, placement.last_slot))
}

impl Replica {
    /// Installs a received, durable snapshot.
    pub(super) fn install(
        &mut self,
        table: Table,
        encode_trailer: Trailer,
        now: Now,
        outbox: &mut Outbox,
    ) -> bool {
        if !self.raft.restore(&encode_trailer.meta, now.time) {
            return false;
        }
        self.abort_snapshot(outbox);
        let index = encode_trailer.meta.index;
        self.table = table;
        encode_trailer.split_state.narrow(&mut self.table);
        self.split_state = encode_trailer.split_state;
        self.applied = index;
        self.applied_term = encode_trailer.meta.term;
        self.exact_at = encode_trailer.meta.exact_at;
        self.clock.observe(encode_trailer.last_stamp_ms, now.time);
        self.tokens = encode_trailer.tokens;
        self.undo_log.clear();
        self.pending_events.clear();
        self.undo_bytes = 0;
        self.pending_lost.clear();
        self.digests.reset();
        self.log_bytes = 0;
        self.compactable = index;
        self.pending.clear();
        let settled = self.proposals.partition_point(|proposal| proposal.index <= index);
        for proposal in self.proposals.drain(..settled) {
            if let Some(requester) = proposal.requester {
                let text = "the leader changed, and the outcome of the write is unknown";
                outbox.answers.push((requester, crate::model::request::Reply::Unknown(text.into())));
            }
        }
        outbox.event(Event::SnapshotInstalled { partition: self.partition, index });
        self.incoming = None;
        true
    }
}

#[cfg(test)]
mod tests {
    use consort_core::NodeId;

    use super::*;

    fn meta() -> SnapshotMeta {
        SnapshotMeta {
            index: 300,
            term: 7,
            membership: sorted_voters(vec![NodeId(2), NodeId(1)]),
            exact_at: 301,
            terms: Vec::new(),
        }
    }

    fn tokens() -> Tokens {
        let mut tokens = Tokens::default();
        tokens.insert(b"t", b"+OK\r\n", 9, 100, 10);
        tokens
    }

    /// Pins bytes that exist on disks. A format change must add a version and keep reading these.
    #[test]
    fn versions_1_and_2_are_still_read() {
        let rest = b"\x0a\0\0\0\0\0\0\0\x0a\0\0\0\xac\x02\x07\x02\x01\x02\0\0\xad\x02\
            \x01\0\0\0\x09\0\0\0\0\0\0\0\x01t\x05\0\0\0+OK\r\n";
        let mut split = SplitState::default();
        for (split_state, head) in
            [(&[][..], &b"\x01"[..]), (&b"\x05\0\x2c\x01\x09\0\0\0\x0b\0\0\0\0\0\0\0\x01"[..], &b"\x02"[..])]
        {
            let bytes = Bytes::from([head, split_state, rest].concat());
            let trailer = Trailer::decode(bytes.clone()).expect("decodes");
            assert_eq!((&trailer.meta, trailer.last_stamp_ms), (&meta(), 10));
            assert_eq!(trailer.tokens.reply(b"t"), Some(&Bytes::from_static(b"+OK\r\n")));
            assert_eq!(
                Trailer::encode(&trailer.meta, &trailer.split_state, 10, (&trailer.tokens, &BTreeSet::new())),
                bytes
            );
            assert_eq!(trailer.split_state == SplitState::default(), split_state.is_empty());
            split = trailer.split_state;
        }
        let mut table = Table::new();
        split.narrow(&mut table);
        assert_eq!((table.slots(), split.partition_count(), split.split_at), ((5, 300), 9, 11));
    }

    #[test]
    fn corrupt_trailer_is_rejected() {
        let whole = Trailer::encode(&meta(), &SplitState::default(), 10, (&tokens(), &BTreeSet::new()));
        for length in 0..whole.len() {
            assert!(Trailer::decode(whole.slice(..length)).is_none(), "truncated to {length} bytes");
        }
        assert!(Trailer::decode(Bytes::from_static(b"\x04")).is_none(), "unknown version");
    }
}
