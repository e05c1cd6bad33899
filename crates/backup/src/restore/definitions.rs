//! Users and function libraries: compares them with the cluster's, and writes those that differ.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_client::status::{field, list};
use consort_data::script::functions::load_library;
use consort_replication::catalogue::check_libraries;
use consort_resp::Value;

use super::findings::{Findings, Tally, quoted};
use super::target::Link;

/// The rules of the default user in a cluster that nobody has secured.
const OPEN_DEFAULT: &str = "on nopass ~* &* +@all";

/// The users or libraries to write, by name.
#[derive(Debug, Default)]
pub struct Definitions {
    pub changed: BTreeMap<Bytes, Bytes>,
    /// The definitions that differ in the cluster and must not be replaced.
    pub conflicts: Tally,
}

impl Definitions {
    fn compare(
        wanted: impl Iterator<Item = (Bytes, Bytes)>,
        present: &BTreeMap<Bytes, Bytes>,
        replace: bool,
    ) -> Definitions {
        let mut definitions = Definitions::default();
        for (name, text) in wanted {
            match present.get(&name) {
                Some(present) if *present == text => {}
                Some(_) if !replace => definitions.conflicts.add(&name),
                _ => drop(definitions.changed.insert(name, text)),
            }
        }
        definitions
    }
}

fn bulk(value: &Value) -> Option<Bytes> {
    if let Value::Bulk(bytes) = value { Some(bytes.clone()) } else { None }
}

/// Splits off the first word.
fn split(line: &Bytes) -> Option<(Bytes, Bytes)> {
    let space = line.iter().position(|byte| *byte == b' ')?;
    Some((line.slice(..space), line.slice(space + 1..)))
}

pub async fn plan_users(
    link: &mut Link<'_>,
    records: &BTreeMap<Bytes, Bytes>,
    replace: bool,
) -> Result<Definitions, String> {
    if records.is_empty() {
        return Ok(Definitions::default());
    }
    let listed = list(&link.call(&["ACL", "LIST"]).await?, |line| split(&split(&bulk(line)?)?.1));
    let mut present: BTreeMap<_, _> =
        listed.ok_or("cannot parse the reply to ACL LIST")?.into_iter().collect();
    present.retain(|name, rules| name != "default" || rules != OPEN_DEFAULT);
    // A record starts with the id that tells the user from earlier ones of that name.
    let rules = |record: &Bytes| match split(record) {
        Some((id, rules)) if id.starts_with(b"made=") => rules,
        _ => record.clone(),
    };
    let wanted = records.iter().map(|(name, record)| (name.clone(), rules(record)));
    Ok(Definitions::compare(wanted, &present, replace))
}

/// Writes the user `own` last, because its new rules may deny any further command.
pub async fn write_users(link: &mut Link<'_>, users: &Definitions, own: &str) -> Result<(), String> {
    let (last, first): (Vec<_>, Vec<_>) = users.changed.iter().partition(|(name, _)| **name == own);
    for (name, rules) in first.into_iter().chain(last) {
        let mut command = vec![b"ACL".to_vec(), b"SETUSER".to_vec(), name.to_vec(), b"reset".to_vec()];
        command.extend(rule_arguments(rules));
        link.call(&command).await.map_err(|reason| match *name == own {
            true => format!(
                "everything else is restored, but the restoring user {} may have either its old or its \
                 new rules: {reason}",
                quoted(name)
            ),
            false => format!("cannot restore the user {}: {reason}", quoted(name)),
        })?;
    }
    Ok(())
}

/// A selector becomes one argument. Otherwise a pattern that ends in a parenthesis would close it, and its
/// other rules would apply to the whole user.
fn rule_arguments(rules: &[u8]) -> Vec<Vec<u8>> {
    let (mut arguments, mut is_open) = (Vec::<Vec<u8>>::new(), false);
    for word in rules.split(|byte| *byte == b' ').filter(|word| !word.is_empty()) {
        match arguments.last_mut().filter(|_| is_open) {
            Some(selector) => selector.extend([b" ", word].concat()),
            None => arguments.push(word.to_vec()),
        }
        let is_pattern = matches!(word.strip_prefix(b"(").unwrap_or(word).first(), Some(b'~' | b'%' | b'&'));
        is_open = (is_open || word.starts_with(b"(")) && (is_pattern || !word.ends_with(b")"));
    }
    arguments
}

pub async fn plan_libraries(
    link: &mut Link<'_>,
    sources: &BTreeMap<Bytes, Bytes>,
    replace: bool,
    findings: &mut Findings,
) -> Result<Definitions, String> {
    if sources.is_empty() {
        return Ok(Definitions::default());
    }
    let parse =
        |entry: &Value| Some((bulk(field(entry, "library_name")?)?, bulk(field(entry, "library_code")?)?));
    let listed = list(&link.call(&["FUNCTION", "LIST", "WITHCODE"]).await?, parse);
    let mut all: BTreeMap<_, _> =
        listed.ok_or("cannot parse the reply to FUNCTION LIST")?.into_iter().collect();
    let libraries = Definitions::compare(sources.clone().into_iter(), &all, replace);
    all.extend(libraries.changed.clone());
    if let Err(refusal) = check_libraries(all.values()) {
        findings.problems.push(refusal.0);
        return Ok(libraries);
    }
    let mut owners = BTreeMap::new();
    for (name, source) in &all {
        match load_library(source, false) {
            Ok(library) => findings.problems.extend(library.functions.into_iter().filter_map(|function| {
                let other = owners.insert(function.name.clone(), name)?;
                let (function, one, other) = (function.name, quoted(name), quoted(other));
                Some(format!("the libraries {other} and {one} both define {function}: delete one first"))
            })),
            Err(Value::Error(reason)) => {
                findings.problems.push(format!("the library {} does not load: {reason}", quoted(name)));
            }
            Err(_) => findings.problems.push(format!("the library {} does not load", quoted(name))),
        }
    }
    Ok(libraries)
}

/// Writes all at once, since a function may move from one library to another.
pub async fn write_libraries(link: &mut Link<'_>, libraries: &Definitions) -> Result<(), String> {
    if libraries.changed.is_empty() {
        return Ok(());
    }
    let payload = consort_data::rdb::functions::dump(libraries.changed.values());
    let written = link.call(&[&b"FUNCTION"[..], b"RESTORE", &payload, b"REPLACE"]).await;
    written.map(drop).map_err(|reason| format!("cannot restore the function libraries: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selector_is_one_argument() {
        let arguments = rule_arguments(b"on ~a) -@all (~b) &c) -@all +get) (-@all) ack=sync");
        let expected = ["on", "~a)", "-@all", "(~b) &c) -@all +get)", "(-@all)", "ack=sync"];
        assert_eq!(arguments, expected.map(str::as_bytes));
    }
}
