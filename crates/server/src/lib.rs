//! The server: the only crate with sockets and a wall clock.
//!
//! [`run`] runs a whole node, from opening its data folder to its last reply. Each folder is a layer and
//! imports only those listed before it:
//!
//! | folder | contents |
//! |---|---|
//! | `base` | clocks, randomness, counters |
//! | `config` | startup configuration and runtime settings |
//! | `datadir` | the data folder's identity and small files |
//! | `state` | `Shared`, the state of all threads, and its `Context` for commands |
//! | `peer` | links to other nodes, which deliver to a `Sink` |
//! | `worker` | one shard on one thread, its log writer and the sending of replies |
//! | `ops` | operations that span several requests or nodes |
//! | `command` | commands that touch no key |
//! | `client` | client connections, and the host of their `consort-session` dispatch |
//! | `node` | startup, shutdown, listeners and background tasks |
#![allow(clippy::disallowed_methods)]

mod base;
mod client;
mod command;
pub mod config;
mod datadir;
mod node;
mod ops;
mod peer;
mod state;
#[cfg(test)]
mod testing;
mod worker;

pub use base::aliases::standard_name;
pub use base::allocator::{CountingAllocator, set_page_release};
pub use base::fd_limit::cap_max_clients;
pub use base::log;
pub use consort_storage::FolderLock;
pub use datadir::identity::StartMode;
pub use node::{Failure, Node, run};
pub use peer::frame::HEADER_BYTES as PEER_HEADER_BYTES;
pub use peer::handshake::dialer_name;
pub use state::audit::audit_kinds;
pub use state::saves::BackupWriter;
