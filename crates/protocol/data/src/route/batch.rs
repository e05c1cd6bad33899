//! Routes `BACKUP LOAD`, whose keys are inside its batch.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_resp::Value;

use super::{Gather, Part, Route};
use crate::database::{self, Selection};
use crate::errors;
use crate::load::{Header, check, invalid};
use crate::location::{KeyLocation, KeyLocator};
use crate::mutation::MutationBuilder;

/// Splits a batch by group. Like `MSET`, it is atomic only within each group.
pub(super) fn route(arguments: &[Bytes], locator: &dyn KeyLocator) -> Result<Route, Value> {
    let (header, batch) = Header::parse(arguments).ok_or(errors::SYNTAX)?;
    // A restore sends keys in slot order, so there are few runs of keys in one group.
    let mut runs: Vec<(u32, KeyLocation, usize)> = Vec::new();
    let (selection, mut previous) = (Selection::of(arguments), None);
    for (index, operation) in batch.operations().enumerate() {
        let operation = operation.map_err(invalid)?;
        let key = check(header, index, &operation)?;
        if !selection.has(database::number_of(key)) {
            return Err(Value::error(format!(
                "ERR the cluster has no database {}: its number must be below the setting 'databases' and \
                 not in 'select.profiles'",
                database::number_of(key)
            )));
        }
        let location = locator.location_of(key);
        if previous.replace(location) != Some(location) {
            let group = locator.group_of(location);
            if runs.last().is_none_or(|(last, ..)| *last != group) {
                runs.push((group, location, 0));
            }
        }
        if let Some((.., count)) = runs.last_mut() {
            *count += 1;
        }
    }
    match runs[..] {
        [] => return Ok(Route::Location(KeyLocation::default())),
        [(_, location, _)] => return Ok(Route::Location(location)),
        _ => {}
    }
    let mut groups = BTreeMap::new();
    let mut operations = batch.operations().flatten();
    for (group, location, count) in runs {
        let (_, builder) = groups.entry(group).or_insert_with(|| (location, MutationBuilder::new()));
        operations.by_ref().take(count).for_each(|operation| builder.push(&operation));
    }
    let part = |(group, (location, builder)): (u32, (KeyLocation, MutationBuilder))| {
        let mut command = header.command(&builder.finish()?, usize::MAX);
        command[0] = arguments[0].clone();
        Some(Part { group, location, arguments: command })
    };
    Ok(Route::Scatter { parts: groups.into_iter().filter_map(part).collect(), gather: Gather::Concatenate })
}
