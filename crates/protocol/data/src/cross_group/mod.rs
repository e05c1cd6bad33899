//! Commands whose keys lie in several groups (`docs/design/transactions.md`).
//!
//! A coordinator's [`Execution`] turns commands into [`Step`]s, each for one group. That group takes the
//! step's [locks](LockSet) and runs it in its [`Share`] of the transaction.
//!
//! The commands `run` again whenever replies have arrived: `trace` remembers those, and `guesses` the missing
//! ones so that one round trip carries many steps. A script whose guesses keep failing is suspended instead.
//! `divide` and `copies` handle commands with keys in several groups, and `records` stores intents and
//! decisions.
//!
//! An execution has one time, the latest at which a group has run its steps. If an outcome is not
//! [valid](Validity) by then, all commands start again at that time, with their former replies as guesses.
//! They also do if a script has got a `TIME` that does not follow those of the groups' earlier scripts.

mod batch;
mod copies;
mod divide;
mod extract;
mod guesses;
mod lock_set;
pub mod records;
mod run;
mod share;
#[cfg(test)]
mod tests;
mod trace;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use consort_resp::Value;
use consort_types::Watch;

pub use self::batch::{Batch, Commands, Obstacle, Requests};
pub use self::divide::is_fatal;
pub use self::extract::stage;
pub use self::lock_set::{LockSet, lock_of};
use self::run::{Ran, Runner, Suspended};
pub use self::share::{Change, Share, Step, replay};
pub use self::trace::{GroupUse, StepReply};
use self::trace::{MIN_GUESSES, NEEDS_REPLIES, SETTLING_RUNS, Trace};
use crate::location::{KeyLocation, KeyLocator};
use crate::registry::{Command, is_script_command};
use crate::route::ScanGeneration;
use crate::script;
use crate::stamp::Stamp;

/// How many replies a suspended script first waits for before it tries guesses again.
const MIN_WAITS: usize = 32;
/// A batch is given up for a script that needs this many runs.
const MAX_RUNS_IN_BATCH: usize = 4 * SETTLING_RUNS;

/// Lends [`Groups`] that it owns.
pub type DetachedGroups = Box<dyn FnOnce(&mut dyn FnMut(&dyn Groups))>;

/// The groups that a transaction may span. As a locator, it gives all their keys the default location.
pub trait Groups: KeyLocator {
    /// Tells the groups apart.
    fn exact(&self) -> &dyn KeyLocator;

    /// Where each group begins that may hold keys with this prefix, in the order of `SCAN`.
    fn starts_under(&self, prefix: &[u8]) -> Vec<KeyLocation>;

    /// For a script that outlives the call in which it begins.
    fn detach(&self) -> DetachedGroups;

    /// Whether the group of the key `to` may see the value of the key `from`.
    fn may_send(&self, _from: &[u8], _to: &[u8]) -> bool {
        true
    }

    fn scan_generation(&self) -> ScanGeneration {
        ScanGeneration::default()
    }

    fn owner_of(&self, key: &[u8]) -> u32 {
        self.exact().group_of(self.exact().location_of(key))
    }
}

#[derive(Debug, PartialEq)]
pub enum Progress {
    /// By group: the steps to run after those that [remain valid](Execution::valid_steps).
    Steps(BTreeMap<u32, Vec<Step>>),
    /// All steps so far are discarded, because they ran at too early a time. The locks must be kept.
    Restarted,
    /// One reply for each command. They hold once the shares have committed.
    Done(Vec<Value>),
    /// The only reply: a watched key has changed, or a limit is exceeded. No share may commit.
    Failed(Value),
}

/// The cluster times at which steps have the outcome that they had. Both ends are included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    pub from_ms: u64,
    pub until_ms: u64,
}

/// The runs of the first unfinished command.
#[derive(Debug, Default)]
struct Runs {
    count: usize,
    /// Its valid steps at the last check of its progress.
    checked_steps: usize,
    suspensions: u32,
    suspended: Option<Suspended>,
    /// Set once it has taken many round trips.
    kill_flag: Option<Arc<AtomicBool>>,
}

/// One attempt to run commands.
#[derive(Debug)]
pub struct Execution<'a> {
    commands: &'a [(&'static Command, &'a [Bytes])],
    watches: &'a [Watch],
    /// The commands can also run separately, so a slow script ends the execution, and a killed one no other.
    pub is_batch: bool,
    has_checked_watches: bool,
    /// The calls of [`Execution::advance`].
    advances: u64,
    /// Its time stays once a command has used it here, so that each run repeats the last.
    stamp: Stamp,
    /// The `TIME` of the first command, which stays with the stamp. Each further one is a microsecond later.
    first_us: u64,
    /// The latest `TIME` of an earlier script on the same keys.
    earlier_us: u64,
    /// Of the steps.
    validity: Validity,
    /// By index, the replies of scripts that were killed or took too long. No run or attempt repeats those.
    pub aborted: BTreeMap<usize, Value>,
    runner: Rc<Runner>,
    runs: Runs,
    /// Of the commands that are finished, and do not run again.
    replies: Vec<Value>,
    begins_by_growing: bool,
}

impl<'a> Execution<'a> {
    pub fn new(commands: &'a [(&'static Command, &'a [Bytes])], watches: &'a [Watch], stamp: Stamp) -> Self {
        let words: usize = commands.iter().map(|(_, arguments)| arguments.len()).sum();
        let scripts = commands.iter().filter(|(command, _)| is_script_command(command)).count();
        let trace = Trace::new(2 * words + watches.len() + scripts * MIN_GUESSES);
        Execution {
            commands,
            watches,
            is_batch: false,
            has_checked_watches: false,
            advances: 0,
            stamp,
            first_us: 0,
            earlier_us: 0,
            validity: Validity { from_ms: stamp.time_ms, until_ms: u64::MAX },
            aborted: BTreeMap::new(),
            runner: Rc::new(Runner::new(trace)),
            runs: Runs::default(),
            replies: Vec::new(),
            begins_by_growing: false,
        }
    }

    /// The earliest time for the next steps, and in the end the time of the transaction.
    pub fn time_ms(&self) -> u64 {
        self.validity.from_ms
    }

    pub fn on_validity(&mut self, Validity { from_ms, until_ms }: Validity) {
        self.validity.from_ms = self.validity.from_ms.max(from_ms);
        self.validity.until_ms = self.validity.until_ms.min(until_ms);
    }

    /// A script that may have used the locked keys has got this `TIME`.
    pub fn on_earlier_script(&mut self, time_us: u64) {
        self.earlier_us = self.earlier_us.max(time_us);
    }

    /// The latest `TIME` that a script has got, or 0.
    pub fn script_us(&self) -> u64 {
        self.runner.script_us.get()
    }

    /// Runs the unfinished commands. `groups` must be the same in every call.
    pub fn advance(&mut self, groups: &dyn Groups) -> Progress {
        if self.runner.valid_until_ms.get() == u64::MAX && self.runs.suspended.is_none() {
            self.stamp.time_ms = self.time_ms();
            self.first_us = script::clock::next_us(self.stamp.time_ms, 0).max(self.earlier_us + 1);
        }
        // After the first round trip, the repeated steps can share the second. Later restarts wait for the
        // end, when all locks are held, so that one is enough for most.
        self.advances += 1;
        if self.advances == 2 && self.is_outdated() {
            return self.restart();
        }
        match self.run_commands(groups).unwrap_or_else(Progress::Failed) {
            Progress::Done(_) if self.is_outdated() => {
                self.runner.trace.borrow_mut().has_ended_before = true;
                self.restart()
            }
            progress => progress,
        }
    }

    fn is_outdated(&self) -> bool {
        self.time_ms() > self.validity.until_ms.min(self.runner.valid_until_ms.get())
            || (self.script_us() > 0 && self.first_us <= self.earlier_us)
    }

    fn restart(&mut self) -> Progress {
        (self.runs, self.validity.until_ms) = (Runs::default(), u64::MAX);
        self.runner.trace.borrow_mut().restart();
        self.runner.valid_until_ms.set(u64::MAX);
        self.runner.script_us.set(0);
        self.replies.clear();
        (self.has_checked_watches, self.begins_by_growing) = (false, false);
        Progress::Restarted
    }

    /// Ends a script whose steps are unfinished, and undoes them.
    fn kill(&mut self, index: usize) -> Progress {
        self.aborted.insert(index, script::killed_reply(self.commands[index].1));
        self.restart()
    }

    /// With the `TIME` of a script.
    fn stamp_of(&self, index: usize) -> (Stamp, u64) {
        (
            Stamp { seed: self.stamp.seed.wrapping_add(index as u64), ..self.stamp },
            self.first_us + index as u64,
        )
    }

    /// A script runs again only while its valid steps grow geometrically, which keeps its time linear.
    /// Otherwise it is suspended, each time for longer.
    fn begin_run(&mut self, groups: &dyn Groups) -> Result<(), Value> {
        let (index, stamp, runs) = (self.replies.len(), self.stamp_of(self.replies.len()), &mut self.runs);
        let mut trace = self.runner.trace.borrow_mut();
        trace.check_memory()?;
        let steps = trace.reached.unwrap_or(0);
        if let Some(suspended) = &runs.suspended {
            if suspended.resumptions >= MIN_WAITS << (3 * runs.suspensions) {
                drop(trace);
                (runs.count, runs.checked_steps, runs.suspended) = (0, steps, None);
                runs.suspensions += 1;
                self.runner.trace.borrow_mut().rewind(0);
            }
            return Ok(());
        }
        trace.rewind(0);
        let Some(script) = self.commands.get(index).filter(|(command, _)| is_script_command(command)) else {
            return Ok(());
        };
        runs.count += 1;
        if self.is_batch {
            return if runs.count > MAX_RUNS_IN_BATCH { Err(NEEDS_REPLIES) } else { Ok(()) };
        }
        if runs.count.is_multiple_of(SETTLING_RUNS) {
            runs.kill_flag = runs.kill_flag.take().or_else(|| script::kill_flag(script.1));
            let before = std::mem::replace(&mut runs.checked_steps, steps);
            if steps < before + (before / 4).max(MIN_GUESSES) {
                runs.suspended = Suspended::new(self.runner.clone(), groups, *script, stamp);
            }
        }
        Ok(())
    }

    fn check_watches(&mut self, groups: &dyn Groups) -> Result<(), Value> {
        let mut trace = self.runner.trace.borrow_mut();
        for Watch { key, fingerprint } in self.watches {
            let step = (groups.owner_of(key), Step::Watch(key.clone(), *fingerprint));
            if trace.step(step, |_| Value::Null) == Ok(Value::Integer(0)) {
                return Err(Value::NullArray);
            }
        }
        if !trace.is_guessing() {
            trace.finish_command(false);
            self.has_checked_watches = true;
        }
        Ok(())
    }

    fn run_commands(&mut self, groups: &dyn Groups) -> Result<Progress, Value> {
        if self.runs.kill_flag.as_ref().is_some_and(|flag| flag.load(Ordering::Relaxed)) {
            return Ok(self.kill(self.replies.len()));
        }
        self.begin_run(groups)?;
        if !self.has_checked_watches {
            self.check_watches(groups)?;
        }
        let mut follows_script = false;
        for (index, call) in self.commands.iter().enumerate().skip(self.replies.len()) {
            let ran = match (self.aborted.get(&index), &mut self.runs.suspended) {
                (Some(reply), _) => {
                    Some(Ran { result: Ok(reply.clone()), has_failed: false, begins_by_growing: false })
                }
                (None, Some(suspended)) => suspended.resume(),
                (None, None) => {
                    Some(self.runner.run(groups, *call, (&self.stamp_of(index), follows_script), None))
                }
            };
            let Some(Ran { result, has_failed, begins_by_growing }) = ran else { break };
            let was_aborted = has_failed && script::was_aborted();
            if is_script_command(call.0) && !self.aborted.contains_key(&index) {
                follows_script = !(was_aborted && self.is_batch);
            }
            let mut trace = self.runner.trace.borrow_mut();
            if !trace.is_guessing() {
                let reply = result?;
                trace.finish_command(has_failed);
                self.begins_by_growing |= begins_by_growing;
                self.aborted.extend(was_aborted.then(|| (index, reply.clone())));
                self.replies.push(reply);
                self.runs = Runs::default();
            } else if was_aborted && script::was_killed() {
                drop(trace);
                return Ok(self.kill(index));
            } else if trace.needs_replies || result.is_err() || was_aborted {
                break;
            }
        }
        Ok(match self.runner.trace.borrow_mut().unanswered() {
            steps if steps.is_empty() => Progress::Done(std::mem::take(&mut self.replies)),
            steps => Progress::Steps(steps),
        })
    }

    /// How many of the steps that a group has answered remain valid.
    pub fn valid_steps(&self, group: u32) -> u32 {
        self.runner.trace.borrow().valid_steps(group)
    }

    /// Takes the replies to all [steps](Progress::Steps), by group.
    pub fn on_replies(&mut self, replies: BTreeMap<u32, Vec<StepReply>>) {
        self.runner.trace.borrow_mut().on_replies(replies);
    }

    /// The groups on which the replies depend. Any other has run only steps that were guessed wrongly.
    pub fn uses(&self) -> BTreeMap<u32, GroupUse> {
        self.runner.trace.borrow().uses.clone()
    }

    /// Whether the first write of a command or script may grow data, so that a full node must refuse it.
    pub fn begins_by_growing(&self) -> bool {
        self.begins_by_growing
    }
}
