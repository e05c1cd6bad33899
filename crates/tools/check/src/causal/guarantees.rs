//! The four session guarantees (Terry et al.: Session guarantees for weakly consistent replicated data,
//! PDIS 1994).
//!
//! Each is checked independently: a read must not return a value older than one that the guarantee
//! requires it to observe. A write is older than another if it causally precedes it, and the initial
//! value is older than every write. Either of two concurrent writes may win, so neither choice is a
//! violation.

use std::fmt;

use super::order::{Order, OrderError};
use super::patterns::format_operations;
use crate::finding::Finding;
use crate::map::Map;
use crate::values::{Registers, Source, Values};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guarantee {
    /// A session's reads return nothing older than its own writes.
    ReadYourWrites,
    /// A session's reads return nothing older than its earlier reads.
    MonotonicReads,
    /// Any session that observes a write also observes its writer's earlier writes.
    MonotonicWrites,
    /// Any session that observes a write also observes what its writer had read before.
    WritesFollowReads,
}

impl Guarantee {
    pub const ALL: [Guarantee; 4] = [
        Guarantee::ReadYourWrites,
        Guarantee::MonotonicReads,
        Guarantee::MonotonicWrites,
        Guarantee::WritesFollowReads,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Guarantee::ReadYourWrites => "read your writes",
            Guarantee::MonotonicReads => "monotonic reads",
            Guarantee::MonotonicWrites => "monotonic writes",
            Guarantee::WritesFollowReads => "writes follow reads",
        }
    }
}

impl fmt::Display for Guarantee {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

pub fn session(history: &Registers, guarantee: Guarantee) -> Finding {
    let order = match Values::new(history).map_err(OrderError::InvalidHistory).and_then(Order::new) {
        Ok(order) => order,
        Err(OrderError::Cycle(_)) => {
            return Finding::Unknown("causality is cyclic: see the causal consistency check".to_owned());
        }
        Err(error) => return error.finding(history),
    };
    (0..order.sessions.len())
        .find_map(|session| SessionChecker::new(&order, session, guarantee).violation())
        .unwrap_or(Finding::Valid)
}

/// The writes to one key that a session must observe, and their causal past.
#[derive(Clone, Default)]
struct RequiredWrites {
    /// In the order in which they became required.
    writes: Vec<usize>,
    /// For each session, the number of its operations that precede one of `writes`.
    older: Vec<u32>,
}

impl RequiredWrites {
    fn add(&mut self, order: &Order<'_>, write: usize) {
        let clock = order.clock(write);
        self.older.resize(clock.len(), 0);
        let (own_session, _) = order.position(write);
        for (session, (mine, theirs)) in self.older.iter_mut().zip(clock).enumerate() {
            // A write is not older than itself.
            *mine = (*mine).max(theirs - u32::from(session == own_session as usize));
        }
        self.writes.push(write);
    }

    /// Returns the first required write that is newer than `source`.
    fn violated_by(&self, order: &Order<'_>, source: Source) -> Option<usize> {
        match source {
            Source::Initial => self.writes.first().copied(),
            Source::ThinAir => None,
            Source::Write(write) => {
                let (session, position) = order.position(write);
                let known = *self.older.get(session as usize)?;
                (known >= position)
                    .then(|| self.writes.iter().copied().find(|&newer| order.precedes(write, newer)))?
            }
        }
    }
}

struct SessionChecker<'w, 'a> {
    order: &'w Order<'a>,
    session: usize,
    guarantee: Guarantee,
    /// By key.
    required: Map<u32, RequiredWrites>,
    /// For each other session, the position up to which its operations have been required.
    followed: Map<u32, u32>,
}

impl<'w, 'a> SessionChecker<'w, 'a> {
    fn new(order: &'w Order<'a>, session: usize, guarantee: Guarantee) -> Self {
        SessionChecker { order, session, guarantee, required: Map::default(), followed: Map::default() }
    }

    fn violation(mut self) -> Option<Finding> {
        for &index in &self.order.sessions[self.session] {
            let key = self.order.values.keys[index];
            let Some(source) = self.order.values.source(index) else {
                if self.guarantee == Guarantee::ReadYourWrites {
                    self.require(key, index);
                }
                continue;
            };
            if let Some(newer) =
                self.required.get(&key).and_then(|known| known.violated_by(self.order, source))
            {
                return Some(self.counterexample(source, newer, index));
            }
            if let Source::Write(write) = source {
                self.on_read(key, write);
            }
        }
        None
    }

    fn require(&mut self, key: u32, write: usize) {
        self.required.entry(key).or_default().add(self.order, write);
    }

    fn on_read(&mut self, key: u32, write: usize) {
        match self.guarantee {
            Guarantee::ReadYourWrites => {}
            Guarantee::MonotonicReads => self.require(key, write),
            Guarantee::MonotonicWrites | Guarantee::WritesFollowReads => self.follow(write),
        }
    }

    /// Requires the operations that preceded `write` in its session.
    fn follow(&mut self, write: usize) {
        let (mut session, mut position) = self.order.position(write);
        if position == 1 {
            // A write with unknown outcome has its own session, which follows its process's operations.
            let Some(last) = self.order.last_before(write) else { return };
            (session, position) = self.order.position(last);
            position += 1;
        }
        if session as usize == self.session {
            return;
        }
        let from = self.followed.insert(session, position).unwrap_or(1);
        if from >= position {
            self.followed.insert(session, from);
            return;
        }
        let earlier = &self.order.sessions[session as usize][from as usize - 1..position as usize - 1];
        for &index in earlier {
            let key = self.order.values.keys[index];
            match (self.guarantee, self.order.values.source(index)) {
                (Guarantee::MonotonicWrites, None) => self.require(key, index),
                (Guarantee::WritesFollowReads, Some(Source::Write(read))) => self.require(key, read),
                _ => {}
            }
        }
    }

    fn counterexample(&self, source: Source, newer: usize, read: usize) -> Finding {
        let mut operations = match source {
            Source::Write(older) => vec![older],
            Source::Initial | Source::ThinAir => Vec::new(),
        };
        operations.extend([newer, read]);
        operations.sort_by_key(|&index| self.order.values.operations[index].invoked_at);
        let text = format!(
            "the last read returned an older value than the session must observe:\n{}",
            format_operations(&self.order.values, &operations)
        );
        Finding::invalid(self.guarantee.name(), operations, text)
    }
}
