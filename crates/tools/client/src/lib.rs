//! A small RESP client, node status, options and node processes, shared by the command line and `verify`.
#![allow(clippy::disallowed_methods)]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod connection;
pub mod node_process;
mod password;
pub mod status;
pub mod target;
pub mod terminal;
pub mod topology;
pub mod url;
