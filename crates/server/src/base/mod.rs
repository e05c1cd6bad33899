//! Clocks, randomness, counters and other utilities that depend on nothing else in the server.

pub mod clock;
pub mod fd_limit;
pub(crate) mod planted;
pub(crate) mod preauth;
pub(crate) mod random;
pub(crate) mod slab;
pub(crate) mod small_file;
pub mod stats;
pub mod stderr;
