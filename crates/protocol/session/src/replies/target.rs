//! Where the reply to a request goes.

use super::{ReplySlot, SharedPipeline, Sink};

/// One part of a command or a run on a connection.
#[derive(Debug)]
pub struct ReplyTarget<S: Sink> {
    /// The connection id.
    pub client: u64,
    pub pipeline: SharedPipeline<S>,
    pub slot: ReplySlot,
    pub part: u32,
    /// The memory that the command uses until it is answered, charged to its first part.
    pub bytes: usize,
}
