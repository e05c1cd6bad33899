//! [Defragments](crate::defrag) a table in steps, between which it may change or be replaced.

use crate::defrag::{Defragmenter, STEP_BYTES, VISIT_BYTES};
use crate::table::{ExpiryCursor, Position, Table};

/// The place at which a pass over a table continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DefragCursor {
    /// An entry, and the number of its runs that are done.
    Entries(Position, usize),
    Expiries(ExpiryCursor),
    FieldExpiries(ExpiryCursor),
}

impl Default for DefragCursor {
    fn default() -> Self {
        DefragCursor::Entries(0, 0)
    }
}

impl Table {
    /// Takes one step. Returns `None` at the end of the table.
    pub fn defragment(&mut self, from: DefragCursor, defrag: &mut Defragmenter) -> Option<DefragCursor> {
        use DefragCursor::{Entries, Expiries, FieldExpiries};
        defrag.begin_step();
        let count = STEP_BYTES / VISIT_BYTES;
        match from {
            Entries(position, run) => {
                let next = self.leaves.defragment((position, run), defrag);
                Some(next.map_or(Expiries((0, 0)), |(position, run)| Entries(position, run)))
            }
            Expiries(from) => {
                Some(self.totals.expiries.reinsert(from, count).map_or(FieldExpiries((0, 0)), Expiries))
            }
            FieldExpiries(from) => self.totals.field_expiries.reinsert(from, count).map(FieldExpiries),
        }
    }
}
