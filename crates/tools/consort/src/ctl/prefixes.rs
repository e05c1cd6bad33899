//! `consort ctl prefixes`: the heaviest key prefixes, and the strategies that would suit them.

use std::process::ExitCode;

use consort_client::connection::Connection;
use consort_client::status::{field, list, name, number, text};
use consort_resp::Value;

use super::output::{Failure, Output, to_json};
use super::{request, table};

const COLUMNS: [&str; 8] =
    ["PREFIX", "STRATEGY", "KEYS", "SIZE", "READS/S", "WRITES/S", "ACCEPTED BY", "COMMANDS"];

pub async fn run(connection: &mut Connection, count: u32, output: Output) -> Result<ExitCode, Failure> {
    let reply = request::ask(connection, &["KEYSPACE", "PREFIXES", "COUNT", &count.to_string()]).await?;
    let rows = field(&reply, "prefixes").and_then(|rows| list(rows, row));
    let rows = rows.ok_or_else(|| "unexpected reply to KEYSPACE PREFIXES".to_owned())?;
    table::table(&COLUMNS, &rows).iter().for_each(|line| output.text(line));
    for (name, what) in [("missing_nodes", "nodes whose commands"), ("missing_groups", "groups whose keys")] {
        if let Some(count @ 1..) = field(&reply, name).and_then(number) {
            output.text(format_args!("warning: unreachable {what} are left out: {count}"));
        }
    }
    output.json(&to_json(&reply));
    Ok(ExitCode::SUCCESS)
}

fn row(entry: &Value) -> Option<Vec<String>> {
    let count = |name| number(field(entry, name)?);
    let words = |name| list(field(entry, name)?, text);
    let (prefix, accepted) = (name(field(entry, "prefix")?)?, words("accepted_by")?);
    Some(vec![
        if prefix.is_empty() { "(other)".into() } else { prefix },
        text(field(entry, "strategy")?)?,
        count("keys")?.to_string(),
        table::bytes(count("bytes")?),
        count("reads_per_second")?.to_string(),
        count("writes_per_second")?.to_string(),
        if accepted.is_empty() { "none".into() } else { accepted.join(", ") },
        words("commands")?.join(" "),
    ])
}
