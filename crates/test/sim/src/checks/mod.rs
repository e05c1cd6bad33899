//! Records the operations that clients observed and checks them for linearizability.
//!
//! There are four kinds of keys, each with its own checker: `register` (unique values, conditional writes,
//! expiry), `counter` (increments by one), `list` (appends of unique elements, which also expose duplicated
//! and lost writes) and `queue` (elements that are removed again). All times are virtual, so real-time order
//! is exact. An operation with an unknown outcome has no end: it may take effect at any later time, or never.
//! A refused operation must never be visible.

pub mod counter;
pub mod list;
pub mod queue;
pub mod register;
pub mod session;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::clock::TrueTime;
use crate::counters::Counters;
use crate::oracle::Violation;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interval {
    pub invoked: TrueTime,
    /// When the client got the reply, or [`TrueTime::MAX`] if the outcome is unknown.
    pub returned: TrueTime,
}

impl Interval {
    pub fn new(invoked: TrueTime, returned: TrueTime) -> Interval {
        Interval { invoked, returned }
    }

    /// The interval of an operation with an unknown outcome.
    pub fn open(invoked: TrueTime) -> Interval {
        Interval { invoked, returned: TrueTime::MAX }
    }

    /// Whether the outcome is known.
    pub fn is_closed(&self) -> bool {
        self.returned != TrueTime::MAX
    }
}

#[derive(Debug, Default)]
pub struct History {
    pub registers: BTreeMap<String, Vec<register::Observed>>,
    pub counters: BTreeMap<String, counter::History>,
    pub lists: BTreeMap<String, list::History>,
    pub queues: BTreeMap<String, queue::History>,
    /// Counters read by sessions at any consistency level.
    pub sessions: BTreeMap<String, session::History>,
    /// By key, a description of a write whose reply changed when it was repeated with its token.
    pub idempotence_violations: BTreeMap<String, String>,
    /// The unique values of refused writes.
    pub refused: BTreeSet<Bytes>,
}

impl History {
    /// For keys that lost writes, as their keyspace permits.
    pub fn forget(&mut self, keys: &BTreeSet<String>) {
        self.registers.retain(|name, _| {
            let hash = name.split_once(crate::client::field::SEPARATOR).map(|(hash, _)| hash);
            !keys.contains(name) && !hash.is_some_and(|hash| keys.contains(hash))
        });
        self.counters.retain(|key, _| !keys.contains(key));
        self.lists.retain(|key, _| !keys.contains(key));
        self.queues.retain(|key, _| !keys.contains(key));
        self.sessions.retain(|key, _| !keys.contains(key));
        self.idempotence_violations.retain(|key, _| !keys.contains(key));
    }

    pub fn check(&self, counters: &mut Counters) -> Result<(), Violation> {
        if let Some(text) = self.idempotence_violations.values().next() {
            return Err(Violation::new("idempotence", text.clone()));
        }
        self.check_sessions()?;
        for (key, history) in &self.counters {
            counter::check(history).map_err(|text| Violation::new("counter", format!("{key}: {text}")))?;
        }
        for (key, history) in &self.lists {
            list::check(history).map_err(|text| Violation::new("list", format!("{key}: {text}")))?;
        }
        for (key, history) in &self.queues {
            queue::check(history).map_err(|text| Violation::new("queue", format!("{key}: {text}")))?;
        }
        for (key, history) in &self.registers {
            match register::check(key, history) {
                Ok(true) => counters.add("check.linearizable_keys"),
                Ok(false) => counters.add("check.undecided_keys"),
                Err(text) => return Err(Violation::new("register", text)),
            }
        }
        Ok(())
    }

    pub fn check_sessions(&self) -> Result<(), Violation> {
        for (key, history) in &self.sessions {
            session::check(history).map_err(|text| Violation::new("sessions", format!("{key}: {text}")))?;
        }
        Ok(())
    }

    /// Registers, counters, lists and queues.
    pub fn keys(&self) -> [Vec<String>; 4] {
        [
            self.registers.keys().cloned().collect(),
            self.counters.keys().cloned().collect(),
            self.lists.keys().cloned().collect(),
            self.queues.keys().cloned().collect(),
        ]
    }
}

/// Each observation is an interval, a value and whether it was written. An operation that began after another
/// ended must show at least the same value, and a greater one if it is a write.
fn check_monotonic(observations: &[(Interval, u64, bool)]) -> Result<(), String> {
    let mut ends: Vec<(TrueTime, u64)> =
        observations.iter().map(|(interval, value, _)| (interval.returned, *value)).collect();
    ends.sort_unstable();
    let mut starts: Vec<&(Interval, u64, bool)> = observations.iter().collect();
    starts.sort_unstable_by_key(|(interval, value, _)| (interval.invoked, *value));
    let mut ends = ends.into_iter().peekable();
    let mut highest = None;
    for (interval, value, is_write) in starts {
        while let Some((_, ended)) = ends.next_if(|(at, _)| *at < interval.invoked) {
            highest = highest.max(Some(ended));
        }
        if let Some(highest) = highest
            && (*value < highest || (*is_write && *value == highest))
        {
            let action = if *is_write { "a write produced" } else { "a read saw" };
            return Err(format!(
                "{action} {value} at {}..{} ns, after {highest} had been seen",
                interval.invoked, interval.returned
            ));
        }
    }
    Ok(())
}
