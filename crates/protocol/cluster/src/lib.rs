//! What all strategies and nodes agree on: placement, requests, the catalogue and the messages between peers.
//! Nothing here does I/O, reads a clock or draws randomness.
//!
//! Start reading at `contract` (a shard's inputs and outputs), `model::placement` (slots to partitions,
//! partitions to nodes) and `catalogue` (cluster metadata and its controller).

pub mod backup;
pub mod bug;
pub mod catalogue;
pub mod contract;
pub mod export;
pub mod feed_relay;
pub mod health;
pub mod model;
pub mod mover;
pub mod recovery;

pub use contract::event::Event;
pub use contract::{Input, Output};
pub use model::placement::Placement;
pub use model::request::{Reply, Request};
pub use model::split::CHILD_FIRST_INDEX;
pub use model::version::Version;
