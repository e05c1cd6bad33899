//! Counts the keys of a keyspace that is moving, so that `DBSIZE` can leave out the unused copy.
//!
//! The count is built in steps, between which writes keep the counted part up to date.

use std::collections::BTreeMap;

use crate::database::{ALL, number_of};
use crate::location::Scope;
use crate::table::{Position, Table};

#[derive(Debug)]
pub(super) struct ScopeCount {
    scope: Scope,
    /// The first position that is not counted yet; `None` once all are.
    next: Option<Position>,
    by_database: BTreeMap<u16, isize>,
}

impl ScopeCount {
    #[cold]
    fn change(&mut self, position: Position, key: &[u8], by: isize) {
        if self.next.is_none_or(|next| position < next) && self.scope.contains(key) {
            *self.by_database.entry(number_of(key)).or_default() += by;
        }
    }
}

impl Table {
    /// Starts or continues counting, for about `budget` keys. Returns true if none are left. `None` ends it.
    pub fn count_scope(&mut self, scope: Option<&Scope>, budget: usize) -> bool {
        let begun = self.scope_count.take();
        let Some(scope) = scope else { return true };
        let mut count = begun.filter(|count| count.scope == *scope).unwrap_or_else(|| {
            Box::new(ScopeCount { scope: scope.clone(), next: Some(0), by_database: BTreeMap::new() })
        });
        if let Some(from) = count.next.take() {
            let mut last = None;
            for (visited, (position, entry)) in self.entries_from(from).enumerate() {
                if last.replace(position) != Some(position) && visited >= budget {
                    count.next = Some(position);
                    break;
                }
                count.change(position, entry.key, 1);
            }
        }
        self.scope_count.insert(count).next.is_none()
    }

    /// The keys of `scope` in one database or in [`ALL`]. A lower bound if [`Table::count_scope`] has more
    /// than `budget` keys left to visit.
    pub(crate) fn count_in_scope(&self, scope: &Scope, database: u16, budget: usize) -> usize {
        let is_selected = |number: u16| database == ALL || database == number;
        let count = self.scope_count.as_ref().filter(|count| count.scope == *scope);
        let counted = count.into_iter().flat_map(|count| &count.by_database);
        let counted: isize = counted.filter(|(number, _)| is_selected(**number)).map(|(_, keys)| keys).sum();
        let rest =
            count.map_or(Some(0), |count| count.next).into_iter().flat_map(|from| self.entries_from(from));
        let rest = rest
            .take(budget)
            .filter(|(_, entry)| scope.contains(entry.key) && is_selected(number_of(entry.key)));
        counted as usize + rest.count()
    }

    /// Records that a key was inserted (1) or removed (-1).
    #[inline]
    pub(super) fn change_scope_count(&mut self, position: Position, key: &[u8], by: isize) {
        if let Some(count) = &mut self.scope_count {
            count.change(position, key, by);
        }
    }
}

#[cfg(test)]
mod tests {
    use consort_types::Random;

    use super::*;
    use crate::database::stored;
    use crate::mutation::Operation;

    #[test]
    fn count_follows_writes_at_every_stage() {
        let scope = Scope { prefix: "a".into(), nested: vec!["ab".into()] };
        let (mut table, mut random) = (Table::new(), Random::new(1));
        for _ in 0..5000 {
            let [key, from] = [(); 2].map(|()| {
                let name = format!("{}{}", ["a", "ab", "c"][random.draw() as usize % 3], random.draw() % 12);
                stored(random.draw() as u16 % 2, &name.into())
            });
            let (key, from, value) = (&key[..], &from[..], &vec![0; random.draw() as usize % 8000]);
            match random.draw() % 100 {
                0 => table.apply_one(&Operation::Flush),
                1 => table.apply_one(&Operation::FlushDatabase { database: 1 }),
                2 => drop(table.split_off(8000)),
                3..20 => table.apply_one(&Operation::Delete { key }),
                20..35 => table.apply_one(&Operation::Rename { key, from }),
                _ => table.apply_one(&Operation::Set { key, value, expire_at_ms: None }),
            }
            let budget = if table.count_scope(Some(&scope), 1) { 0 } else { usize::MAX };
            let keys = || table.entries_from(0).map(|(_, entry)| entry.key).filter(|key| scope.contains(key));
            assert_eq!(table.count_in_scope(&scope, ALL, budget), keys().count());
            assert_eq!(
                table.count_in_scope(&scope, 1, budget),
                keys().filter(|key| number_of(key) == 1).count()
            );
        }
    }
}
