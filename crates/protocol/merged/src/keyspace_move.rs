//! A merged replica's part in a [keyspace move](consort_cluster::model::keyspace_move). Each replica stores
//! its own seal, because each accepts writes. One replica per group reads, loads or purges, once it has
//! applied what all of them had when they were sealed.

use std::sync::Arc;

use consort_cluster::bug::Bug;
use consort_cluster::contract::outbox::{Outbox, Requester, Work};
use consort_cluster::model::checkpoint::{GroupPosition, to_pairs};
use consort_cluster::model::former_copies::SalvageTarget;
use consort_cluster::model::keyspace_move::{
    Admission, KEYS_MOVED, MoveBatch, MoveReply, MoveRequest, MoveVerb, MovingKeys, Session, Stage, Vector,
    batch_bytes, measure,
};
use consort_cluster::model::memory::move_refusal;
use consort_cluster::model::payload::{Payload, keys_written};
use consort_cluster::model::placement::Placement;
use consort_cluster::model::request::Reply;
use consort_data::crdt::VersionVector;
use consort_data::moving::{self, LateWrite, Replay};
use consort_data::prepare::merged::move_changes;
use consort_data::{Mutation, View};
use consort_types::timing::REPLICA_SILENT_AFTER;
use consort_types::{Lost, NodeId, Now, Time, Watch, planted};

use super::{Replica, SEAL_TOKEN};

#[derive(Debug, Default)]
pub(super) struct KeyspaceMove {
    pub seal: u16,
    /// The seal in the last state record, and in the last durable one.
    written_seal: u16,
    durable_seal: u16,
    /// [`Placement::keyspaces_numbered`].
    known_count: u16,
    /// Whether a move has switched since this group was created, so that it may hold moved keys.
    may_hold_moved_keys: bool,
    moving: Option<Arc<MovingKeys>>,
    /// A client may have flushed keys that the attempts up to this one loaded.
    disturbed: u16,
    session: Option<Session>,
    /// Its marks are in the table.
    reader: Option<Box<moving::Reader>>,
    /// The seal under which the mover has read everything.
    final_read: u16,
    /// This replica's mutations up to the session's last load. Its replica id may change meanwhile.
    loaded: VersionVector,
    waiting: Vec<Waiting>,
    pub salvage: Option<SalvageTarget>,
}

#[derive(Debug)]
struct Waiting {
    requester: Requester,
    deadline: Time,
    request: MoveRequest,
    /// Once the request has run: its reply, and the mutations that must be durable first.
    done: Option<(MoveReply, VersionVector)>,
}

impl KeyspaceMove {
    pub fn recovered(seal: u16) -> KeyspaceMove {
        KeyspaceMove {
            seal,
            written_seal: seal,
            durable_seal: seal,
            final_read: seal,
            disturbed: seal,
            ..KeyspaceMove::default()
        }
    }

    pub fn seal_persisted(&mut self) {
        self.durable_seal = self.written_seal;
    }

    /// After the final read, a replica that the move went on without must keep its writes, so that it can
    /// list them as lost. It does so while this replica lacks them.
    pub fn refuses_mutations(&self) -> bool {
        self.final_read > self.known_count
    }

    pub fn wake_at(&self) -> Time {
        self.waiting.iter().map(|waiting| waiting.deadline).min().unwrap_or(Time::NEVER)
    }

    pub fn fail_pending(&mut self, outbox: &mut Outbox) {
        outbox
            .answers
            .extend(self.waiting.drain(..).map(|waiting| (waiting.requester, MoveReply::Gone.to_reply())));
    }

    #[inline]
    pub fn check_loaded_keys(&mut self, group: consort_types::PartitionId, mutation: Option<&Mutation>) {
        if self
            .moving
            .as_ref()
            .zip(mutation)
            .is_some_and(|(moving, mutation)| moving.is_disturbed(group, mutation))
        {
            (self.session, self.disturbed) = (None, self.seal);
        }
    }
}

impl Replica {
    pub(super) fn follow_keyspace_move(&mut self, placement: &Placement) {
        let state = &mut self.keyspace_move;
        state.salvage.take_if(|_| placement.former_copies.salvage.is_none());
        state.moving.clone_from(&placement.moving);
        state.known_count = placement.keyspaces_numbered;
        state.may_hold_moved_keys = placement.switched_at > self.partition.keyspace();
        if state.session.take_if(|session| !session.is_current(placement)).is_some() {
            state.reader = None;
            self.causal.iter_mut().for_each(|causal| causal.recorders().marks = None);
        }
    }

    /// Whether a new replica may lack keys that a move has loaded. No session position covers them, so it
    /// must not serve with a part of the data, as it otherwise may. Every joined replica has them.
    pub(super) fn may_lack_moved_keys(&self) -> bool {
        let set = &self.replica_set;
        let has_joined = |node: NodeId| set.counted().any(|other| other == node);
        self.keyspace_move.may_hold_moved_keys
            && !planted!(self.options.raft, Bug::ServesWithoutMovedKeys)
            && !has_joined(self.options.node)
            && set.counted().next().is_some()
            && !self
                .causal
                .as_ref()
                .is_some_and(|causal| causal.has_caught_up_with(1, has_joined, set.members.len()))
    }

    pub fn seal(&self) -> u16 {
        if planted!(self.options.raft, Bug::SealOnlyInCatalogue) { 0 } else { self.keyspace_move.seal }
    }

    /// Returns the request unless its keys have moved, or may have.
    #[inline]
    pub(super) fn check_seal(&self, work: Work, outbox: &mut Outbox) -> Option<Work> {
        match outbox.locations.admission(self.partition, self.seal(), &work.call, work.keyspace_count) {
            Admission::Serve => return Some(work),
            Admission::Wait => outbox.redirected.push((self.partition, work, None)),
            Admission::Moved => outbox.answers.push((work.requester, Reply::Refused(KEYS_MOVED))),
        }
        None
    }

    /// Whether a request that has passed the seal is yet to run.
    pub fn has_requests_for(&self, moving: &MovingKeys) -> bool {
        self.has_waiting(|work| moving.concerns(&work.call))
    }

    /// Whether dropping the replica now would leave a client without its reply.
    pub fn has_unsent_replies(&self) -> bool {
        self.replies.has_unsent()
    }

    pub fn on_move(&mut self, requester: Requester, deadline: Time, request: MoveRequest) {
        self.keyspace_move.waiting.push(Waiting { requester, deadline, request, done: None });
    }

    #[inline]
    pub(super) fn finish_keyspace_move(&mut self, now: Now, outbox: &mut Outbox) {
        for mut waiting in std::mem::take(&mut self.keyspace_move.waiting) {
            let reply = self.advance_move(&mut waiting, now, outbox);
            match reply.or((waiting.deadline <= now.time).then_some(MoveReply::NotYet)) {
                Some(reply) => outbox.answers.push((waiting.requester, reply.to_reply())),
                None => self.keyspace_move.waiting.push(waiting),
            }
        }
    }

    /// Returns the reply once it can be sent.
    fn advance_move(&mut self, waiting: &mut Waiting, now: Now, outbox: &mut Outbox) -> Option<MoveReply> {
        if waiting.done.is_none() {
            match self.run_move(&waiting.request, now, outbox)? {
                reply @ (MoveReply::Done | MoveReply::Purged { .. } | MoveReply::LoadPosition(_)) => {
                    let next = self.causal.as_ref()?.next_dot();
                    let loaded = &mut self.keyspace_move.loaded;
                    loaded.raise(next.origin, next.counter - 1);
                    let unconfirmed = waiting.request.verb.max_unconfirmed();
                    let written =
                        loaded.iter().map(|dot| (dot.origin, dot.counter.saturating_sub(unconfirmed)));
                    waiting.done = Some((reply, written.collect()));
                }
                reply @ (MoveReply::Sealed { .. } | MoveReply::SealedAt { .. } | MoveReply::Batch(_)) => {
                    waiting.done = Some((reply, self.causal.as_ref()?.vector().clone()));
                }
                reply => return Some(reply),
            }
        }
        let (causal, (reply, written)) = (self.causal.as_ref()?, waiting.done.as_ref()?);
        let is_local =
            matches!(reply, MoveReply::Sealed { .. } | MoveReply::SealedAt { .. } | MoveReply::Batch(_));
        // A silent replica gets the deletions of old copies when it returns.
        let session = self.keyspace_move.session.as_ref();
        let is_cleaning =
            session.is_some_and(|session| matches!(session.moving.stage, Stage::Cleaning { .. }));
        let is_awaited = |node: NodeId| {
            causal.is_peer_live(node, REPLICA_SILENT_AFTER, now)
                && causal.held_by(node).is_none_or(|held| !held.includes(written))
        };
        let is_held = is_local
            || causal.copies_of_all(written) > causal.peer_count()
            || (is_cleaning && !self.other_members().into_iter().any(|(node, _)| is_awaited(node)));
        (is_held && causal.durable().includes(written)).then(|| reply.clone())
    }

    /// `None` if the request must wait.
    fn run_move(&mut self, request: &MoveRequest, now: Now, outbox: &mut Outbox) -> Option<MoveReply> {
        let (now_ms, new_id) = (self.now_ms(now), self.next_seed());
        let is_member =
            self.clock.knows_time() && self.member().map(|member| member.origin) == self.membership.origin();
        let causal = self.causal.as_ref().filter(|causal| is_member && causal.has_table())?;
        if let MoveVerb::Measure { scope, rules, from } = &request.verb {
            return Some(measure(
                &View::from_merged(causal.table(), causal.next_dot(), now_ms),
                (scope, *rules),
                *from,
            ));
        }
        if matches!(request.verb, MoveVerb::Select { .. } | MoveVerb::Salvage(_)) {
            return self.salvage(request, now, outbox);
        }
        let known = (&*outbox.locations, self.keyspace_move.seal);
        match Session::admit(&mut self.keyspace_move.session, request, known, new_id) {
            Ok(None) => {}
            Ok(Some(reply)) | Err(reply) => return Some(reply),
        }
        if request.after.iter().any(|(origin, counter)| causal.vector().get(*origin) < *counter) {
            return None;
        }
        let reply = match &request.verb {
            MoveVerb::Open => {
                self.keyspace_move.loaded = VersionVector::new();
                self.store_seal(request.attempt, outbox)
            }
            MoveVerb::Seal(count) => self.store_seal(*count, outbox),
            MoveVerb::SealAt { count, .. } => self.store_seal(*count, outbox).map(|reply| reply.at(now_ms)),
            MoveVerb::Read { is_sealed } => self.read_moving_keys(*is_sealed, now_ms, &outbox.locations),
            MoveVerb::DrainFeeds => {
                let is_drained = self.feeds.drain(&request.after, self.keyspace_move.seal, &outbox.locations);
                Some(if is_drained { MoveReply::Drained } else { MoveReply::NotYet })
            }

            MoveVerb::ReadPosition => {
                Some(MoveReply::ReadPosition(self.keyspace_move.session.as_ref()?.checkpoint.clone()))
            }
            MoveVerb::LoadPosition => {
                Some(MoveReply::LoadPosition(GroupPosition::Merged(to_pairs(causal.vector()))))
            }
            MoveVerb::Verify(position, attempt) => {
                let is_intact =
                    outbox.locations.is_staged(self.partition) || self.keyspace_move.disturbed < *attempt;
                Some(MoveReply::Resumable(is_intact && causal.vector().includes(&position.vector()?)))
            }
            MoveVerb::Resume(source) => {
                let is_known = self.changed_since(&source.position.vector()?).is_some();
                self.keyspace_move.session.as_mut()?.checkpoint = is_known.then(|| source.clone());
                Some(MoveReply::Resumable(is_known))
            }
            MoveVerb::Keep(kept) => {
                self.keyspace_move.session.as_mut()?.kept.clone_from(kept);
                Some(MoveReply::Done)
            }
            verb => self.write_moving_keys(verb, now, outbox),
        }?;
        // The mover repeats the request, which must then run.
        if reply != MoveReply::NotYet || planted!(self.options.raft, Bug::LoadRefusedForever) {
            self.keyspace_move.session.as_mut()?.record(request, &reply);
        }
        Some(reply)
    }

    fn store_seal(&mut self, count: u16, outbox: &mut Outbox) -> Option<MoveReply> {
        let state = &mut self.keyspace_move;
        state.seal = state.seal.max(count);
        if state.durable_seal == state.written_seal
            && state.written_seal < count
            && !self.membership.is_recording_origin()
        {
            state.written_seal = state.seal;
            self.persist_state(
                self.membership.origin()?,
                self.membership.written_version(),
                SEAL_TOKEN,
                outbox,
            );
        }
        let state = &self.keyspace_move;
        let session = state.session.as_ref().filter(|_| state.durable_seal >= count)?;
        let may_write = count > state.known_count && self.has_requests_for(&session.moving);
        let vector = to_pairs(self.causal.as_ref()?.vector());
        (!may_write && self.replies.flushes.is_empty())
            .then_some(MoveReply::Sealed { session: session.id, vector })
    }

    fn read_moving_keys(&mut self, is_sealed: bool, now_ms: u64, placement: &Placement) -> Option<MoveReply> {
        let changed = match (&self.keyspace_move.reader, &self.keyspace_move.session.as_ref()?.checkpoint) {
            (None, Some(source)) if !planted!(self.options.raft, Bug::MoveResumesWithoutChanges) => {
                self.changed_since(&source.position.vector()?)
            }
            _ => Some(Default::default()),
        };
        let Some(changed) = changed else { return Some(MoveReply::Gone) };
        let (state, causal) = (&mut self.keyspace_move, self.causal.as_mut()?);
        let reader = match &mut state.reader {
            Some(reader) => {
                // Without marks, a peer's state has replaced the table.
                let Some(marks) = causal.recorders().marks.take() else { return Some(MoveReply::Gone) };
                reader.marks = *marks;
                reader
            }
            unset => {
                unset.insert(state.session.as_ref()?.new_reader(batch_bytes(self.options.snapshot_log_bytes)))
            }
        };
        changed.for_each(|(key, ..)| reader.marks.mark(&key));
        let mut view = View::from_merged(causal.table(), causal.next_dot(), now_ms);
        view.keeps_expired = placement.moves_expired_keys();
        let position = GroupPosition::Merged(to_pairs(causal.vector()));
        let batch = state.session.as_mut()?.read(reader, (&view, position), is_sealed);
        causal.recorders().marks = Some(Box::new(std::mem::take(&mut reader.marks)));
        if is_sealed && state.session.as_ref()?.moving.is_forced {
            state.final_read = state.seal;
        }
        Some(match batch {
            Ok(batch) => MoveReply::Batch(MoveBatch { vector: to_pairs(causal.vector()), ..batch }),
            Err(reason) => MoveReply::Failed(reason.to_string()),
        })
    }

    /// Ignores escrow, because no client writes these keys here.
    fn write_moving_keys(&mut self, verb: &MoveVerb, now: Now, outbox: &Outbox) -> Option<MoveReply> {
        if matches!(verb, MoveVerb::Load { operations: Some(_), .. })
            && let Some(refusal) =
                self.oom_refusal(outbox).or_else(|| move_refusal(self.memory_pressure(outbox)))
        {
            let holds = |node| self.replica_set.members.contains_key(&node);
            let must_wait = outbox.memory.awaits_eviction(holds, now.time);
            return Some(if must_wait { MoveReply::NotYet } else { MoveReply::Failed(refusal.to_string()) });
        }
        let (session, causal) = (self.keyspace_move.session.as_ref()?, self.causal.as_mut()?);
        let (dot, max_bytes) = (causal.next_dot(), batch_bytes(self.options.snapshot_log_bytes));
        // At time 0 nothing has expired, so expired keys are deleted like any other.
        let (mutation, reply) = session.prepare(verb, &View::from_merged(causal.table(), dot, 0), max_bytes);
        self.write_loaded(mutation, reply, now)
    }

    /// Returns `reply` if the mutation is written.
    pub(super) fn write_loaded(
        &mut self,
        mutation: Option<Mutation>,
        reply: MoveReply,
        now: Now,
    ) -> Option<MoveReply> {
        let (may_write, causal) = (self.is_serving() && !self.disk_full, self.causal.as_mut()?);
        let Some(mutation) = mutation else { return Some(reply) };
        match move_changes(&mutation, causal.table(), causal.next_dot()) {
            Err(too_large) => Some(MoveReply::Failed(too_large.reply.into_owned())),
            Ok(changes) if changes.is_empty() => Some(reply),
            _ if !may_write => Some(MoveReply::NotYet),
            Ok(changes) => {
                let changes = causal.write_excess_removals(changes, self.options.max_payload_bytes, now);
                Some(match causal.write(changes, self.options.max_payload_bytes, now) {
                    Ok(_) => reply,
                    Err(bytes) => MoveReply::Failed(format!(
                        "a value takes {bytes} bytes in the log, which is above the limit"
                    )),
                })
            }
        }
    }

    /// The writes beyond `moved`. One that commutes has an empty list of fingerprints.
    pub fn late_writes(&mut self, moved: &Vector, now: Now) -> Vec<Lost> {
        self.load_stored(now);
        let Some(causal) = &self.causal else { return Vec::new() };
        let moved = moved.iter().copied().collect();
        let view = View::from_merged(causal.table(), causal.next_dot(), now.wall_ms);
        let lost = |LateWrite { dot, mutation, replay }| {
            let payload = Payload { time_ms: now.wall_ms, mutation, ..Payload::default() }.encode();
            let absent = |key| Watch { key, fingerprint: 0 };
            let before = match replay {
                Replay::Commutes => Some(Vec::new()),
                Replay::IfAbsent => Some(keys_written(&payload).into_iter().map(absent).collect()),
                Replay::Never => None,
            };
            Lost {
                index: dot.counter,
                term: dot.origin,
                acknowledged: None,
                found_ms: now.wall_ms,
                payload,
                before,
            }
        };
        let writes = match causal.truncated_keys_after(&moved) {
            Some(keys) => moving::late_values(keys, &moved, &view),
            None => {
                moving::late_writes(&causal.retained_after(&moved), &moved, causal.next_dot().origin, &view)
            }
        };
        writes.into_iter().map(lost).collect()
    }
}
