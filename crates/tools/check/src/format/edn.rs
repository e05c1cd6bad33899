//! Exports histories in Jepsen's format for Knossos (registers) and Elle (list append).
//!
//! Each line is an EDN map, in chronological order. As Jepsen requires, a process continues under a new
//! number after an operation with unknown outcome.

use std::collections::BTreeMap;
use std::fmt::Write;

use crate::history::{History, Operation, Outcome};
use crate::model::{RegisterInput, RegisterOutput, StringsInput, StringsOutput};
use crate::{Registers, Text};

/// For Knossos. `:f` is `:read`, `:write` or `:cas`; values are key-value pairs (`jepsen.independent`).
pub fn registers(history: &Registers) -> String {
    let value = |text: &Option<Text>| text.as_ref().map_or("nil".to_owned(), |text| quoted(text.as_str()));
    events(history.operations(), |operation, answered| {
        let key = quoted(&operation.key);
        let output = match (&operation.outcome, answered) {
            (Outcome::Done { output, .. }, true) => Some(output),
            _ => None,
        };
        let (function, value) = match (&operation.input, output) {
            (RegisterInput::Read, Some(RegisterOutput::Value(read))) => (":read", value(read)),
            (RegisterInput::Read, _) => (":read", "nil".to_owned()),
            (RegisterInput::Write(written), _) => (":write", value(written)),
            (RegisterInput::CompareAndSet { expected, new }, _) => {
                (":cas", format!("[{} {}]", value(expected), value(new)))
            }
        };
        // Knossos treats a failed compare-and-set as an operation that did not happen.
        let failed = matches!(output, Some(RegisterOutput::Swapped(false)));
        (format!(":f {function}, :value [{key} {value}]"), failed)
    })
}

/// For Elle's list-append checker. Every appended piece must be a number followed by a space.
pub fn lists(history: &History<StringsInput, StringsOutput>) -> String {
    events(history.operations(), |operation, answered| {
        let key = quoted(&operation.key);
        let step = match (&operation.input, &operation.outcome) {
            (StringsInput::Append(piece), _) => format!("[:append {key} {}]", piece.as_str().trim()),
            (StringsInput::Get, Outcome::Done { output: StringsOutput::Value(value), .. }) if answered => {
                let list = value.as_ref().map(|text| text.as_str().trim()).unwrap_or_default();
                format!("[:r {key} [{list}]]")
            }
            (StringsInput::Get | StringsInput::Put(_), _) => format!("[:r {key} nil]"),
        };
        (format!(":f :txn, :value [{step}]"), false)
    })
}

/// `describe` gives the fields of an invocation (`false`) or completion (`true`), and whether it failed.
fn events<I, O>(
    operations: &[Operation<I, O>],
    describe: impl Fn(&Operation<I, O>, bool) -> (String, bool),
) -> String {
    let mut order: Vec<(u64, u8, usize)> = Vec::with_capacity(2 * operations.len());
    for (index, operation) in operations.iter().enumerate() {
        order.push((operation.invoked_at, 1, index));
        // At equal times completions come first, so that a process has one operation in flight.
        match operation.outcome {
            Outcome::Done { at, .. } if at > operation.invoked_at => order.push((at, 0, index)),
            Outcome::Done { .. } | Outcome::Refused | Outcome::Unknown => {
                order.push((operation.invoked_at, 2, index));
            }
        }
    }
    order.sort_unstable();
    let processes = operations.iter().map(|operation| operation.process).max().unwrap_or_default() + 1;
    let mut incarnations: BTreeMap<u64, u64> = BTreeMap::new();
    let mut numbers: BTreeMap<usize, u64> = BTreeMap::new();
    let mut text = String::new();
    for (line, (time, kind, index)) in order.into_iter().enumerate() {
        let operation = &operations[index];
        let incarnation = incarnations.entry(operation.process).or_default();
        let process = *numbers.entry(index).or_insert(operation.process + *incarnation * processes);
        let (fields, failed) = describe(operation, kind != 1);
        let kind = match (kind, &operation.outcome) {
            (1, _) => ":invoke",
            (_, Outcome::Refused) => ":fail",
            (_, Outcome::Unknown) => {
                *incarnation += 1;
                ":info"
            }
            (_, Outcome::Done { .. }) if failed => ":fail",
            (_, Outcome::Done { .. }) => ":ok",
        };
        let _ = writeln!(text, "{{:index {line}, :time {time}, :type {kind}, :process {process}, {fields}}}");
    }
    text
}

fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
}
