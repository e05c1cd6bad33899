//! Log lines as flat JSON objects. Unlike the format of `tracing-subscriber`, this one names the node on
//! every line, escapes all that could control a terminal, and also serves messages that are not events.

use std::fmt::{Debug, Write};
use std::sync::{PoisonError, RwLock};

use consort_resp::Printable;
use serde::Serialize;
use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Level};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

/// The node's name while the format is JSON.
static NODE: RwLock<Option<String>> = RwLock::new(None);

pub fn configure(node: Option<&str>) {
    *NODE.write().unwrap_or_else(PoisonError::into_inner) = node.map(str::to_owned);
}

fn node() -> Option<String> {
    NODE.read().unwrap_or_else(PoisonError::into_inner).clone()
}

pub fn is_enabled() -> bool {
    node().is_some()
}

/// `None` if the format is text.
pub fn event(event: &Event<'_>) -> Option<String> {
    let (node, mut fields) = (node()?, Fields::default());
    event.record(&mut fields);
    Some(line(node, *event.metadata().level(), event.metadata().target(), fields.0))
}

/// A message as a line in the current format.
pub fn or_text(level: Level, text: &str) -> String {
    let Some(node) = node() else { return format!("{text}\n") };
    let message = text.strip_prefix("consort: ").unwrap_or(text);
    line(node, level, "consort", Map::from_iter([("message".into(), message.into())]))
}

#[derive(Serialize)]
struct Line<'a> {
    timestamp: String,
    level: &'a str,
    node: String,
    target: &'a str,
    message: Option<Value>,
    #[serde(flatten)]
    fields: Map<String, Value>,
}

fn line(node: String, level: Level, target: &str, mut fields: Map<String, Value>) -> String {
    let mut timestamp = String::new();
    let _ = SystemTime.format_time(&mut Writer::new(&mut timestamp));
    // Some events name this node for the text format. Another node is a `peer`.
    fields.remove("node");
    let message = fields.remove("message");
    let line = Line { timestamp, level: level.as_str(), node, target, message, fields };
    let mut escaped = String::new();
    for character in serde_json::to_string(&line).unwrap_or_default().chars() {
        // JSON itself permits DEL, C1 controls, line separators and bidirectional overrides in strings.
        if character > '~' && Printable(character.encode_utf8(&mut [0; 4])).to_string().starts_with('\\') {
            let _ = write!(escaped, "\\u{:04x}", u32::from(character));
        } else {
            escaped.push(character);
        }
    }
    escaped + "\n"
}

#[derive(Default)]
struct Fields(Map<String, Value>);

impl Fields {
    fn add(&mut self, field: &Field, value: impl Into<Value>) {
        self.0.insert(field.name().into(), value.into());
    }
}

impl Visit for Fields {
    /// Messages and `%` fields arrive here, and format as with `Display`.
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.add(field, format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_is_printable_and_decodes_unchanged() {
        let text = "é😀\"\\\n\x1b\x7f\u{9b}\u{2028}\u{202e}";
        let line = line("n1".into(), Level::WARN, "t", Map::from_iter([("message".into(), text.into())]));
        assert_eq!(format!("{}\n", Printable(line.trim_end())), line);
        assert_eq!(serde_json::from_str::<Value>(&line).unwrap()["message"], text);
    }
}
