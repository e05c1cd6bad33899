//! The plain data that every layer uses: placement, policies, consistency levels and requests.

pub mod checkpoint;
pub mod cluster_clock;
pub mod consistency;
pub mod cross_group;
pub mod cross_slot;
pub mod export;
pub mod feed;
pub mod fitness;
pub mod former_copies;
pub mod keyspace_move;
pub mod memory;
pub mod memory_limit;
pub mod outcomes;
pub mod payload;
pub mod placement;
pub mod policy;
pub mod refusal;
pub mod regions;
pub mod replica_set;
pub mod request;
pub mod route;
pub mod runs;
pub mod shard_layout;
pub mod split;
pub mod tap;
pub mod version;
