//! Who holds which key and how the copies agree. Pure: everything here is a state machine that does no I/O, reads no
//! clock and draws no randomness. Inputs come in through [`Shard::step`], outputs go out ([`contract`]); the same code runs
//! under the server's driver and under the simulator.
//!
//! Where to read next: `contract` (what goes in and out), `shard` (one worker's partitions), `placement` (which partition
//! holds a slot, which nodes hold a partition), `catalogue` (who decides that), `ordered::raft` (consensus).

pub mod causal;
pub mod client;
pub mod model;

pub mod catalogue;
pub mod contract;
pub mod merged;
pub mod ordered;
pub mod shard;

pub use consort_core::{NodeId, Now, PartitionId, Time};
pub use contract::event::Event;
pub use contract::{Input, Output};
pub use model::placement::Placement;
pub use model::request::{Reply, Request};
pub use model::version::Version;
pub use ordered::FIRST_OF_CHILD;
pub use shard::Shard;
