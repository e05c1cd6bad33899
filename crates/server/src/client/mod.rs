//! Client connections.

pub mod blocking;
pub mod connection;
pub mod dispatch;
pub mod sentinel_port;
pub mod transaction;
