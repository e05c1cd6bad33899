//! The `leaderless` strategy: quorums and hinted handoff on top of the merged replica.

mod changed_keys;
pub mod hints;
pub mod quorum;
pub mod sloppy;

pub(crate) use quorum::conditional_refusal;
pub use quorum::is_conditional_write;
