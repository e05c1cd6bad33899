//! The `leaderless` strategy: quorums and hinted handoff on top of the merged replica.

pub mod hints;
pub(crate) mod quorum;
pub(crate) mod sloppy;
