//! Polling for a condition.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The default timeout. It is long because the machine may be busy; no test depends on its value.
pub const LIMIT: Duration = Duration::from_secs(60);

/// Repeats an attempt until it succeeds or [`LIMIT`] has passed.
#[track_caller]
pub fn eventually<O: Outcome>(description: &str, attempt: impl FnMut() -> O) -> O::Value {
    Wait { timeout_secs: LIMIT.as_secs(), pause_ms: 20 }.until(description, attempt)
}

/// An [`eventually`] with other durations.
pub struct Wait {
    pub timeout_secs: u64,
    pub pause_ms: u64,
}

impl Wait {
    #[track_caller]
    pub fn until<O: Outcome>(self, description: &str, mut attempt: impl FnMut() -> O) -> O::Value {
        let (start, timeout) = (Instant::now(), Duration::from_secs(self.timeout_secs));
        loop {
            // Only an attempt that begins after the deadline is the last, since one may take that long.
            let is_last = start.elapsed() >= timeout;
            let reason = match attempt().into_result() {
                Ok(value) => return value,
                Err(reason) => reason,
            };
            assert!(!is_last, "timed out after {timeout:?} waiting for: {description}\n{reason}");
            std::thread::sleep(Duration::from_millis(self.pause_ms));
        }
    }
}

/// The result of an attempt. `true`, `Some` and `Ok` end the wait; a timeout reports the last `Err`.
pub trait Outcome {
    type Value;

    fn into_result(self) -> Result<Self::Value, String>;
}

impl Outcome for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        self.then_some(()).into_result()
    }
}

impl<T> Outcome for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(String::new)
    }
}

impl<T> Outcome for Result<T, String> {
    type Value = T;

    fn into_result(self) -> Self {
        self
    }
}

/// Sets the flag that ends a background thread, also when an assertion fails.
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}
