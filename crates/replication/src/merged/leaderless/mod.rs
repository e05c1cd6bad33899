//! The `leaderless` strategy: quorums and hinted handoff on top of the merged replica.

mod changed_keys;
pub mod hints;
pub(crate) mod quorum;
pub(crate) mod sloppy;

pub use quorum::is_conditional_write;
