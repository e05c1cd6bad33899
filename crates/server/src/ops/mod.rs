//! Operations that span several requests or nodes.

pub(crate) mod export;
pub(crate) mod force_failover;
pub(crate) mod import;
pub mod lost_writes;
pub(crate) mod partial;
pub(crate) mod prefix_scan;
pub(crate) mod session_token;
pub(crate) mod upgrade;
