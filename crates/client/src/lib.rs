//! A small RESP client, the parsed node status and options, shared by the command line and `consort verify`.
#![allow(clippy::disallowed_methods)]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod connection;
mod password;
pub mod status;
pub mod target;
pub mod terminal;
pub mod topology;
pub mod url;
