//! The steps that an execution has asked for, in order, with their replies.
//!
//! A run that repeats a step gets its reply. At the first step that differs, that step and all later ones are
//! discarded, in their groups too. From there on the run gets guesses, so only its steps are of use.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};

use consort_resp::Value;

use super::guesses::Guesses;
use super::share::Step;
use crate::errors;
use crate::mutation::{MAX_BYTES, MAX_STRING_BYTES};
use crate::reply_memory::memory_of;

pub(super) const MIN_GUESSES: usize = 32;
const MAX_GUESSES: usize = 1 << 16;
/// The runs in which guesses may settle. Each corrects one level of dependent calls.
pub(super) const SETTLING_RUNS: usize = 12;
/// How many of the latest replies serve as typical ones.
const TYPICAL_STEPS: usize = 64;
/// A finished command's larger step is not kept for a restart.
const MAX_KEPT_BYTES: usize = 256 << 10;
/// The memory of a step besides its strings, here and in its group.
const STEP_BYTES: usize = 256;
/// Ends a run that is guessing, so no client sees it.
pub(super) const NEEDS_REPLIES: Value =
    Value::Error(Cow::Borrowed("ERR the command needs replies from other groups"));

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

/// How many steps a run may guess. It follows the progress, so wasted steps are a bounded multiple of the
/// valid ones.
#[derive(Debug, Default)]
struct Window {
    size: usize,
    /// The number of valid steps when the size was chosen, and the runs since.
    start: usize,
    runs: usize,
}

impl Window {
    fn on_run(&mut self, valid_steps: usize) {
        let progress = valid_steps.saturating_sub(self.start);
        self.runs += 1;
        let size = match self.runs > SETTLING_RUNS {
            true => progress,
            false if progress >= self.size => 3 * progress,
            false => return,
        };
        *self = Window { size: size.clamp(MIN_GUESSES, MAX_GUESSES), start: valid_steps, runs: 0 };
    }
}

#[derive(Debug, Default)]
pub(super) struct Trace {
    /// Of the finished commands.
    pub uses: BTreeMap<u32, GroupUse>,
    finished_steps: usize,
    history: Vec<((u32, Step), Value)>,
    /// The steps after those of the finished commands, with their groups.
    steps: VecDeque<(u32, Step)>,
    /// Of the first steps, which `answered` counts by group.
    replies: VecDeque<StepReply>,
    answered: BTreeMap<u32, u32>,
    /// The position of the current run in `steps`.
    pub position: usize,
    /// The position at which the previous run began to guess.
    pub reached: Option<usize>,
    /// The memory of `steps`, and that of `replies` and `history`.
    step_bytes: usize,
    reply_bytes: usize,
    window: Window,
    guesses: Guesses,
    /// The number of valid steps when the guesses last learnt from them.
    learnt_steps: usize,
    /// Whether this run has got a guess that is no [prediction](Guesses::predict).
    is_uncertain: bool,
    /// Whether this run has been told to end.
    pub needs_replies: bool,
    /// Whether all commands have run before a restart, so that scripts have written their log lines.
    pub has_ended_before: bool,
    pub has_listed: bool,
    pub has_flushed: bool,
}

impl Trace {
    pub fn new(max_guesses: usize) -> Trace {
        Trace { window: Window { size: max_guesses.max(MIN_GUESSES), start: 0, runs: 0 }, ..Trace::default() }
    }

    /// Discards all steps, in their groups too.
    pub fn restart(&mut self) {
        let next = Trace::new(self.window.size.max(self.finished_steps + self.steps.len() + MIN_GUESSES));
        self.truncate(0);
        let Trace { history, mut guesses, reached, has_ended_before, .. } = std::mem::take(self);
        history.into_iter().rev().for_each(|(step, reply)| guesses.on_discarded(&step, reply));
        *self = Trace { guesses, reached, has_ended_before, ..next };
    }

    pub fn check_memory(&self) -> Result<(), Value> {
        match () {
            () if self.reply_bytes > 2 * MAX_BYTES => Err(errors::REPLY_TOO_LARGE),
            () if self.step_bytes as u64 > MAX_STRING_BYTES => Err(errors::TOO_MANY_STEPS),
            () => Ok(()),
        }
    }

    /// Begins a run, or repeats its last command.
    pub fn rewind(&mut self, position: usize) {
        (self.position, self.is_uncertain, self.needs_replies) = (position, false, false);
    }

    pub fn is_guessing(&self) -> bool {
        self.position > self.replies.len()
    }

    /// Whether an earlier run has come this far without guessing.
    pub fn is_repeating(&self) -> bool {
        Some(self.position) <= self.reached
    }

    /// The number of the next step in the whole transaction.
    pub fn next_number(&self) -> usize {
        self.finished_steps + self.position
    }

    /// Ends the run if it is guessing. Precedes work that is too expensive to waste.
    pub fn await_replies(&mut self) -> Result<(), Value> {
        self.needs_replies |= self.is_guessing();
        if self.needs_replies { Err(NEEDS_REPLIES) } else { Ok(()) }
    }

    /// Like [`Trace::await_replies`], but trusts predictions.
    pub fn await_predictions(&mut self) -> Result<(), Value> {
        if self.is_uncertain { self.await_replies() } else { Ok(()) }
    }

    /// The step's reply, or a guess. `if_absent` computes the reply for missing keys.
    pub fn step(
        &mut self,
        next: (u32, Step),
        if_absent: impl FnOnce(&Step) -> Value,
    ) -> Result<Value, Value> {
        if self.steps.get(self.position) == Some(&next) {
            self.position += 1;
            return Ok(self.replies[self.position - 1].value.clone());
        }
        if !self.is_guessing() {
            self.begin_guessing();
        } else if self.position - self.replies.len() >= self.window.size || self.check_memory().is_err() {
            self.await_replies()?;
        }
        let predicted = self.guesses.predict(&next);
        self.is_uncertain |= predicted.is_none();
        let guess = predicted.or_else(|| self.guesses.typical(&next)).unwrap_or_else(|| if_absent(&next.1));
        self.step_bytes += next.1.bytes() + STEP_BYTES;
        self.steps.push_back(next);
        self.position += 1;
        Ok(guess)
    }

    fn begin_guessing(&mut self) {
        self.truncate(self.position);
        let valid_steps = self.next_number();
        self.window.on_run(valid_steps);
        self.guesses.begin_run();
        let count = valid_steps.saturating_sub(self.learnt_steps).min(TYPICAL_STEPS);
        self.learnt_steps = valid_steps;
        let first_finished = self.history.len().saturating_sub(count.saturating_sub(self.position));
        self.history[first_finished..].iter().for_each(|(step, reply)| self.guesses.learn(step, reply));
        for index in self.position.saturating_sub(count)..self.position {
            self.guesses.learn(&self.steps[index], &self.replies[index].value);
        }
    }

    fn truncate(&mut self, length: usize) {
        for (step, reply) in self.steps.drain(length..).zip(self.replies.drain(length..)).rev() {
            self.step_bytes -= step.1.bytes() + STEP_BYTES;
            self.reply_bytes -= memory_of(&reply.value);
            self.answered.entry(step.0).and_modify(|count| *count -= 1);
            self.guesses.on_discarded(&step, reply.value);
        }
    }

    /// Makes the steps so far final, or undoes those of a failed script. The run must not be guessing.
    pub fn finish_command(&mut self, has_failed: bool) {
        let count = std::mem::take(&mut self.position);
        let is_undone = has_failed && self.replies.range(..count).any(|reply| reply.has_written);
        self.reached = self.reached.and_then(|reached| reached.checked_sub(count));
        self.finished_steps += count;
        for (step, reply) in self.steps.drain(..count).zip(self.replies.drain(..count)) {
            // The error of a script that is undone still depends on what it has read.
            let used = self.uses.entry(step.0).or_default();
            used.steps += u32::from(!is_undone);
            used.has_written |= reply.has_written && !is_undone;
            self.answered.entry(step.0).and_modify(|count| *count -= 1);
            let (step_bytes, reply_bytes) = (step.1.bytes(), memory_of(&reply.value));
            self.step_bytes -= step_bytes + STEP_BYTES;
            if step_bytes + reply_bytes <= MAX_KEPT_BYTES {
                self.history.push((step, reply.value));
            } else if step.1.arguments().is_none() {
                // Unlike a command's reply, a copy does not go to the client.
                self.reply_bytes -= reply_bytes;
            }
        }
        if is_undone {
            self.truncate(0);
        }
    }

    /// How many of the steps that a group has answered remain valid.
    pub fn valid_steps(&self, group: u32) -> u32 {
        self.uses.get(&group).map_or(0, |used| used.steps) + self.answered.get(&group).unwrap_or(&0)
    }

    /// Ends a run. See [`Progress::Steps`](super::Progress::Steps).
    pub fn unanswered(&mut self) -> BTreeMap<u32, Vec<Step>> {
        self.reached = Some(self.replies.len());
        let mut unanswered: BTreeMap<u32, Vec<Step>> = BTreeMap::new();
        for (group, step) in self.steps.range(self.replies.len()..) {
            unanswered.entry(*group).or_default().push(step.clone());
        }
        unanswered
    }

    pub fn on_replies(&mut self, mut replies: BTreeMap<u32, Vec<StepReply>>) {
        replies.values_mut().for_each(|replies| replies.reverse());
        for (group, _) in self.steps.range(self.replies.len()..) {
            let reply = replies.get_mut(group).and_then(Vec::pop).expect("every step has a reply");
            *self.answered.entry(*group).or_default() += 1;
            self.reply_bytes += memory_of(&reply.value);
            self.replies.push_back(reply);
        }
    }
}
