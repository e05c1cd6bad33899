//! Turns the contents of Redis' files into a [`Dataset`]. Anything that Consort cannot hold is an error,
//! unless an option says what to do with it; then it is reported.

use consort_data::database::{self, describe};
use consort_data::script::functions::load_library;
use consort_resp::{Escaped, Value};

use super::database::{Database, Extra};
use super::loader::Loader;
use crate::restore::Dataset;

const HEADING: &str = "Options for Redis' files";

/// Options for contents of Redis' files that Consort cannot hold.
#[derive(clap::Args, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Choices {
    /// Take only the keys of this database, and put them in database 0
    #[arg(help_heading = HEADING, long, value_name = "NUMBER")]
    pub database: Option<u64>,
    /// Keep hash fields that have an expiry, as fields that never expire
    #[arg(help_heading = HEADING, long)]
    pub drop_field_expiry: bool,
    /// Leave out module data, vector sets, arrays, and function libraries that Consort cannot load
    #[arg(help_heading = HEADING, long)]
    pub skip_unsupported: bool,
}

#[derive(Debug)]
pub struct Selected {
    pub dataset: Dataset,
    /// The time of the data, if the files record it.
    pub time_ms: Option<u64>,
    /// Messages about everything that was left out.
    pub warnings: Vec<String>,
}

/// Describes the first item, and counts the others.
fn summary(mut items: impl Iterator<Item = String>) -> Option<String> {
    let first = items.next()?;
    Some(match items.count() {
        0 => first,
        more => format!("{first} (and {more} more)"),
    })
}

impl Loader {
    /// With `prefixes`, only the keys that begin with one are wanted, so nothing else can cause an error.
    pub fn select(self, location: &str, choices: Choices, prefixes: &[&[u8]]) -> Result<Selected, String> {
        self.check_time(location)?;
        let Loader { mut contents, mut warnings, time_ms, undated, .. } = self;
        if !prefixes.is_empty() {
            contents.libraries.clear();
            contents.module_data.clear();
        }
        let now_ms = contents.now_ms;
        contents.databases.values_mut().try_for_each(|database| database.expire_fields(now_ms))?;
        let matters = |key: &[u8], expire_at_ms: Option<u64>| {
            expire_at_ms.is_none_or(|at_ms| at_ms > now_ms)
                && (prefixes.is_empty()
                    || prefixes.iter().any(|prefix| database::name_of(key).starts_with(prefix)))
        };
        let mut all = contents.databases.remove(&choices.database.unwrap_or(0)).unwrap_or_default();
        all.store_as_database_zero();
        let fits =
            |number: &u64, _: &mut Database| choices.database.is_none() && *number < database::ALL.into();
        for (number, other) in contents.databases.extract_if(.., fits) {
            all.absorb(number as u16, &other);
        }
        let Database { table, extras } = all;
        let extras_that_matter = || {
            extras
                .iter()
                .filter(|(key, _)| table.get(key).is_some_and(|entry| matters(key, entry.expire_at_ms)))
        };

        let mut errors = Vec::new();
        let mut report = |found: Option<String>, is_allowed: bool, outcome: &str, way_out: &str| match found {
            Some(found) if is_allowed => warnings.push(format!("{outcome}: {found}")),
            Some(found) => errors.push(format!("{found}: {way_out}")),
            None => {}
        };
        for (number, database) in &contents.databases {
            let entries = database.table.entries_from(0).map(|(_, entry)| entry);
            let keys = entries.filter(|entry| matters(entry.key, entry.expire_at_ms));
            let found =
                summary(keys.map(|entry| format!("the key '{}' in database {number}", Escaped(entry.key))));
            let way_out = format!("database numbers end at 65534; restore it alone with --database {number}");
            report(found, choices.database.is_some(), "left out", &way_out);
        }
        let expiring = extras_that_matter().filter(|(_, extra)| matches!(extra, Extra::FieldExpiries(_)));
        let found = summary(expiring.map(|(key, _)| format!("the hash {} with field expiry", describe(key))));
        let way_out = "--drop-field-expiry keeps the fields without their expiry";
        report(found, choices.drop_field_expiry, "fields no longer expire", way_out);

        let other_types = extras_that_matter().filter_map(|(key, extra)| match extra {
            Extra::OtherType(description) => {
                Some(format!("the key {}, which holds {description}", describe(key)))
            }
            Extra::FieldExpiries(_) => None,
        });
        let mut refused_libraries = Vec::new();
        contents.libraries.retain(|name, text| {
            let Err(Value::Error(reason)) = load_library(text, true) else { return true };
            refused_libraries.push(format!("the function library '{}' ({reason})", Escaped(name)));
            false
        });
        for found in [
            summary(other_types),
            summary(contents.module_data.into_iter()),
            summary(refused_libraries.into_iter()),
        ] {
            report(found, choices.skip_unsupported, "left out", "--skip-unsupported leaves it out");
        }
        if !errors.is_empty() {
            return Err(format!("{location} has contents that Consort cannot hold:\n{}", errors.join("\n")));
        }
        if contents.has_producers {
            warnings.push("left out: the ids by which streams recognise a repeated XADD ... IDMP".into());
        }
        let mut dataset = Dataset::default();
        dataset.libraries = contents.libraries;
        for (_, entry) in table.entries_from(0) {
            if !matches!(extras.get(entry.key), Some(Extra::OtherType(_))) {
                dataset.insert(entry.key, entry.value, entry.expire_at_ms);
            }
        }
        Ok(Selected { dataset, time_ms: time_ms.filter(|_| undated.is_none()), warnings })
    }
}
