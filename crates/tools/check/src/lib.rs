//! Consistency checkers for recorded histories.
//!
//! A [`History`] is what clients observed: when each operation was invoked, and whether it ended as done,
//! refused or unknown. A checker reads a history and returns a verdict with a reason. To keep verdicts
//! independent, this crate does not depend on the system under test. It does no I/O: the simulator and the
//! binary pass in their recordings.
//!
//! * [`linearizable`](mod@linearizable): linearizability per key, for the register, string and counter
//!   [`model`]s.
//! * [`serial`]: strict serializability, and the order of pipelines.
//! * [`rollback`]: the same for a key that may be rolled back.
//! * [`causal`](mod@causal): causal consistency and the four session guarantees.
//! * [`freshness`]: staleness of reads, regular registers and bounded staleness.
//! * [`counters`]: grow-only and bounded counters.
//! * [`expiry`]: keys with a time to live.
//! * [`durable`]: every acknowledged write is in the final state or listed as lost, and no refused write is.
//! * [`queue`]: a reliable queue delivers each job once and in order, and loses none.
//! * [`fenced`](mod@fenced): a deposed primary stops before its successor acknowledges a write.
//! * [`convergent`](mod@convergent): replicas have the same state once writes have stopped.
//! * [`picture`]: draws a counterexample as a timeline.
//! * [`format`](mod@format): history formats: our JSON lines, Jepsen's etcd logs and Porcupine's key-value
//!   logs.

mod anomaly;
pub mod causal;
pub mod convergent;
pub mod counters;
pub mod durable;
pub mod expiry;
pub mod feed;
pub mod fenced;
mod finding;
pub mod format;
pub mod freshness;
mod history;
pub mod linearizable;
mod map;
pub mod model;
pub mod picture;
pub mod queue;
pub mod rollback;
pub mod serial;
mod text;
mod values;

pub use anomaly::Anomaly;
pub use finding::{Counterexample, Finding};
pub use history::{History, Operation, OperationId, Outcome};
pub use linearizable::{Budget, Failure, Verdict, check};
pub use model::Model;
pub use text::Text;
pub use values::{InvalidHistory, Registers};
