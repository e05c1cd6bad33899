//! Key placement and replication. Everything here is a pure state machine that does no I/O, reads no clock
//! and draws no randomness. Inputs enter through [`Shard::step`] and outputs leave as described in
//! [`contract`], so the same code runs in the server's workers and in the simulator.
//!
//! Start reading at `contract` (inputs and outputs), `shard` (one worker's partitions), `model::placement`
//! (slots to partitions, partitions to nodes) and `catalogue` (cluster metadata and its controller).
//! Consensus is in the `consort-raft` crate.

pub mod backup;
pub mod bug;
pub mod causal;
pub mod model;

pub mod catalogue;
pub mod contract;
pub mod export;
pub mod feed_relay;
pub mod health;
pub mod merged;
pub mod mover;
pub mod ordered;
pub mod recovery;
pub mod shard;

pub use contract::event::Event;
pub use contract::{Input, Output};
pub use model::placement::Placement;
pub use model::request::{Reply, Request};
pub use model::split::CHILD_FIRST_INDEX;
pub use model::version::Version;
pub use shard::Shard;
