//! To which groups a connection has written, for `WAIT`.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use consort_core::PartitionId;

/// The groups of keyspaces of their own that were written to.
#[derive(Debug, Default)]
pub(super) struct Written(BTreeMap<PartitionId, Since>);

#[derive(Debug)]
struct Since {
    /// The term of the first write that no `WAIT` was about, as this node knew it then (0: nobody is elected there).
    term: u64,
    /// A `WAIT` has told what became of all of them.
    told: Rc<Cell<bool>>,
}

/// A group that was written to, as a `WAIT` asks about it.
#[derive(Clone, Debug)]
pub(super) struct Asked {
    /// The group.
    pub group: PartitionId,
    /// The term that has to be its still.
    pub term: u64,
    told: Rc<Cell<bool>>,
}

impl Asked {
    /// The client knows now what became of what it has written: that it is held, or that it may be lost.
    pub fn tell(&self) {
        self.told.set(true);
    }
}

impl Written {
    /// A write goes to a group.
    pub fn note(&mut self, group: PartitionId, term: u64) {
        let new = || Since { term, told: Rc::default() };
        let since = self.0.entry(group).or_insert_with(new);
        // What was written in an earlier term may be lost, and writes of a later one must not hide that from the next `WAIT`.
        if since.told.get() {
            *since = new();
        }
    }

    /// What a `WAIT` has to ask about.
    pub fn ask(&self) -> Vec<Asked> {
        let asked = self.0.iter().map(|(group, since)| Asked {
            group: *group,
            term: since.term,
            told: since.told.clone(),
        });
        asked.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_after_a_failover_does_not_vouch_for_those_before_it() {
        let (group, mut written) = (PartitionId(1 << 16), Written::default());
        let term = |written: &Written| written.ask()[0].term;
        written.note(group, 5);
        written.note(group, 6);
        assert_eq!(term(&written), 5, "what was written first may be lost");
        written.note(group, 6);
        assert_eq!(term(&written), 5, "too few held it when it was asked, which says nothing of a failover");
        written.ask()[0].tell();
        assert_eq!(term(&written), 5, "nothing was written since");
        written.note(group, 6);
        assert_eq!(term(&written), 6, "the client knows of the others");
    }
}
