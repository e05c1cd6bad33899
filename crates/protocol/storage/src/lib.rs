//! The write-ahead log, snapshot files and recovery, built on a small [`Disk`] trait. There is a [real
//! implementation](RealDisk) and an [in-memory one](memory) into which tests and the simulator inject crashes
//! and faults.
//!
//! Guarantees:
//! - Synced data is recovered, or its corruption is reported with file and offset.
//! - Of unsynced data, a possibly empty prefix is recovered.
//! - A failed write or sync is fatal to the process. A full disk is not: it changes nothing.
//! - There is no clock or randomness, so the same calls on the same disk write the same bytes.
//!
//! Start with `journal` (the interface for workers), then `log` and `snapshot` (the two file types and their
//! guarantees), `scrub`, `disk` and `memory`.

#[cfg(target_os = "linux")]
mod direct;
mod disk;
mod error;
pub mod fault;
mod handle;
pub mod journal;
pub mod log;
mod lost;
pub mod memory;
#[cfg(not(target_os = "linux"))]
mod no_direct;
mod real;
pub mod scrub;
pub mod snapshot;
pub mod transfer;
mod verify;

#[cfg(target_os = "linux")]
pub use direct::DirectWriter;
pub use disk::{Disk, File};
pub use error::{AppendError, Damage, DamageEvent, Failure, OpenError, ReadError};
pub use journal::Journal;
pub use log::{Log, PreparedWrite, Record};
pub use memory::MemoryDisk;
#[cfg(not(target_os = "linux"))]
pub use no_direct::DirectWriter;
pub use real::{FolderLock, RealDisk, RealFile, probe, read_uncached};
pub use snapshot::{SnapshotError, Snapshots};
