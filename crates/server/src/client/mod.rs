//! Client connections.

pub mod connection;
mod host;
pub mod sentinel_port;
