//! The scripts that have kept a worker busy for a while, for `SCRIPT KILL`, `FUNCTION KILL` and `FUNCTION
//! STATS`. A script has no effect before it ends, so it can be killed even after it has written.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use consort_base::sync::Mutex;
use consort_data::script::RunningScript;
use serde::{Deserialize, Serialize};

pub const NOT_BUSY: &str = "NOTBUSY No scripts in execution right now.";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScriptKind {
    Eval,
    Function,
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
    /// The kill flags of scripts that mostly wait for other groups.
    waiting: Mutex<Vec<(ScriptKind, Weak<AtomicBool>)>>,
    is_stopping: AtomicBool,
}

impl LongScripts {
    /// Records a worker's script and returns whether it has been killed.
    pub fn update(&self, worker: usize, script: &RunningScript<'_>) -> bool {
        let mut scripts = self.by_worker.lock();
        let known = scripts.entry(worker).or_insert_with(|| LongScript {
            kind: ScriptKind::of(script),
            function_call: script.function_call.map(<[Bytes]>::to_vec),
            elapsed: script.elapsed,
            is_killed: self.take_pending_kills(ScriptKind::of(script)),
        });
        known.elapsed = script.elapsed;
        known.is_killed || self.is_stopping.load(Ordering::Relaxed)
    }

    /// Until it is dropped, the result kills the next script that becomes long. That script could otherwise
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
        waiting.retain(|(_, other)| other.strong_count() > 0);
        waiting.push((kind, Arc::downgrade(&flag)));
        flag
    }

    pub fn remove(&self, worker: usize) {
        self.by_worker.lock().remove(&worker);
    }

    /// Kills this node's long scripts of one kind, or returns the error for the client.
    pub fn kill(&self, kind: ScriptKind) -> Result<(), &'static str> {
        let mut scripts = self.by_worker.lock();
        let mut result = Err(scripts.values().next().map_or(NOT_BUSY, |other| other.kind.busy_error()));
        for script in scripts.values_mut().filter(|script| script.kind == kind) {
            (script.is_killed, result) = (true, Ok(()));
        }
        for flag in self.waiting.lock().iter().filter_map(|(of, flag)| flag.upgrade().filter(|_| *of == kind))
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
