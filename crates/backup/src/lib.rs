//! Backups: their format, the stores that hold them, and restoring them into a cluster.
#![allow(clippy::disallowed_methods)]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod cli;
pub mod progress;
pub mod restore;
pub mod store;
pub mod time;

/// For unique names, not for secrets.
fn random() -> u64 {
    std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), std::process::id())
}
