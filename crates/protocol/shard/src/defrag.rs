//! [Defragments](consort_data::defrag) the tables of all replicas. It changes no state, so it is no input.

use consort_data::defrag::Defragmenter;
use consort_data::table::DefragCursor;
use consort_types::PartitionId;

use super::Shard;
use super::replica::Replica;

/// The progress of a pass. Replicas may come and go between its steps.
#[derive(Debug)]
pub struct DefragPass {
    pub defragmenter: Defragmenter,
    remaining: Vec<PartitionId>,
    /// The table within the last of `remaining`, and the place in it.
    cursor: (usize, DefragCursor),
}

impl Shard {
    pub fn begin_defrag(&self) -> DefragPass {
        let remaining = self.replicas.all().map(|(partition, _)| *partition).collect();
        DefragPass { defragmenter: Defragmenter::default(), remaining, cursor: Default::default() }
    }

    /// Takes one short step. Returns false once the pass is complete.
    pub fn defragment(&mut self, pass: &mut DefragPass) -> bool {
        let Some(&partition) = pass.remaining.last() else { return false };
        let (cursor, defrag) = (pass.cursor, &mut pass.defragmenter);
        let next = match self.replicas.get_mut(partition) {
            Some(Replica::Ordered(replica)) => replica.defragment(cursor.1, defrag).map(|next| (0, next)),
            Some(Replica::Merged(replica)) => replica.defragment(cursor, defrag),
            Some(Replica::Hints(_)) | None => None,
        };
        pass.remaining.pop_if(|_| next.is_none());
        pass.cursor = next.unwrap_or_default();
        true
    }
}
