//! An index of expiries, which can be divided in steps for a [split](super::split).

use std::collections::BTreeSet;
use std::ops::Bound;

use crate::table::{ExpiryCursor, Position};

#[derive(Debug, Default)]
pub(super) struct Expiries {
    items: BTreeSet<ExpiryCursor>,
    /// The items that `division` has set aside.
    upper: BTreeSet<ExpiryCursor>,
    division: Option<Division>,
}

#[derive(Clone, Copy, Debug)]
struct Division {
    at: Position,
    /// The first item that has not been visited; `None` once all have.
    next: Option<ExpiryCursor>,
}

/// The union of two ascending sequences.
pub(super) fn union(
    one: impl Iterator<Item = ExpiryCursor>,
    other: impl Iterator<Item = ExpiryCursor>,
) -> impl Iterator<Item = ExpiryCursor> {
    let (mut one, mut other) = (one.peekable(), other.peekable());
    std::iter::from_fn(move || {
        let next = *one.peek().into_iter().chain(other.peek()).min()?;
        one.next_if_eq(&next);
        other.next_if_eq(&next);
        Some(next)
    })
}

impl Expiries {
    fn set_of(&mut self, item: ExpiryCursor) -> &mut BTreeSet<ExpiryCursor> {
        match self.division {
            Some(Division { at, next }) if item.1 >= at && next.is_none_or(|next| item < next) => {
                &mut self.upper
            }
            _ => &mut self.items,
        }
    }

    pub fn insert(&mut self, item: ExpiryCursor) {
        self.set_of(item).insert(item);
    }

    pub fn remove(&mut self, item: &ExpiryCursor) {
        self.set_of(*item).remove(item);
    }

    pub fn contains(&self, item: &ExpiryCursor) -> bool {
        self.items.contains(item) || self.upper.contains(item)
    }

    pub fn len(&self) -> usize {
        self.items.len() + self.upper.len()
    }

    pub fn first(&self) -> Option<&ExpiryCursor> {
        self.items.first().into_iter().chain(self.upper.first()).min()
    }

    pub fn after(&self, cursor: Option<ExpiryCursor>) -> impl Iterator<Item = ExpiryCursor> {
        let range = (cursor.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        union(self.items.range(range).copied(), self.upper.range(range).copied())
    }

    /// Defragments `count` items, and returns the next. The nodes of a `BTreeSet` cannot be moved, but
    /// removing and inserting adjacent items replaces them.
    pub fn reinsert(&mut self, from: ExpiryCursor, count: usize) -> Option<ExpiryCursor> {
        let items: Vec<_> = self.items.extract_if(from.., |_| true).take(count).collect();
        let next = self.items.range(from..).next().copied();
        self.items.extend(items);
        next
    }

    /// Visits up to `budget` items, which it deducts. Returns true once those from `at` on are set aside.
    pub fn divide(&mut self, at: Position, budget: &mut usize) -> bool {
        if self.division.take_if(|division| division.at != at).is_some() {
            self.items.append(&mut self.upper);
        }
        let division = self.division.get_or_insert(Division { at, next: Some((0, 0)) });
        let Some(from) = division.next else { return true };
        division.next = self.items.range(from..).nth(*budget).copied();
        let range = (Bound::Included(from), division.next.map_or(Bound::Unbounded, Bound::Excluded));
        self.upper.extend(self.items.extract_if(range, |&(_, position)| {
            *budget -= 1;
            position >= at
        }));
        division.next.is_none()
    }

    /// Ends a complete division.
    pub fn take_upper(&mut self) -> Expiries {
        self.division = None;
        Expiries { items: std::mem::take(&mut self.upper), ..Expiries::default() }
    }
}
