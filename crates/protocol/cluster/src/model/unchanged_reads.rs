//! Reads across groups that take no locks.
//!
//! A node remembers a committed position of each group. When a read begins, it asks each group for the
//! values, provided that their keys have no intent and were not written after that position. The position was
//! committed before the read began, and the group answers linearizably, so each such value was current at
//! that moment. Together they are therefore a snapshot.

use bytes::Bytes;
use consort_data::Command;
use consort_data::cross_group::Step;
use consort_data::route::keys_read;
use consort_resp::Value;

use super::export::LogPosition;

/// The most keys of one request, which is answered without interruption.
pub const MAX_KEYS: usize = 256;

/// The reads of any number of connections, for one `raft` group. Any of its replicas answers with a
/// [`ReadReport`].
#[derive(Clone, Debug)]
pub struct UnchangedReads {
    pub since: LogPosition,
    pub commands: Vec<(&'static Command, Vec<Bytes>)>,
    /// The steps that [fetch values](Step::operand). Their findings follow those of the commands.
    pub operands: Vec<Step>,
}

/// Whether a command only reads the keys that it names.
pub fn reads_named_keys(command: &Command, arguments: &[Bytes]) -> bool {
    command.is_simple_read() || (command.is_read() && keys_read(command, arguments).is_some())
}

impl UnchangedReads {
    pub fn is_valid(&self) -> bool {
        self.commands.iter().all(|(command, arguments)| reads_named_keys(command, arguments))
            && self.operands.iter().all(|step| step.operand().is_some())
    }
}

impl PartialEq for UnchangedReads {
    fn eq(&self, other: &Self) -> bool {
        (self.since, &self.operands) == (other.since, &other.operands)
            && self.commands.iter().map(|it| &it.1).eq(other.commands.iter().map(|it| &it.1))
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum Finding {
    /// The reply holds until this cluster time, after which it would be affected by an expiry.
    Unchanged { reply: Value, until_ms: u64 },
    /// A key may have been written, or is about to be. A read with a later position may succeed.
    Changed,
    /// The read needs the leader, for example because a key has expired, or its reply is large.
    Declined,
}

#[derive(Clone, Debug, PartialEq)]
pub struct ReadReport {
    /// What the replica had applied.
    pub position: LogPosition,
    /// The cluster time of the reads, which is no earlier than any write or expiry that they reflect.
    pub time_ms: u64,
    pub findings: Vec<Finding>,
}

const CHANGED: i64 = -1;
const DECLINED: i64 = -2;

impl ReadReport {
    pub fn into_value(self) -> Value {
        let number = |number: u64| Value::Integer(number.try_into().unwrap_or(i64::MAX));
        let mut values = Vec::with_capacity(3 + 2 * self.findings.len());
        values.extend([self.position.term, self.position.index, self.time_ms].map(number));
        values.extend(self.findings.into_iter().flat_map(|finding| match finding {
            // Most keys never expire, and 0 is the shortest number on a link.
            Finding::Unchanged { reply, until_ms: u64::MAX } => [Value::Integer(0), reply],
            Finding::Unchanged { reply, until_ms } => [number(until_ms.max(1)), reply],
            Finding::Changed => [Value::Integer(CHANGED), Value::Null],
            Finding::Declined => [Value::Integer(DECLINED), Value::Null],
        }));
        Value::Array(values)
    }

    pub fn from_value(value: Value) -> Option<ReadReport> {
        let Value::Array(values) = value else { return None };
        let (mut findings, mut values) = (Vec::with_capacity(values.len() / 2), values.into_iter());
        let mut number =
            || if let Value::Integer(it) = values.next()? { u64::try_from(it).ok() } else { None };
        let (position, time_ms) = (LogPosition { term: number()?, index: number()? }, number()?);
        while let Some(first) = values.next() {
            findings.push(match (first, values.next()?) {
                (Value::Integer(0), reply) => Finding::Unchanged { reply, until_ms: u64::MAX },
                (Value::Integer(until_ms @ 1..), reply) => {
                    Finding::Unchanged { reply, until_ms: until_ms as u64 }
                }
                (Value::Integer(CHANGED), _) => Finding::Changed,
                _ => Finding::Declined,
            });
        }
        Some(ReadReport { position, time_ms, findings })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_survives_its_encoding() {
        let unchanged = |until_ms| Finding::Unchanged { reply: Value::Array(vec![Value::Null]), until_ms };
        let findings = vec![unchanged(u64::MAX), Finding::Changed, unchanged(7), Finding::Declined];
        let report = ReadReport { position: LogPosition { term: 2, index: 3 }, time_ms: 5, findings };
        assert_eq!(ReadReport::from_value(report.clone().into_value()), Some(report));
        assert_eq!(ReadReport::from_value(Value::Array(vec![Value::Integer(1); 4])), None);
    }
}
