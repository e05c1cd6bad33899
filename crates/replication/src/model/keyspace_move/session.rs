//! A replica's state for one attempt at a move. It is not stored: if it is lost, the copy starts again.

use std::sync::Arc;

use consort_core::PartitionId;
use consort_data::moving::{self, Reader, Rules, Scope};
use consort_data::{Mutation, Position, View};

use super::{MoveBatch, MoveReply, MoveRequest, MoveVerb, MovingKeys, Stage};
use crate::model::placement::Placement;

/// Scales with the snapshot threshold, so that the simulator's small states span several batches.
pub(crate) fn batch_bytes(snapshot_log_bytes: u64) -> usize {
    (snapshot_log_bytes / 16).clamp(1 << 10, 256 << 10) as usize
}

pub(crate) fn measure(view: &View<'_>, keys: (&Scope, Rules), from: Position) -> MoveReply {
    match moving::measure(view, keys, from, batch_bytes(u64::MAX)) {
        Ok((keys, bytes, next)) => MoveReply::Measured { keys, bytes, next },
        Err(reason) => MoveReply::Failed(reason),
    }
}

#[derive(Debug)]
pub(crate) struct Session {
    pub id: u64,
    pub moving: Arc<MovingKeys>,
    sequence: u64,
    last_reply: Option<MoveReply>,
}

impl Session {
    /// Opens a session or checks that the request belongs to it. Returns the earlier reply to a repeated
    /// request, and fails with the reply to one that must not run.
    pub fn admit(
        session: &mut Option<Session>,
        request: &MoveRequest,
        (placement, seal): (&Placement, u16),
        new_id: u64,
    ) -> Result<Option<MoveReply>, MoveReply> {
        let moving = placement.moving.as_ref().filter(|moving| moving.attempt == request.attempt);
        let writes = matches!(request.verb, MoveVerb::Load { .. } | MoveVerb::Purge(_));
        // With an old catalogue, the replica cannot tell whether another attempt has begun.
        let moving =
            moving.filter(|_| !writes || seal <= placement.keyspaces_numbered).ok_or(MoveReply::NotYet)?;
        if request.verb == MoveVerb::Open {
            session.get_or_insert_with(|| Session {
                id: new_id,
                moving: moving.clone(),
                sequence: 0,
                last_reply: None,
            });
        }
        match session
            .as_ref()
            .filter(|session| request.verb == MoveVerb::Open || session.id == request.session)
        {
            None => Err(MoveReply::Gone),
            Some(session) if request.sequence < session.sequence => Err(MoveReply::NotYet),
            Some(session) => Ok(session.last_reply.clone().filter(|_| request.sequence == session.sequence)),
        }
    }

    pub fn record(&mut self, request: &MoveRequest, reply: &MoveReply) {
        (self.sequence, self.last_reply) = (request.sequence, Some(reply.clone()));
    }

    pub fn is_current(&self, placement: &Placement) -> bool {
        placement.moving.as_ref().is_some_and(|moving| moving.attempt == self.moving.attempt)
    }

    /// Whether a client's write, such as a flush, changes keys that the move has loaded into `group`.
    pub fn is_disturbed(&self, group: PartitionId, mutation: &Mutation) -> bool {
        let is_hidden = |key: Option<&[u8]>| key.is_none_or(|key| self.moving.scope.contains(key));
        self.moving.hidden_keyspace() == group.keyspace()
            && mutation.operations().flatten().any(|operation| is_hidden(operation.key()))
    }

    pub fn new_reader(&self, max_bytes: usize) -> Box<Reader> {
        debug_assert!(!matches!(self.moving.stage, Stage::Cleaning { .. }));
        Box::new(Reader::new(self.moving.scope.clone(), self.moving.rules, max_bytes))
    }

    pub fn read(reader: &mut Reader, view: &View<'_>, is_sealed: bool) -> Result<MoveBatch, String> {
        let moving::Batch { operations, keys, cursor, is_current } = reader.read(view, is_sealed)?;
        let operations = operations.map(|mutation| mutation.0);
        Ok(MoveBatch { operations, keys, cursor, is_current, tokens: Vec::new(), vector: Vec::new() })
    }

    /// The mutation of a load or purge, and the reply to send once it is replicated.
    pub fn prepare(
        &self,
        verb: &MoveVerb,
        view: &View<'_>,
        max_bytes: usize,
    ) -> (Option<Mutation>, MoveReply) {
        match verb {
            MoveVerb::Purge(from) => {
                let (deletions, next) = moving::purge(view, &self.moving.scope, *from, max_bytes);
                (deletions, MoveReply::Purged { next })
            }
            MoveVerb::Load { operations: Some(operations), .. } => {
                match moving::load(&Mutation(operations.clone()), view, self.moving.rules) {
                    Ok(mutation) => (mutation, MoveReply::Done),
                    Err(malformed) => (None, MoveReply::Failed(format!("the source sent {}", malformed.0))),
                }
            }
            _ => (None, MoveReply::Done),
        }
    }
}
