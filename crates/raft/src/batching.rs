//! What a leader holds back for a moment, so that more goes out together. For how long is decided for all groups of a shard at once.

use crate::Raft;
use crate::progress::Progress;

/// What does not go out for now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Hold {
    #[default]
    Nothing,
    /// New entries.
    Entries,
    /// Nor is it told what is committed, which those entries will.
    EntriesAndCommit,
}

/// What leaders have on their hands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// Entries that went out and are not answered by enough members.
    pub under_way: u64,
    /// Entries that have not gone out.
    pub gathered: u64,
    /// Members that were not told what is committed.
    pub untold: u64,
}

impl Backlog {
    /// Has anything yet to go out?
    pub fn holds_any(&self) -> bool {
        self.gathered > 0 || self.untold > 0
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Holding {
    writes: Hold,
    shipments: Hold,
    /// [`Backlog::untold`], as of the last [`Raft::finish`].
    pub untold: u64,
    /// Somebody waits for members to have what is gathered ([`Raft::hurry`]).
    hurries: bool,
}

impl Raft {
    /// What a leader keeps to itself from the next [`Raft::finish`] on. `writes`: what is proposed is neither sent nor written; entries of the
    /// protocol's own never wait, nor does what stands before them. `shipments`: a primary that acknowledges alone writes, and sends nothing new.
    pub fn hold(&mut self, writes: Hold, shipments: Hold) {
        (self.holding.writes, self.holding.shipments) = (writes, shipments);
    }

    /// What a leader has that is not committed.
    pub fn to_commit(&self) -> Backlog {
        if self.leading.is_none() {
            return Backlog::default();
        }
        Backlog {
            under_way: self.log.released().saturating_sub(self.commit),
            gathered: self.log.last_index() - self.log.released(),
            untold: if self.nobody_waits_for_members() { 0 } else { self.holding.untold },
        }
    }

    /// What a primary that acknowledges alone has that members lack; each number is that of the member for which it is highest.
    pub fn to_ship(&self) -> Backlog {
        let Some(leading) = self.leading.as_ref().filter(|_| self.nobody_waits_for_members()) else {
            return Backlog::default();
        };
        let released = self.log.released();
        let mut backlog = Backlog { untold: self.holding.untold, ..Backlog::default() };
        for progress in leading.progress.values().filter(|progress| progress.is_replicating()) {
            let sent = released.min(progress.next_index - 1);
            backlog.under_way = backlog.under_way.max(sent.saturating_sub(progress.held));
            backlog.gathered = backlog.gathered.max(released - sent);
        }
        backlog
    }

    /// Lets what was gathered go, unless it is to wait. Who was in a hurry for it still is.
    pub(super) fn release_gathered(&mut self) {
        if self.holding.writes == Hold::Nothing {
            self.log.release();
        }
        match self.log.released() == self.log.last_index() {
            true => self.outbox.hurries |= std::mem::take(&mut self.holding.hurries),
            false => self.holding.hurries |= self.outbox.hurries,
        }
    }

    /// Is this member sent nothing new for now? One that is served from the disk never waits: what was read for it would be dropped meanwhile.
    pub(super) fn holds_shipment(&self, progress: &Progress) -> bool {
        self.holding.shipments != Hold::Nothing
            && !self.outbox.hurries
            && self.nobody_waits_for_members()
            && progress.next_index > self.log.last_on_disk_only()
    }

    /// Is this member not told for now what is committed? One with a read that waits for it is.
    pub(super) fn holds_commit(&self, progress: &Progress) -> bool {
        let hold = if self.nobody_waits_for_members() { self.holding.shipments } else { self.holding.writes };
        hold == Hold::EntriesAndCommit && progress.commit_sent >= progress.read_index
    }
}
