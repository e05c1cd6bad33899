//! The part of `ctl status` that says when a cluster of one partition splits, and what that would break.

pub(super) mod advice;
#[cfg(test)]
mod tests;

use consort_client::status::{field, list, name, number, text};
use consort_resp::Value;
use serde::Serialize;

use super::table::table;

#[derive(Debug, Serialize)]
pub(super) struct Growth {
    automatic: bool,
    outgrown: bool,
    summary: String,
    cross_slot_uses: Vec<Use>,
}

#[derive(Debug, Serialize)]
struct Use {
    command: String,
    prefixes: Vec<String>,
    more_prefixes: bool,
    after_split: String,
}

impl Growth {
    /// `catalogue` is the reply to `CONSORT CATALOGUE`.
    pub fn parse(catalogue: &Value) -> Option<Growth> {
        let growth = field(catalogue, "growth")?;
        let parse_use = |row: &Value| {
            Some(Use {
                command: text(field(row, "command")?)?,
                prefixes: list(field(row, "prefixes")?, name)?,
                more_prefixes: number(field(row, "more_prefixes")?)? != 0,
                after_split: text(field(row, "after_split")?)?,
            })
        };
        Some(Growth {
            automatic: number(field(growth, "automatic")?)? != 0,
            outgrown: field(growth, "outgrown").and_then(number) == Some(1),
            summary: text(field(growth, "summary")?)?,
            cross_slot_uses: list(field(growth, "cross_slot_uses")?, parse_use)?,
        })
    }

    pub fn lines(&self) -> Vec<String> {
        let row = |used: &Use| {
            let prefixes = used.prefixes.iter().map(|prefix| format!("'{prefix}'"));
            let prefixes: Vec<String> =
                prefixes.chain(used.more_prefixes.then(|| "and others".into())).collect();
            vec![used.command.clone(), used.after_split.clone(), prefixes.join(" ")]
        };
        let rows: Vec<Vec<String>> = self.cross_slot_uses.iter().map(row).collect();
        let mut lines = vec![String::new(), self.summary.clone()];
        if !rows.is_empty() {
            lines.extend(table(&["COMMAND", "AFTER A SPLIT", "KEY PREFIXES"], &rows));
        }
        lines
    }
}
