//! Turns the reply of a shard, or of several, into the client's reply.

use std::sync::Arc;

use bytes::Bytes;
use consort_data::route::Gather;
use consort_resp::{ErrorCode, Value};
use consort_types::PartitionId;

use super::scan::ScanProgress;
use crate::publish::{DeferredPublish, Publisher, TransactionPublishes};
use crate::run::Order;

#[derive(Debug)]
pub enum Finisher {
    Plain,
    Gather(Gather),
    /// `SCAN` of one partition, and the first cursor of the next. If the call continues there, this slot
    /// sends no reply ([`super::Pipeline::take_scan`]).
    Scan(Box<(ScanProgress, Option<Bytes>)>),
    /// `EXEC`. `local` holds the replies that the server produced itself, by ascending index; `publishes`
    /// holds the messages to publish.
    Transaction {
        local: Vec<(usize, Value)>,
        publishes: Option<Box<TransactionPublishes>>,
        /// If the transaction runs, its reply waits for [`super::Pipeline::release_transaction`].
        is_held: bool,
    },
    /// A server command of a held transaction ([`super::Pipeline::take_held_reply`]).
    Held,
    /// A script, which may publish messages.
    Script(Arc<dyn Publisher>),
    /// `WATCH`: the reply is kept for the connection ([`super::Pipeline::take_fingerprints`]).
    Watch,
    /// Each command gets a reply. `reads` has a bit for each read, and `order` is empty for a single request.
    Run {
        count: u32,
        reads: u32,
        order: Order,
        /// Set if the run has scripts.
        publisher: Option<Arc<dyn Publisher>>,
    },
    /// A request for a run's reads in this group, whose errors are none of the client's. The reply is kept in
    /// [`super::Pipeline::leader_reads`].
    Reads(PartitionId),
}

impl Finisher {
    #[inline]
    pub fn commands(&self) -> u32 {
        match self {
            Finisher::Run { count, .. } => *count,
            _ => 1,
        }
    }
}

/// Builds the client's reply to a single-part command, and the messages to publish with it.
#[inline]
pub(super) fn finish_one(
    finisher: Finisher,
    reply: Value,
    fingerprints: &mut Option<Value>,
) -> (Value, Option<DeferredPublish>) {
    let reply = match (finisher, reply) {
        (Finisher::Transaction { local, publishes, .. }, Value::Array(mut replies)) => {
            for (index, reply) in local {
                replies.insert(index.min(replies.len()), reply);
            }
            let deferred = publishes.map(|publishes| publishes.resolve(&mut replies));
            replies.iter_mut().for_each(Value::escape_error);
            return (Value::Array(replies), deferred);
        }
        (Finisher::Transaction { .. }, Value::Error(reason))
            if ErrorCode::of(&reason) == Some(ErrorCode::OutOfMemory) =>
        {
            Value::error(format!("EXECABORT Transaction discarded because of: {reason}"))
        }
        (Finisher::Script(publisher), reply) => return DeferredPublish::from_script(publisher, reply),
        (Finisher::Watch, reply) if !reply.is_error() => {
            *fingerprints = Some(reply);
            Value::OK
        }
        (Finisher::Watch, error) => fingerprints.insert(error).clone(),
        (_, reply) => reply,
    };
    (reply, None)
}
