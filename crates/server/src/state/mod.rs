//! State that a node's threads share. [`Shared`] is the root; nothing here opens a socket or starts a task.

pub mod acl;
pub mod availability;
pub mod client_memory;
pub mod clients;
pub mod cluster_view;
mod context;
pub mod copies;
pub mod defrag;
pub mod diagnostics;
pub mod fitness;
pub mod functions;
pub mod history;
pub mod imports;
pub mod lag_history;
pub mod link_faults;
pub mod links;
pub mod long_scripts;
pub mod memory;
pub mod monitor;
pub mod names;
pub mod pause;
pub mod prefixes;
pub mod replication_lag;
pub mod rewrite;
pub mod runs;
pub mod saves;
pub mod scripts;
pub mod security;
pub mod sentinel;
pub mod session;
mod shared;
pub mod tracking;
pub mod traffic;

pub use context::{ClusterReplies, Context};
pub use shared::{Fatal, Shared, or_fail};
