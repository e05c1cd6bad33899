//! `consort ctl top`: where the time of commands goes, and the busiest keys, slots, clients and users.

use std::io::{IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use consort_client::connection::{Connection, Login};
use consort_client::status::Status;
use consort_client::target::Target;
use consort_resp::{ErrorCode, Printable};
use serde_json::Value;

use super::output::{Failure, Output, to_json};
use super::{REQUEST_TIMEOUT, request, table};
use crate::terminal;

const INTERVAL: Duration = Duration::from_secs(1);
/// `consort ctl status` explains a mean latency from this value on.
const SLOW_US: u64 = 50_000;

/// The lists of the document, and the fields that become their columns.
const TABLES: [(&str, &str); 5] = [
    (
        "latency",
        "keyspace class commands_per_second mean_us largest waiting_us executing_us disk_us \
         replication_us locks_us",
    ),
    ("keys", "key database keyspace slot commands_per_second bytes_per_second executing_us_per_second"),
    ("slots", "slot commands_per_second bytes_per_second executing_us_per_second"),
    ("clients", "address node id name user commands_per_second bytes_per_second executing_us_per_second"),
    ("users", "user commands_per_second bytes_per_second executing_us_per_second"),
];
/// Longer names would push the figures off the screen.
const MAX_CELL_CHARS: usize = 48;

#[derive(Args, Debug)]
pub struct Options {
    /// Print one report and exit, as with --json
    #[arg(long)]
    once: bool,
    /// The number of keys, slots, clients and users to show
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..=64))]
    count: u8,
}

pub async fn run(
    options: Options,
    mut connection: Connection,
    (target, login): (&Target, &mut Login),
    output: Output,
) -> Result<ExitCode, Failure> {
    let document = fetch_from_any(&mut connection, options.count, login).await?;
    let mut shown = lines(&document);
    if options.once || output.is_json {
        shown.iter().for_each(|line| output.text(line));
        output.json(&document);
        return Ok(ExitCode::SUCCESS);
    }
    let (mut connection, mut height) = (Ok(connection), 0);
    loop {
        if std::io::stdout().is_terminal() {
            height = terminal::redraw(height, &shown);
        } else if shown
            .iter()
            .chain([&String::new()])
            .any(|it| writeln!(std::io::stdout(), "{}", Printable(it)).is_err())
        {
            // The reader has exited, as with `| head`.
            return Ok(ExitCode::SUCCESS);
        }
        tokio::time::sleep(INTERVAL).await;
        let refresh = async {
            let mut open = match connection {
                Ok(open) => open,
                Err(Failure { .. }) => target.connect(login).await?.1,
            };
            shown = lines(&fetch_from_any(&mut open, options.count, login).await?);
            Ok(open)
        };
        connection = refresh.await;
        if let Err(failure) = &connection {
            shown = vec![format!("{}; retrying", failure.message)];
        }
    }
}

/// A node that runs a long script still names its peers, and answers them.
async fn fetch_from_any(connection: &mut Connection, count: u8, login: &Login) -> Result<Value, Failure> {
    let result = fetch(connection, count).await;
    if result.as_ref().is_err_and(|failure| ErrorCode::of(&failure.message) == Some(ErrorCode::Busy)) {
        for node in Status::fetch(connection, REQUEST_TIMEOUT).await?.nodes {
            if let Ok(mut other) = Connection::open(&node.client, login, REQUEST_TIMEOUT).await
                && let Ok(document) = fetch(&mut other, count).await
            {
                return Ok(document);
            }
        }
    }
    result
}

async fn fetch(connection: &mut Connection, count: u8) -> Result<Value, Failure> {
    let reply =
        connection.request(&["CONSORT", "TOP", "COUNT", &count.to_string()], REQUEST_TIMEOUT * 2).await;
    Ok(to_json(&request::outcome(reply).map_err(|failure| failure.message)?))
}

/// The causes of high latency, for `consort ctl status`. A node of an earlier release names none.
pub async fn slow_keyspaces(mut connection: Connection) -> Vec<String> {
    let document = fetch(&mut connection, 1).await.unwrap_or_default();
    rows(&document, "latency").filter(|row| row["mean_us"].as_u64() >= Some(SLOW_US)).map(cause).collect()
}

fn rows<'d>(document: &'d Value, list: &str) -> impl Iterator<Item = &'d Value> + use<'d> {
    document[list].as_array().into_iter().flatten()
}

fn cause(row: &Value) -> String {
    let [keyspace, class, mean, part] = ["keyspace", "class", "mean_us", "largest"].map(|it| cell(row, it));
    let place = if keyspace == "(none)" { "without keys".into() } else { format!("in {keyspace}") };
    format!("{class}s {place} take {mean}; the largest part is {part}")
}

fn lines(document: &Value) -> Vec<String> {
    let mut lines = vec!["the last 10 s, estimated from samples".to_owned()];
    let missing = Vec::from_iter(rows(document, "missing_nodes").filter_map(Value::as_str));
    if !missing.is_empty() {
        lines.push(format!(
            "WARNING: without {}: no answer, or an upgrade is not finalized",
            missing.join(", ")
        ));
    }
    for (list, fields) in TABLES {
        let cells = |row| fields.split(' ').map(|field| cell(row, field)).collect();
        let headings = Vec::from_iter(fields.split(' ').map(heading));
        let body: Vec<Vec<String>> = rows(document, list).map(cells).collect();
        lines.push(String::new());
        lines.extend(table::table(&Vec::from_iter(headings.iter().map(String::as_str)), &body));
    }
    lines
}

fn heading(field: &str) -> String {
    match field {
        "address" => "CLIENT".into(),
        "database" => "DB".into(),
        "commands_per_second" => "OPS/S".into(),
        "bytes_per_second" => "BYTES/S".into(),
        "executing_us_per_second" => "EXECUTING/S".into(),
        _ => field.trim_end_matches("_us").to_uppercase(),
    }
}

fn cell(row: &Value, field: &str) -> String {
    match (row[field].as_u64(), row[field].as_str()) {
        (Some(us @ ..10_000), _) if field.contains("_us") => format!("{:.2} ms", us as f64 / 1e3),
        (Some(us), _) if field.contains("_us") => format!("{:.0} ms", us as f64 / 1e3),
        (Some(bytes), _) if field == "bytes_per_second" => table::bytes(bytes),
        (Some(number), _) => number.to_string(),
        (_, None) if field == "key" => "(hidden)".into(),
        (_, Some("")) if field == "key" => "(empty)".into(),
        (_, None | Some("")) => "-".into(),
        (_, Some(part)) if field == "largest" => format!("{part} on {}", cell(row, "node")),
        (_, Some(text)) => match text.char_indices().nth(MAX_CELL_CHARS) {
            Some((end, _)) => format!("{}...", &text[..end]),
            None => text.into(),
        },
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn names_the_cause_hidden_keys_and_missing_nodes() {
        let row = json!({ "keyspace": "a:", "class": "write", "mean_us": 120_400, "largest": "disk", "node": "n2" });
        assert_eq!(cause(&row), "writes in a: take 120 ms; the largest part is disk on n2");
        let keys = json!([{ "key": null }, { "key": "é".repeat(100) }]);
        let text = lines(&json!({ "latency": [row], "keys": keys, "missing_nodes": ["n3"] })).join("\n");
        for expected in ["disk on n2", "\n(hidden) ", "é... ", "WARNING: without n3"] {
            assert!(text.contains(expected), "{text}");
        }
    }
}
