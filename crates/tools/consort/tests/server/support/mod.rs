//! Clusters of child processes, and a real Redis to compare them with.

pub mod admin;
pub mod redis;
mod versions;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use consort_testing::client::{self, request, request_of};
pub use consort_testing::{Client, Cluster, LIMIT, Node, eventually};
pub use versions::{format_at_version, format_founder, start_unfinalized};

/// Tests that saturate a processor run one at a time, because a starved leader is replaced.
pub fn reserve_processor() -> MutexGuard<'static, ()> {
    static PROCESSOR: Mutex<()> = Mutex::new(());
    PROCESSOR.lock().unwrap_or_else(PoisonError::into_inner)
}
