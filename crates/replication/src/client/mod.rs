//! Pure client-side logic that the server and the simulator share.

pub mod export;
pub mod session;
pub mod short_path;
