//! Oracles that check every step of every node, using what no node can see: true time and the state of all
//! nodes.
//!
//! Each is cheap and incremental. `leaders` checks for one leader per term; `logs` that applied entries agree
//! everywhere and that each leader has them; `leases` that leases never overlap in true time; `digests` that
//! equal indexes mean equal state; and `merged` checks merged replicas. `copies` tracks the entries lost with
//! crashed machines. Client observations are checked at the end ([`crate::checks`]).

mod carries;
pub mod copies;
pub mod digests;
pub mod leaders;
pub mod leases;
pub mod logs;
pub mod merged;
pub mod moving_counters;
pub mod separation;

use std::fmt;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub oracle: &'static str,
    pub text: String,
}

impl Violation {
    pub fn new(oracle: &'static str, text: impl Into<String>) -> Violation {
        Violation { oracle, text: text.into() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.oracle, self.text)
    }
}
