//! Works out which writes a keyspace was permitted to lose, and which keys and sessions that affects.

use std::collections::{BTreeMap, BTreeSet};

use consort_check::rollback::Rollback;
use consort_check::{History, Operation, Outcome, Registers};

use super::Evidence;
use crate::keyspaces::{Keyspace, Loss, LostWrite};
use crate::workload::{Histories, split_hash_tag};

/// Microseconds after which a write with relaxed durability must be on disk: one second, plus the time it
/// takes to cut the power of all machines.
const RELAXED_SYNC_US: u64 = 2_000_000;
/// Allows for replicas that agreed by chance while each lacked a write of the other.
const REPLICATED_MARGIN_US: u64 = 500_000;

/// The loss of one node's disk.
#[derive(Clone, Copy, Debug)]
struct Wipe {
    /// Writes acknowledged earlier were on other nodes too.
    since: u64,
    /// The node was killed between these two times.
    killed: (u64, u64),
    rebuilt_at: u64,
}

#[derive(Default)]
pub struct Exemption {
    /// Keys that may have lost writes. The checks that assume no loss leave them out.
    keys: BTreeSet<String>,
    /// Those that may have lost writes in a power cut.
    unsynced: BTreeSet<String>,
    /// Those that may have lost writes with a disk.
    wiped: BTreeMap<String, Vec<Wipe>>,
    /// For each key, how many lost writes are listed in each term.
    listed: BTreeMap<String, BTreeMap<String, u32>>,
    wipes: Vec<Wipe>,
    /// Time windows in which acknowledged writes may have been lost with a disk.
    windows: Vec<(u64, u64)>,
    /// Whether a wipe ends the sessions, instead of exempting their keys.
    restarts_sessions: bool,
    /// Which keys may have operations that are not checked. Each phrase continues "keys".
    pub reasons: Vec<String>,
}

impl Exemption {
    pub(super) fn new(keyspace: &Keyspace, histories: &Histories, evidence: &Evidence<'_>) -> Exemption {
        let restarts_sessions = keyspace.is_merged && keyspace.freshness.is_none() && !keyspace.regular;
        let mut exemption = Exemption { restarts_sessions, ..Exemption::default() };
        let faults = |kinds: &'static [&str]| {
            evidence.fault_records.iter().filter(move |fault| kinds.contains(&&*fault.kind))
        };
        if keyspace.loss != Loss::None {
            exemption.add_listed(evidence.lost);
            for fault in faults(&["wipe", "wipe overlap"]) {
                let since = (fault.from.saturating_sub(keyspace.max_lag_ms * 1000))
                    .max(fault.wipe.replicated_at.unwrap_or(0).saturating_sub(REPLICATED_MARGIN_US));
                let killed = (fault.wipe.killed_at.unwrap_or(fault.from), fault.from);
                exemption.add_wipe(Wipe { since, killed, rebuilt_at: fault.to }, histories);
            }
        }
        let longest = exemption.windows.iter().map(|(from, to)| to - from).max();
        exemption.reasons.extend(longest.map(|length| {
            format!("in use during the {:.1} s before the test wiped a disk", length as f64 / 1e6)
        }));
        for fault in faults(&["power cut all"]).filter(|_| keyspace.relaxed) {
            let window = (fault.from.saturating_sub(RELAXED_SYNC_US), fault.from);
            exemption.windows.push(window);
            exemption.unsynced.extend(active_keys(histories, window, true));
        }
        if exemption.windows.len() > exemption.wipes.len() {
            let seconds = RELAXED_SYNC_US / 1_000_000;
            exemption.reasons.push(format!("in use during the {seconds} s before the test cut all power"));
        }
        let keys = exemption.listed.keys().chain(exemption.wiped.keys()).chain(&exemption.unsynced);
        exemption.keys = keys.cloned().collect();
        exemption
    }

    fn add_listed(&mut self, lost: &[LostWrite]) {
        for write in lost {
            let terms = self.listed.entry(history_key(&write.key)).or_default();
            *terms.entry(write.group_term.clone()).or_default() += 1;
        }
        if !lost.is_empty() {
            self.reasons.push("with a write that a failover rolled back and KEYSPACE LOST lists".into());
        }
    }

    fn add_wipe(&mut self, wipe: Wipe, histories: &Histories) {
        let window = (wipe.since, wipe.killed.1);
        for key in active_keys(histories, window, !self.restarts_sessions) {
            self.wiped.entry(key).or_default().push(wipe);
        }
        self.wipes.push(wipe);
        self.windows.push(window);
    }

    pub fn may_be_lost_with_disk(&self, at: u64) -> bool {
        self.windows.iter().any(|(from, to)| (*from..=*to).contains(&at))
    }

    pub(super) fn listed_writes(&self, key: &str) -> u32 {
        self.listed.get(key).map_or(0, |terms| terms.values().sum())
    }

    /// The rollbacks that a key of an ordered keyspace may have had. Empty if there are none, or if their
    /// extent is unknown. One listed write stands for up to `per_write` operations.
    pub(super) fn rollbacks(&self, key: &str, per_write: u32) -> Vec<Rollback> {
        if self.unsynced.contains(key) {
            return Vec::new();
        }
        let wipes = self.wiped.get(key).into_iter().flatten();
        let wipes = wipes.map(|wipe| Rollback::During {
            since: wipe.since,
            from: wipe.killed.0,
            to: wipe.rebuilt_at,
        });
        // The next failover may undo further writes of a term.
        let (writes, terms) = (self.listed_writes(key), self.listed.get(key).map_or(0, BTreeMap::len));
        let failovers = (terms + 1).min(writes as usize);
        wipes.chain(std::iter::repeat_n(Rollback::Writes(writes * per_write), failovers)).collect()
    }

    /// Returns the history without the keys that may have lost writes, and the number of operations removed.
    pub fn without<I: Clone, O: Clone>(&self, history: &History<I, O>) -> (History<I, O>, usize) {
        without_keys(history, &self.keys)
    }

    /// Gives the writes that may have been lost with a disk an unknown outcome, which suits writes that
    /// commute. Also returns the number of operations so changed or removed.
    pub(super) fn with_doubtful_writes<I: Clone, O: Clone>(
        &self,
        history: &History<I, O>,
        is_write: impl Fn(&I) -> bool,
    ) -> (History<I, O>, usize) {
        let (kept, mut exempt) = without_keys(history, &self.unsynced);
        let mut changed = History::new();
        for mut operation in kept.operations().iter().cloned() {
            if is_write(&operation.input)
                && matches!(operation.outcome, Outcome::Done { .. })
                && self.windows.iter().any(|window| overlaps(&operation, *window))
            {
                operation.outcome = Outcome::Unknown;
                exempt += 1;
            }
            changed.push(operation);
        }
        (changed, exempt)
    }

    /// Like [`without`](Self::without), for sessions. In a merged keyspace a write survives a wipe only with
    /// its causes, so every operation can be checked if sessions begin anew and owe nothing to lost writes.
    pub fn sessions(&self, history: &Registers) -> (Registers, usize) {
        let (kept, exempt) = self.without(history);
        if !self.restarts_sessions || self.wipes.is_empty() {
            return (kept, exempt);
        }
        let mut next = kept.operations().iter().map(|operation| operation.process).max().unwrap_or(0);
        // For each process, its current session and its previous operation.
        let mut sessions: BTreeMap<u64, (u64, &Operation<_, _>)> = BTreeMap::new();
        let mut restarted = History::new();
        for operation in kept.operations() {
            let process = match sessions.get(&operation.process) {
                None => operation.process,
                Some(&(session, previous)) => {
                    let span = (previous.invoked_at, ended_at(operation));
                    let crosses = |(from, to): (u64, u64)| span.0 <= to && from <= span.1;
                    // After a failure, the client may have reconnected to a node that is still empty.
                    let has_failed = !matches!(previous.outcome, Outcome::Done { .. });
                    let restarts = self.wipes.iter().any(|&Wipe { killed, rebuilt_at, .. }| {
                        crosses(killed)
                            || crosses((rebuilt_at, rebuilt_at))
                            || (has_failed && crosses((killed.0, rebuilt_at)))
                    });
                    next += u64::from(restarts);
                    if restarts { next } else { session }
                }
            };
            sessions.insert(operation.process, (process, operation));
            restarted.push(Operation { process, ..operation.clone() });
        }
        (restarted, exempt)
    }
}

fn without_keys<I: Clone, O: Clone>(
    history: &History<I, O>,
    keys: &BTreeSet<String>,
) -> (History<I, O>, usize) {
    let mut kept = History::new();
    for operation in history.operations().iter().filter(|operation| !keys.contains(&operation.key)) {
        kept.push(operation.clone());
    }
    let removed = history.operations().len() - kept.operations().len();
    (kept, removed)
}

pub(super) fn ended_at<I, O>(operation: &Operation<I, O>) -> u64 {
    match operation.outcome {
        Outcome::Done { at, .. } => at,
        Outcome::Refused | Outcome::Unknown => operation.invoked_at,
    }
}

fn overlaps<I, O>(operation: &Operation<I, O>, (from, to): (u64, u64)) -> bool {
    operation.invoked_at <= to && from <= ended_at(operation)
}

fn active_keys(histories: &Histories, window: (u64, u64), with_sessions: bool) -> BTreeSet<String> {
    fn keys<I, O>(history: &History<I, O>, window: (u64, u64)) -> impl Iterator<Item = String> {
        let active = history.operations().iter().filter(move |operation| overlaps(operation, window));
        active.map(|operation| operation.key.clone())
    }
    keys(&histories.registers, window)
        .chain(keys(&histories.sessions, window).filter(|_| with_sessions))
        .chain(keys(&histories.lists, window))
        .chain(keys(&histories.counters, window))
        .chain(keys(&histories.transactions, window))
        .chain(keys(&histories.expiring, window))
        .chain(keys(&histories.queues, window))
        .chain(keys(&histories.streams, window))
        .collect()
}

/// Maps a key with a hash tag to its history key: the prefix followed by the tag.
fn history_key(key: &str) -> String {
    match split_hash_tag(key) {
        Some((prefix, slot)) => format!("{prefix}{slot}"),
        None => key.to_owned(),
    }
}
