//! Client connections.

pub mod connection;
mod departure;
mod host;
mod input;
pub mod sentinel_port;
mod stall;
