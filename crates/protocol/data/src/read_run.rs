//! Answers a run of simple reads as one unit: their keys are prefetched together, and each reply is encoded
//! at once.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use consort_resp::{Protocol, Value};

use crate::context::{Context, Outcome};
use crate::counts::Counts;
use crate::crdt::CrdtKind;
use crate::entry::{Entry, ValueRef};
use crate::eviction::is_access;
use crate::partial::is_partial;
use crate::registry::{Command, bytes_used};
use crate::reply_memory;
use crate::table::{Hint, Position, position_of};
use crate::view::View;

/// A run cannot be interrupted, and its replies are not limited one by one. It therefore ends before a reply
/// of more than this, and before a command that may have to read more.
const MAX_BYTES: usize = 16 << 10;

/// A command of a run, with a valid arity. Only [simple reads](Command::is_simple_read) are answered here.
#[derive(Clone, Debug)]
pub struct Member {
    pub command: &'static Command,
    /// Its place among the arguments of the run.
    pub arguments: Range<usize>,
    /// At most [`crate::Table::PREFETCH_BATCH`].
    pub key_count: usize,
}

impl Member {
    /// Of an `MSET`, only the first is a key.
    #[inline]
    pub fn keys<'a>(&self, arguments: &'a [Bytes]) -> &'a [Bytes] {
        &arguments[self.arguments.start + 1 + self.command.numkeys as usize..][..self.key_count]
    }
}

/// Where the replies go.
pub type Output<'a> = (&'a mut BytesMut, Protocol);

/// Returns the number of reads before the first that is large, fails or meets expired data. Adds the
/// positions of the keys that those accessed to `accessed`.
pub fn answer(
    (mut reads, arguments): (&[Member], &[Bytes]),
    view: &View<'_>,
    (output, protocol): Output<'_>,
    mut accessed: Option<&mut Vec<Position>>,
) -> (usize, Counts) {
    let _limit = reply_memory::lower_max_reply_bytes(MAX_BYTES);
    let keys_of = |read: &Member| read.keys(arguments);
    let (mut answered, mut counts) = (0, Counts::default());
    while !reads.is_empty() {
        let mut hints: &[_] = match reads {
            [read @ Member { key_count: 1, .. }] => &[view.table.hint_of(&keys_of(read)[0])],
            _ => &view.table.prefetch(reads.iter().flat_map(keys_of).map(|key| &key[..])),
        };
        while let [read, later @ ..] = reads
            && let Some(own) = hints.split_off(..read.key_count)
        {
            let (arguments, begin) = (&arguments[read.arguments.clone()], output.len());
            let first = view.table.get_with(&arguments[1], own.first());
            match answer_one(read.command, arguments, first, (view, own), (output, protocol)) {
                Some(lookups) if output.len() - begin <= MAX_BYTES => counts += lookups,
                _ => {
                    output.truncate(begin);
                    return (answered, counts);
                }
            }
            if let Some(accessed) = accessed.as_mut().filter(|_| is_access(read.command.name)) {
                if first.is_some() {
                    accessed.push(view.table.position_at(&own[0]));
                }
                keys_of(read)[1..].iter().for_each(|key| accessed.push(position_of(key)));
            }
            (reads, answered) = (later, answered + 1);
        }
    }
    (answered, counts)
}

/// Like [`answer`], for the view of a merged table, which hides expired data by itself.
pub fn answer_merged(
    (reads, arguments): (&[Member], &[Bytes]),
    view: &View<'_>,
    (output, protocol): Output<'_>,
) -> (usize, Counts) {
    let _limit = reply_memory::lower_max_reply_bytes(MAX_BYTES);
    let (table, mut counts) = (view.merged().expect("a merged view"), Counts::default());
    table.prefetch(reads.iter().flat_map(|read| read.keys(arguments)).map(|key| &key[..]));
    let answer = |read: &&Member| {
        let is_small = |key: &Bytes| {
            let is_string = || {
                [CrdtKind::String, CrdtKind::Patch].iter().any(|it| table.table_of(*it).get(key).is_some())
            };
            table.memory_bytes(key).is_none_or(|bytes| bytes <= MAX_BYTES)
                || (read.command.is_fast && !is_string())
        };
        let (own, begin) = (&arguments[read.arguments.clone()], output.len());
        let is_small = read.keys(arguments).iter().all(is_small);
        match is_small.then(|| run(read.command, own, view, (output, protocol))).flatten() {
            Some(lookups) if output.len() - begin <= MAX_BYTES => counts += lookups,
            _ => output.truncate(begin),
        }
        output.len() > begin
    };
    (reads.iter().take_while(answer).count(), counts)
}

#[inline]
fn answer_one(
    command: &Command,
    arguments: &[Bytes],
    first: Option<Entry<'_>>,
    (view, hints): (&View<'_>, &[Hint]),
    (output, protocol): Output<'_>,
) -> Option<Counts> {
    match first {
        Some(Entry { value, .. })
            if value.bytes() > MAX_BYTES
                && (value.as_string().is_some() || !command.is_fast)
                && bytes_used(command, arguments, value) > MAX_BYTES =>
        {
            return None;
        }
        // The reply is the stored value, which needs no copy of its own.
        Some(Entry { value: ValueRef::String(value), expire_at_ms, .. })
            if command.name == "get"
                && expire_at_ms.is_none_or(|at_ms| at_ms > view.now_ms && !is_partial(Some(at_ms))) =>
        {
            consort_resp::encode_bulk(value, output);
            return Some(Counts { hits: 1, ..Counts::default() });
        }
        _ => {}
    }
    run(command, arguments, &view.with_hints(hints), (output, protocol))
}

#[inline]
fn run(
    command: &Command,
    arguments: &[Bytes],
    view: &View<'_>,
    (output, protocol): Output<'_>,
) -> Option<Counts> {
    let context = Context::new(view, None, view.now_ms, 0, command.name);
    let Outcome { reply, expired, counts, .. } = context.run(command.handler?, arguments);
    if matches!(reply, Value::Error(_)) || !expired.is_empty() {
        return None;
    }
    consort_resp::encode(&reply, protocol, output);
    Some(counts.lookups())
}
