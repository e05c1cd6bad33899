//! Supervises the scripts that a worker runs.

use std::rc::Rc;
use std::time::Duration;

use consort_data::script::{Abort, Host, RunningScript, set_host};
use consort_resp::Escaped;

use super::Worker;
use crate::base::clock::monotonic;

#[derive(Debug)]
struct ScriptHost {
    time_limit: Duration,
}

impl Worker {
    /// Must be called on the worker's thread.
    pub fn supervise_scripts(&self) {
        // A worker sends no heartbeats while it runs a script.
        set_host(Rc::new(ScriptHost { time_limit: self.node.context.config.timing.election_timeout / 2 }));
    }
}

impl Host for ScriptHost {
    fn now(&self) -> Duration {
        monotonic()
    }

    fn poll(&self, script: RunningScript<'_>) -> Result<(), Abort> {
        if script.elapsed > self.time_limit { Err(Abort::TooLong) } else { Ok(()) }
    }

    fn log(&self, level: u8, message: &[u8]) {
        let text = Escaped(message);
        match level {
            0 => tracing::trace!(%text, "redis.log"),
            1 => tracing::debug!(%text, "redis.log"),
            2 => tracing::info!(%text, "redis.log"),
            _ => tracing::warn!(%text, "redis.log"),
        }
    }
}
