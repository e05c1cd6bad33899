//! Batching: a leader briefly defers output so that more is sent together. The shard chooses the delay for
//! all its groups at once.

use crate::Raft;
use crate::progress::Progress;

/// The output that a leader defers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Deferral {
    #[default]
    Nothing,
    Entries,
    /// New entries and commit index updates, which those entries will carry.
    EntriesAndCommit,
}

/// A leader's outstanding work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// Entries sent but not yet acknowledged by enough members.
    pub in_flight: u64,
    /// Entries not yet sent.
    pub unsent: u64,
    /// Members that have not been sent the commit index.
    pub unnotified: u64,
}

impl Backlog {
    pub fn has_unsent(&self) -> bool {
        self.unsent > 0 || self.unnotified > 0
    }
}

#[derive(Debug, Default)]
pub(super) struct Batching {
    writes: Deferral,
    shipments: Deferral,
    /// [`Backlog::unnotified`], as of the last [`Raft::finish`].
    pub unnotified: u64,
    /// A client is waiting for members to receive the deferred entries ([`Raft::request_sync`]).
    sync_requested: bool,
}

impl Raft {
    /// Sets the output to defer from the next [`Raft::finish`] on. With `writes`, proposals are neither sent
    /// nor written; protocol entries and the entries before them are never deferred. With `shipments`, an
    /// asynchronous primary writes new entries but does not send them.
    pub fn set_deferral(&mut self, writes: Deferral, shipments: Deferral) {
        (self.batching.writes, self.batching.shipments) = (writes, shipments);
    }

    pub fn commit_backlog(&self) -> Backlog {
        if self.leading.is_none() {
            return Backlog::default();
        }
        Backlog {
            in_flight: self.log.released().saturating_sub(self.commit),
            unsent: self.log.last_index() - self.log.released(),
            unnotified: if self.is_async() { 0 } else { self.batching.unnotified },
        }
    }

    /// The entries of an asynchronous primary that members lack. Each count is the maximum over the members.
    pub fn shipping_backlog(&self) -> Backlog {
        let Some(leading) = self.leading.as_ref().filter(|_| self.is_async()) else {
            return Backlog::default();
        };
        let released = self.log.released();
        let mut backlog = Backlog { unnotified: self.batching.unnotified, ..Backlog::default() };
        for progress in leading.progress.values().filter(|progress| progress.is_replicating()) {
            let sent = released.min(progress.next_index - 1);
            backlog.in_flight = backlog.in_flight.max(sent.saturating_sub(progress.held));
            backlog.unsent = backlog.unsent.max(released - sent);
        }
        backlog
    }

    /// Releases the batched entries unless they are deferred. A sync request stays pending until they are
    /// released.
    pub(super) fn release_batch(&mut self) {
        if self.batching.writes == Deferral::Nothing {
            self.log.release();
        }
        match self.log.released() == self.log.last_index() {
            true => self.outbox.sync_requested |= std::mem::take(&mut self.batching.sync_requested),
            false => self.batching.sync_requested |= self.outbox.sync_requested,
        }
    }

    /// Whether new entries are deferred for this member. Never true for a member served from disk, because
    /// the fetched entries would be dropped in the meantime.
    pub(super) fn defers_entries(&self, progress: &Progress) -> bool {
        self.batching.shipments != Deferral::Nothing
            && !self.outbox.sync_requested
            && self.is_async()
            && progress.next_index > self.log.last_on_disk_only()
    }

    /// Whether commit index updates are deferred for this member. Never true if one of its reads needs the
    /// update.
    pub(super) fn defers_commit(&self, progress: &Progress) -> bool {
        let deferral = if self.is_async() { self.batching.shipments } else { self.batching.writes };
        deferral == Deferral::EntriesAndCommit && progress.commit_sent >= progress.read_index
    }
}
