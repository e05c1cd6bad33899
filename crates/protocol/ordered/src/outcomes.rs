//! Finds another node's logged replies in the part of the log that is in memory.

use consort_cluster::bug::Bug;
use consort_cluster::model::export::LogPosition;
use consort_cluster::model::outcomes::{OutcomeQuery, Outcomes};
use consort_cluster::model::payload::{Payload, process_id};
use consort_types::{EntryKind, NodeId, planted};

use super::Context;

pub fn find(cx: &Context<'_>, query: OutcomeQuery, node: NodeId, incarnation: u64) -> Option<Outcomes> {
    let applied_term = Some(cx.state.applied_term()).filter(|term| *term > query.after.term)?;
    let (process, mut index, mut replies) = (process_id(node, incarnation), cx.state.applied(), Vec::new());
    while let Some(entry) = cx.raft.entry_at(index).filter(|_| index > query.after.index) {
        if entry.kind == EntryKind::Normal
            && let Some(reply) = Payload::decode(entry.payload.clone())?.reply
            && reply.process == process
            && !planted!(cx.options.raft, Bug::OutcomeOmitted)
        {
            replies.push((LogPosition { term: entry.term, index }, reply.sequence, reply.value));
        }
        index -= 1;
    }
    Some(Outcomes { query, incarnation, applied_term, skipped_to: index, replies })
}
