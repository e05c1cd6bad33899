//! What operators and tools ask of a node: the commands that touch no key, the HTTP routes and the metrics.
//!
//! All of it reads the node's shared state. Work that needs a worker goes back to the server as a
//! [`command::Action`].
#![allow(clippy::disallowed_methods)]

pub mod command;
pub mod http;
mod metrics;
pub mod operation;
pub mod peer_request;
pub mod session_token;

#[cfg(test)]
#[global_allocator]
static ALLOCATOR: consort_process::allocator::CountingAllocator =
    consort_process::allocator::CountingAllocator(&std::alloc::System);
