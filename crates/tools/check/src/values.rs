//! Maps each read to the write whose value it returned.
//!
//! The session, causality and freshness checks infer the order of writes only from client observations, so
//! every write to a key must have a unique value (Bouajjani et al., POPL 2017, section 3: *differentiated*
//! histories).

use std::fmt;

use hashbrown::hash_map::Entry;

use crate::history::{History, Operation, Outcome};
use crate::map::Map;
use crate::model::{RegisterInput, RegisterOutput};
use crate::text::Fingerprint;

/// A register history in which every write has a unique value and nothing is deleted.
pub type Registers = History<RegisterInput, RegisterOutput>;
pub(crate) type RegisterOperation = Operation<RegisterInput, RegisterOutput>;

/// The history does not meet a checker's preconditions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidHistory {
    pub reason: String,
}

impl fmt::Display for InvalidHistory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the history cannot be checked: {}", self.reason)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    Write(usize),
    Initial,
    /// A value that was never written, or only by a refused operation.
    ThinAir,
}

pub(crate) struct Values<'a> {
    pub operations: &'a [RegisterOperation],
    /// For each operation, a dense id of its key.
    pub keys: Vec<u32>,
    pub key_count: usize,
    writes: Map<(u32, Fingerprint), usize>,
}

impl<'a> Values<'a> {
    /// Fails if two writes to a key have the same value, or on anything but reads and writes of values.
    pub fn new(history: &'a Registers) -> Result<Self, InvalidHistory> {
        let operations = history.operations();
        let mut numbers: Map<&str, u32> = Map::default();
        let mut keys = Vec::with_capacity(operations.len());
        let mut writes = Map::default();
        for (index, operation) in operations.iter().enumerate() {
            let next = numbers.len() as u32;
            let key = *numbers.entry(operation.key.as_str()).or_insert(next);
            keys.push(key);
            match &operation.input {
                RegisterInput::Read => {}
                RegisterInput::Write(Some(value)) => match writes.entry((key, value.fingerprint())) {
                    Entry::Vacant(vacant) => drop(vacant.insert(index)),
                    Entry::Occupied(_) => {
                        let (key, value) = (&operation.key, value.as_str());
                        return Err(InvalidHistory {
                            reason: format!("key {key:?} is written with {value:?} twice"),
                        });
                    }
                },
                other => {
                    let reason = format!("key {:?}: {other:?} is neither a read nor a write", operation.key);
                    return Err(InvalidHistory { reason });
                }
            }
        }
        Ok(Values { operations, keys, key_count: numbers.len(), writes })
    }

    /// `None` if the operation is not a completed read.
    pub fn source(&self, index: usize) -> Option<Source> {
        let operation = &self.operations[index];
        let Outcome::Done { output: RegisterOutput::Value(value), .. } = &operation.outcome else {
            return None;
        };
        let Some(value) = value else { return Some(Source::Initial) };
        match self.writes.get(&(self.keys[index], value.fingerprint())) {
            Some(&write) if self.operations[write].outcome != Outcome::Refused => Some(Source::Write(write)),
            _ => Some(Source::ThinAir),
        }
    }

    pub fn is_write(&self, index: usize) -> bool {
        matches!(self.operations[index].input, RegisterInput::Write(_))
    }
}

pub(crate) fn ended_at(operation: &RegisterOperation) -> Option<u64> {
    match operation.outcome {
        Outcome::Done { at, .. } => Some(at.max(operation.invoked_at)),
        Outcome::Refused | Outcome::Unknown => None,
    }
}
