//! The change feeds in `consort ctl status`.

use consort_client::status::{field, list, number};
use consort_resp::{Escaped, Value};
use serde::Serialize;

use crate::ctl::table;

/// The figures are `None` if the stream cannot be reached.
#[derive(Debug, Serialize)]
pub struct Feed {
    prefix: String,
    stream: String,
    state: String,
    db: Option<u64>,
    entries: Option<u64>,
    bytes: Option<u64>,
    max_bytes: Option<u64>,
    unread: Option<u64>,
    lag_ms: Option<u64>,
}

/// Reads a reply to `CONSORT CATALOGUE`.
pub fn parse(catalogue: &Value) -> Vec<Feed> {
    let parse = |feed: &Value| {
        let text = |name| {
            if let Value::Bulk(bytes) = field(feed, name)? { Some(Escaped(bytes).to_string()) } else { None }
        };
        let figures = ["db", "entries", "bytes", "maxbytes", "unread", "lag_ms"];
        let [db, entries, bytes, max_bytes, unread, lag_ms] =
            figures.map(|name| field(feed, name).and_then(number));
        Some(Feed {
            prefix: text("prefix")?,
            stream: text("stream")?,
            state: text("state")?,
            db,
            entries,
            bytes,
            max_bytes,
            unread,
            lag_ms,
        })
    };
    field(catalogue, "feeds").and_then(|feeds| list(feeds, parse)).unwrap_or_default()
}

pub fn lines(feeds: &[Feed]) -> Vec<String> {
    if feeds.is_empty() {
        return Vec::new();
    }
    let row = |feed: &Feed| -> Vec<String> {
        let figures = [feed.entries, feed.bytes, feed.max_bytes, feed.unread, feed.lag_ms];
        let figures = figures.map(|figure| figure.map_or("-".into(), |figure| figure.to_string()));
        [&feed.prefix, &feed.stream, &feed.state].into_iter().cloned().chain(figures).collect()
    };
    let headings = ["FEED OF", "STREAM", "STATE", "ENTRIES", "BYTES", "MAX BYTES", "UNREAD", "LAG MS"];
    [vec![String::new()], table::table(&headings, &Vec::from_iter(feeds.iter().map(row)))].concat()
}
