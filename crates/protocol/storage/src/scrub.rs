//! Scrubbing: rereads the files of an open journal, to find damage while memory still has a good copy.
//!
//! A [`Pass`] does not borrow the journal, so it runs on another thread and needs no lock. A file may
//! therefore be recycled or replaced while it is read, and look damaged. Only
//! [`Journal::confirm`](crate::Journal::confirm) can tell.

use std::io::ErrorKind;
use std::sync::Arc;

use crate::disk::{Disk, File};
use crate::error::Damage;
use crate::snapshot::Finished;
use crate::verify::{Layout, Verifier};
use crate::{log, lost, snapshot};

/// A file that recovery would read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    pub name: String,
    /// The bytes in use. They never change.
    pub used_bytes: u64,
    pub(crate) kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Segment { id: u32, length: u64 },
    Snapshot(Finished),
    Lost { partition: u32 },
}

/// A file that is damaged, unless it is no longer in use.
#[derive(Debug)]
pub struct Suspect {
    pub(crate) kind: Kind,
    pub(crate) damage: Damage,
}

/// One reading of the files that were in use when it began.
#[derive(Debug)]
pub struct Pass<D: Disk> {
    disk: Arc<D>,
    /// The last is the current one.
    remaining: Vec<Target>,
    verifier: Option<Verifier<D::File>>,
}

impl<D: Disk> Pass<D> {
    pub(crate) fn new(disk: Arc<D>, mut targets: Vec<Target>) -> Pass<D> {
        targets.reverse();
        Pass { disk, remaining: targets, verifier: None }
    }

    /// Reads up to `window_bytes` of one file, and returns how many. `None` at the end of the pass.
    pub fn step(&mut self, window_bytes: u64) -> Option<Result<u64, Suspect>> {
        let target = self.remaining.pop()?;
        let suspect = |offset, reason| {
            Some(Err(Suspect { kind: target.kind, damage: Damage::new(&target.name, offset, reason) }))
        };
        let mut verifier = match self.verifier.take().map_or_else(|| self.open(&target), Ok) {
            Ok(verifier) => verifier,
            // No file descriptor is free.
            Err(error) if error.kind() == ErrorKind::StorageFull => {
                self.remaining.push(target);
                return Some(Ok(0));
            }
            Err(error) => return suspect(0, error.to_string()),
        };
        let bytes = match verifier.step(window_bytes) {
            Ok(bytes) => bytes,
            Err(reason) => return suspect(verifier.offset, reason),
        };
        if !verifier.is_done() {
            self.remaining.push(target);
            self.verifier = Some(verifier);
        }
        Some(Ok(bytes))
    }

    /// Opens by name, as recovery would.
    fn open(&self, target: &Target) -> std::io::Result<Verifier<D::File>> {
        let (layout, length): (Box<dyn Layout>, u64) = match target.kind {
            Kind::Segment { id, length } => (Box::new(log::SegmentLayout::new(id)), length),
            Kind::Snapshot(finished) => {
                (Box::new(snapshot::SnapshotLayout::new(finished)), target.used_bytes)
            }
            Kind::Lost { .. } => (Box::new(lost::LostLayout), target.used_bytes),
        };
        let file = self.disk.open(&target.name, false)?;
        match file.length()? {
            found if found == length => Ok(Verifier::new(file, layout, target.used_bytes)),
            found => Err(std::io::Error::other(format!("the file has {found} bytes instead of {length}"))),
        }
    }
}
