//! The operations of a run, as clients observed them.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome<O> {
    /// It took effect between its invocation and `at`, and returned `output`.
    Done { at: u64, output: O },
    /// It did not take effect and never will.
    Refused,
    /// It may take effect at any time after its invocation, or never. This covers a timeout, a broken
    /// connection, an error that reports an unknown outcome, and a missing reply.
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation<I, O> {
    /// The client. Session-based checks group operations by it, while the others use only times.
    pub process: u64,
    /// Keys are independent of one another.
    pub key: String,
    pub input: I,
    /// Invocation time, in any unit shared by all operations. An operation precedes another if it
    /// completed *strictly* before the other's invocation. Equal times count as concurrent.
    pub invoked_at: u64,
    pub outcome: Outcome<O>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OperationId(usize);

/// All operations of a run. They are stored in recording order, but only their times are significant.
#[derive(Clone, Debug)]
pub struct History<I, O> {
    operations: Vec<Operation<I, O>>,
}

impl<I, O> Default for History<I, O> {
    fn default() -> Self {
        History { operations: Vec::new() }
    }
}

impl<I, O> History<I, O> {
    pub fn new() -> Self {
        History::default()
    }

    /// The outcome is unknown until [`done`](Self::done) or [`refused`](Self::refused) is called.
    pub fn invoke(&mut self, process: u64, key: impl Into<String>, input: I, at: u64) -> OperationId {
        let outcome = Outcome::Unknown;
        self.push(Operation { process, key: key.into(), input, invoked_at: at, outcome })
    }

    pub fn done(&mut self, id: OperationId, at: u64, output: O) {
        self.operations[id.0].outcome = Outcome::Done { at, output };
    }

    pub fn refused(&mut self, id: OperationId) {
        self.operations[id.0].outcome = Outcome::Refused;
    }

    pub fn push(&mut self, operation: Operation<I, O>) -> OperationId {
        self.operations.push(operation);
        OperationId(self.operations.len() - 1)
    }

    pub(crate) fn operation(&self, id: OperationId) -> &Operation<I, O> {
        &self.operations[id.0]
    }

    pub fn operations(&self) -> &[Operation<I, O>] {
        &self.operations
    }
}
