//! Where the reply to a request goes.

use consort_cluster::model::request::Reply;
use consort_cluster::model::run::{READ_UNANSWERED, outcome_of};
use consort_resp::Value;

use super::{ReplySlot, SharedPipeline, Sink};

/// One part of a command on a connection, or the commands of a [run](consort_cluster::model::run).
#[derive(Debug)]
pub struct ReplyTarget<S: Sink> {
    /// The connection id.
    pub client: u64,
    pub pipeline: SharedPipeline<S>,
    pub slot: ReplySlot,
    pub part: u32,
    /// The memory that the command uses until it is answered, charged to its first part.
    pub bytes: usize,
    commands: u32,
    /// One bit for each read of a run.
    reads: u64,
}

impl<S: Sink> ReplyTarget<S> {
    pub fn new(client: u64, pipeline: SharedPipeline<S>, slot: ReplySlot, part: u32, bytes: usize) -> Self {
        ReplyTarget { client, pipeline, slot, part, bytes, commands: 1, reads: 0 }
    }

    pub fn commands(&self) -> usize {
        self.commands as usize
    }

    /// Takes over another target, if that is the next slot's.
    pub(crate) fn append(&mut self, next: &Self, is_read: bool) -> bool {
        let follows = (next.slot, next.part) == (self.slot + u64::from(self.commands), 0);
        if follows {
            self.reads |= u64::from(is_read) << self.commands;
            self.commands += 1;
            self.bytes += next.bytes;
        }
        follows
    }

    /// Passes on the reply for each slot.
    #[inline]
    pub fn divide(&self, mut reply: Reply, mut complete: impl FnMut(ReplySlot, Reply)) {
        if self.commands == 1 {
            return complete(self.slot, reply);
        }
        for index in 0..self.commands() {
            let own = match &mut reply {
                Reply::Done(Value::Array(values)) if values.len() == self.commands() => {
                    outcome_of(std::mem::replace(&mut values[index], Value::Null))
                }
                Reply::Unknown(_) if self.reads & (1 << index) != 0 => Reply::Refused(READ_UNANSWERED),
                shared => shared.clone(),
            };
            complete(self.slot + index as u64, own);
        }
    }
}
