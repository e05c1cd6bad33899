//! Client connections.

pub mod blocking;
pub mod connection;
pub mod dispatch;
pub mod transaction;
