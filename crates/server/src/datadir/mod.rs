//! The node's data folder: its identity and the small files beside the logs.

pub(crate) mod catalogue_checkpoint;
pub(crate) mod format;
pub mod identity;
pub(crate) mod rebuild;
pub mod roster;
pub(crate) mod shard_marker;
pub(crate) mod unclean_shutdown;
