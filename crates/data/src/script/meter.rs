//! Limits the work of a script. While one runs, its worker does nothing else, not even send heartbeats.
//!
//! This crate has no clock. The host can supply one ([`set_clock`]); otherwise only steps are counted.

use std::cell::Cell;
use std::sync::OnceLock;
use std::time::Duration;

use super::random::Random;

/// About one second of Lua or pattern matching.
const MAX_STEPS: u64 = 100_000_000;

/// Every node loads each library again at startup.
const MAX_LIBRARY_STEPS: u64 = 300_000;

/// A monotonic clock and the time limit for scripts.
static CLOCK: OnceLock<(fn() -> Duration, Duration)> = OnceLock::new();

/// Applies to all scripts of this process. Only the first call has an effect.
pub fn set_clock(clock: fn() -> Duration, time_limit: Duration) {
    CLOCK.get_or_init(|| (clock, time_limit));
}

#[derive(Debug, Default)]
pub struct Meter {
    steps: Cell<u64>,
    is_stopped: Cell<bool>,
    /// The step count at which the clock is next checked.
    next_check: Cell<u64>,
    deadline: Cell<Option<Duration>>,
    pub checks_every_instruction: Cell<bool>,
    pub random: Random,
    pub uses_resp3: Cell<bool>,
}

/// Catching this error does not let the script continue.
pub const EXHAUSTED: &str = "the script takes too long";

const CHECK_INTERVAL_STEPS: u64 = 1000;

impl Meter {
    /// Starts another script on the remaining budget of the previous ones.
    pub fn begin_next(&self) {
        self.is_stopped.set(false);
    }

    /// Starts the first script with a full budget.
    pub fn begin(&self) {
        self.is_stopped.set(false);
        self.steps.set(0);
        self.next_check.set(CHECK_INTERVAL_STEPS);
        self.deadline.set(CLOCK.get().map(|(clock, time_limit)| clock() + *time_limit));
    }

    /// The time limit applies only to new libraries: every node must be able to load an accepted one.
    pub fn begin_library(&self, is_new: bool) {
        self.is_stopped.set(false);
        // An existing library may have been accepted by a release that counted fewer steps for the same work.
        let allowed = MAX_LIBRARY_STEPS * if is_new { 1 } else { 16 };
        self.steps.set(MAX_STEPS - allowed);
        self.next_check.set(MAX_STEPS - allowed + CHECK_INTERVAL_STEPS);
        self.random.reset(0);
        self.deadline.set(CLOCK.get().filter(|_| is_new).map(|(clock, time_limit)| clock() + *time_limit));
    }

    pub fn spend(&self, steps: u64) -> Result<(), &'static str> {
        let spent = self.steps.get().saturating_add(steps);
        self.steps.set(spent);
        if spent >= self.next_check.get() {
            self.next_check.set(spent + CHECK_INTERVAL_STEPS);
            self.check_clock();
        }
        if self.is_exhausted() { Err(EXHAUSTED) } else { Ok(()) }
    }

    pub fn spend_bytes(&self, bytes: usize) -> mlua::Result<()> {
        self.spend(1 + bytes as u64 / 64).map_err(mlua::Error::runtime)
    }

    /// For use after work that may have been slow despite few steps.
    pub fn check_clock(&self) {
        if let (Some((clock, _)), Some(deadline)) = (CLOCK.get(), self.deadline.get())
            && clock() > deadline
        {
            self.steps.set(MAX_STEPS);
        }
    }

    pub fn stop(&self) {
        self.is_stopped.set(true);
    }

    pub fn is_exhausted(&self) -> bool {
        self.is_stopped.get() || self.steps.get() >= MAX_STEPS
    }
}
