//! One group's requests from a pipeline with scripts. They run as they would one by one, and any number of
//! them from the first on can then be written.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use consort_resp::Value;
use serde::{Deserialize, Serialize};

use super::share::command_of;
use crate::registry::{Command, is_script_command};
use crate::reply_memory::memory_of;
use crate::stamp::Stamp;
use crate::transaction::{Effects, Mark, Prepared, Transaction};
use crate::view::View;
use crate::{prepare, script};

/// No further request begins after this time, so that other clients get their turns.
const MAX_TIME: Duration = Duration::from_millis(25);
/// The same for the size of the changes and replies.
const MAX_BYTES: usize = 4 << 20;

/// The commands of one request: several for `EXEC`.
pub type Commands = Vec<(&'static Command, Vec<Bytes>)>;

/// A peer format since cluster version 5.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Requests {
    /// A script's arguments lack its source, and come with an index into `sources`.
    requests: Vec<Vec<(Vec<Bytes>, Option<usize>)>>,
    sources: Vec<Bytes>,
}

impl Requests {
    pub fn push<'c>(&mut self, commands: impl Iterator<Item = (&'static Command, &'c [Bytes])>) {
        let packed = commands.map(|(command, arguments)| {
            let mut arguments = arguments.to_vec();
            let index = is_script_command(command).then(|| {
                let source = std::mem::take(&mut arguments[1]);
                self.sources.iter().position(|other| *other == source).unwrap_or_else(|| {
                    self.sources.push(source);
                    self.sources.len() - 1
                })
            });
            (arguments, index)
        });
        self.requests.push(packed.collect());
    }

    /// The words of each command, without the sources of scripts.
    pub fn words(&self) -> impl Iterator<Item = &[Bytes]> {
        self.requests.iter().flatten().map(|(words, _)| &words[..])
    }

    pub fn bytes(&self) -> usize {
        self.words().flatten().chain(&self.sources).map(Bytes::len).sum()
    }

    /// Returns `None` if a command is malformed.
    pub fn unpack(&self) -> Option<Vec<Commands>> {
        let unpack = |(mut arguments, source): (Vec<Bytes>, Option<usize>)| {
            if let Some(index) = source {
                *arguments.get_mut(1)? = self.sources.get(index)?.clone();
            }
            Some((command_of(&arguments)?, arguments))
        };
        self.requests.iter().map(|commands| commands.iter().cloned().map(unpack).collect()).collect()
    }
}

/// Why a request cannot run in a batch. The number takes the place of its replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    LeavesSlots = 0,
    /// It is too slow or too large.
    ExceedsLimit = 1,
}

/// The effects of the requests that have run.
#[derive(Debug)]
pub struct Batch {
    effects: Effects,
    ends: Vec<Mark>,
    taken: usize,
}

impl Batch {
    /// Runs at least one request. Returns an array of replies for each, or an [`Obstacle`] for the last.
    /// `has_left` says whether a script has needed a key outside its slots.
    pub fn run(
        requests: &[Commands],
        (view, stamp): (&View<'_>, &Stamp),
        has_left: impl Fn() -> bool,
    ) -> (Batch, Vec<Value>) {
        let (mut transaction, until) = (Transaction::for_batch(view, stamp), script::now() + MAX_TIME);
        let (mut ends, mut replies, mut reply_bytes) = (Vec::new(), Vec::new(), 0);
        for commands in requests {
            let results = commands.iter().map(|(command, arguments)| {
                let reply = prepare::run(&mut transaction, command, arguments).ok();
                reply_bytes += reply.as_ref().map_or(0, memory_of);
                match reply.filter(|_| reply_bytes <= 4 * MAX_BYTES) {
                    _ if has_left() => Err(Obstacle::LeavesSlots),
                    _ if is_script_command(command) && script::was_aborted() => Err(Obstacle::ExceedsLimit),
                    reply => reply.ok_or(Obstacle::ExceedsLimit),
                }
            });
            match results.collect::<Result<_, _>>() {
                Ok(values) => replies.push(Value::Array(values)),
                Err(obstacle) => {
                    replies.push(Value::Integer(obstacle as i64));
                    break;
                }
            }
            ends.push(transaction.end_request());
            if reply_bytes + transaction.changed_bytes() > MAX_BYTES || script::now() > until {
                break;
            }
        }
        (Batch { effects: transaction.into_effects(), ends, taken: 0 }, replies)
    }

    pub fn request_count(&self) -> usize {
        self.ends.len()
    }

    /// The write of these requests, unless others are next. Its reply is `OK`, or an error.
    pub fn take(&mut self, requests: Range<usize>) -> Option<Prepared> {
        let marks = self.ends.get(requests.clone()).filter(|_| requests.start == self.taken)?;
        let start = self.ends[..self.taken].last().copied().unwrap_or_default();
        self.taken = requests.end;
        Some(self.effects.take(start, marks))
    }
}
