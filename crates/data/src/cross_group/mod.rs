//! Commands whose keys lie in several groups (`docs/design/transactions.md`).
//!
//! A coordinator's [`Execution`] turns commands into [`Step`]s, each for one group. That group takes the
//! step's [locks](LockSet) and runs it in its [`Share`] of the transaction.
//!
//! A script cannot be suspended, so the commands run again whenever replies have arrived: `trace` remembers
//! those, and guesses the missing ones so that one round trip carries many steps. `divide` handles commands
//! with keys in several groups, and `records` stores intents and decisions.
//!
//! An execution has one time, the latest at which a group has run its steps. If an outcome is not
//! [valid](Validity) by then, all commands start again at that time, with `predictions` of their replies.

mod divide;
mod lock_set;
mod predictions;
pub mod records;
mod share;
#[cfg(test)]
mod tests;
mod trace;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use bytes::Bytes;
use consort_core::Watch;
use consort_resp::Value;

use self::divide::Divider;
pub use self::lock_set::{LockSet, lock_of};
pub use self::share::{Change, Share, Step, replay};
use self::trace::Trace;
pub use self::trace::{GroupUse, StepReply};
use crate::location::{KeyLocation, KeyLocator};
use crate::registry::{Command, Kind, is_script_command};
use crate::route::ScanGeneration;
use crate::stamp::Stamp;
use crate::table::Table;
use crate::transaction::{Remote, Transaction};
use crate::view::View;
use crate::{prepare, script};

/// The groups that a transaction may span. As a locator, it gives all their keys the default location.
pub trait Groups: KeyLocator {
    /// Tells the groups apart.
    fn exact(&self) -> &dyn KeyLocator;

    /// Where each group begins that may hold keys with this prefix, in the order of `SCAN`.
    fn starts_under(&self, prefix: &[u8]) -> Vec<KeyLocation>;

    fn scan_generation(&self) -> ScanGeneration {
        ScanGeneration::default()
    }

    fn owner_of(&self, key: &[u8]) -> u32 {
        self.exact().group_of(self.exact().location_of(key))
    }
}

#[derive(Debug, PartialEq)]
pub enum Progress {
    /// By group: the number of its earlier steps that remain valid, and the steps to run after them.
    Steps(BTreeMap<u32, (u32, Vec<Step>)>),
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

/// One attempt to run commands.
#[derive(Debug)]
pub struct Execution<'a> {
    commands: &'a [(&'static Command, &'a [Bytes])],
    watches: &'a [Watch],
    has_checked_watches: bool,
    /// The calls of [`Execution::advance`].
    advances: u64,
    /// Its time stays once a command has used it here, so that each run repeats the last.
    stamp: Stamp,
    /// Of the steps.
    validity: Validity,
    /// Of what runs here: scripts, and commands on copies.
    valid_until_ms: Cell<u64>,
    /// By index, the replies of scripts that were killed or took too long. A restart skips those.
    aborted: BTreeMap<usize, Value>,
    trace: RefCell<Trace>,
    /// Of the commands that are finished, and do not run again.
    replies: Vec<Value>,
    begins_by_growing: bool,
}

impl<'a> Execution<'a> {
    pub fn new(commands: &'a [(&'static Command, &'a [Bytes])], watches: &'a [Watch], stamp: Stamp) -> Self {
        let words: usize = commands.iter().map(|(_, arguments)| arguments.len()).sum();
        let trace = RefCell::new(Trace::new(words + watches.len()));
        Execution {
            commands,
            watches,
            has_checked_watches: false,
            advances: 0,
            stamp,
            validity: Validity { from_ms: stamp.time_ms, until_ms: u64::MAX },
            valid_until_ms: Cell::new(u64::MAX),
            aborted: BTreeMap::new(),
            trace,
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

    /// Runs the unfinished commands. `groups` must be the same in every call.
    pub fn advance(&mut self, groups: &dyn Groups) -> Progress {
        if self.valid_until_ms.get() == u64::MAX {
            self.stamp.time_ms = self.time_ms();
        }
        // After the first round trip, the repeated steps can share the second. Later restarts wait for the
        // end, when all locks are held, so that one is enough for most.
        self.advances += 1;
        if self.advances == 2 && self.is_outdated() {
            return self.restart();
        }
        match self.run_commands(groups) {
            Progress::Done(_) if self.is_outdated() => {
                self.trace.get_mut().has_ended_before = true;
                self.restart()
            }
            progress => progress,
        }
    }

    fn is_outdated(&self) -> bool {
        self.time_ms() > self.validity.until_ms.min(self.valid_until_ms.get())
    }

    fn restart(&mut self) -> Progress {
        self.trace.get_mut().restart();
        self.replies.clear();
        (self.validity.until_ms, self.valid_until_ms) = (u64::MAX, Cell::new(u64::MAX));
        (self.has_checked_watches, self.begins_by_growing) = (false, false);
        Progress::Restarted
    }

    fn run_commands(&mut self, groups: &dyn Groups) -> Progress {
        let (table, valid_until_ms) = (Table::new(), &self.valid_until_ms);
        let [mut view, mut empty] = [(); 2].map(|()| View::new(&table, None, self.stamp.time_ms));
        (view.locator, view.valid_until_ms, empty.locator) = (groups, Some(valid_until_ms), groups);
        let divider = Divider { groups, trace: &self.trace, empty: &empty, valid_until_ms };
        if let Err(error) = self.trace.borrow_mut().rewind() {
            return Progress::Failed(error);
        }
        for Watch { key, fingerprint } in if self.has_checked_watches { &[] } else { self.watches } {
            if divider.step(key, Step::Watch(key.clone(), *fingerprint)) == Ok(Value::Integer(0)) {
                return Progress::Failed(Value::NullArray);
            }
        }
        if !self.trace.borrow().is_guessing() {
            self.trace.borrow_mut().finish_command(false);
            self.has_checked_watches = true;
        }
        let mut has_run_script = false;
        for (index, (command, arguments)) in self.commands.iter().enumerate().skip(self.replies.len()) {
            let [seed, sequence] =
                [self.stamp.seed, self.stamp.sequence].map(|n| n.wrapping_add(index as u64));
            let stamp = Stamp { seed, sequence, ..self.stamp };
            let run = Run { divider, has_failed: Cell::new(false), first_write_grows: Cell::new(None) };
            let mut transaction = Transaction::with_remote(&view, &stamp, &run, has_run_script);
            let aborted = self.aborted.get(&index).cloned();
            has_run_script |= is_script_command(command) && aborted.is_none();
            let result = aborted.map_or_else(|| prepare::run(&mut transaction, command, arguments), Ok);
            let mut trace = self.trace.borrow_mut();
            match (result, trace.is_guessing()) {
                (Ok(reply), false) => {
                    trace.finish_command(run.has_failed.get());
                    self.begins_by_growing |= run.first_write_grows.get() == Some(true);
                    if run.has_failed.get() && script::was_aborted() {
                        self.aborted.insert(index, reply.clone());
                    }
                    self.replies.push(reply);
                }
                (Err(error), false) => return Progress::Failed(error),
                (Ok(_), true) if !run.has_failed.get() => {}
                (_, true) => break,
            }
        }
        match self.trace.borrow_mut().unanswered() {
            steps if steps.is_empty() => Progress::Done(std::mem::take(&mut self.replies)),
            steps => Progress::Steps(steps),
        }
    }

    /// Takes the replies to all [steps](Progress::Steps), by group.
    pub fn on_replies(&mut self, replies: BTreeMap<u32, Vec<StepReply>>) {
        self.trace.get_mut().on_replies(replies);
    }

    /// The groups on which the replies depend. Any other has run only steps that were guessed wrongly.
    pub fn uses(&self) -> BTreeMap<u32, GroupUse> {
        self.trace.borrow().uses.clone()
    }

    /// Whether the first write of a command or script may grow data, so that a full node must refuse it.
    pub fn begins_by_growing(&self) -> bool {
        self.begins_by_growing
    }
}

/// One run of a command or script.
struct Run<'a> {
    divider: Divider<'a>,
    has_failed: Cell<bool>,
    first_write_grows: Cell<Option<bool>>,
}

impl Remote for Run<'_> {
    fn run(&self, command: &Command, arguments: &[Bytes], allows_oom: bool) -> Result<Value, Value> {
        if command.kind == Kind::Write {
            self.first_write_grows.update(|first| first.or(Some(!allows_oom && command.may_grow(arguments))));
        }
        self.divider.run(command, arguments)
    }

    fn on_script_failed(&self) {
        self.has_failed.set(true);
    }

    fn is_guessing(&self) -> bool {
        self.divider.trace.borrow().is_guessing()
    }

    fn is_repeating(&self) -> bool {
        let trace = self.divider.trace.borrow();
        trace.is_repeating() || trace.has_ended_before
    }
}
