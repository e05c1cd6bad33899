//! A deterministic simulator that runs a whole cluster in one thread. Production shards, log, recovery and
//! codecs run over a simulated network, disks and clocks. Clients record the replies that they get, and
//! oracles check global state that no single node can see.
//!
//! A run has two phases: first faults are injected and safety must hold; then everything is healed and the
//! cluster must make progress. The seed alone determines a run, and a failing seed prints a trace of its
//! events.
//!
//! Start with `world` (the event loop), `node` (one process and its disk), `scenario` (the fault schedule),
//! `oracle` and `checks` (the checkers), and `counters` (coverage).

pub mod bug;
mod checks;
mod client;
mod clock;
mod counters;
pub mod large;
mod network;
mod node;
mod oracle;
mod program;
mod queue;
mod random;
mod run;
mod scenario;
mod shrink;
mod story;
mod task;
mod world;

pub use client::workload::Workload;
#[cfg(feature = "planted-bugs")]
pub use consort_causal::Bug as MergedBug;
pub use counters::Counters;
pub use network::Profile;
pub use node::front::{Effects, Frontend};
pub use oracle::Violation;
pub use program::Program;
pub use run::{Outcome, run};
pub use scenario::{Fault, Focus, LastingFault, Outage, ParseError, PlannedFault, RaftSettings, Scenario};
pub use shrink::{ShrinkBudget, shrink};
