//! Counts the work of a script, and lets the [host](super::Host) abort it.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use consort_resp::Value;

use super::host::{self, Abort, Host, RunningScript};
use super::random::Random;
use crate::transaction::Remote;

/// The limit without a host: about one second of Lua or pattern matching.
const MAX_STEPS: u64 = 100_000_000;
/// Every node loads each library again at startup.
const MAX_LIBRARY_STEPS: u64 = 300_000;
/// As in Redis.
const MAX_LIBRARY_TIME: Duration = Duration::from_millis(500);
/// A batch keeps keys locked in other groups, so a longer script runs again by itself.
const MAX_BATCH_TIME: Duration = Duration::from_millis(100);
/// A run cannot be interrupted, so a script that needs more steps runs again by itself.
const MAX_RUN_STEPS: u64 = 20_000;
/// A guessed reply may send a script into an endless loop.
const MAX_STEPS_PER_GUESS: u64 = 100_000;
const CHECK_INTERVAL_STEPS: u64 = 1000;
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Catching this error does not let the script continue.
const EXHAUSTED: &str = "the script was aborted";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Subject {
    #[default]
    Script,
    Batch,
    Run,
    NewLibrary,
    /// It has no time limit: every node must be able to load an accepted library.
    StoredLibrary,
}

#[derive(Debug, Default)]
pub struct Meter {
    host: RefCell<Option<Rc<dyn Host>>>,
    subject: Cell<Subject>,
    steps: Cell<u64>,
    max_steps: Cell<u64>,
    /// Ends only the running script.
    is_stopped: Cell<bool>,
    /// Except for a kill, it also ends the later scripts of a transaction.
    abort: Cell<Option<Abort>>,
    /// The step count at which the clock is next checked.
    next_check: Cell<u64>,
    began: Cell<Duration>,
    next_poll: Cell<Duration>,
    was_polled: Cell<bool>,
    pub function_call: RefCell<Option<Vec<Bytes>>>,
    pub is_dry_run: Cell<bool>,
    pub watches_closely: Cell<bool>,
    pub random: Random,
    pub uses_resp3: Cell<bool>,
}

pub(super) fn killed_error(is_function: bool) -> &'static str {
    match is_function {
        true => "ERR Script killed by user with FUNCTION KILL, nothing was done",
        false => "ERR Script killed by user with SCRIPT KILL, nothing was done",
    }
}

impl Meter {
    /// Starts another script on the remaining budget of the previous ones.
    pub fn begin_next(&self) {
        if self.abort.get() == Some(Abort::Killed) {
            self.begin();
        }
        self.is_stopped.set(false);
    }

    /// Starts the first script with a full budget.
    pub fn begin(&self) {
        let host = host::current();
        self.start(Subject::Script, if host.is_some() { u64::MAX } else { MAX_STEPS }, host);
    }

    pub fn begin_batch(&self) {
        self.begin();
        self.subject.set(Subject::Batch);
    }

    pub fn begin_in_run(&self) {
        self.start(Subject::Run, MAX_RUN_STEPS, host::current());
    }

    /// Aborts a script that has done what no script of a run may do.
    pub fn end_run(&self) {
        self.abort.set(Some(Abort::TooLong));
    }

    pub fn begin_library(&self, is_new: bool) {
        self.random.reset(0);
        match is_new {
            true => self.start(Subject::NewLibrary, MAX_LIBRARY_STEPS, host::current()),
            // It may have been accepted by a release that counted fewer steps for the same work.
            false => self.start(Subject::StoredLibrary, 16 * MAX_LIBRARY_STEPS, host::current()),
        }
    }

    fn start(&self, subject: Subject, max_steps: u64, host: Option<Rc<dyn Host>>) {
        self.subject.set(subject);
        self.is_stopped.set(false);
        self.is_dry_run.set(false);
        self.abort.set(None);
        self.steps.set(0);
        self.max_steps.set(max_steps);
        self.next_check.set(CHECK_INTERVAL_STEPS);
        self.began.set(host.as_ref().map_or(Duration::ZERO, |host| host.now()));
        self.next_poll.set(POLL_INTERVAL);
        self.host.replace(host);
    }

    /// Limits a script that runs on guesses, and keeps one that runs repeatedly from logging repeatedly.
    #[inline]
    pub(crate) fn follow(&self, remote: Option<&dyn Remote>) {
        let Some(remote) = remote else { return };
        self.is_dry_run.set(remote.is_guessing() || remote.is_repeating());
        // The thread has served others meanwhile. The coordinator limits the time of the whole script.
        if let (true, Some(host)) = (remote.take_has_waited(), &*self.host.borrow()) {
            self.began.set(host.now());
            self.next_poll.set(POLL_INTERVAL);
        }
        if remote.is_guessing() {
            self.max_steps.set(self.steps.get().saturating_add(MAX_STEPS_PER_GUESS));
        }
    }

    pub fn end(&self) {
        self.function_call.take();
        if let (true, Some(host)) = (self.was_polled.take(), &*self.host.borrow()) {
            host.on_end();
        }
    }

    pub fn spend(&self, steps: u64) -> Result<(), &'static str> {
        let spent = self.steps.get().saturating_add(steps);
        self.steps.set(spent);
        if spent >= self.next_check.get() {
            self.next_check.set(spent.saturating_add(CHECK_INTERVAL_STEPS));
            self.check_clock();
        }
        if self.is_stopped.get() || self.abort.get().is_some() { Err(EXHAUSTED) } else { Ok(()) }
    }

    pub fn spend_bytes(&self, bytes: usize) -> mlua::Result<()> {
        self.spend(1 + bytes as u64 / 64).map_err(mlua::Error::runtime)
    }

    /// For use after work that may have been slow despite few steps.
    pub fn check_clock(&self) {
        if self.abort.get().is_none() {
            self.abort.set(self.check().err());
        }
    }

    fn check(&self) -> Result<(), Abort> {
        if self.steps.get() >= self.max_steps.get() {
            return Err(Abort::TooLong);
        }
        let Some(host) = &*self.host.borrow() else { return Ok(()) };
        let elapsed = host.now().saturating_sub(self.began.get());
        match self.subject.get() {
            Subject::Batch if elapsed > MAX_BATCH_TIME => Err(Abort::TooLong),
            Subject::NewLibrary if elapsed > MAX_LIBRARY_TIME => Err(Abort::TooLong),
            Subject::Script if elapsed >= self.next_poll.get() => {
                self.next_poll.set(elapsed + POLL_INTERVAL);
                self.was_polled.set(true);
                host.poll(RunningScript { elapsed, function_call: self.function_call.borrow().as_deref() })
            }
            _ => Ok(()),
        }
    }

    pub fn stop(&self) {
        self.is_stopped.set(true);
    }

    pub fn is_killed(&self) -> bool {
        matches!(self.abort.get(), Some(Abort::Killed | Abort::Stopping))
    }

    /// The reply of a script that was aborted.
    pub fn abort_error(&self) -> Option<Value> {
        let is_function = self.function_call.borrow().is_some();
        Some(Value::error(match self.abort.get()? {
            _ if matches!(self.subject.get(), Subject::NewLibrary | Subject::StoredLibrary) => {
                "ERR FUNCTION LOAD timeout: the library takes too long to register its functions"
            }
            Abort::Killed | Abort::Stopping => killed_error(is_function),
            Abort::TooLong => "ERR the script takes too long, nothing was done: do less work per call",
        }))
    }

    /// The time for `os.clock`. Without a host it follows the steps, so that a script can wait for it.
    pub fn seconds(&self) -> f64 {
        match &*self.host.borrow() {
            Some(host) => host.now().as_secs_f64(),
            None => self.steps.get() as f64 / MAX_STEPS as f64,
        }
    }

    /// A dry run is silent, since the script runs again.
    pub fn log(&self, level: u8, message: &[u8]) {
        if self.subject.get() == Subject::Run {
            // The run may be given up later, and the message would then appear twice.
            self.end_run();
        } else if let (false, Some(host)) = (self.is_dry_run.get(), &*self.host.borrow()) {
            host.log(level, message);
        }
    }
}
