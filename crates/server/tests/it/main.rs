//! Whole nodes as child processes on loopback, and clients that talk to them.
//!
//! A node is this same test program, started again to run [`node_process`] alone: so nodes can be killed as hard as real
//! ones. No test asserts how long something takes; they wait until it is so, up to a generous limit.
#![allow(clippy::disallowed_methods, missing_docs)]

mod acl;
mod basics;
mod broadcast;
mod clocks;
mod collections;
mod consistency;
mod damage;
mod export;
mod faults;
mod fd_limit;
mod import;
mod leaderless;
mod limits;
mod membership;
mod multi_primary;
mod notifications;
mod order;
mod partial;
mod passwords;
mod patterns;
mod prefixes;
mod primary;
mod pubsub;
mod random;
mod read_replicas;
mod rebuild;
mod refusals;
mod scripts;
mod splits;
mod start;
mod status;
mod streams;
mod support;
mod tracking;
mod transactions;
mod upgrade;

/// The life of a node, in a process of its own ([`support::Node`]).
#[test]
#[ignore = "runs in child processes only"]
fn node_process() {
    support::process::run();
}
