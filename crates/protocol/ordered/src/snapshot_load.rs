//! Installs a received snapshot without holding two tables at once.
//!
//! A replica that is short of memory writes the incoming chunks only to disk. Once the file is durable, it
//! drops its old table and reads the file back. Meanwhile it behaves like a paused process: it drops Raft
//! messages, its timers stand still, and requests go to other replicas. A crash recovers from the same file.

use consort_cluster::contract::Output;
use consort_cluster::contract::outbox::Outbox;
use consort_cluster::model::former_copies::KeptBatch;
use consort_raft::group::Group;
use consort_types::{NodeId, Now};

use super::Replica;

#[derive(Debug)]
pub(super) struct Loading {
    /// The leader that waits for the acknowledgement.
    leader: NodeId,
    file: u64,
    remaining_chunks: u64,
    /// A configuration that arrived meanwhile. It may make this replica the primary.
    pub group: Option<Group>,
}

impl Replica {
    pub(super) fn is_loading(&self) -> bool {
        self.transfers.loading.is_some()
    }

    /// The snapshot must have been installed with an empty table.
    pub(super) fn begin_loading(
        &mut self,
        leader: NodeId,
        file: u64,
        chunks: u64,
        now: Now,
        outbox: &mut Outbox,
    ) {
        self.state.set_loading(true);
        self.transfers.loading =
            Some(Box::new(Loading { leader, file, remaining_chunks: chunks, group: None }));
        self.continue_loading(0, now, outbox);
    }

    /// Panics on a malformed chunk: it was checked on arrival, and its checksum is valid.
    pub fn snapshot_read(&mut self, file: u64, bytes: &[u8], next: u64, now: Now, outbox: &mut Outbox) {
        let Some(loading) = self.transfers.loading.as_mut().filter(|loading| loading.file == file) else {
            return;
        };
        loading.remaining_chunks -= 1;
        if KeptBatch::decode(bytes).is_none()
            && let Err(malformed) = self.state.load(bytes)
        {
            panic!("the snapshot of partition {} cannot be loaded: {}", self.partition.0, malformed.0);
        }
        self.continue_loading(next, now, outbox);
    }

    fn continue_loading(&mut self, offset: u64, now: Now, outbox: &mut Outbox) {
        if let Some(loading) = self.transfers.loading.take_if(|loading| loading.remaining_chunks == 0) {
            self.state.set_loading(false);
            let data_bytes = self.state.table().bytes();
            self.footprint().snapshot_finished(data_bytes);
            self.acknowledge(loading.leader, self.state.applied(), None, outbox);
            if let Some(group) = &loading.group {
                self.set_group(group, now);
            }
        } else if let Some(loading) = &self.transfers.loading {
            outbox.outputs.push(Output::ReadSnapshot {
                partition: self.partition,
                snapshot: loading.file,
                offset,
            });
        }
    }
}
