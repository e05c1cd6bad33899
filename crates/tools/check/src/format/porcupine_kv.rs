//! Reads logs of Porcupine's key-value tests: string keys with put, get and append.
//!
//! Each line is an EDN map such as `{:process 0, :type :invoke, :f :append, :key "8", :value "x 1 y"}`, where
//! `:type` is `:invoke` or `:ok`. An unwritten key reads as the empty string. No client writes that, so it is
//! treated as no value.

use std::collections::BTreeMap;

use super::{HistoryBuilder, ReadError};
use crate::history::History;
use crate::model::{StringsInput, StringsOutput};

pub fn read(text: &str) -> Result<History<StringsInput, StringsOutput>, ReadError> {
    let mut log = HistoryBuilder::new();
    for (number, line) in text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty()) {
        let event = fields(line).ok_or_else(|| "not a map of fields".to_owned());
        event
            .and_then(|event| read_event(&mut log, &event, number + 1))
            .map_err(|reason| ReadError { line: number + 1, reason })?;
    }
    Ok(log.history)
}

fn read_event(
    log: &mut HistoryBuilder<StringsInput, StringsOutput>,
    event: &BTreeMap<&str, String>,
    line: usize,
) -> Result<(), String> {
    let field =
        |name: &str| event.get(name).map(String::as_str).ok_or_else(|| format!("field {name} is missing"));
    let process = field(":process")?.parse().map_err(|_| "the process is not a number".to_owned())?;
    let (function, value) = (field(":f")?, field(":value")?);
    match field(":type")? {
        ":invoke" => {
            let input = match function {
                ":get" => StringsInput::Get,
                ":put" => StringsInput::Put(value.into()),
                ":append" => StringsInput::Append(value.into()),
                other => return Err(format!("unknown function {other}")),
            };
            log.invoke(process, field(":key")?, input, line)
        }
        ":ok" => {
            let id = log.end(process)?;
            let output = match function {
                ":get" => StringsOutput::Value((!value.is_empty()).then(|| value.into())),
                _ => StringsOutput::Written,
            };
            log.history.done(id, line as u64, output);
            Ok(())
        }
        other => Err(format!("unknown type {other}")),
    }
}

/// Parses an EDN map whose keys are keywords and whose values are keywords, numbers, strings or `nil`.
fn fields(line: &str) -> Option<BTreeMap<&str, String>> {
    let mut rest = line.trim().strip_prefix('{')?.strip_suffix('}')?;
    let mut fields = BTreeMap::new();
    while !rest.is_empty() {
        let (name, after) = rest.split_once(' ')?;
        let (value, after) = match after.strip_prefix('"') {
            Some(text) => quoted(text)?,
            None => {
                let end = after.find(',').unwrap_or(after.len());
                (after[..end].to_owned(), &after[end..])
            }
        };
        fields.insert(name, value);
        rest = after.trim_start_matches([',', ' ']);
    }
    Some(fields)
}

/// Parses a string after its opening quote. Returns the string and the text after its closing quote.
fn quoted(text: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut characters = text.char_indices();
    while let Some((at, character)) = characters.next() {
        match character {
            '"' => return Some((value, &text[at + 1..])),
            '\\' => value.push(match characters.next()?.1 {
                'n' => '\n',
                't' => '\t',
                'r' => '\r',
                other => other,
            }),
            other => value.push(other),
        }
    }
    None
}
