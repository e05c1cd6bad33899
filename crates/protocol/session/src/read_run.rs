//! A run of simple reads from the start of a connection's input, and the replies that it has so far.
//!
//! The run consists of segments: consecutive reads for one group. Each is answered in place by this worker,
//! another worker or the group's leader. The answered reads of a group always precede its unanswered ones.
//! Requests stay in the input until their turn, so that the unanswered ones can take the general path.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use consort_cluster::Placement;
use consort_cluster::contract::in_place::ReadsInPlace;
use consort_cluster::model::consistency::{Consistency, SessionPosition};
use consort_cluster::model::read_list::{
    Fallback, ForwardedReads, MAX_RUN_REPLY_BYTES, MAX_SEGMENT_READS, ReadList,
};
use consort_cluster::model::request::RequestOptions;
use consort_data::Command;
use consort_data::read_run::Read;
use consort_resp::{Protocol, Value};
use consort_types::{Now, PartitionId, Time};

use crate::router::SessionRouter;
use crate::short_path::{ShortPath, Taken};

const MAX_REQUEST_BYTES: usize = 8 << 10;
const EXPECTED_REQUEST_BYTES: usize = 32;
const EXPECTED_REPLY_BYTES: usize = 128;

thread_local! {
    /// The empty buffers of the last run, so that most runs allocate nothing.
    static SPARE: Cell<Option<ReadRun>> = const { Cell::new(None) };
}

/// Consecutive reads with replies, and the arguments of their run.
pub type Answered<'a> = (&'a [Read], &'a [Bytes]);

/// The part of a run that other workers share.
#[derive(Debug, Default)]
struct Parsed {
    requests: Bytes,
    list: ReadList,
    /// The end of each read's request.
    ends: Vec<usize>,
    /// For the groups whose reads are not [plain](SessionRouter::is_plain).
    options: Vec<(PartitionId, RequestOptions)>,
}

impl Parsed {
    #[inline]
    fn options_of(&self, group: PartitionId) -> Option<&RequestOptions> {
        self.options.iter().find(|(other, _)| *other == group).map(|(_, options)| options)
    }
}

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

#[derive(Debug, Default)]
pub(crate) struct ReadRun {
    parsed: Arc<Parsed>,
    /// The allocation of the requests.
    buffer: BytesMut,
    segments: Vec<Segment>,
    /// The first read that is still in the input, and its segment.
    next: usize,
    next_segment: usize,
}

impl ReadRun {
    /// The connection must have nothing in flight. A `level` overrides that of the keys, which must agree.
    pub fn collect(
        path: &mut ShortPath<'_, impl FnMut(&'static Command, &[u8]) -> bool>,
        input: &[u8],
        (router, level): (&SessionRouter, Option<Consistency>),
        plan: impl Fn(PartitionId, Option<Consistency>) -> Option<RequestOptions>,
        worker_of: impl Fn(PartitionId) -> Option<usize>,
    ) -> Option<ReadRun> {
        let mut run = SPARE.take().unwrap_or_default();
        let Parsed { requests, list, ends, options } =
            Arc::get_mut(&mut run.parsed).expect("spares are not shared");
        run.buffer.extend_from_slice(&input[..input.len().min(MAX_REQUEST_BYTES)]);
        *requests = run.buffer.split().freeze();
        let expected = (requests.len() / EXPECTED_REQUEST_BYTES + 1).min(path.max_commands);
        list.reserve(expected);
        ends.reserve(expected);
        let (database, limits, placement) = (path.database, path.limits, path.placement);
        let (has_levels, mut first_level) = (level.is_none() && !placement.reads.is_empty(), None);
        for index in 0..path.max_commands {
            let (mut group, last) = (None, run.segments.last().map(|last| last.group));
            let accepts = |command, key: &[u8]| {
                let level = if has_levels { placement.read_level(key) } else { level };
                path.group_of(command, key).is_some_and(|own| {
                    *group.get_or_insert(own) == own
                        && (!has_levels || *first_level.get_or_insert(level) == level)
                        && (last == Some(own)
                            || router.is_plain(placement, level, own)
                            || options.iter().any(|(planned, _)| *planned == own)
                            || plan(own, level).map(|planned| options.push((own, planned))).is_some())
                })
            };
            let end = list.push((requests, ends.last().copied().unwrap_or(0)), database, &limits, accepts);
            let Some((end, group)) = end.zip(group) else { break };
            ends.push(end);
            match run.segments.last_mut() {
                Some(last) if last.group == group && last.unanswered.len() < MAX_SEGMENT_READS => {
                    last.unanswered.end += 1;
                }
                _ => run.segments.push(Segment {
                    group,
                    worker: worker_of(group),
                    unanswered: index..index + 1,
                    replies: BytesMut::new(),
                    fallback: None,
                    position: None,
                }),
            }
        }
        if run.segments.is_empty() {
            run.recycle();
            return None;
        }
        Some(run)
    }

    pub fn recycle(mut self) {
        let Some(Parsed { requests, list, ends, options }) = Arc::get_mut(&mut self.parsed) else { return };
        *requests = Bytes::new();
        list.clear();
        ends.clear();
        options.clear();
        self.segments.clear();
        SPARE.set(Some(ReadRun { next: 0, next_segment: 0, ..self }));
    }

    pub fn count(&self) -> usize {
        self.parsed.ends.len()
    }

    pub fn unanswered(&self) -> usize {
        self.segments.iter().map(|segment| segment.unanswered.len()).sum()
    }

    pub fn request_bytes(&self) -> usize {
        self.start_of(self.count())
    }

    pub fn reply_bytes(&self) -> usize {
        self.segments.iter().map(|segment| segment.replies.capacity()).sum()
    }

    /// The group of each segment.
    pub fn groups(&self) -> impl Iterator<Item = PartitionId> {
        self.segments.iter().map(|segment| segment.group)
    }

    /// The group of all reads.
    pub fn group(&self) -> Option<PartitionId> {
        self.groups().next().filter(|first| self.groups().all(|group| group == *first))
    }

    pub fn options_of(&self, group: PartitionId) -> Option<&RequestOptions> {
        self.parsed.options_of(group)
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

    fn start_of(&self, read: usize) -> usize {
        read.checked_sub(1).map_or(0, |before| self.parsed.ends[before])
    }

    fn requests(&self, reads: &Range<usize>) -> Bytes {
        self.parsed.requests.slice(self.start_of(reads.start)..self.start_of(reads.end))
    }

    /// Answers the segments of this worker. Replies go straight to `output` while none before is missing.
    /// Returns the reads of those replies.
    pub fn answer(
        &mut self,
        conditions: &Conditions,
        shard: (&mut dyn ReadsInPlace, Now),
        output: Option<&mut BytesMut>,
    ) -> Answered<'_> {
        let list = &self.parsed.list;
        let count = answer(&self.parsed, &mut self.segments, conditions, shard, output);
        (&list.reads[self.next..][..count], &list.arguments)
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
                let (parsed, conditions) = (self.parsed.clone(), conditions.clone());
                parts.push(RemoteReads { worker, parsed, conditions, segments: Vec::new() });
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

    /// How each group with unanswered reads can continue. `None` if one needs the general path.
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
            segments: open.map(|it| self.requests(&it.unanswered)).collect(),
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

    /// Passes on the replies up to the next unanswered read. Returns their reads, grouped by command.
    pub fn take(
        &mut self,
        send: &mut dyn FnMut(Answered<'_>, BytesMut),
    ) -> impl Iterator<Item = (&'static Command, Taken)> + use<'_> {
        let mut first = self.next;
        while let Some(segment) = self.segments.get_mut(self.next_segment) {
            if !segment.replies.is_empty() {
                let list = &self.parsed.list;
                send(
                    (&list.reads[self.next..segment.unanswered.start], &list.arguments),
                    std::mem::take(&mut segment.replies),
                );
            }
            self.next = segment.unanswered.start;
            if !segment.unanswered.is_empty() {
                break;
            }
            self.next_segment += 1;
        }
        let run = &*self;
        let reads = &run.parsed.list.reads[first..run.next];
        reads.chunk_by(|one, other| std::ptr::eq(one.command, other.command)).map(move |same| {
            let requests = run.requests(&(first..first + same.len()));
            first += same.len();
            (same[0].command, Taken { count: same.len(), requests })
        })
    }

    /// Whether replies wait behind an unanswered read.
    pub fn has_replies(&self) -> bool {
        self.segments[self.next_segment..].iter().any(|segment| !segment.replies.is_empty())
    }

    /// Leaves the read at which [`ReadRun::take`] has stopped to the general path.
    pub fn skip(&mut self) {
        self.segments[self.next_segment].unanswered.start += 1;
        self.next += 1;
    }
}

/// The segments of a run for the groups of another worker.
#[derive(Debug)]
pub struct RemoteReads {
    pub worker: usize,
    parsed: Arc<Parsed>,
    conditions: Conditions,
    segments: Vec<Segment>,
}

impl RemoteReads {
    /// Runs on that worker. Read `now` after receiving the reads.
    pub fn answer(&mut self, shard: &mut dyn ReadsInPlace, now: Now) {
        answer(&self.parsed, &mut self.segments, &self.conditions, (shard, now), None);
    }

    pub fn reply_bytes(&self) -> usize {
        self.segments.iter().map(|segment| segment.replies.capacity()).sum()
    }
}

/// Returns the number of replies in `direct`.
fn answer(
    parsed @ Parsed { list, .. }: &Parsed,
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
            let options = parsed.options_of(group);
            let is_redirected = conditions.needs_leader && group.is_raft() && !shard.leads(group);
            let may_answer = bytes < MAX_RUN_REPLY_BYTES && !is_redirected;
            if may_answer {
                let output = direct.as_deref_mut().unwrap_or(&mut segment.replies);
                let (reads, before) =
                    ((&list.reads[segment.unanswered.clone()], &list.arguments[..]), output.len());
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
                    // The leader's reply would have no session position.
                    options.is_none_or(|options| {
                        *fallback == Fallback::ReadIndex
                            && options.consistency.is_none_or(|level| level == Consistency::Strong)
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
