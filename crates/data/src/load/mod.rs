//! Loading the keys of a backup.

mod value;

pub use value::Packed;
