//! Splits a table at a slot.
//!
//! The leaves change hands as they are, but the totals, expiry indexes and accounts must be divided key by
//! key. [`Table::prepare_split`] does that in steps, between which the table serves as usual: writes keep the
//! part that is already divided up to date.

use crate::table::{LARGE_VALUE_BYTES, Position, Sums, Table, first_position};

/// Hashing this much of an entry counts as visiting another one.
const BYTES_PER_VISIT: usize = 128;

/// The part of the totals that a split will give away.
#[derive(Debug)]
pub(super) struct Upper {
    at: Position,
    /// The first position that is not in `sums` yet; `None` once all are.
    next: Option<Position>,
    pub sums: Sums,
}

impl Upper {
    pub fn covers(&self, position: Position) -> bool {
        position >= self.at && self.next.is_none_or(|next| position < next)
    }
}

impl Table {
    /// Visits about `budget` entries or index items, which it deducts. Returns true once
    /// [`Table::split_off`] at this slot has none left to visit.
    pub fn prepare_split(&mut self, first: u16, budget: &mut usize) -> bool {
        let at = first_position(first);
        self.sum_upper(at, budget)
            && self.totals.expiries.divide(at, budget)
            && self.totals.field_expiries.divide(at, budget)
            && self.accounting.as_mut().is_none_or(|accounting| accounting.divide(at, budget))
    }

    fn sum_upper(&mut self, at: Position, budget: &mut usize) -> bool {
        if self.totals.upper.take_if(|upper| upper.at != at).is_some()
            && let Some(accounting) = &mut self.accounting
        {
            accounting.forget_upper();
        }
        let begin = || Box::new(Upper { at, next: Some(at), sums: Sums::default() });
        let upper = self.totals.upper.get_or_insert_with(begin);
        let Some(from) = upper.next.take() else { return true };
        let mut last = None;
        for leaf in self.leaves.iter_from(self.leaves.find(from)) {
            for index in leaf.lower_bound(from)..leaf.len() {
                let position = leaf.position(index);
                if last.replace(position) != Some(position) && *budget == 0 {
                    upper.next = Some(position);
                    return false;
                }
                let weight = leaf.weight(index);
                *budget = budget.saturating_sub(1 + weight.bytes.min(LARGE_VALUE_BYTES) / BYTES_PER_VISIT);
                upper.sums.add(weight);
                if let Some(accounting) = &mut self.accounting {
                    accounting.count_upper(position, &leaf.entry(index));
                }
            }
        }
        true
    }

    /// Splits off the slots from `first` on. Finishes the preparation first, however long that takes.
    pub fn split_off(&mut self, first: u16) -> Table {
        let mut unlimited = usize::MAX;
        self.prepare_split(first, &mut unlimited);
        let mut upper = Table::with_slots(first, self.slots.1);
        self.slots.1 = first.saturating_sub(1);
        self.scope_count = None;
        upper.leaves = self.leaves.split_off(first_position(first));
        upper.totals.sums = self.totals.upper.take().expect("the split is prepared").sums;
        self.totals.sums.subtract_all(&upper.totals.sums);
        upper.totals.expiries = self.totals.expiries.take_upper();
        upper.totals.field_expiries = self.totals.field_expiries.take_upper();
        upper.accounting = self.accounting.as_mut().map(|accounting| Box::new(accounting.take_upper()));
        upper
    }
}
