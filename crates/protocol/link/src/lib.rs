//! The decisions of a link between two nodes: what is sent when and on which lane ([`sender`]), and when and
//! on which [`route`] it connects. The server runs them on sockets, and the simulator on its network.

mod bug;
mod meter;
pub mod round_trip;
pub mod route;
pub mod sender;
pub mod stream;
mod window;

pub use bug::Bug;
