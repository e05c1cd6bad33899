//! Sets up the secured cluster of `docs/how-to/deploy.md`, and follows the other how-to pages on it in
//! sequence. The commands come from the pages; the test adds only data, faults and checks.
// Other systems have no loopback addresses but 127.0.0.1.
#![cfg(target_os = "linux")]
#![allow(clippy::disallowed_methods)]

mod operations;
pub mod pages;
mod workstation;
