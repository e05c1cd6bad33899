//! A [run](crate::run) of reads, and the replies that it has so far.
//!
//! The run consists of segments: consecutive reads for one group. Each is answered in place by this worker,
//! another worker or the group's leader. The answered reads of a group always precede its unanswered ones.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::BytesMut;
use consort_cluster::Placement;
use consort_cluster::contract::in_place::ReadsInPlace;
use consort_cluster::model::command_list::{
    Fallback, ForwardedReads, MAX_RUN_REPLY_BYTES, MAX_SEGMENT_READS,
};
use consort_cluster::model::consistency::{Consistency, SessionPosition};
use consort_resp::{Protocol, Value};
use consort_types::{Now, PartitionId, Time};
use smallvec::SmallVec;

use crate::router::SessionRouter;
use crate::run::Run;

const EXPECTED_REPLY_BYTES: usize = 128;

#[derive(Debug)]
struct Segment {
    group: PartitionId,
    /// The group's worker, unless it is that of the connection.
    worker: Option<usize>,
    unanswered: Range<usize>,
    replies: BytesMut,
    /// Set once the replica has declined.
    fallback: Option<Fallback>,
    /// What the replies have shown, until the session has learned it.
    position: Option<SessionPosition>,
}

impl Segment {
    fn awaits_replica(&self) -> bool {
        !self.unanswered.is_empty() && self.fallback.is_none()
    }
}

/// The conditions under which replicas answer a run.
#[derive(Clone, Debug)]
pub(crate) struct Conditions {
    /// The placement that chose the groups.
    pub routed: Arc<Placement>,
    pub protocol: Protocol,
    /// A read index that was requested after this time suffices.
    pub arrived: Option<Time>,
    /// The client expects `MOVED` from the followers of a partition.
    pub needs_leader: bool,
    /// No read may overtake one for another group.
    pub is_sequential: bool,
}

#[derive(Debug)]
pub(crate) struct ReadRun {
    pub run: Arc<Run>,
    segments: SmallVec<[Segment; 1]>,
    /// The first read whose reply has not been passed on, and its segment.
    pub next: usize,
    next_segment: usize,
}

impl ReadRun {
    pub fn new(run: Arc<Run>, worker_of: impl Fn(PartitionId) -> Option<usize>) -> ReadRun {
        let (mut segments, mut end) = (SmallVec::new(), 0);
        for same in run.groups.chunk_by(PartitionId::eq).flat_map(|same| same.chunks(MAX_SEGMENT_READS)) {
            let (group, unanswered, replies) = (same[0], end..end + same.len(), BytesMut::new());
            end = unanswered.end;
            segments.push(Segment {
                group,
                worker: worker_of(group),
                unanswered,
                replies,
                fallback: None,
                position: None,
            });
        }
        ReadRun { run, segments, next: 0, next_segment: 0 }
    }

    pub fn unanswered(&self) -> usize {
        self.segments.iter().map(|segment| segment.unanswered.len()).sum()
    }

    pub fn reply_bytes(&self) -> usize {
        self.segments.iter().map(|segment| segment.replies.capacity()).sum()
    }

    /// The group of each segment.
    pub fn groups(&self) -> impl Iterator<Item = PartitionId> {
        self.segments.iter().map(|segment| segment.group)
    }

    /// Passes on the session positions of the new replies.
    #[inline]
    pub fn report_positions(&mut self, router: &mut SessionRouter) {
        for segment in &mut self.segments {
            if let Some(position) = segment.position.take() {
                router.on_position_in_place(segment.group, position);
            }
        }
    }

    /// Answers the segments of this worker. Replies go straight to `output` while none before is missing.
    /// Returns the reads of those replies.
    pub fn answer(
        &mut self,
        conditions: &Conditions,
        shard: (&mut dyn ReadsInPlace, Now),
        output: Option<&mut BytesMut>,
    ) -> Range<usize> {
        self.next..self.next + answer(&self.run, &mut self.segments, conditions, shard, output)
    }

    /// The segments that other workers may answer now, by worker.
    pub fn for_workers(&mut self, conditions: &Conditions) -> Vec<RemoteReads> {
        let mut parts = Vec::<RemoteReads>::new();
        for segment in self.segments.iter_mut().filter(|segment| !segment.unanswered.is_empty()) {
            let worker = segment.worker.filter(|_| segment.awaits_replica());
            let known = parts.iter().position(|part| Some(part.worker) == worker);
            if conditions.is_sequential && known.is_none() && (worker.is_none() || !parts.is_empty()) {
                break;
            }
            let Some(worker) = worker else { continue };
            let part = known.unwrap_or_else(|| {
                let (run, conditions) = (self.run.clone(), conditions.clone());
                parts.push(RemoteReads { worker, run, conditions, segments: Vec::new() });
                parts.len() - 1
            });
            let (mut replies, unanswered) =
                (std::mem::take(&mut segment.replies), segment.unanswered.clone());
            // Allocating here takes that work, and the freeing, off the group's worker.
            replies.reserve(unanswered.len() * EXPECTED_REPLY_BYTES);
            parts[part].segments.push(Segment {
                worker: None,
                unanswered,
                replies,
                position: None,
                ..*segment
            });
        }
        parts
    }

    /// How each group with unanswered reads can continue. `None` if one needs a request for each.
    pub fn fallbacks(&self) -> Option<BTreeMap<PartitionId, Fallback>> {
        let open = self.segments.iter().filter(|segment| !segment.unanswered.is_empty());
        open.map(|segment| Some((segment.group, segment.fallback.filter(|it| *it != Fallback::Requests)?)))
            .collect()
    }

    /// Offers a group's unanswered reads to its replica again.
    pub fn retry(&mut self, group: PartitionId) {
        self.segments.iter_mut().filter(|it| it.group == group).for_each(|segment| segment.fallback = None);
    }

    pub fn for_leader(&self, group: PartitionId, database: u16, protocol: Protocol) -> ForwardedReads {
        let open = self.segments.iter().filter(|it| it.group == group && !it.unanswered.is_empty());
        ForwardedReads {
            database,
            protocol,
            segments: open.map(|it| self.run.list.encode(it.unanswered.clone())).collect(),
        }
    }

    pub fn on_worker_reply(&mut self, reads: RemoteReads) {
        for segment in reads.segments {
            let index = self.segments.partition_point(|own| own.unanswered.end < segment.unanswered.end);
            // A worker that runs a long script returns the segments untouched.
            let fallback = segment.fallback.or(Some(Fallback::Requests));
            self.segments[index] = Segment { worker: Some(reads.worker), fallback, ..segment };
        }
    }

    pub fn on_leader_reply(&mut self, group: PartitionId, reply: &Value) {
        let Value::Array(replies) = reply else { return };
        let open = self.segments.iter_mut().filter(|it| it.group == group && !it.unanswered.is_empty());
        for (segment, reply) in open.zip(replies.chunks(2)) {
            let [Value::Integer(count), Value::Bulk(encoded)] = reply else { return };
            if (1..=segment.unanswered.len() as i64).contains(count) {
                segment.unanswered.start += *count as usize;
                segment.replies.extend_from_slice(encoded);
            }
            if !segment.unanswered.is_empty() {
                return;
            }
        }
    }

    /// Passes on the replies up to the next unanswered read. Returns their reads.
    pub fn take(&mut self, mut send: impl FnMut((&Run, Range<usize>), BytesMut)) -> Range<usize> {
        let first = self.next;
        while let Some(segment) = self.segments.get_mut(self.next_segment) {
            if !segment.replies.is_empty() {
                send((&self.run, self.next..segment.unanswered.start), std::mem::take(&mut segment.replies));
            }
            self.next = segment.unanswered.start;
            if !segment.unanswered.is_empty() {
                break;
            }
            self.next_segment += 1;
        }
        first..self.next
    }

    /// Whether replies wait behind an unanswered read.
    pub fn has_replies(&self) -> bool {
        self.segments[self.next_segment..].iter().any(|segment| !segment.replies.is_empty())
    }

    /// Leaves the read at which [`ReadRun::take`] has stopped to a request of its own.
    pub fn skip(&mut self) {
        self.segments[self.next_segment].unanswered.start += 1;
        self.next += 1;
    }
}

/// The segments of a run for the groups of another worker.
#[derive(Debug)]
pub struct RemoteReads {
    pub worker: usize,
    run: Arc<Run>,
    conditions: Conditions,
    segments: Vec<Segment>,
}

impl RemoteReads {
    /// Runs on that worker. Read `now` after receiving the reads.
    pub fn answer(&mut self, shard: &mut dyn ReadsInPlace, now: Now) {
        answer(&self.run, &mut self.segments, &self.conditions, (shard, now), None);
    }

    pub fn reply_bytes(&self) -> usize {
        self.segments.iter().map(|segment| segment.replies.capacity()).sum()
    }
}

/// Returns the number of replies in `direct`.
fn answer(
    run @ Run { list, .. }: &Run,
    mut segments: &mut [Segment],
    conditions: &Conditions,
    (shard, now): (&mut dyn ReadsInPlace, Now),
    mut direct: Option<&mut BytesMut>,
) -> usize {
    let (times, mut bytes, mut count) = ((conditions.arrived.unwrap_or(now.time), now), 0, 0);
    while let Some(segment) = segments.split_off_first_mut() {
        let group = segment.group;
        direct.take_if(|_| !segment.replies.is_empty());
        if segment.worker.is_none() && segment.awaits_replica() {
            let options = run.options_of(group);
            let is_redirected = conditions.needs_leader && group.is_raft() && !shard.leads(group);
            let may_answer = bytes < MAX_RUN_REPLY_BYTES && !is_redirected;
            if may_answer {
                let output = direct.as_deref_mut().unwrap_or(&mut segment.replies);
                let (reads, before) =
                    ((&list.members[segment.unanswered.clone()], &list.arguments[..]), output.len());
                let answered = shard.read_in_place(
                    (group, &conditions.routed, options),
                    reads,
                    times,
                    (output, conditions.protocol),
                );
                bytes += output.len() - before;
                segment.unanswered.start += answered;
                count += if direct.is_some() { answered } else { 0 };
                if answered > 0 && options.is_some_and(|options| options.wants_position) {
                    segment.position = shard.served_position(group);
                }
            }
            if !segment.unanswered.is_empty() {
                let suits = |fallback: &Fallback| {
                    options.is_none_or(|options| match fallback {
                        Fallback::ReadIndex => options.consistency.is_none_or(|it| it == Consistency::Strong),
                        // A leader ignores the options.
                        _ => options.consistency.is_none() && conditions.routed.is_merged(group),
                    })
                };
                let fallback = may_answer.then(|| shard.read_fallback(group, now.time));
                let fallback = fallback.filter(suits).unwrap_or(Fallback::Requests);
                let rest = segments.iter_mut().filter(|later| later.group == group);
                rest.chain([&mut *segment]).for_each(|declined| declined.fallback = Some(fallback));
            }
        }
        if !segment.unanswered.is_empty() {
            if conditions.is_sequential {
                break;
            }
            direct = None;
        }
    }
    count
}
