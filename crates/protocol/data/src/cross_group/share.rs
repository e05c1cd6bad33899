//! One group's part of a transaction: writes that only the transaction's own steps see until it commits.

use std::ops::Range;

use bytes::Bytes;
use consort_resp::Value;
use serde::{Deserialize, Serialize};

use super::extract::{self, Pieces};
use super::records;
use super::trace::StepReply;
use crate::commands::listing;
use crate::context::{Context, Outcome};
use crate::counts::Counts;
use crate::load::Loader;
use crate::mutation::{MAX_BYTES, Mutation, MutationBuilder, Operation};
use crate::registry::{Command, Spread};
use crate::reply_memory::memory_of;
use crate::stamp::Stamp;
use crate::transaction::{Prepared, counts_of};
use crate::view::{Found, Pending, View};
use crate::{database, errors, events};

/// A longer argument is no option, so events do not depend on it.
const MAX_OPTION_BYTES: usize = 16;

/// A peer format since cluster version 3. The steps from `Head` on need version 4.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    Run(Vec<Bytes>),
    /// Like `Run`, but discards the command's changes.
    Try(Vec<Bytes>),
    /// Replies with a mutation that creates the key, or with null.
    Copy(Bytes),
    /// A command that has run on copies, and its mutation of this group's keys.
    Write(Vec<Bytes>, Bytes),
    /// Replies 1 if the keys of all such steps in the request still have their fingerprints, or else 0.
    Watch(Bytes, u128),
    /// Like `Copy` for a value of up to this many bytes. A larger one is only described.
    Head(Bytes, u32),
    /// Like `Copy`, but a collection may lack all other members or fields.
    Members(Bytes, Vec<Bytes>),
    /// Runs a command whose source is here and locked, but whose target is not. Replies with its error, or
    /// with its reply and the mutation that creates the target.
    Store(Vec<Bytes>),
    /// Replies with this piece of a value for [`stage`](super::stage), or with null after the last.
    Piece(Bytes, u32),
    /// The target's part of a `RENAME`. The coordinator first stages the source's pieces, under a number that
    /// it fills in.
    Move {
        arguments: Box<[Bytes; 3]>,
        expire_at_ms: Option<u64>,
        staged: u64,
    },
}

impl Step {
    /// A step that only locks the whole group, as every command without keys does.
    pub fn lock_group() -> Step {
        Step::Try(vec![Bytes::from_static(b"PING")])
    }

    /// The command that the step runs.
    pub fn arguments(&self) -> Option<&[Bytes]> {
        match self {
            Step::Run(arguments) | Step::Try(arguments) => Some(arguments),
            _ => None,
        }
    }

    /// The key that the step fetches for a command that runs elsewhere.
    pub fn operand(&self) -> Option<&[u8]> {
        match self {
            Step::Copy(key) | Step::Head(key, _) | Step::Members(key, _) => Some(key),
            _ => None,
        }
    }

    /// The size of the strings that may be long.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Step::Run(words) | Step::Try(words) | Step::Members(_, words) | Step::Store(words) => {
                words.iter().map(Bytes::len).sum()
            }
            Step::Write(_, mutation) => mutation.len(),
            _ => 0,
        }
    }

    pub fn command(&self) -> Option<(&'static Command, &[Bytes])> {
        command_of(self.arguments()?).zip(self.arguments())
    }
}

/// A step's mutation, and enough of its command to name the events. Stored since cluster version 3.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Change {
    step: u32,
    arguments: Vec<Bytes>,
    mutation: Bytes,
}

impl Change {
    /// The ranges must be in ascending order.
    pub fn is_in(&self, steps: &[Range<u32>]) -> bool {
        steps.get(steps.partition_point(|it| it.end <= self.step)).is_some_and(|it| it.start <= self.step)
    }
}

#[derive(Debug, Default)]
pub struct Share {
    steps: u32,
    /// Statistics include this many steps, and do not count them again after they are undone.
    counted: u32,
    changes: Vec<Change>,
    /// Its lower layer has the first `settled` changes, which outlived the last undo and rarely need one.
    pending: Pending,
    settled: usize,
    bytes: usize,
    pieces: Pieces,
    /// While set, reads do not delete the expired keys and fields that they meet.
    pub keeps_expired: bool,
    has_kept_expired: bool,
}

pub(super) fn command_of(arguments: &[Bytes]) -> Option<&'static Command> {
    let command = Command::lookup(database::command_name(arguments.first()?))?;
    command.check_arity(arguments).is_ok().then_some(command)
}

/// Runs a command at the view's time.
pub(super) fn outcome_of(arguments: &[Bytes], view: &View<'_>, own: Option<&Pending>, seed: u64) -> Outcome {
    let Some(command) = command_of(arguments) else { return unchanged(errors::SYNTAX) };
    let listing = listing::handler_of(command.name, arguments).map(|(handler, _)| handler);
    let Some(handler) = listing.or(command.handler) else { return unchanged(errors::SYNTAX) };
    let outcome = Context::new(view, own, view.now_ms, seed, command.name).run(handler, arguments);
    Outcome { counts: counts_of(command, outcome.counts, false), ..outcome }
}

fn unchanged(reply: Value) -> Outcome {
    Outcome { reply, mutation: None, expired: Vec::new(), counts: Counts::default() }
}

impl Share {
    pub fn has_kept_expired(&self) -> bool {
        self.has_kept_expired
    }

    pub fn changes(&self) -> &[Change] {
        &self.changes
    }

    /// Undoes all but the first steps. The next step gets this number.
    pub fn keep(&mut self, steps: u32) {
        self.steps = steps;
        let kept = self.changes.partition_point(|change| change.step < steps);
        if kept == self.changes.len() {
            return;
        }
        self.bytes -= self.changes.drain(kept..).map(|change| change.mutation.len()).sum::<usize>();
        let lower = std::mem::take(&mut self.pending).earlier.filter(|_| self.settled <= kept);
        let (mut lower, first) = lower.map_or_else(Default::default, |lower| (lower, self.settled));
        for (position, change) in (first as u64..).zip(&self.changes[first..]) {
            lower.record(position, &Mutation(change.mutation.clone()));
        }
        (self.pending.earlier, self.settled) = ((kept > 0).then_some(lower), kept);
    }

    /// Leaves out steps on which no other depends. No step may run afterwards.
    pub fn drop_steps(&mut self, steps: &[Range<u32>]) {
        self.changes.retain(|change| !change.is_in(steps));
    }

    fn add(&mut self, change: Change) {
        self.pending.record(self.changes.len() as u64, &Mutation(change.mutation.clone()));
        self.bytes += change.mutation.len();
        self.changes.push(change);
    }

    /// The caller holds the locks of these and all earlier steps.
    pub fn run(
        &mut self,
        steps: &[Step],
        (view, seed): (&View<'_>, u64),
        are_watches_unchanged: bool,
    ) -> (Vec<StepReply>, Counts) {
        let (mut replies, mut counts, mut reply_bytes) = (Vec::new(), Counts::default(), 0);
        for step in steps {
            let seed = seed.wrapping_add(self.steps.into());
            let run = |arguments: &[Bytes]| outcome_of(arguments, view, Some(&self.pending), seed);
            let lookup;
            let (arguments, mut outcome): (&[Bytes], _) = match step {
                _ if reply_bytes > MAX_BYTES => (&[], unchanged(errors::REPLY_TOO_LARGE)),
                _ if self.bytes > MAX_BYTES => (&[], unchanged(errors::CHANGES_TOO_LARGE)),
                Step::Run(arguments) => (arguments, run(arguments)),
                Step::Try(arguments) => (arguments, unchanged(run(arguments).reply)),
                Step::Copy(key) | Step::Head(key, _) | Step::Members(key, _) => {
                    // The lookup deletes an expired key.
                    lookup = [Bytes::from_static(b"EXISTS"), key.clone()];
                    let reply = self.find(key, view).map_or(Value::Null, |found| match step {
                        _ if found.is_partial() => errors::BEING_RESTORED,
                        Step::Head(_, max_bytes) => extract::head(key, &found, *max_bytes as usize, view),
                        Step::Members(_, names) => extract::members(key, &found, names, view),
                        _ => extract::whole(key, &found, view),
                    });
                    (&lookup, Outcome { reply, ..run(&lookup) })
                }
                Step::Store(arguments) => (&[], unchanged(stored_by(run(arguments)))),
                Step::Piece(key, index) => (&[], unchanged(self.piece(key, *index as usize, view))),
                Step::Move { arguments, expire_at_ms, staged } => {
                    let staged = records::staged_key(&view.transaction_records[0], *staged);
                    let mut outcome = run(&[Bytes::from_static(b"RENAME"), staged, arguments[2].clone()]);
                    if let (Some(renamed), Some(at_ms)) = (&outcome.mutation, expire_at_ms) {
                        let (mut out, expire_at_ms) =
                            (MutationBuilder::new(), Some(at_ms.saturating_add(view.ahead_ms)));
                        out.append(renamed);
                        out.push(&Operation::Expire { key: &arguments[2], expire_at_ms });
                        outcome.mutation = out.finish();
                    }
                    (&arguments[..], outcome)
                }
                Step::Write(arguments, mutation) => (arguments, self.load(&Mutation(mutation.clone()), view)),
                Step::Watch(key, _) => {
                    // The lookup notes when the key expires.
                    run(&[Bytes::from_static(b"EXISTS"), key.clone()]);
                    (&[], unchanged(Value::Integer(are_watches_unchanged.into())))
                }
            };
            if self.keeps_expired && command_of(arguments).is_some_and(Command::is_read) {
                self.has_kept_expired |= outcome.mutation.take().is_some();
            }
            if outcome.mutation.take_if(|mutation| mutation.check().is_err()).is_some() {
                outcome.reply = errors::UNDECODABLE_MUTATION;
            }
            reply_bytes += memory_of(&outcome.reply);
            if self.steps >= self.counted {
                counts += outcome.counts;
                self.counted = self.steps + 1;
            }
            replies.push(StepReply { value: outcome.reply, has_written: outcome.mutation.is_some() });
            if let Some(Mutation(mutation)) = outcome.mutation {
                self.add(Change { step: self.steps, arguments: without_values(arguments), mutation });
            }
            self.steps += 1;
        }
        (replies, counts)
    }

    fn find<'v>(&'v self, key: &[u8], view: &'v View<'_>) -> Option<Found<'v>> {
        view.find(Some(&self.pending), key)?.at(view.now_ms)
    }

    fn piece(&mut self, key: &[u8], index: usize, view: &View<'_>) -> Value {
        if index == 0 {
            // If it has expired meanwhile, the transaction starts again at a later time.
            let found = view.find(Some(&self.pending), key);
            self.pieces = found.map(|found| Pieces::new(key, &found, view)).unwrap_or_default();
        }
        let Some(Mutation(piece)) = self.pieces.get(index) else {
            self.pieces = Pieces::default();
            return Value::Null;
        };
        Value::Bulk(piece)
    }

    fn load(&self, written: &Mutation, view: &View<'_>) -> Outcome {
        let mut mutation = MutationBuilder::new();
        let mut loader = Loader::new(view.ahead_ms, false, |operation| mutation.push(operation));
        let find = |key| view.find(Some(&self.pending), key);
        match written.operations().try_for_each(|operation| loader.load(operation?, find)) {
            Ok(()) => Outcome { mutation: mutation.finish(), ..unchanged(Value::OK) },
            Err(_) => unchanged(errors::UNDECODABLE_MUTATION),
        }
    }
}

/// The reply to [`Step::Store`].
fn stored_by(Outcome { reply, mutation, .. }: Outcome) -> Value {
    if reply.is_error() {
        return reply;
    }
    let operations = mutation.iter().flat_map(Mutation::operations).flatten();
    let stored: MutationBuilder =
        operations.filter(|it| matches!(it, Operation::SetCollection { .. })).collect();
    Value::Array(vec![reply, Value::Bulk(stored.finish().map(|stored| stored.0).unwrap_or_default())])
}

/// The mutation has the values already.
fn without_values(arguments: &[Bytes]) -> Vec<Bytes> {
    let (names, count) = match command_of(arguments) {
        Some(command) if matches!(command.spread, Spread::Parts(_)) => (2, 3),
        Some(command) if command.has_one_key() => (2, usize::MAX),
        _ => (3, usize::MAX),
    };
    let shortened = |(index, word): (usize, &Bytes)| match index < names || word.len() <= MAX_OPTION_BYTES {
        true => word.clone(),
        false => Bytes::new(),
    };
    arguments.iter().take(count).enumerate().map(shortened).collect()
}

/// Joins a share's changes into one write, with events and entries for the feeds of `view`. The reply is an
/// error if a feed cannot describe a change, which the mutation includes all the same.
pub fn replay(changes: &[Change], view: &View<'_>, stamp: &Stamp) -> Prepared {
    let (mut prepared, mut whole, mut own) =
        (Prepared::reply_only(Value::OK), MutationBuilder::new(), Pending::default());
    let is_flush =
        |change: &Change| command_of(&change.arguments).is_some_and(|it| it.name.starts_with("flush"));
    // Indexing the changes costs as much as running the steps did.
    let reads_earlier = !view.feeds.is_empty() || !stamp.notify.is_disabled() || changes.iter().any(is_flush);
    for (position, Change { arguments, mutation, .. }) in changes.iter().enumerate() {
        let Some(command) = command_of(arguments) else { continue };
        // A flush names or copies the keys that it spares, and those change without locks.
        let mutation = match command.name {
            "flushall" | "flushdb" => outcome_of(arguments, view, Some(&own), 0).mutation,
            _ => Some(Mutation(mutation.clone())),
        };
        let Some(mutation) = mutation else { continue };
        let (call, views) = ((command, &arguments[..]), (view, Some(&own)));
        if !view.feeds.is_empty()
            && let Err(error) = prepared.feed_entries.add_command(call, &mutation, views, view.now_ms)
        {
            prepared.reply = error;
        }
        prepared.events.extend(events::for_command(call, Some(&mutation), views, stamp.notify, view.now_ms));
        prepared.grows |= command.may_grow(arguments);
        prepared.counts.writes += u32::from(!command.is_read());
        if reads_earlier && position + 1 < changes.len() {
            own.record(position as u64, &mutation);
        }
        whole.append(&mutation);
    }
    Prepared { mutation: whole.finish(), ..prepared }
}
