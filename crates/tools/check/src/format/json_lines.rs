//! Our own history format: one JSON object per line.
//!
//! The first line names the format, its version and the [`Model`]:
//!
//! ```json
//! {"history":"consort","version":1,"model":"register"}
//! ```
//!
//! Every other line is an event. `id` is unique in the file and links an invocation to its completion. `time`
//! can be in any unit, as long as all lines use the same. Lines may be in any order, except that an
//! invocation must precede its completion. An operation without a completion has an unknown outcome, so a
//! truncated log is still valid, and a partial last line is dropped ([`truncated_line`]). A byte-order mark
//! is ignored.
//!
//! ```json
//! {"event":"invoke","id":0,"process":3,"time":100,"key":"a","input":{"write":"x"}}
//! {"event":"done","id":0,"time":120,"output":"written"}
//! {"event":"invoke","id":1,"process":3,"time":130,"key":"a","input":"read"}
//! {"event":"done","id":1,"time":140,"output":{"value":"x"}}
//! {"event":"refused","id":2,"time":150}
//! {"event":"unknown","id":3,"time":150}
//! ```
//!
//! | model | input | output |
//! |---|---|---|
//! | `register` | `"read"`, `{"write":"x"}` (or `null`), `{"compare_and_set":{"expected":"x","new":"y"}}` | `{"value":"x"}` (or `null`), `"written"`, `{"swapped":true}` |
//! | `strings` | `"get"`, `{"put":"x"}`, `{"append":"x"}` | `{"value":"x"}` (or `null`), `"written"`, `{"length":3}` |
//! | `counter` | `"get"`, `{"add":1}` | the sum, as a number |
//! | `transactions` | steps: `[["name","get"],["name",{"append":"x"}]]` | one output per step, as for `strings` |
//! | `expiring` | `"get"`, `{"set":{"value":"x","lives":500}}` | as for `register` |
//!
//! The first line may list the checks to run (`"checks":["causal","read_your_writes"]`, see [`Check`]). That
//! module also describes files that do not contain operations.

use std::collections::BTreeMap;
use std::fmt::Write;

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use super::ReadError;
use super::file::Check;
use crate::history::{History, OperationId, Outcome};
use crate::model::Model;

/// All earlier versions must remain readable.
const VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
pub(super) struct Header {
    history: String,
    version: u32,
    pub model: String,
    /// The checks to run. Empty means linearizability, as in files that predate this field.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<Check>,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
enum Event<I, O> {
    Invoke { id: u64, process: u64, time: u64, key: String, input: I },
    Done { id: u64, time: u64, output: O },
    Refused { id: u64, time: u64 },
    Unknown { id: u64, time: u64 },
}

/// Formats a history to be checked for linearizability. Each completion follows its invocation.
pub fn write<M: Model>(history: &History<M::Input, M::Output>) -> String {
    write_as(M::NAME, &[], history)
}

pub fn write_as<I: Clone + Serialize, O: Clone + Serialize>(
    model: &str,
    checks: &[Check],
    history: &History<I, O>,
) -> String {
    let header = Header {
        history: "consort".to_owned(),
        version: VERSION,
        model: model.to_owned(),
        checks: checks.to_vec(),
    };
    let mut text = json(&header);
    for (id, operation) in (0..).zip(history.operations()) {
        let time = operation.invoked_at;
        let (process, key, input) = (operation.process, operation.key.clone(), operation.input.clone());
        let invoke: Event<I, O> = Event::Invoke { id, process, time, key, input };
        let end: Event<I, O> = match &operation.outcome {
            Outcome::Done { at, output } => Event::Done { id, time: *at, output: output.clone() },
            Outcome::Refused => Event::Refused { id, time },
            Outcome::Unknown => Event::Unknown { id, time },
        };
        // Writing to a string cannot fail.
        let _ = write!(text, "{}{}", json(&invoke), json(&end));
    }
    text
}

/// Formats the header of a file that does not contain operations.
pub(super) fn header_line(model: &str, checks: &[Check]) -> String {
    let (history, model, checks) = ("consort".to_owned(), model.to_owned(), checks.to_vec());
    json(&Header { history, version: VERSION, model, checks })
}

pub(super) fn json(line: &impl Serialize) -> String {
    // These types always serialise to JSON.
    serde_json::to_string(line).unwrap_or_default() + "\n"
}

pub fn read<M: Model>(text: &str) -> Result<History<M::Input, M::Output>, ReadError> {
    read_as(M::NAME, text)
}

pub fn read_as<I: DeserializeOwned, O: DeserializeOwned>(
    model: &str,
    text: &str,
) -> Result<History<I, O>, ReadError> {
    let found = header(text)?;
    if found.model != model {
        let reason = format!("the model is {:?}, expected {model:?}", found.model);
        return Err(ReadError { line: 1, reason });
    }
    let mut history = History::new();
    let mut ids: BTreeMap<u64, OperationId> = BTreeMap::new();
    for (number, line) in complete_lines(text).enumerate().skip(1).filter(|(_, line)| !line.trim().is_empty())
    {
        serde_json::from_str(line)
            .map_err(|error| error.to_string())
            .and_then(|event| read_event(&mut history, &mut ids, event))
            .map_err(|reason| ReadError { line: number + 1, reason })?;
    }
    Ok(history)
}

/// Splits off the last line if it is unterminated and incomplete JSON.
fn split_truncated(text: &str) -> (&str, Option<&str>) {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let (before, last) = text.split_at(text.rfind('\n').map_or(0, |end| end + 1));
    let is_incomplete = serde_json::from_str::<IgnoredAny>(last).is_err_and(|error| error.is_eof());
    if is_incomplete && !last.trim().is_empty() { (before, Some(last)) } else { (text, None) }
}

/// Returns the number of the last line if it is truncated. Readers skip that line.
pub fn truncated_line(text: &str) -> Option<usize> {
    let (before, truncated) = split_truncated(text);
    truncated.map(|_| before.lines().count() + 1)
}

pub(super) fn complete_lines(text: &str) -> impl Iterator<Item = &str> {
    split_truncated(text).0.lines()
}

pub(super) fn header(text: &str) -> Result<Header, ReadError> {
    let error = |reason: String| ReadError { line: 1, reason };
    let line = complete_lines(text).next().ok_or_else(|| error("the header is missing".to_owned()))?;
    let header: Header = serde_json::from_str(line).map_err(|reason| error(reason.to_string()))?;
    if header.history != "consort" || header.version != VERSION {
        let Header { history, version, .. } = header;
        return Err(error(format!("{history:?} version {version}, expected \"consort\" version {VERSION}")));
    }
    Ok(header)
}

fn read_event<I, O>(
    history: &mut History<I, O>,
    ids: &mut BTreeMap<u64, OperationId>,
    event: Event<I, O>,
) -> Result<(), String> {
    let mut end = |id: u64| ids.remove(&id).ok_or_else(|| format!("operation {id} is not in flight"));
    match event {
        Event::Done { id, time, output } => {
            let operation = end(id)?;
            if time < history.operation(operation).invoked_at {
                return Err(format!("operation {id} ends before it is invoked"));
            }
            history.done(operation, time, output);
        }
        Event::Refused { id, .. } => history.refused(end(id)?),
        // An operation's outcome is unknown by default.
        Event::Unknown { id, .. } => drop(end(id)?),
        Event::Invoke { id, process, time, key, input } => {
            if ids.insert(id, history.invoke(process, key, input, time)).is_some() {
                return Err(format!("operation {id} is already in flight"));
            }
        }
    }
    Ok(())
}
