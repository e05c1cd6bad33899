//! Turns the contents of Redis' files into a [`Dataset`]. Anything that Consort cannot hold is an error,
//! unless an option says what to do with it; then it is reported.

use consort_data::Item;
use consort_data::database::{self, describe};
use consort_data::script::functions::load_library;
use consort_data::table::Entry;
use consort_resp::{Escaped, Value};

use super::database::Database;
use super::loader::Loader;
use crate::arguments::Choices;
use crate::dataset::Dataset;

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
        let Database { table, other_types } = all;
        let is_emptied = |entry: &Entry<'_>| {
            entry.field_expiry_ms().is_some() && Item::from_entry(entry).at(now_ms, 0).is_none()
        };

        let mut errors = Vec::new();
        let mut report = |found: Option<String>, is_allowed: bool, outcome: &str, way_out: &str| match found {
            Some(found) if is_allowed => warnings.push(format!("{outcome}: {found}")),
            Some(found) => errors.push(format!("{found}: {way_out}")),
            None => {}
        };
        for (number, database) in &contents.databases {
            let entries = database.table.entries_from(0).map(|(_, entry)| entry);
            let keys = entries.filter(|entry| matters(entry.key, entry.expire_at_ms) && !is_emptied(entry));
            let found =
                summary(keys.map(|entry| format!("the key '{}' in database {number}", Escaped(entry.key))));
            let way_out = format!("database numbers end at 65534; restore it alone with --database {number}");
            report(found, choices.database.is_some(), "left out", &way_out);
        }
        let unsupported = other_types
            .iter()
            .filter(|(key, _)| table.get(key).is_some_and(|entry| matters(key, entry.expire_at_ms)))
            .map(|(key, description)| format!("the key {}, which holds {description}", describe(key)));
        let mut refused_libraries = Vec::new();
        contents.libraries.retain(|name, text| {
            let Err(Value::Error(reason)) = load_library(text, true) else { return true };
            refused_libraries.push(format!("the function library '{}' ({reason})", Escaped(name)));
            false
        });
        for found in [
            summary(unsupported),
            summary(contents.module_data.into_iter()),
            summary(refused_libraries.into_iter()),
        ] {
            report(found, choices.skip_unsupported, "left out", "--skip-unsupported leaves it out");
        }
        if !errors.is_empty() {
            return Err(format!("{location} has contents that Consort cannot hold:\n{}", errors.join("\n")));
        }
        if let Some(key) = contents.ambiguous.first() {
            warnings.push(format!(
                "SORT ... BY ... ALPHA or a geo search with COUNT stored {} of the keys, such as '{}': Redis may \
                 have broken ties differently, and only an RDB file has its result",
                contents.ambiguous.len(),
                Escaped(key)
            ));
        }
        if contents.has_producers {
            warnings.push("left out: the ids by which streams recognise a repeated XADD ... IDMP".into());
        }
        let mut dataset = Dataset::default();
        dataset.libraries = contents.libraries;
        let mut made_persistent = Vec::new();
        for (_, entry) in table.entries_from(0).filter(|(_, entry)| !other_types.contains_key(entry.key)) {
            if entry.field_expiry_ms().is_none() {
                dataset.insert(entry.key, entry.value, entry.expire_at_ms);
            } else if let Some(mut item) = Item::from_entry(&entry).at(now_ms, 0) {
                if choices.drop_field_expiry && item.as_entry().field_expiry_ms().is_some() {
                    made_persistent.extend(matters(entry.key, None).then_some(entry.key));
                    item.drop_field_expiry();
                }
                dataset.insert(entry.key, item.as_entry().value, item.expire_at_ms);
            }
        }
        let hashes =
            made_persistent.iter().map(|key| format!("the hash {} with field expiry", describe(key)));
        warnings.extend(summary(hashes).map(|found| format!("fields no longer expire: {found}")));
        Ok(Selected { dataset, time_ms: time_ms.filter(|_| undated.is_none()), warnings })
    }
}
