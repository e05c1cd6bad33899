//! Types that the other Consort crates share: ids, time, seeded randomness, histograms and log records.

pub mod coverage;
mod entry;
mod enum_with_all;
pub mod histogram;
mod ids;
mod malformed;
mod packed;
mod planted;
mod random;
mod record;
mod recovered;
mod role;
mod time;
pub mod timing;

pub use entry::{Entry, EntryKind, PersistToken};
pub use ids::{CATALOGUE, NodeId, PartitionId};
pub use malformed::Malformed;
pub use packed::{Packed, Packer, Payloads, Run};
pub use planted::BugId;
pub use random::Random;
pub use record::{Batch, Lost, RELAXED_SYNC, SnapshotProgress, SnapshotWrite, Urgency, Watch, Write};
pub use recovered::{Recovered, SnapshotState};
pub use role::Role;
pub use time::{CommandClock, NORMAL_SKEW_MS, Now, Time};

/// The allocation size that tables and log replay share, so that one reuses the memory that the other frees.
pub const CHUNK_BYTES: usize = 4096;
