//! Takes consecutive simple reads, or plain `SET`s, from a connection's input as one unit.
//!
//! Reads are answered from a current replica, in place or by the worker that holds it. `SET`s become one
//! request for each group, or one transaction.
//! Both stop at the first command that needs the general path. The caller has checked that the connection
//! may run these commands on any key, and that its decoder is between requests.

use std::borrow::Cow;

use bytes::{Buf, Bytes, BytesMut};
use consort_core::{Now, PartitionId, Time};
use consort_data::read_run::{Output, Read};
use consort_data::{Command, KeyLocator, Table, database};
use consort_replication::model::placement::Placement;
use consort_replication::model::version::Version;
use consort_replication::shard::Shard;
use consort_resp::{Limits, PeekedRequest, Protocol, Value, peek_request};

use crate::router::SessionRouter;

/// Coalesced `SET`s are admitted or refused together, so they must be small beside any memory or lag limit.
const MAX_SET_BYTES: usize = 16 << 10;
/// Fewer `SET`s for several groups gain too little from being coalesced.
const MIN_SCATTERED_SETS: usize = 12;
/// The limits on a [`ReadRun`], whose replies may be 16 KiB each. One that crosses to another worker has more
/// reads.
const MAX_READS: usize = 32;
const MAX_REMOTE_READS: usize = 64;
const MAX_READ_BYTES: usize = 8 << 10;

/// A connection's settings.
#[derive(Debug)]
pub struct ShortPath<'a, F> {
    pub placement: &'a Placement,
    pub limits: Limits,
    pub database: u16,
    pub max_commands: usize,
    /// Whether the command for this key may be taken.
    pub accepts: F,
}

/// The commands that were taken from the input.
#[derive(Debug)]
pub struct Taken {
    pub count: usize,
    /// As the client sent them.
    pub requests: Bytes,
}

/// A copy of the reads at the start of a connection's input. They stay there until they are answered, so that
/// any that a replica declines can take the general path.
#[derive(Debug)]
pub struct ReadRun {
    requests: Bytes,
    reads: Vec<Read>,
    arguments: Vec<Bytes>,
    /// The group of each read, and the end of its request.
    places: Vec<(PartitionId, usize)>,
    answered: usize,
}

impl ReadRun {
    /// The group of all its reads.
    pub fn group(&self) -> Option<PartitionId> {
        let (first, _) = self.places[0];
        self.places.iter().all(|(group, _)| *group == first).then_some(first)
    }

    /// Whether the run is worth a round trip that the rest of `input` must wait for.
    pub fn is_worth_waiting(&self, input: &[u8]) -> bool {
        const MIN_READS: usize = 4;
        self.reads.len() >= if self.requests.len() == input.len() { MIN_READS } else { MAX_READS / 2 }
    }

    /// Read `now` after the input, which had arrived by `arrived`. `routed` chose the groups.
    pub fn answer(
        &mut self,
        shard: &mut Shard,
        routed: &Placement,
        times: (Time, Now),
        (output, protocol): Output<'_>,
    ) {
        for same in self.places.chunk_by(|one, other| one.0 == other.0) {
            let reads = (&self.reads[self.answered..][..same.len()], &self.arguments[..]);
            let answered = shard.read_in_place((same[0].0, routed), reads, times, (output, protocol));
            self.answered += answered;
            if answered < same.len() {
                break;
            }
        }
    }

    #[inline]
    pub fn answered(&self) -> usize {
        self.answered
    }

    /// The arguments of a read, and the stored keys among them.
    pub fn read(&self, index: usize) -> (&[Bytes], &[Bytes]) {
        let arguments = &self.arguments[self.reads[index].arguments.clone()];
        (arguments, &arguments[1..=self.reads[index].key_count])
    }

    pub fn is_complete(&self) -> bool {
        self.answered == self.reads.len()
    }

    /// Takes the answered reads from the connection's input, and returns those of equal commands together.
    pub fn take<'r>(
        &'r self,
        input: &mut BytesMut,
        router: &mut SessionRouter,
    ) -> impl Iterator<Item = (&'static Command, Taken)> + use<'r> {
        let places = &self.places[..self.answered];
        places.iter().for_each(|(group, _)| router.record_untracked(*group));
        input.advance(places.last().map_or(0, |(_, end)| *end));
        let (mut count, mut begin) = (0, 0);
        self.reads[..self.answered].chunk_by(|one, other| std::ptr::eq(one.command, other.command)).map(
            move |same| {
                count += same.len();
                let requests = self.requests.slice(std::mem::replace(&mut begin, places[count - 1].1)..begin);
                (same[0].command, Taken { count: same.len(), requests })
            },
        )
    }
}

/// Reads for a group on another worker.
#[derive(Debug)]
pub struct RemoteReads {
    pub group: PartitionId,
    pub(crate) run: ReadRun,
    protocol: Protocol,
    pub(crate) replies: BytesMut,
}

impl RemoteReads {
    pub fn new(group: PartitionId, run: ReadRun, protocol: Protocol) -> RemoteReads {
        // Allocating here takes that work, and the freeing, off the group's worker.
        RemoteReads { group, replies: BytesMut::with_capacity(run.reads.len() * 128), run, protocol }
    }

    /// Runs on the group's worker. Read `now` after receiving the reads. `routed` chose the group.
    pub fn answer(&mut self, shard: &mut Shard, now: Now, routed: &Placement) {
        self.run.answer(shard, routed, (now.time, now), (&mut self.replies, self.protocol));
    }

    pub fn reply_bytes(&self) -> usize {
        self.replies.capacity()
    }
}

/// The command at the start of `input`, if it is a simple read.
#[inline]
pub fn peek_read(input: &[u8], limits: &Limits) -> Option<&'static Command> {
    Command::lookup(PeekedRequest::new(input, limits)?.next()?).filter(|command| command.is_simple_read())
}

impl<F: FnMut(&[u8]) -> bool> ShortPath<'_, F> {
    #[inline]
    fn locate<'k>(&mut self, name: &'k [u8]) -> Option<(PartitionId, Cow<'k, [u8]>)> {
        let key = database::stored_slice(self.database, name);
        let is_paused = self.placement.moving.as_ref().is_some_and(|moving| moving.is_switching());
        (self.placement.version >= Version::V2 && !is_paused && (self.accepts)(&key))
            .then(|| (self.placement.group_at(self.placement.location_of(&key)), key))
    }

    /// The connection must have nothing in flight and no consistency level.
    pub fn collect_reads(
        &mut self,
        input: &[u8],
        router: &SessionRouter,
        may_be_remote: bool,
    ) -> Option<ReadRun> {
        let max_reads = self.max_commands.min(if may_be_remote { MAX_REMOTE_READS } else { MAX_READS });
        let requests = Bytes::copy_from_slice(&input[..input.len().min(MAX_READ_BYTES)]);
        let expected = (requests.len() / 32 + 1).min(max_reads);
        let (reads, places) = (Vec::with_capacity(expected), Vec::with_capacity(expected));
        let mut run =
            ReadRun { requests, reads, arguments: Vec::with_capacity(2 * expected), places, answered: 0 };
        while run.reads.len() < max_reads && self.add_read(&mut run, router).is_some() {}
        run.requests.truncate(run.places.last()?.1);
        Some(run)
    }

    #[inline]
    fn add_read(&mut self, run: &mut ReadRun, router: &SessionRouter) -> Option<()> {
        let (limits, first, last) = (self.limits, run.arguments.len(), run.places.last());
        let begin = last.map_or(0, |(_, end)| *end);
        let mut request = PeekedRequest::new(&run.requests[begin..], &limits)?;
        let command = Command::lookup(request.next()?).filter(|command| command.is_simple_read())?;
        run.arguments.push(Bytes::from_static(command.name.as_bytes()));
        let (mut group, mut key_count) = (None, 0);
        for name in request.by_ref().take(if command.has_one_key() { 1 } else { usize::MAX }) {
            let (_, key) = self.locate(name).filter(|(own, _)| group.get_or_insert(*own) == own)?;
            key_count = Some(key_count + 1).filter(|count| *count <= Table::PREFETCH_BATCH)?;
            run.arguments.push(match key {
                Cow::Owned(key) => key.into(),
                Cow::Borrowed(key) => run.requests.slice_ref(key),
            });
        }
        run.arguments.extend(request.by_ref().map(|argument| run.requests.slice_ref(argument)));
        let is_plain = |group: &PartitionId| {
            last.is_some_and(|(known, _)| known == group) || router.is_plain(self.placement, None, *group)
        };
        let place = (group.filter(is_plain)?, begin + request.end()?);
        command.check_arity(&run.arguments[first..]).ok()?;
        run.places.push(place);
        run.reads.push(Read { command, arguments: first..run.arguments.len(), key_count });
        Some(())
    }

    /// Coalesces two or more `SET`s, for a request with the option `is_coalesced`. The connection must have
    /// no consistency level. The group is `None` if they are for several `raft` or several merged groups.
    pub fn coalesce_sets(
        &mut self,
        input: &mut BytesMut,
        router: &SessionRouter,
    ) -> Option<(Option<PartitionId>, Vec<Bytes>, Taken)> {
        let (mut target, mut end, mut spans) = (None, 0, Vec::with_capacity(32));
        // The number and the end of the `SET`s before the first for another group.
        let mut first_run = None;
        let limits = self.limits;
        let span_of = |part: &[u8]| (part.as_ptr() as usize - input.as_ptr() as usize, part.len());
        while spans.len() < self.max_commands
            && let Some(([name, value], length)) = peek_request(&input[end..], b"SET", &limits)
            && end + length <= MAX_SET_BYTES
            && let Some((group, _)) = self.locate(name)
        {
            if target != Some(group) {
                let is_joined = |first| {
                    self.placement.joins_groups()
                        && ([first, group].iter().all(|it| self.placement.elects(*it))
                            || [first, group].iter().all(|it| self.placement.replica_sets.contains_key(it)))
                };
                if !target.is_none_or(is_joined) || !self.may_coalesce(group, router) {
                    break;
                }
                first_run = first_run.or(target.and(Some((spans.len(), end))));
            }
            (target, end) = (target.or(Some(group)), end + length);
            spans.push([name, value].map(span_of));
        }
        if let Some((count, first_end)) = first_run.take_if(|_| spans.len() < MIN_SCATTERED_SETS) {
            spans.truncate(count);
            end = first_end;
        }
        let (group, count) =
            (target.filter(|_| first_run.is_none()), Some(spans.len()).filter(|count| *count > 1)?);
        let requests = input.split_to(end).freeze();
        let mut arguments = Vec::with_capacity(1 + 2 * count);
        arguments.push(Bytes::from_static(b"MSET"));
        for pair in spans {
            let [name, value] = pair.map(|(begin, length)| requests.slice(begin..begin + length));
            let key = match database::stored_slice(self.database, &name) {
                Cow::Owned(key) => key.into(),
                Cow::Borrowed(_) => name,
            };
            arguments.extend([key, value]);
        }
        Some((group, arguments, Taken { count, requests }))
    }

    /// Memory limits and bounded counters judge each key.
    fn may_coalesce(&self, group: PartitionId, router: &SessionRouter) -> bool {
        self.placement.memory_limits.is_empty()
            && match self.placement.replica_sets.get(&group) {
                Some(set) => {
                    !set.bounded && (set.leaderless.is_none() || self.placement.version >= Version::V4)
                }
                None => router.is_plain(self.placement, None, group),
            }
    }
}

/// The replies to a request's `count` commands. Coalesced `SET`s get one for all, or an array of them.
#[inline]
pub fn replies_of(reply: &Value, count: usize) -> impl Iterator<Item = &Value> {
    (0..count).map(move |index| match reply {
        Value::Array(replies) if count > 1 => replies.get(index).unwrap_or(reply),
        _ => reply,
    })
}
