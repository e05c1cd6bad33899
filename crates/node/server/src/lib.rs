//! The server: sockets, threads and clocks.
//!
//! [`run`] runs a whole node, from opening its data folder to its last reply. Each folder is a layer and
//! imports only those listed before it:
//!
//! | folder | contents |
//! |---|---|
//! | `peer` | links to other nodes, which deliver to a `Sink` |
//! | `worker` | one shard on one thread, its log writer and the sending of replies |
//! | `ops` | operations that span several requests or nodes |
//! | `client` | client connections, and the host of their `consort-session` dispatch |
//! | `node` | startup, shutdown, listeners and background tasks |
#![allow(clippy::disallowed_methods)]

mod client;
mod node;
mod ops;
mod peer;
mod polled;
mod worker;

pub use consort_admin::command::REDIS_VERSION;
pub use consort_config as config;
pub use consort_datadir::identity::StartFlags;
pub use consort_datadir::redis_server::{DumpFile, RedisFolder, applied};
pub use consort_process::allocator::{CountingAllocator, defer_counts, set_page_release};
pub use consort_process::fd_limit::raise_limit as raise_fd_limit;
pub use consort_process::log;
pub use consort_state::cluster_view::events::CLUSTER_EVENT_KINDS;
pub use consort_state::diagnostics::audit::audit_kinds;
pub use consort_state::jobs::saves::{BackupWriter, DumpWriter};
pub use consort_storage::FolderLock;
pub use node::{Failure, Node, Setup, init, run};
pub use peer::frame::frame_bytes;
pub use peer::handshake::dialer_name;

#[cfg(test)]
#[global_allocator]
static ALLOCATOR: consort_process::allocator::CountingAllocator =
    consort_process::allocator::CountingAllocator(&std::alloc::System);
