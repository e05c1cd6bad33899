//! Client connections.

pub(crate) mod blocking;
pub(crate) mod connection;
pub(crate) mod dispatch;
pub(crate) mod transaction;
