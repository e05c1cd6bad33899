//! State that a node's threads share. [`Shared`] is the root; nothing here opens a socket or starts a task.
#![allow(clippy::disallowed_methods)]

pub mod acl;
pub mod audit;
pub mod availability;
pub mod client_memory;
pub mod client_query;
pub mod clients;
pub mod cluster_events;
pub mod cluster_view;
mod context;
pub mod copies;
pub mod defrag;
pub mod diagnostics;
pub mod functions;
pub mod health;
pub mod history;
pub mod imports;
pub mod lag_history;
pub mod largest_prefixes;
pub mod link_faults;
pub mod links;
pub mod load;
pub mod logins;
pub mod long_scripts;
pub mod memory;
pub mod monitor;
pub mod names;
pub mod pause;
pub mod prefixes;
pub mod replication_lag;
pub mod rewrite;
pub mod run_id;
pub mod runs;
pub mod saves;
pub mod scripts;
pub mod security;
pub mod sentinel;
pub mod session;
mod shared;
pub mod status;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod tracking;
pub mod traffic;

pub use context::{ClusterReplies, Context};
pub use shared::{Fatal, Shared, or_fail};

#[cfg(test)]
#[global_allocator]
static ALLOCATOR: consort_process::allocator::CountingAllocator =
    consort_process::allocator::CountingAllocator(&std::alloc::System);
