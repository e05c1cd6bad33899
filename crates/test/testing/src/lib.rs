//! Support for tests that use real ports, folders and processes.
//!
//! Most crates' tests wait for this one to compile, so of them it depends only on the protocol codec.
#![allow(clippy::disallowed_methods)]

mod allocator;
mod binary;
pub mod client;
mod cluster;
mod daemon;
mod folder;
pub mod http;
pub mod nodes;
mod ports;
mod process;
pub mod redis;
mod wait;

pub use allocator::{CountingAllocator, allocated_by, retained_by};
pub use binary::{binary, command};
pub use client::Client;
pub use cluster::{Cluster, FOUND, Node};
pub use daemon::{Daemon, log_tail};
pub use folder::Folder;
pub use ports::{ephemeral_ports, free_base_port, free_ports, is_free};
pub use process::{Process, signal, try_signal};
pub use wait::{LIMIT, Outcome, StopOnDrop, Wait, eventually};
