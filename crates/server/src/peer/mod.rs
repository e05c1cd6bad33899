//! Links to other nodes.

pub(crate) mod handshake;
pub(crate) mod link;
