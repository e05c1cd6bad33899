//! *Independent* steps need no reply from another group, so one request can lock their keys, run them and log
//! the intent. Since cluster version 6.
//!
//! The request carries the steps of several connections, and never waits for a lock. The transaction's
//! decision then names the steps that are [dropped](super::cross_group::TransactionRequest::dropped).

use bytes::Bytes;
use consort_resp::Value;
use consort_types::PartitionId;
use serde::{Deserialize, Serialize};

use super::feed::{decode, encode};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndependentSteps {
    /// The commands of each connection, with numbers that rise throughout the transaction. The leader runs
    /// those before the first that it cannot lock.
    pub connections: Vec<Vec<(u32, Vec<Bytes>)>>,
    /// `None` at the home group itself, which keeps its share in memory until the decision.
    pub home: Option<PartitionId>,
    /// See [`RunSteps::hold_ms`](super::cross_group::RunSteps::hold_ms).
    pub hold_ms: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RanStep {
    pub number: u32,
    pub has_written: bool,
    /// For how many more milliseconds it would have had the same outcome. It is 0 if the step has used the
    /// time, and `None` if the time does not matter.
    pub valid_ms: Option<u64>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct IndependentReply {
    /// The cluster time of the steps.
    pub time_ms: u64,
    /// Whether blocked clients or change feeds follow the group, which do not wait for an intent.
    pub is_followed: bool,
    pub steps: Vec<RanStep>,
    /// One for each of the steps.
    pub replies: Vec<Value>,
}

impl IndependentReply {
    pub fn into_value(mut self) -> Value {
        self.replies.push(Value::Bulk(encode(&(self.time_ms, self.is_followed, self.steps))));
        Value::Array(self.replies)
    }

    pub fn from_value(value: Value) -> Option<IndependentReply> {
        let Value::Array(mut replies) = value else { return None };
        let Value::Bulk(header) = replies.pop()? else { return None };
        let (time_ms, is_followed, steps): (_, _, Vec<_>) = decode(&header)?;
        (steps.len() == replies.len()).then_some(IndependentReply { time_ms, is_followed, steps, replies })
    }
}
