//! The steps that an execution has asked for, in order, with their replies.
//!
//! A run that repeats a step gets its reply. At the first step that differs, that step and all later ones are
//! discarded, in their groups too. From there on the run gets guesses, so only its steps are of use.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use consort_resp::Value;

use super::predictions::{Predictions, Subject, subject_of};
use super::share::Step;
use crate::errors;
use crate::mutation::MAX_BYTES;
use crate::reply_memory::memory_of;

const MIN_GUESSES: usize = 32;
/// A larger reply is no guess for a command with other arguments.
const MAX_TYPICAL_BYTES: usize = 256;
/// Ends a run that is guessing, so no client sees it.
const NEEDS_REPLIES: Value = Value::Error(Cow::Borrowed("ERR the command needs replies from other groups"));

#[derive(Clone, Debug)]
pub struct StepReply {
    pub value: Value,
    pub has_written: bool,
}

/// The valid steps of one group.
#[derive(Clone, Copy, Debug, Default)]
pub struct GroupUse {
    pub steps: u32,
    pub has_written: bool,
}

#[derive(Debug, Default)]
pub(super) struct Trace {
    /// Of the finished commands.
    pub uses: BTreeMap<u32, GroupUse>,
    /// The steps after those of the finished commands, with their groups.
    steps: VecDeque<(u32, Step)>,
    /// Of the first steps.
    replies: VecDeque<StepReply>,
    /// The position of the current run in `steps`.
    position: usize,
    /// The position at which the previous run began to guess.
    reached: Option<usize>,
    max_guesses: usize,
    reply_bytes: usize,
    /// The replies to the steps that were last discarded, and the latest reply by command name.
    discarded: BTreeMap<Step, Value>,
    typical: BTreeMap<Bytes, Value>,
    /// The steps of this run that the previous one has guessed rightly.
    confirmed: usize,
    /// The guesses of this run that have no prediction.
    guesses: usize,
    /// The replies to the steps of the finished commands.
    history: Vec<(Subject, Value)>,
    /// Whether all commands have run before a restart, so that scripts have written their log lines.
    pub has_ended_before: bool,
    /// Set after a restart.
    predictions: Option<Predictions>,
}

impl Trace {
    pub fn new(max_guesses: usize) -> Trace {
        Trace { max_guesses: max_guesses.max(MIN_GUESSES), ..Trace::default() }
    }

    /// Discards all steps, in their groups too.
    pub fn restart(&mut self) {
        let Trace { mut history, steps, replies, reached, typical, max_guesses, has_ended_before, .. } =
            std::mem::take(self);
        history.extend(steps.iter().map(subject_of).zip(replies.into_iter().map(|reply| reply.value)));
        let predictions = Some(Predictions::new(history));
        *self = Trace { predictions, reached, typical, has_ended_before, ..Trace::new(max_guesses) };
    }

    /// Begins a run. Fails if the replies take too much memory.
    pub fn rewind(&mut self) -> Result<(), Value> {
        (self.position, self.confirmed, self.guesses) = (0, 0, 0);
        self.predictions.iter_mut().for_each(Predictions::rewind);
        if self.reply_bytes > 2 * MAX_BYTES { Err(errors::REPLY_TOO_LARGE) } else { Ok(()) }
    }

    pub fn is_guessing(&self) -> bool {
        self.position > self.replies.len()
    }

    /// Whether an earlier run has come this far without guessing.
    pub fn is_repeating(&self) -> bool {
        Some(self.position) <= self.reached
    }

    /// Ends the run if it is guessing without predictions. Precedes work that is too expensive to waste.
    pub fn await_replies(&self) -> Result<(), Value> {
        if self.guesses > 0 { Err(NEEDS_REPLIES) } else { Ok(()) }
    }

    /// The step's reply, or a guess. `if_absent` computes the reply for missing keys.
    pub fn step(
        &mut self,
        next: (u32, Step),
        if_absent: impl FnOnce(&Step) -> Value,
    ) -> Result<Value, Value> {
        let predicted = self.predictions.as_mut().and_then(|all| all.pass(&next).cloned());
        if self.steps.get(self.position) == Some(&next) {
            self.position += 1;
            self.confirmed += usize::from(!self.is_repeating());
            return Ok(self.replies[self.position - 1].value.clone());
        }
        self.truncate(self.position);
        self.guesses += usize::from(predicted.is_none());
        if self.guesses > self.max_guesses.max(4 * self.confirmed) {
            return Err(NEEDS_REPLIES);
        }
        let typical = || self.typical.get(next.1.arguments()?.first()?).cloned();
        let known = predicted.or_else(|| self.discarded.remove(&next.1));
        let guess = known.or_else(typical).unwrap_or_else(|| if_absent(&next.1));
        self.steps.push_back(next);
        self.position += 1;
        Ok(guess)
    }

    fn truncate(&mut self, length: usize) {
        if length < self.replies.len() {
            self.discarded.clear();
            for ((_, step), reply) in self.steps.drain(length..).zip(self.replies.drain(length..)) {
                self.reply_bytes -= memory_of(&reply.value);
                self.discarded.insert(step, reply.value);
            }
        }
    }

    /// Makes the steps so far final, or undoes them. The run must not be guessing.
    pub fn finish_command(&mut self, is_undone: bool) {
        let count = std::mem::take(&mut self.position);
        self.reached = self.reached.and_then(|reached| reached.checked_sub(count));
        self.predictions.iter_mut().for_each(Predictions::finish_command);
        for (step, reply) in self.steps.drain(..count).zip(self.replies.drain(..count)) {
            // The error of a script that is undone still depends on what it has read.
            let used = self.uses.entry(step.0).or_default();
            used.steps += u32::from(!is_undone);
            used.has_written |= reply.has_written && !is_undone;
            self.history.push((subject_of(&step), reply.value));
        }
        if is_undone {
            self.truncate(0);
        }
    }

    /// Ends a run. See [`Progress::Steps`](super::Progress::Steps).
    pub fn unanswered(&mut self) -> BTreeMap<u32, (u32, Vec<Step>)> {
        self.reached = Some(self.replies.len());
        self.max_guesses = (self.max_guesses / 2).max(4 * self.confirmed).max(MIN_GUESSES);
        let mut unanswered = BTreeMap::new();
        for (group, step) in self.steps.range(self.replies.len()..) {
            let finished = || (self.uses.get(group).map_or(0, |used| used.steps), Vec::new());
            unanswered.entry(*group).or_insert_with(finished).1.push(step.clone());
        }
        for (group, _) in self.steps.range(..self.replies.len()) {
            unanswered.entry(*group).and_modify(|(valid, _)| *valid += 1);
        }
        unanswered
    }

    pub fn on_replies(&mut self, mut replies: BTreeMap<u32, Vec<StepReply>>) {
        replies.values_mut().for_each(|replies| replies.reverse());
        for (group, step) in self.steps.range(self.replies.len()..) {
            let reply = replies.get_mut(group).and_then(Vec::pop).expect("every step has a reply");
            let bytes = memory_of(&reply.value);
            if let Some([name, ..]) = step.arguments().filter(|_| bytes <= MAX_TYPICAL_BYTES) {
                self.typical.insert(name.clone(), reply.value.clone());
            }
            self.reply_bytes += bytes;
            self.replies.push_back(reply);
        }
        // Replies that contain the time, such as stream ids, have changed.
        if let Some(predictions) = &mut self.predictions {
            predictions.rewind();
            for (step, reply) in self.steps.iter().zip(&self.replies) {
                if let Some(predicted) = predictions.pass(step) {
                    *predicted = reply.value.clone();
                }
            }
        }
    }
}
