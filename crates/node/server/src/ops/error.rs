//! The error of an operation, which tells a refusal from an unknown outcome.

use std::fmt;

use consort_cluster::catalogue;
use consort_cluster::model::refusal::{Refusal, Uncertainty};
use consort_cluster::model::request::Reply;
use consort_resp::Value;
use consort_session::replies::partial;

/// `Display` writes the error as a client sees it.
#[derive(Clone, Debug, PartialEq)]
pub enum OpError {
    /// Nothing was changed.
    Refused(Refusal),
    /// The operation may have taken effect, wholly or in part.
    Unknown(Uncertainty),
}

impl OpError {
    pub fn unknown(reason: impl Into<Uncertainty>) -> OpError {
        OpError::Unknown(reason.into())
    }

    /// The value of a request that was executed.
    pub fn check(reply: Reply) -> Result<Value, OpError> {
        match reply {
            Reply::Done(value) => Ok(value),
            Reply::Refused(refusal) => Err(OpError::Refused(refusal)),
            Reply::Unknown(reason) => Err(OpError::Unknown(reason)),
        }
    }

    /// The error of an operation that had done `effect` when this one occurred.
    pub fn after(self, effect: &str) -> OpError {
        OpError::Unknown(partial::failed_after(effect, &self.to_string()))
    }
}

impl From<Refusal> for OpError {
    fn from(refusal: Refusal) -> OpError {
        OpError::Refused(refusal)
    }
}

impl From<catalogue::Refusal> for OpError {
    fn from(refusal: catalogue::Refusal) -> OpError {
        OpError::Refused(refusal.into())
    }
}

impl From<OpError> for Reply {
    fn from(error: OpError) -> Reply {
        match error {
            OpError::Refused(refusal) => Reply::Refused(refusal),
            OpError::Unknown(reason) => Reply::Unknown(reason),
        }
    }
}

impl fmt::Display for OpError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OpError::Refused(refusal) => refusal.fmt(f),
            OpError::Unknown(reason) => f.write_str(&reason.to_error()),
        }
    }
}
