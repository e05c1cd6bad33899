//! The `leaderless` strategy: quorums and hinted handoff on top of the merged replica.

mod changed_keys;
pub mod hints;
pub mod quorum;
pub mod sloppy;
