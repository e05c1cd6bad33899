//! Client connections.

pub mod connection;
mod host;
mod input;
pub mod sentinel_port;
mod stall;
