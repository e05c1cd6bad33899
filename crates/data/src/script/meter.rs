//! How much a script may do. While it runs the worker does nothing else, not even tell others that it is alive.
//!
//! This crate has no clock. Whoever has one lends it ([`lend`]); without it steps alone are counted.

use std::cell::Cell;
use std::sync::OnceLock;
use std::time::Duration;

use super::random::Random;

/// The most steps of Lua and of its patterns, about a second's.
const MOST_STEPS: u64 = 100_000_000;

/// Those that a library may take to register its functions. All nodes read it again when they start.
const MOST_STEPS_OF_LIBRARY: u64 = 300_000;

/// A clock that only goes on, and how long a script may run by it.
static LENT: OnceLock<(fn() -> Duration, Duration)> = OnceLock::new();

/// Scripts of this process may run for as long as that, by this clock. What was said first holds.
pub fn lend(clock: fn() -> Duration, most: Duration) {
    LENT.get_or_init(|| (clock, most));
}

/// What one script has done.
#[derive(Debug, Default)]
pub struct Meter {
    steps: Cell<u64>,
    /// It was told to end, whatever it has done.
    is_stopped: Cell<bool>,
    /// When the clock is looked at next.
    looks_at: Cell<u64>,
    ends_at: Cell<Option<Duration>>,
    /// It is looked at after each instruction.
    pub is_close: Cell<bool>,
    /// The state of `math.random`.
    pub random: Random,
    /// Replies come as RESP3 has them.
    pub speaks_resp3: Cell<bool>,
}

/// What a script is told that may do no more. It cannot go on from there, whatever it does about errors.
pub const SPENT: &str = "the script takes too long";

/// So many steps from one look at the clock to the next.
const LOOK: u64 = 1000;

impl Meter {
    /// Another script begins, which goes on with what those before it have left.
    pub fn begin_next(&self) {
        self.is_stopped.set(false);
    }

    /// The first script begins.
    pub fn begin(&self) {
        self.is_stopped.set(false);
        self.steps.set(0);
        self.looks_at.set(LOOK);
        self.ends_at.set(LENT.get().map(|(clock, most)| clock() + *most));
    }

    /// A library begins to register its functions. For one that is known already the clock does not count: what one node could read all others can.
    pub fn begin_library(&self, is_new: bool) {
        self.is_stopped.set(false);
        // A known one may have been accepted by a release that counted fewer steps for the same work.
        let allowed = MOST_STEPS_OF_LIBRARY * if is_new { 1 } else { 16 };
        self.steps.set(MOST_STEPS - allowed);
        self.looks_at.set(MOST_STEPS - allowed + LOOK);
        self.random.reset(0);
        self.ends_at.set(LENT.get().filter(|_| is_new).map(|(clock, most)| clock() + *most));
    }

    /// So much more is done.
    ///
    /// # Errors
    /// It is too much.
    pub fn spend(&self, steps: u64) -> Result<(), &'static str> {
        let spent = self.steps.get().saturating_add(steps);
        self.steps.set(spent);
        if spent >= self.looks_at.get() {
            self.looks_at.set(spent + LOOK);
            self.look();
        }
        if self.is_spent() { Err(SPENT) } else { Ok(()) }
    }

    /// Counts copying or scanning so many bytes, for a function of the library.
    ///
    /// # Errors
    /// It is too much.
    pub fn spend_bytes(&self, bytes: usize) -> mlua::Result<()> {
        self.spend(1 + bytes as u64 / 64).map_err(mlua::Error::runtime)
    }

    /// Something was done that may have taken long, however few steps it was.
    pub fn look(&self) {
        if let (Some((clock, _)), Some(ends_at)) = (LENT.get(), self.ends_at.get())
            && clock() > ends_at
        {
            self.steps.set(MOST_STEPS);
        }
    }

    /// It cannot go on.
    pub fn stop(&self) {
        self.is_stopped.set(true);
    }

    /// May it do no more?
    pub fn is_spent(&self) -> bool {
        self.is_stopped.get() || self.steps.get() >= MOST_STEPS
    }
}
