//! Takes consecutive plain `GET`s or `SET`s from a connection's input as one unit.
//!
//! `GET`s are answered under the leader's lease, in place or by the worker that holds their group. `SET`s for
//! one group become one request.
//! Both stop at the first command that needs the general path. The caller has checked that the connection
//! may run these commands on any key, and that its decoder is between requests.

use std::borrow::Cow;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use consort_core::{Now, PartitionId};
use consort_data::{Command, KeyLocator, Table, database};
use consort_replication::model::placement::Placement;
use consort_replication::model::request::Call;
use consort_replication::model::version::Version;
use consort_replication::shard::Shard;
use consort_resp::{Limits, Protocol, Value, peek_request};

use crate::router::SessionRouter;

/// Coalesced `SET`s are admitted or refused together, so they must be small beside any memory or lag limit.
const MAX_SET_BYTES: usize = 16 << 10;
/// The limits on [`RemoteGets`], whose replies may be 16 KiB each.
const MAX_REMOTE_GETS: usize = 4 * Table::PREFETCH_BATCH;
const MAX_REMOTE_GET_BYTES: usize = 16 << 10;
const MAX_REMOTE_REPLY_BYTES: usize = 1 << 20;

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

/// `GET`s for a group on another worker. They stay in the connection's input until they are answered, so that
/// any that the worker declines can take the general path.
#[derive(Debug)]
pub struct RemoteGets {
    pub group: PartitionId,
    protocol: Protocol,
    keys: Vec<u8>,
    /// Where each key lies in `keys`, and where its request ends in the input.
    spans: Vec<(Range<usize>, usize)>,
    answered: usize,
    replies: BytesMut,
}

impl RemoteGets {
    /// Runs on the group's worker. Read `now` after receiving the `GET`s. `routed` chose the group.
    pub fn answer(&mut self, shard: &mut Shard, now: Now, routed: &Placement) {
        let keys: Vec<_> = self.spans.iter().map(|(key, _)| Cow::Borrowed(&self.keys[key.clone()])).collect();
        for keys in keys.chunks(Table::PREFETCH_BATCH) {
            let encode = |value: Option<&[u8]>| encode_value(value, self.protocol, &mut self.replies);
            let answered = shard.get_leased(now, self.group, routed, keys, encode);
            self.answered += answered;
            if answered < keys.len() || self.replies.len() >= MAX_REMOTE_REPLY_BYTES {
                break;
            }
        }
    }

    pub fn reply_bytes(&self) -> usize {
        self.replies.capacity()
    }

    pub fn is_complete(&self) -> bool {
        self.answered == self.spans.len()
    }

    /// Takes the answered `GET`s from the connection's input, and appends their replies to its output.
    pub fn take(
        &self,
        input: &mut BytesMut,
        router: &mut SessionRouter,
        output: &mut BytesMut,
    ) -> Option<Taken> {
        let (_, end) = self.spans[..self.answered].last()?;
        router.record_untracked(self.group);
        output.extend_from_slice(&self.replies);
        Some(Taken { count: self.answered, requests: input.split_to(*end).freeze() })
    }
}

#[inline]
fn encode_value(value: Option<&[u8]>, protocol: Protocol, output: &mut BytesMut) {
    match value {
        Some(value) => consort_resp::encode_bulk(value, output),
        None => consort_resp::encode(&Value::Null, protocol, output),
    }
}

impl<F: FnMut(&[u8]) -> bool> ShortPath<'_, F> {
    #[inline]
    fn locate<'k>(&mut self, name: &'k [u8]) -> Option<(PartitionId, Cow<'k, [u8]>)> {
        let key = database::stored_slice(self.database, name);
        let is_paused = self.placement.moving.as_ref().is_some_and(|moving| moving.is_switching());
        (self.placement.version >= Version::V2 && !is_paused && (self.accepts)(&key))
            .then(|| (self.placement.group_at(self.placement.location_of(&key)), key))
    }

    /// The connection must have nothing in flight and no consistency level. Read `now` after the input.
    pub fn answer_gets(
        &mut self,
        input: &mut BytesMut,
        (shard, now): (&mut Shard, Now),
        router: &mut SessionRouter,
        (output, protocol): (&mut BytesMut, Protocol),
    ) -> Option<Taken> {
        const BATCH: usize = Table::PREFETCH_BATCH;
        let (mut keys, mut groups, mut ends) =
            (Vec::with_capacity(BATCH), [PartitionId(0); BATCH], [0; BATCH + 1]);
        while keys.len() < BATCH
            && let Some(([name], length)) = peek_request(&input[ends[keys.len()]..], b"GET", &self.limits)
            && let Some((group, key)) = self.locate(name)
        {
            (groups[keys.len()], ends[keys.len() + 1]) = (group, ends[keys.len()] + length);
            keys.push(key);
        }
        let mut count = 0;
        for same in groups[..keys.len()].chunk_by(PartitionId::eq) {
            if !router.is_plain(self.placement, None, same[0]) {
                break;
            }
            let keys = &keys[count..count + same.len()];
            let encode = |value: Option<&[u8]>| encode_value(value, protocol, output);
            let answered = shard.get_leased(now, same[0], self.placement, keys, encode);
            if answered > 0 {
                router.record_untracked(same[0]);
            }
            count += answered;
            if answered < same.len() {
                break;
            }
        }
        (count > 0).then(|| Taken { count, requests: input.split_to(ends[count]).freeze() })
    }

    /// Collects `GET`s if `is_remote` accepts their group, under the conditions of [`Self::answer_gets`]. The
    /// connection then waits, so `GET`s for several groups are left to the general path, which overlaps them.
    pub fn collect_gets(
        &mut self,
        input: &[u8],
        router: &SessionRouter,
        protocol: Protocol,
        is_remote: impl FnOnce(PartitionId) -> bool,
    ) -> Option<RemoteGets> {
        let ([first], length) = peek_request(input, b"GET", &self.limits)?;
        let (group, _) = self.locate(first)?;
        if !router.is_plain(self.placement, None, group) || !is_remote(group) {
            return None;
        }
        let expected = (input.len() / length).min(MAX_REMOTE_GETS);
        let keys_bytes = (expected * first.len()).min(MAX_REMOTE_GET_BYTES);
        let (mut keys, mut spans, mut end) =
            (Vec::with_capacity(keys_bytes), Vec::with_capacity(expected), 0);
        while spans.len() < self.max_commands.min(MAX_REMOTE_GETS)
            && let Some(([name], length)) = peek_request(&input[end..], b"GET", &self.limits)
            && end + length <= MAX_REMOTE_GET_BYTES
        {
            let (_, key) = self.locate(name).filter(|(other, _)| *other == group)?;
            end += length;
            spans.push((keys.len()..keys.len() + key.len(), end));
            keys.extend_from_slice(&key);
        }
        // Allocating here takes that work, and the freeing, off the group's worker.
        let replies = BytesMut::with_capacity(spans.len() * 128);
        (end > 0).then_some(RemoteGets { group, protocol, keys, spans, answered: 0, replies })
    }

    /// Coalesces two or more `SET`s, for a request with the option `is_coalesced`. The connection must have
    /// no consistency level.
    pub fn coalesce_sets(
        &mut self,
        input: &mut BytesMut,
        router: &SessionRouter,
    ) -> Option<(PartitionId, Call, Taken)> {
        let (mut target, mut end, mut spans) = (None, 0, Vec::with_capacity(32));
        let span_of = |part: &[u8]| (part.as_ptr() as usize - input.as_ptr() as usize, part.len());
        while spans.len() < self.max_commands
            && let Some(([name, value], length)) = peek_request(&input[end..], b"SET", &self.limits)
            && end + length <= MAX_SET_BYTES
            && let Some((group, _)) = self.locate(name)
            && target.map_or_else(|| self.may_coalesce(group, router), |target| target == group)
        {
            (target, end) = (Some(group), end + length);
            spans.push([name, value].map(span_of));
        }
        let (group, count) = (target.filter(|_| spans.len() > 1)?, spans.len());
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
        let command = Command::lookup(b"MSET").expect("known command");
        Some((group, Call::Command { command, arguments, token: None }, Taken { count, requests }))
    }

    /// Memory limits and bounded counters judge each key, and a `leaderless` write first reads its key.
    fn may_coalesce(&self, group: PartitionId, router: &SessionRouter) -> bool {
        self.placement.memory_limits.is_empty()
            && match self.placement.replica_sets.get(&group) {
                Some(set) => set.leaderless.is_none() && !set.bounded,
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
