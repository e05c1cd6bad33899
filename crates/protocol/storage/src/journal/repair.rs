//! Keeps track of the damaged files of an open journal, and says what the shard must write again.
//!
//! A damaged file stays until its replacement is durable. See [`crate::scrub`] for how damage is found, and
//! `log::repair` for segments.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use consort_types::{Entry, Lost, PartitionId};

use super::Journal;
use crate::disk::Disk;
use crate::error::{AppendError, Damage, DamageEvent};
use crate::scrub::{Kind, Pass, Suspect, Target};
use crate::{log, lost, snapshot};

/// The damaged data that only the shard can replace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Needs {
    pub snapshots: Vec<PartitionId>,
    pub lost_writes: Vec<PartitionId>,
    /// The indexes of entries to trim or to [restore](Journal::restore), and their segment.
    pub entries: Vec<(PartitionId, Vec<u64>)>,
    pub segment: u32,
}

/// The files of a kind of which each partition has at most one.
#[derive(Debug, Default)]
struct Files {
    damaged: BTreeMap<u32, String>,
    /// Replaced or removed since the latest pass began. Names are reused, so they do not show this.
    replaced: BTreeSet<u32>,
    events: Vec<DamageEvent>,
}

impl Files {
    fn mark_damaged(&mut self, partition: u32, damage: Damage) {
        if !self.replaced.contains(&partition)
            && self.damaged.insert(partition, damage.file.clone()).is_none()
        {
            self.events.push(DamageEvent::Found(damage));
        }
    }

    fn on_replaced(&mut self, partition: u32) {
        self.replaced.insert(partition);
        self.events.extend(self.damaged.remove(&partition).map(DamageEvent::Repaired));
    }

    fn partitions(&self) -> Vec<PartitionId> {
        self.damaged.keys().copied().map(PartitionId).collect()
    }
}

#[derive(Debug, Default)]
pub(super) struct State {
    snapshots: Files,
    lost: Files,
    lost_bytes: BTreeMap<u32, u64>,
    /// The newest segment when the latest pass began.
    newest_segment: u32,
}

impl State {
    pub fn on_snapshot_replaced(&mut self, partition: u32) {
        self.snapshots.on_replaced(partition);
    }

    pub fn on_lost_replaced(&mut self, partition: u32, entries: &[Lost]) {
        self.lost.on_replaced(partition);
        match entries {
            [] => self.lost_bytes.remove(&partition),
            _ => self.lost_bytes.insert(partition, lost::file_bytes(entries)),
        };
    }
}

/// Only [`Journal::repair`] and [`Journal::restore`] do I/O. The others may run during a prepared write.
impl<D: Disk> Journal<D> {
    /// The files in use, beginning with the oldest segment.
    pub fn files(&self) -> Vec<Target> {
        let segments = self.log.segments().map(|(id, name, used_bytes, length)| Target {
            name,
            used_bytes,
            kind: Kind::Segment { id, length },
        });
        let snapshots = self.snapshots.finished().map(|finished| Target {
            name: snapshot::finished_name(finished),
            used_bytes: self.snapshots.length(finished),
            kind: Kind::Snapshot(finished),
        });
        let lost = self.repair.lost_bytes.iter().map(|(&partition, &used_bytes)| Target {
            name: lost::name(partition),
            used_bytes,
            kind: Kind::Lost { partition },
        });
        segments.chain(snapshots).chain(lost).collect()
    }

    /// Any earlier pass must have been dropped.
    pub fn begin_scrub(&mut self) -> Pass<D> {
        self.repair.snapshots.replaced.clear();
        self.repair.lost.replaced.clear();
        let (mut files, newest) = (self.files(), self.log.newest_segment());
        // File systems make writes wait for a direct read of the same file. A busy log will have closed this
        // segment by the next pass.
        if std::mem::replace(&mut self.repair.newest_segment, newest) != newest {
            files.retain(|file| !matches!(file.kind, Kind::Segment { id, .. } if id == newest));
        }
        Pass::new(Arc::clone(&self.disk), files)
    }

    /// Marks the file as damaged, if it has been in use throughout the pass.
    pub fn confirm(&mut self, Suspect { kind, damage }: Suspect) {
        match kind {
            Kind::Segment { id, .. } => self.log.mark_damaged(id, damage),
            Kind::Snapshot(finished) => self.repair.snapshots.mark_damaged(finished.partition, damage),
            Kind::Lost { partition } => self.repair.lost.mark_damaged(partition, damage),
        }
    }

    pub fn is_damaged(&self) -> bool {
        let State { snapshots, lost, .. } = &self.repair;
        self.log.is_damaged() || !snapshots.damaged.is_empty() || !lost.damaged.is_empty()
    }

    pub fn take_damage_events(&mut self) -> Vec<DamageEvent> {
        let mut events = self.log.take_events();
        events.append(&mut self.repair.snapshots.events);
        events.append(&mut self.repair.lost.events);
        events
    }

    /// Does a bounded part of the repair. Call it until it returns what it needs from the shard, and start
    /// again at intervals while [`Journal::is_damaged`]. Other calls may come in between.
    /// All errors are fatal.
    pub fn repair(&mut self) -> Result<Option<Needs>, AppendError> {
        let has_more = self.log.continue_repair()?;
        self.sync().map_err(AppendError::Failed)?;
        Ok((!has_more).then(|| Needs {
            snapshots: self.repair.snapshots.partitions(),
            lost_writes: self.repair.lost.partitions(),
            entries: self
                .log
                .unreadable()
                .into_iter()
                .map(|(id, indexes)| (PartitionId(id), indexes))
                .collect(),
            segment: self.log.oldest_segment(),
        }))
    }

    /// Replaces the unreadable entries of [`Needs::segment`] with copies, if there is space. All errors are
    /// fatal.
    pub fn restore(
        &mut self,
        partition: PartitionId,
        segment: u32,
        entries: Vec<Entry>,
    ) -> Result<(), AppendError> {
        let stored = |Entry { index, term, kind, payload }| log::Entry {
            position: index,
            epoch: term,
            kind: kind as u8,
            payload,
        };
        self.log.restore(partition.0, segment, entries.into_iter().map(stored))?;
        self.sync().map(drop).map_err(AppendError::Failed)
    }
}
