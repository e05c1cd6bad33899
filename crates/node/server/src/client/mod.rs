//! Client connections.

pub mod connection;
mod departure;
pub mod host;
mod input;
pub mod sentinel_port;
mod stall;
