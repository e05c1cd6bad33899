//! A replica's state for one attempt at a move. It is not stored: if it is lost, another attempt begins.

use std::ops::RangeInclusive;
use std::sync::Arc;

use consort_data::moving::{self, Reader, Rules, Scope};
use consort_data::{Mutation, Position, View};

use super::{MoveBatch, MoveReply, MoveRequest, MoveVerb, MovingKeys, Stage};
use crate::model::checkpoint::{GroupPosition, SourceCheckpoint};
use crate::model::placement::Placement;

/// Scales with the snapshot threshold, so that the simulator's small states span several batches.
pub fn batch_bytes(snapshot_log_bytes: u64) -> usize {
    (snapshot_log_bytes / 16).clamp(1 << 10, 256 << 10) as usize
}

pub fn measure(view: &View<'_>, keys: (&Scope, Rules), from: Position) -> MoveReply {
    match moving::measure(view, keys, from, batch_bytes(u64::MAX)) {
        Ok((keys, bytes, next)) => MoveReply::Measured { keys, bytes, next },
        Err(reason) => MoveReply::Failed(reason.to_string()),
    }
}

#[derive(Debug)]
pub struct Session {
    pub id: u64,
    pub moving: Arc<MovingKeys>,
    /// In a source: the latest point from which another session could continue.
    pub checkpoint: Option<SourceCheckpoint>,
    /// In a target: the positions of the keys that remain from earlier attempts.
    pub kept: Vec<RangeInclusive<Position>>,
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
                checkpoint: None,
                kept: Vec::new(),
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

    pub fn new_reader(&self, max_bytes: usize) -> Box<Reader> {
        assert!(!matches!(self.moving.stage, Stage::Cleaning { .. }));
        let (scope, rules) = (self.moving.scope.clone(), self.moving.rules);
        Box::new(match &self.checkpoint {
            Some(checkpoint) => Reader::resume(scope, rules, checkpoint.scan),
            None => Reader::new(scope, rules, max_bytes),
        })
    }

    /// `position` is that of the view.
    pub fn read(
        &mut self,
        reader: &mut Reader,
        (view, position): (&View<'_>, GroupPosition),
        is_sealed: bool,
    ) -> Result<MoveBatch, moving::Unmovable> {
        let moving::Batch { operations, keys, cursor, is_current, scan, lagging_scan } =
            reader.read(view, is_sealed)?;
        if let Some(scan) = scan {
            self.checkpoint = Some(SourceCheckpoint { position, scan });
        } else if let (Some(scan), Some(checkpoint)) = (lagging_scan, &mut self.checkpoint) {
            consort_types::reached!("keyspace.checkpoint_past_busy_key");
            // A busy key holds back the position, but not the cursor.
            checkpoint.scan = scan;
        }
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
                let (deletions, next) =
                    moving::purge(view, (&self.moving.scope, &self.kept), *from, max_bytes);
                (deletions, MoveReply::Purged { next })
            }
            MoveVerb::Load { operations: Some(operations), .. } => {
                let load = if self.kept.is_empty() { moving::load } else { moving::load_again };
                match load(&Mutation(operations.clone()), view, self.moving.rules) {
                    Ok(mutation) => (mutation, MoveReply::Done),
                    Err(malformed) => (None, MoveReply::Failed(format!("the source sent {}", malformed.0))),
                }
            }
            _ => (None, MoveReply::Done),
        }
    }
}
