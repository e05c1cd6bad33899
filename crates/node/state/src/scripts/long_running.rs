//! The scripts that have kept a worker busy for a while, for `SCRIPT KILL`, `FUNCTION KILL` and `FUNCTION
//! STATS`. A script has no effect before it ends, so it can be killed even after it has written. As
//! in Redis, only one that has outlasted `busy-reply-threshold` is killed.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use consort_data::script::{Abort, RunningScript};
use consort_process::clock::monotonic;
use consort_process::sync::Mutex;
use serde::{Deserialize, Serialize};

pub const NOT_BUSY: &str = "NOTBUSY No scripts in execution right now.";

/// Applies to kills while `busy-reply-threshold` is 0.
const DEFAULT_THRESHOLD_MS: u64 = 5000;

fn is_too_long(elapsed: Duration, threshold_ms: u64) -> bool {
    elapsed >= Duration::from_millis(if threshold_ms == 0 { DEFAULT_THRESHOLD_MS } else { threshold_ms })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScriptKind {
    Eval,
    Function,
}

#[derive(Clone, Copy, Debug)]
pub enum KillError {
    NotBusy,
    /// Only scripts of this other kind are too long.
    Busy(ScriptKind),
}

impl ScriptKind {
    pub fn of(script: &RunningScript<'_>) -> ScriptKind {
        if script.function_call.is_some() { ScriptKind::Function } else { ScriptKind::Eval }
    }

    /// Redis' text, because clients match on it.
    pub fn busy_error(self) -> &'static str {
        match self {
            ScriptKind::Eval => {
                "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE."
            }
            ScriptKind::Function => {
                "BUSY Redis is busy running a script. You can only call FUNCTION KILL or SHUTDOWN NOSAVE."
            }
        }
    }
}

#[derive(Debug)]
struct LongScript {
    kind: ScriptKind,
    function_call: Option<Vec<Bytes>>,
    elapsed: Duration,
    is_killed: bool,
}

/// A kill that found no script here and waits for the other nodes.
#[derive(Debug)]
pub struct PendingKill {
    kind: ScriptKind,
    has_killed: AtomicBool,
}

impl PendingKill {
    pub fn has_killed(&self) -> bool {
        self.has_killed.load(Ordering::Relaxed)
    }
}

#[derive(Debug, Default)]
pub struct LongScripts {
    pending_kills: Mutex<Vec<Weak<PendingKill>>>,
    by_worker: Mutex<BTreeMap<usize, LongScript>>,
    /// The kill flags of scripts that mostly wait for other groups, and since when.
    waiting: Mutex<Vec<(ScriptKind, Duration, Weak<AtomicBool>)>>,
    is_stopping: AtomicBool,
}

impl LongScripts {
    /// Records a worker's script. Fails if that must end.
    pub fn update(&self, worker: usize, script: &RunningScript<'_>, threshold_ms: u64) -> Result<(), Abort> {
        let mut scripts = self.by_worker.lock();
        let known = scripts.entry(worker).or_insert_with(|| LongScript {
            kind: ScriptKind::of(script),
            function_call: script.function_call.map(<[Bytes]>::to_vec),
            elapsed: script.elapsed,
            is_killed: false,
        });
        known.elapsed = script.elapsed;
        known.is_killed |= is_too_long(known.elapsed, threshold_ms) && self.take_pending_kills(known.kind);
        match known.is_killed {
            _ if self.is_stopping.load(Ordering::Relaxed) => Err(Abort::Stopping),
            true => Err(Abort::Killed),
            false => Ok(()),
        }
    }

    /// Until it is dropped, the result kills the next script that is too long. That script could otherwise
    /// occupy the worker that has to answer the kill.
    pub fn kill_next(&self, kind: ScriptKind) -> Arc<PendingKill> {
        let kill = Arc::new(PendingKill { kind, has_killed: AtomicBool::new(false) });
        let mut pending = self.pending_kills.lock();
        pending.retain(|other| other.strong_count() > 0);
        pending.push(Arc::downgrade(&kill));
        kill
    }

    fn take_pending_kills(&self, kind: ScriptKind) -> bool {
        let pending = self.pending_kills.lock();
        let of_kind = pending.iter().filter_map(Weak::upgrade).filter(|kill| kill.kind == kind);
        of_kind.filter(|kill| !kill.has_killed.swap(true, Ordering::Relaxed)).count() > 0
    }

    pub fn add_waiting(&self, kind: ScriptKind) -> Arc<AtomicBool> {
        let (flag, mut waiting) = (Arc::default(), self.waiting.lock());
        waiting.retain(|(.., other)| other.strong_count() > 0);
        waiting.push((kind, monotonic(), Arc::downgrade(&flag)));
        flag
    }

    pub fn remove(&self, worker: usize) {
        self.by_worker.lock().remove(&worker);
    }

    pub fn has_too_long(&self, threshold_ms: u64) -> bool {
        self.by_worker.lock().values().any(|script| is_too_long(script.elapsed, threshold_ms))
    }

    /// The flags of the waiting scripts, with their durations.
    fn waiting(&self, kind: ScriptKind) -> Vec<(Arc<AtomicBool>, Duration)> {
        let waiting = self.waiting.lock();
        let of_kind = waiting.iter().filter(|(other, ..)| *other == kind);
        of_kind
            .filter_map(|(_, since, flag)| Some((flag.upgrade()?, monotonic().saturating_sub(*since))))
            .collect()
    }

    /// The duration so far of this node's oldest script.
    pub fn longest(&self, kind: ScriptKind) -> Option<Duration> {
        let running = self.by_worker.lock().values().filter(|it| it.kind == kind).map(|it| it.elapsed).max();
        self.waiting(kind).into_iter().map(|(_, elapsed)| elapsed).chain(running).max()
    }

    /// Kills this node's scripts of one kind that are too long.
    pub fn kill(&self, kind: ScriptKind, threshold_ms: u64) -> Result<(), KillError> {
        let mut result = Err(KillError::NotBusy);
        for script in self.by_worker.lock().values_mut().filter(|it| is_too_long(it.elapsed, threshold_ms)) {
            script.is_killed |= script.kind == kind;
            result = if script.kind == kind { Ok(()) } else { result.or(Err(KillError::Busy(script.kind))) };
        }
        for (flag, _) in self.waiting(kind).iter().filter(|(_, elapsed)| is_too_long(*elapsed, threshold_ms))
        {
            flag.store(true, Ordering::Relaxed);
            result = Ok(());
        }
        result
    }

    /// Kills all long scripts from now on, so that the node can stop.
    pub fn kill_for_shutdown(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// The command of a running function, and its duration so far.
    pub fn function(&self) -> Option<(Vec<Bytes>, Duration)> {
        self.by_worker
            .lock()
            .values()
            .find_map(|script| Some((script.function_call.clone()?, script.elapsed)))
    }
}
