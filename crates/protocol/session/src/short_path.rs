//! Takes consecutive simple reads, or plain `SET`s, from a connection's input as one unit.
//!
//! Reads become a [run](crate::read_run). `SET`s become one request for each group, or one transaction.
//! Both stop at the first command that needs the general path. The connection's decoder must be between
//! requests.

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};
use consort_cluster::model::placement::Placement;
use consort_cluster::model::run::{MAX_BYTES, shared_limit};
use consort_cluster::model::version::Version;
use consort_data::{Command, KeyLocator, database};
use consort_resp::{Limits, PeekedRequest, Value, peek_request};
use consort_types::PartitionId;

use crate::router::SessionRouter;

/// Fewer `SET`s for several groups gain too little from being coalesced.
const MIN_SCATTERED_SETS: usize = 12;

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

/// The command at the start of `input`, if it is a simple read.
#[inline]
pub fn peek_read(input: &[u8], limits: &Limits) -> Option<&'static Command> {
    Command::lookup(PeekedRequest::new(input, limits)?.next()?).filter(|command| command.is_simple_read())
}

impl<F: FnMut(&'static Command, &[u8]) -> bool> ShortPath<'_, F> {
    /// The group of a stored key, if its command may be taken.
    #[inline]
    pub(crate) fn group_of(&mut self, command: &'static Command, key: &[u8]) -> Option<PartitionId> {
        let is_paused = self.placement.moving.as_ref().is_some_and(|moving| moving.is_switching());
        (self.placement.version >= Version::V2 && !is_paused && (self.accepts)(command, key))
            .then(|| self.placement.group_at(self.placement.location_of(key)))
    }

    /// Coalesces two or more `SET`s, for a request with the option `is_coalesced`. The connection must have
    /// no consistency level. The group is `None` if they are for several `raft` or several merged groups.
    pub fn coalesce_sets(
        &mut self,
        set: &'static Command,
        input: &mut BytesMut,
        router: &SessionRouter,
    ) -> Option<(Option<PartitionId>, Vec<Bytes>, Taken)> {
        let (mut target, mut end, mut spans) = (None, 0, Vec::with_capacity(32));
        // The number and the end of the `SET`s before the first for another group.
        let mut first_run = None;
        let (limits, mut first_limit) = (self.limits, None);
        let span_of = |part: &[u8]| (part.as_ptr() as usize - input.as_ptr() as usize, part.len());
        while spans.len() < self.max_commands
            && let Some(([name, value], length)) = peek_request(&input[end..], b"SET", &limits)
            && end + length <= MAX_BYTES
            && let key = database::stored_slice(self.database, name)
            && let Some(group) = self.group_of(set, &key)
            && shared_limit(self.placement, &key)
                .is_some_and(|limit| *first_limit.get_or_insert(limit) == limit)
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

    /// Bounded counters judge each key.
    fn may_coalesce(&self, group: PartitionId, router: &SessionRouter) -> bool {
        match self.placement.replica_sets.get(&group) {
            Some(set) => !set.bounded && (set.leaderless.is_none() || self.placement.version >= Version::V4),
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
