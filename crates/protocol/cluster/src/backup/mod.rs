//! Online backups: a stream of records that copies the cluster and then follows its changes
//! (`docs/design/backups.md`).
//!
//! The [`Coordinator`] reads every group through a [tap](crate::model::tap) and emits [`Record`]s in
//! [`Batch`]es. About once a second it adds a [`Cut`]. The records from the start of the stream up to any cut
//! are a whole backup, which [`Replay`] turns into [`Metadata`] and [`Item`]s.
//!
//! At a cut, the ordered groups and the catalogue are in a state that existed at one moment and includes
//! every write acknowledged before the cut began. Each merged group is in a causally closed state of one
//! replica.
//!
//! Read `record` (the stored format), `replay`, `coordinator` and `cut`, in this order.

mod batch;
mod checkpoint;
mod coordinator;
mod cut;
mod group;
mod record;
mod replay;
#[cfg(test)]
mod tests;

pub use consort_data::{Item, ItemValue};

pub use batch::{Batch, CutSummary, Progress};
pub use checkpoint::{CannotResume, Checkpoint};
pub use coordinator::{Coordinator, End, MAX_QUEUED_BATCHES};
pub use record::{Cut, Record};
pub use replay::{Metadata, Replay, ReplayError};
