//! Takes a write and the short commands behind it from a connection's input, and makes one
//! [request](consort_cluster::model::run) of them for each group.

use std::borrow::Cow;
use std::ops::Range;

use bytes::Bytes;
use consort_cluster::Placement;
use consort_cluster::model::replica_set::is_conditional_write;
use consort_cluster::model::request::Call;
use consort_cluster::model::run::{MAX_BYTES, is_cheap_write, may_join, shared_limit};
use consort_data::{Command, database};
use consort_resp::PeekedRequest;
use consort_types::PartitionId;

use crate::short_path::{ShortPath, Taken};

/// Fewer commands for several groups gain too little from being joined.
const MIN_SCATTERED: usize = 12;
/// A longer command gains little from a run, and would be parsed again after each failed attempt.
pub(crate) const MAX_ARGUMENTS: usize = 32;
/// The place of a command that has a request to itself.
pub(crate) const ALONE: u32 = u32::MAX;

/// For each command of a run for several groups: its request, and its place in that.
pub(crate) type Order = Vec<(u32, u32)>;

#[derive(Debug)]
struct Member {
    command: &'static Command,
    group: PartitionId,
    /// Its arguments in [`WriteRun::spans`], from the key on.
    arguments: Range<usize>,
    /// The end of its request in the input.
    end: usize,
}

#[derive(Debug)]
pub struct WriteRun {
    members: Vec<Member>,
    spans: Vec<Range<usize>>,
    /// The number of plain `SET`s that begin the run, and of the commands before the first for another group.
    sets: usize,
    in_first_group: usize,
    database: u16,
    /// The size of the values that the replies may hold until the commit.
    pub(crate) value_bytes: usize,
    /// The bytes to which the spans refer, once they are taken from the input.
    pub(crate) requests: Bytes,
}

fn may_scatter(placement: &Placement, groups: [PartitionId; 2]) -> bool {
    placement.joins_groups()
        && (groups.iter().all(|it| placement.elects(*it)) || groups.iter().all(|it| placement.is_merged(*it)))
}

impl WriteRun {
    /// Only plain `SET`s may exceed `max_mixed` commands, if it `merges_sets`. `spans_groups` is told whether
    /// the run has only those, and `suits` judges a group by one of its keys. Commands whose cost depends on
    /// their value join only if `size_of` estimates their reply.
    pub(crate) fn collect(
        path: &mut ShortPath<'_, impl FnMut(&'static Command, &[u8]) -> bool>,
        input: &[u8],
        (max_mixed, merges_sets): (usize, bool),
        spans_groups: impl Fn(PartitionId, bool) -> bool,
        suits: impl Fn(PartitionId, &[u8]) -> bool,
        size_of: impl Fn(&Command, PartitionId, &[u8]) -> Option<usize>,
    ) -> WriteRun {
        let (input, limits, placement) = (&input[..input.len().min(MAX_BYTES)], path.limits, path.placement);
        let (mut members, mut spans) = (Vec::<Member>::with_capacity(16), Vec::with_capacity(64));
        let (mut sets, mut in_first_group, mut end, mut first_limit, mut known) = (0, 0, 0, None, None);
        let mut value_bytes = 0;
        let is_leaderless =
            |group| placement.replica_sets.get(&group).is_some_and(|set| set.leaderless.is_some());
        // Elsewhere a write's acknowledgement does not prove what a read must.
        let serves_reads =
            |group| placement.elects(group) || (placement.is_merged(group) && !is_leaderless(group));
        let mut add = || {
            let (count, first) =
                (Some(members.len()).filter(|count| *count < path.max_commands)?, spans.len());
            let mut request = PeekedRequest::new(&input[end..], &limits)?;
            let name = request.next()?;
            let command = match known {
                Some((last, command)) if name.iter().eq(last) => command,
                _ => known.insert((name, Command::lookup(name).filter(|it| may_join(it))?)).1,
            };
            for word in request.by_ref().take(MAX_ARGUMENTS) {
                let begin = word.as_ptr().addr() - input.as_ptr().addr();
                spans.push(begin..begin + word.len());
            }
            let (length, words) = (request.end()?, &spans[first..]);
            let is_plain = merges_sets && sets == count && words.len() == 2 && command.name == "set";
            if !is_plain && (count >= max_mixed || !has_one_key(command, words.len())) {
                return None;
            }
            let key = database::stored_slice(path.database, &input[words[0].clone()]);
            let group = path.group_of(command, &key)?;
            shared_limit(placement, &key).filter(|limit| *first_limit.get_or_insert(*limit) == *limit)?;
            let first_group = members.first().map_or(group, |first| first.group);
            let is_scattered = in_first_group < count || group != first_group;
            let is_new = !members.iter().any(|earlier| earlier.group == group);
            // A read before its group's first write needs neither the leader nor a commit.
            let ends_run = (command.is_read() && (is_new || !serves_reads(group)))
                || (is_new
                    && (!suits(group, &key)
                        || (is_scattered && !may_scatter(placement, [first_group, group]))))
                || (is_scattered && (is_new || sets == count && !is_plain) && !spans_groups(group, is_plain))
                || (!is_plain
                    && !group.is_raft()
                    && is_leaderless(group)
                    && !suits_leaderless(command, words, input));
            if !ends_run && !is_plain && depends_on_value(command, words, input) {
                value_bytes += size_of(command, group, &key)?;
            }
            (!ends_run).then(|| {
                (sets, in_first_group, end) =
                    (sets + usize::from(is_plain), in_first_group + usize::from(!is_scattered), end + length);
                members.push(Member { command, group, arguments: first..spans.len(), end });
            })
        };
        while add().is_some() {}
        WriteRun {
            members,
            spans,
            sets,
            in_first_group,
            database: path.database,
            value_bytes,
            requests: Bytes::new(),
        }
    }

    /// Returns the length of the commands that are worth joining.
    pub(crate) fn close(&mut self) -> Option<usize> {
        if self.count() < MIN_SCATTERED {
            self.members.truncate(self.in_first_group);
        }
        self.members.last().filter(|_| self.count() > 1).map(|last| last.end)
    }

    pub fn count(&self) -> usize {
        self.members.len()
    }

    pub fn has_only_sets(&self) -> bool {
        self.count() <= self.sets
    }

    /// One bit for each read.
    pub fn reads(&self) -> u32 {
        let others = (0..).zip(&self.members).skip(self.sets);
        others.fold(0, |bits, (index, member)| bits | (u32::from(member.command.is_read()) << index))
    }

    pub(crate) fn first_group(&self) -> PartitionId {
        self.members[0].group
    }

    pub fn is_scattered(&self) -> bool {
        self.in_first_group < self.count()
    }

    /// The requests, in stretches of the same command.
    pub fn by_command(&self) -> impl Iterator<Item = (&'static Command, Taken)> {
        let mut end = 0;
        self.members.chunk_by(|one, other| std::ptr::eq(one.command, other.command)).map(move |same| {
            let begin = std::mem::replace(&mut end, same[same.len() - 1].end);
            (same[0].command, Taken { count: same.len(), requests: self.requests.slice(begin..end) })
        })
    }

    /// The arguments of one command.
    pub fn arguments(&self, index: usize) -> Vec<Bytes> {
        self.command_of(&self.members[index]).1
    }

    #[inline(always)]
    fn push_arguments(&self, member: &Member, arguments: &mut Vec<Bytes>) {
        let spans = &self.spans[member.arguments.clone()];
        arguments.push(match database::stored_slice(self.database, &self.requests[spans[0].clone()]) {
            Cow::Owned(key) => key.into(),
            Cow::Borrowed(_) => self.requests.slice(spans[0].clone()),
        });
        spans[1..].iter().for_each(|span| arguments.push(self.requests.slice(span.clone())));
    }

    fn command_of(&self, member: &Member) -> (&'static Command, Vec<Bytes>) {
        let mut arguments = Vec::with_capacity(1 + member.arguments.len());
        arguments.push(Bytes::from_static(member.command.name.as_bytes()));
        self.push_arguments(member, &mut arguments);
        (member.command, arguments)
    }

    fn call_of<'m>(&self, mut members: impl ExactSizeIterator<Item = &'m Member>) -> Call {
        let (command, arguments) = if self.has_only_sets() {
            let mut arguments = Vec::with_capacity(1 + 2 * members.len());
            arguments.push(Bytes::from_static(b"MSET"));
            members.for_each(|member| self.push_arguments(member, &mut arguments));
            (Command::lookup(b"MSET").expect("known command"), arguments)
        } else if members.len() == 1
            && let Some(only) = members.next()
        {
            self.command_of(only)
        } else {
            return Call::Transaction {
                commands: members.map(|it| self.command_of(it)).collect(),
                watches: Vec::new(),
            };
        };
        Call::Command { command, arguments, token: None }
    }

    pub(crate) fn call(&self) -> Call {
        self.call_of(self.members.iter())
    }

    pub(crate) fn calls_by_group(&self) -> (Vec<(PartitionId, Call)>, Order) {
        let (mut calls, mut order) = (Vec::new(), vec![(ALONE, ALONE); self.count()]);
        let mut same = Vec::with_capacity(self.count());
        for (first, &Member { group, .. }) in self.members.iter().enumerate() {
            if order[first].0 == ALONE {
                same.extend((first..self.count()).filter(|index| self.members[*index].group == group));
                let is_alone = same.len() == 1 && !self.has_only_sets();
                for (place, index) in (0..).zip(&same) {
                    order[*index] = (calls.len() as u32, if is_alone { ALONE } else { place });
                }
                calls.push((group, self.call_of(same.drain(..).map(|index| &self.members[index]))));
            }
        }
        (calls, order)
    }
}

fn has_one_key(command: &Command, words: usize) -> bool {
    command.check_count(1 + words).is_ok() && (words == 1 || (words > 1 && command.has_one_key()))
}

fn depends_on_value(command: &Command, words: &[Range<usize>], input: &[u8]) -> bool {
    let is_get = |word: &Range<usize>| input[word.clone()].eq_ignore_ascii_case(b"get");
    !is_cheap_write(command) || (command.name == "set" && words[2..].iter().any(is_get))
}

/// A condition would have the whole run refused, and with sloppy quorums `APPEND` logs the whole string.
fn suits_leaderless(command: &Command, words: &[Range<usize>], input: &[u8]) -> bool {
    let arguments =
        [command.name.as_bytes()].into_iter().chain(words.iter().map(|word| &input[word.clone()]));
    command.name != "append" && !is_conditional_write(command, arguments)
}
