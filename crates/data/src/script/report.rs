//! A script's report of the commands that it called. The node of the script's client needs it for its
//! statistics, for `MONITOR` and for client-side caching, but the script runs at the leader of its keys.
//!
//! A requested report travels with the script's reply, from cluster version 2 on.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consort_resp::Value;

use crate::{Command, route};

/// The limit on the keys, and separately on the commands, in a report.
const MAX_BYTES: usize = 256 << 10;
/// The assumed overhead of each key or argument.
const OVERHEAD_BYTES: usize = 32;
const MAX_ARGUMENT_BYTES: usize = 16 << 10;

/// The parts that a report has besides the counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReportRequest {
    pub keys: bool,
    pub commands: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct ScriptReport {
    /// The calls and, among them, the failed calls, by the command's full name.
    pub counts: BTreeMap<Bytes, (u64, u64)>,
    /// The keys that read commands named. `None` if they were not requested or are too many.
    pub keys: Option<BTreeSet<Bytes>>,
    /// The first commands, with long arguments truncated.
    pub commands: Vec<Vec<Bytes>>,
}

pub(crate) struct ReportBuilder {
    report: ScriptReport,
    key_bytes: usize,
    /// The room left for commands.
    command_bytes: usize,
}

impl ReportBuilder {
    pub fn new(request: ReportRequest) -> ReportBuilder {
        ReportBuilder {
            report: ScriptReport { keys: request.keys.then(BTreeSet::new), ..ScriptReport::default() },
            key_bytes: 0,
            command_bytes: if request.commands { MAX_BYTES } else { 0 },
        }
    }

    /// Returns the name under which to [count](Self::count) the call, if the command exists.
    pub fn record(&mut self, arguments: &[Bytes]) -> Option<&'static str> {
        let command =
            Command::lookup(&arguments[0]).filter(|command| command.check_arity(arguments).is_ok())?;
        if let Some(keys) = self.report.keys.as_mut().filter(|_| command.is_read()) {
            for index in route::keys_of(command, arguments).unwrap_or_default() {
                let key = &arguments[index];
                self.key_bytes += if keys.insert(key.clone()) { key.len() + OVERHEAD_BYTES } else { 0 };
            }
            self.report.keys.take_if(|_| self.key_bytes > MAX_BYTES);
        }
        if self.command_bytes > 0 {
            let mut words = Vec::new();
            for argument in arguments {
                let word = Bytes::copy_from_slice(&argument[..argument.len().min(MAX_ARGUMENT_BYTES)]);
                self.command_bytes = self.command_bytes.saturating_sub(word.len() + OVERHEAD_BYTES);
                words.push(word);
                if self.command_bytes == 0 {
                    break;
                }
            }
            self.report.commands.push(words);
        }
        Some(command.resolve(arguments).name)
    }

    pub fn count(&mut self, name: &'static str, has_failed: bool) {
        let (calls, failed) = self.report.counts.entry(Bytes::from_static(name.as_bytes())).or_default();
        *calls += 1;
        *failed += u64::from(has_failed);
    }

    /// Packs the report and the script's reply into a map with one null key.
    pub fn attach_to(self, reply: Value) -> Value {
        let ScriptReport { counts, keys, commands } = self.report;
        let count = |(name, (calls, failed)): (Bytes, (u64, u64))| {
            [Value::Bulk(name), Value::Integer(calls as i64), Value::Integer(failed as i64)]
        };
        let parts = vec![
            reply,
            Value::Array(counts.into_iter().flat_map(count).collect()),
            keys.map_or(Value::Null, strings),
            Value::Array(commands.into_iter().map(strings).collect()),
        ];
        Value::Map(vec![(Value::Null, Value::Array(parts))])
    }
}

fn strings(strings: impl IntoIterator<Item = Bytes>) -> Value {
    Value::Array(strings.into_iter().map(Value::Bulk).collect())
}

fn strings_in(value: &Value) -> Option<impl Iterator<Item = Bytes>> {
    let Value::Array(values) = value else { return None };
    Some(
        values
            .iter()
            .filter_map(|value| if let Value::Bulk(bytes) = value { Some(bytes.clone()) } else { None }),
    )
}

impl ScriptReport {
    /// Separates a requested report from the script's reply. A script that did not run has none.
    pub fn detach(result: &mut Value) -> Option<ScriptReport> {
        let Value::Map(pairs) = result else { return None };
        let [(Value::Null, Value::Array(parts))] = &mut pairs[..] else { return None };
        let [reply, Value::Array(counts), keys, Value::Array(commands)] = &mut parts[..] else { return None };
        let counts = counts.chunks(3).filter_map(|count| match count {
            [Value::Bulk(name), Value::Integer(calls), Value::Integer(failed)] => {
                Some((name.clone(), (*calls as u64, *failed as u64)))
            }
            _ => None,
        });
        let report = ScriptReport {
            counts: counts.collect(),
            keys: strings_in(keys).map(Iterator::collect),
            commands: commands.iter().filter_map(strings_in).map(Iterator::collect).collect(),
        };
        *result = std::mem::replace(reply, Value::Null);
        Some(report)
    }
}
