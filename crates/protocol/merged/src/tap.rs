//! A merged replica's side of a [tap](consort_cluster::model::tap): its changed elements, slices of its
//! table, and the state that it contributes to a cut.
//!
//! Replicas apply mutations in different orders, so a position is valid only on the replica that named it.
//! The changes are kept in memory, up to a budget. Another replica continues by recording once more the
//! elements that its [history](super::history) lists.
//!
//! The applied state is always causally closed. Before it names one, the replica asks its peers what they
//! hold and waits until it has applied that. It answers once the named state is durable.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use consort_causal::Causal;
use consort_cluster::bug::Bug;
use consort_cluster::contract::outbox::{Outbox, Requester};
use consort_cluster::model::checkpoint::to_pairs;
use consort_cluster::model::export::LogPosition;
use consort_cluster::model::keyspace_move::KEYS_MOVED;
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::Reply;
use consort_cluster::model::tap::{
    Bounds, Mark, READER_TIMEOUT, SliceCursor, TapBatch, TapRead, TapReply, TapRequest, TapVerb,
};
use consort_data::Cursor;
use consort_data::crdt::{Backlog, CrdtKind, ElementName, MergedTable, Names, VersionVector};
use consort_types::timing::REPLICA_SILENT_AFTER;
use consort_types::{NodeId, Now, Time, planted};

use super::Replica;

const QUERY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a mark waits for a peer that seems reachable. After that the peer counts as missing.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// The least budget for changes, for snapshot thresholds smaller than a few writes.
const MIN_BUDGET_BYTES: u64 = 16 << 10;

/// Exists while there are readers.
#[derive(Debug, Default)]
pub(super) struct Tap {
    /// The term of all positions. It distinguishes this recording from those of other replicas and times.
    id: u64,
    chunks: Backlog<Bytes, ()>,
    /// For each reader, the index that it has reached and when it is forgotten.
    cursors: BTreeMap<u64, (u64, Time)>,
    marks: Vec<PendingMark>,
    /// The elements still to record for readers that have come from elsewhere, and those already recorded.
    missed: Names,
    repeated: BTreeSet<ElementName>,
}

#[derive(Debug)]
struct PendingMark {
    requester: Requester,
    deadline: Time,
    began: Now,
    keyspace_count: u16,
    round: u64,
    query_at: Time,
    /// Each peer's version vector after the request arrived.
    held: BTreeMap<NodeId, VersionVector>,
}

impl Tap {
    pub fn wake_at(&self) -> Time {
        let expiries = self.cursors.values().map(|(_, expires_at)| *expires_at);
        expiries.chain(self.marks.iter().map(|mark| mark.query_at)).min().unwrap_or(Time::NEVER)
    }

    pub fn on_replies(&mut self, replies: &[(NodeId, u64, VersionVector)]) {
        for mark in &mut self.marks {
            for (node, _, vector) in replies.iter().filter(|(_, round, _)| *round >= mark.round) {
                mark.held.entry(*node).or_insert_with(|| vector.clone());
            }
        }
    }

    pub fn fail_pending(self, outbox: &mut Outbox) {
        for mark in self.marks {
            let refusal = Refusal::try_again("the replica no longer records its changes, nothing was done");
            outbox.answers.push((mark.requester, Reply::Refused(refusal)));
        }
    }

    /// Returns the position of the table's current state.
    fn collect(&mut self, causal: &mut Causal) -> LogPosition {
        for chunk in causal.take_changes() {
            self.chunks.push(chunk.len(), chunk, ());
        }
        LogPosition { term: self.id, index: self.chunks.end() }
    }

    fn repeat_missed(&mut self, causal: &mut Causal, max_bytes: usize) {
        // Names that are listed again add no bytes, but take time.
        for name in self.missed.by_ref().take(max_bytes / 8) {
            if self.repeated.insert(name.clone()) {
                causal.record_element(&name);
            }
            if causal.table().recorded_bytes() >= Some(max_bytes) {
                break;
            }
        }
        if self.missed.is_empty() {
            self.repeated.clear();
        }
    }

    /// Discards the chunks that every reader has, and the oldest beyond `budget`.
    fn trim(&mut self, budget: usize) {
        let needed = self.cursors.values().map(|(index, _)| *index).min().unwrap_or(u64::MAX);
        self.chunks.trim(|chunks, oldest| oldest < needed || chunks.bytes_from(oldest) > budget);
    }
}

impl Replica {
    pub(super) fn on_tap(
        &mut self,
        requester: Requester,
        deadline: Time,
        request: &TapRequest,
        now: Now,
        outbox: &mut Outbox,
    ) {
        self.close_tap_if_replaced(outbox);
        let reply = match &request.verb {
            TapVerb::Read(read) => self.read_tap(request.reader, read, now),
            TapVerb::ReadAnywhere(read, bounds) => {
                let reply = self.read_anywhere(request.reader, read, bounds.as_ref(), now);
                if let Some((reply, causal)) = reply.zip(self.causal.as_ref()) {
                    // After a crash, other mutations could take the dots of those that were not durable.
                    return self.replies.answer_when_durable(
                        causal.last_index(),
                        requester,
                        deadline,
                        reply.to_value(),
                        now,
                    );
                }
                None
            }
            TapVerb::Mark { .. } if self.tap.as_ref().is_some_and(|tap| !tap.missed.is_empty()) => {
                let refusal = Refusal::try_again("a backup is catching up, nothing was done");
                return outbox.answers.push((requester, Reply::Refused(refusal)));
            }
            // It would neither consult the newer replicas nor list them as missing.
            TapVerb::Mark { replica_set_version, .. } if self.replica_set.version < *replica_set_version => {
                let refusal =
                    Refusal::try_again("the replica has not read the current catalogue, nothing was done");
                return outbox.answers.push((requester, Reply::Refused(refusal)));
            }
            &TapVerb::Mark { keyspace_count, .. } => match (&mut self.tap, &mut self.causal) {
                (Some(tap), Some(causal)) => {
                    let (round, query_at) = (causal.start_quorum_round(), now.time + QUERY_INTERVAL);
                    let held = BTreeMap::new();
                    return tap.marks.push(PendingMark {
                        requester,
                        deadline,
                        began: now,
                        keyspace_count,
                        round,
                        query_at,
                        held,
                    });
                }
                _ => None,
            },
            TapVerb::Release => None,
        };
        outbox
            .answers
            .push((requester, Reply::Done(reply.map_or(TapReply::Gone, TapReply::Batch).to_value())));
    }

    /// A state received from a peer replaces the table, and no changes lead to it.
    fn close_tap_if_replaced(&mut self, outbox: &mut Outbox) {
        let is_replaced = self.merged_table().and_then(MergedTable::recorded_bytes).is_none();
        if let Some(tap) = self.tap.take_if(|_| is_replaced) {
            tap.fail_pending(outbox);
        }
    }

    fn open_tap(&mut self) -> Option<()> {
        if self.tap.is_none() {
            self.causal.as_mut()?.record_changes(true);
            self.tap = Some(Box::new(Tap { id: self.next_seed(), ..Tap::default() }));
        }
        Some(())
    }

    fn read_anywhere(
        &mut self,
        reader: u64,
        read: &TapRead,
        bounds: Option<&Bounds>,
        now: Now,
    ) -> Option<TapReply> {
        let batch = self.read_tap(reader, read, now).or_else(|| {
            let after = Some(self.adopt_reader(bounds?)?);
            self.read_tap(reader, &TapRead { after, ..read.clone() }, now)
        })?;
        let (tap, causal) = (self.tap.as_mut()?, self.causal.as_mut()?);
        let is_current = tap.missed.is_empty() && batch.position == tap.collect(causal);
        let most = to_pairs(causal.vector());
        let least = bounds.filter(|_| !is_current).map_or(&most, |bounds| &bounds.least).clone();
        Some(TapReply::BoundedBatch(batch, Bounds { least, most }))
    }

    /// Returns the position from which a reader gets all that its copy lacks.
    fn adopt_reader(&mut self, Bounds { least, most }: &Bounds) -> Option<LogPosition> {
        // The elements of mutations that have not arrived here would stay in the copy.
        self.causal.as_ref().filter(|causal| causal.vector().includes(&most.iter().copied().collect()))?;
        let missed = self.changed_since(&least.iter().copied().collect())?;
        self.open_tap()?;
        let tap = self.tap.as_mut()?;
        if !planted!(self.options.raft, Bug::TapResumesWithoutChanges) {
            tap.missed.append(missed);
        }
        tap.repeated.clear();
        Some(tap.collect(self.causal.as_mut()?))
    }

    fn read_tap(&mut self, reader: u64, read: &TapRead, now: Now) -> Option<TapBatch> {
        let mixes = planted!(self.options.raft, Bug::BackupMixesReplicas);
        if read.after.is_none() || mixes {
            self.open_tap()?;
        }
        let (tap, causal) = (self.tap.as_mut()?, self.causal.as_mut()?);
        let end = tap.collect(causal);
        let after = read.after.filter(|after| !mixes || after.term == tap.id).unwrap_or(end);
        if after.term != tap.id || !tap.chunks.reaches(after.index) {
            return None;
        }
        tap.cursors.insert(reader, (after.index, now.time + READER_TIMEOUT));
        let (slice_bytes, max_bytes) = read.limits(self.options.snapshot_log_bytes);
        let is_repeating = !tap.missed.is_empty() && read.until.is_none();
        if is_repeating && tap.chunks.bytes_from(after.index) < max_bytes {
            tap.repeat_missed(causal, slice_bytes);
        }
        let end = tap.collect(causal);
        let last = end.index.min(read.until.unwrap_or(u64::MAX));
        let (mut position, mut changes, mut bytes) = (after, Vec::new(), 0);
        while position.index < last
            && bytes < max_bytes
            && let Some(chunk) = tap.chunks.get(position.index)
        {
            (position.index, bytes) = (position.index + 1, bytes + chunk.len());
            changes.push(chunk.clone());
        }
        let table = causal.table();
        let slice =
            read.slice.as_ref().filter(|_| position == end).and_then(|from| slice(table, from, slice_bytes));
        let (replica, has_more) = (self.options.node, position.index < last || is_repeating);
        Some(TapBatch {
            replica,
            position,
            changes,
            has_more,
            slice,
            keys: table.len() as u64,
            bytes: table.bytes(),
        })
    }

    /// Answers the marks that have caught up, and limits the changes in memory.
    pub(super) fn finish_tap(&mut self, now: Now, outbox: &mut Outbox) {
        self.close_tap_if_replaced(outbox);
        let (Some(tap), Some(causal)) = (&mut self.tap, &mut self.causal) else { return };
        let me = self.options.node;
        for mut pending in std::mem::take(&mut tap.marks) {
            if self.keyspace_move.seal > pending.keyspace_count {
                outbox.answers.push((pending.requester, Reply::Refused(KEYS_MOVED)));
                continue;
            }
            let lacks =
                |node: &NodeId| pending.held.get(node).is_none_or(|held| !causal.vector().includes(held));
            let peers = self.replica_set.origins().map(|(node, _)| node).filter(|node| *node != me);
            let mut missing: Vec<NodeId> = peers.filter(lacks).collect();
            if planted!(self.options.raft, Bug::BackupSkipsCatchUp) {
                missing.clear();
            }
            let waited = now.time.since(pending.began.time);
            let is_awaited = |node: &NodeId| {
                waited < QUERY_INTERVAL || causal.is_peer_live(*node, REPLICA_SILENT_AFTER, now)
            };
            if waited < CATCH_UP_TIMEOUT && missing.iter().any(is_awaited) {
                if pending.query_at <= now.time {
                    pending.query_at = now.time + QUERY_INTERVAL;
                    // A repeated query also makes the peer send what this replica lacks.
                    causal.resend_quorum_query(pending.round, |node| missing.contains(&node));
                }
                tap.marks.push(pending);
                continue;
            }
            let mark = Mark {
                position: tap.collect(causal),
                digest: causal.table().digest(),
                slots: self.replica_set.slots,
                began_ms: pending.began.wall_ms,
                time_ms: now.wall_ms,
                ahead_ms: 0,
                vector: to_pairs(causal.vector()),
                missing,
            };
            consort_types::reached!("backup.mark_on_full_disk", self.disk_full);
            let reply = TapReply::Mark(mark).to_value();
            self.replies.answer_when_durable(
                causal.last_index(),
                pending.requester,
                pending.deadline,
                reply,
                now,
            );
        }
        let budget = self.options.snapshot_log_bytes.max(MIN_BUDGET_BYTES) as usize;
        if causal.table().recorded_bytes() > Some(budget / 16) {
            tap.collect(causal);
        }
        tap.cursors.retain(|_, (_, expires_at)| now.time < *expires_at);
        tap.trim(budget);
        if tap.cursors.is_empty() && tap.marks.is_empty() {
            causal.record_changes(false);
            self.tap = None;
        }
    }
}

/// Returns a slice of one CRDT kind, and the start of the next slice.
fn slice(table: &MergedTable, from: &SliceCursor, max_bytes: usize) -> Option<(Bytes, Option<SliceCursor>)> {
    let mut out = BytesMut::new();
    let crdt_kind = CrdtKind::from_number(from.table).ok()?;
    let next = match table.slice_in_parts(crdt_kind, &from.in_table(), max_bytes, &mut out) {
        Some(cursor) => Some(SliceCursor::new(from.table, cursor)),
        None => table.kind_after(crdt_kind).map(|kind| SliceCursor::new(kind as u8, Cursor::default())),
    };
    Some((out.freeze(), next))
}
