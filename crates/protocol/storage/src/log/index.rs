//! In-memory index of live records: their locations, and their number per segment.
//!
//! A record is live if recovery needs it: an entry that has been neither dropped nor replaced, a partition's
//! latest state, or the latest record that sets the start of its log. The index is updated only after records
//! are written.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::format::{Kind, Location, RecordHeader};

/// Takes 9 bytes per entry.
#[derive(Debug, Default)]
pub(super) struct Partition {
    /// The position after which the log begins.
    pub start: u64,
    /// Location of the record that set `start`.
    pub start_at: Option<Location>,
    pub state_at: Option<Location>,
    /// The payload of that record. A vote has no other copy from which to repair it.
    pub state: Bytes,
    /// Locations of the entries from `start + 1`.
    pub entries: VecDeque<Location>,
}

impl Partition {
    pub fn last(&self) -> u64 {
        self.start + self.entries.len() as u64
    }

    pub fn entry(&self, position: u64) -> Option<Location> {
        let index = position.checked_sub(self.start + 1)?;
        self.entries.get(usize::try_from(index).ok()?).copied()
    }
}

/// Number and approximate total size of the live records in each segment.
#[derive(Debug, Default)]
struct LiveCounts {
    first_segment: u32,
    segments: VecDeque<(u64, u64)>,
}

impl LiveCounts {
    fn add(&mut self, at: Location) {
        let (count, bytes) = &mut self.segments[(at.segment - self.first_segment) as usize];
        (*count, *bytes) = (*count + 1, *bytes + at.bytes());
    }

    fn remove(&mut self, at: Option<Location>) {
        if let Some(at) = at {
            let (count, bytes) = &mut self.segments[(at.segment - self.first_segment) as usize];
            (*count, *bytes) = (*count - 1, *bytes - at.bytes());
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Index {
    pub partitions: BTreeMap<u32, Partition>,
    live: LiveCounts,
}

impl Index {
    pub fn new(first_segment: u32) -> Index {
        Index { partitions: BTreeMap::new(), live: LiveCounts { first_segment, segments: VecDeque::new() } }
    }

    pub fn add_segment(&mut self) {
        self.live.segments.push_back((0, 0));
    }

    pub fn remove_oldest_segment(&mut self) {
        assert_eq!(
            self.live.segments.pop_front(),
            Some((0, 0)),
            "a removed segment must have no live records"
        );
        self.live.first_segment += 1;
    }

    pub fn live(&self, segment: u32) -> u64 {
        self.live.segments[(segment - self.live.first_segment) as usize].0
    }

    /// Approximate.
    pub fn live_bytes(&self, segment: u32) -> u64 {
        self.live.segments[(segment - self.live.first_segment) as usize].1
    }

    pub fn insert(&mut self, partition: u32, found: Partition) {
        found.entries.iter().chain(&found.start_at).chain(&found.state_at).for_each(|at| self.live.add(*at));
        self.partitions.insert(partition, found);
    }

    /// The start position and the last position.
    pub fn bounds(&self, partition: u32) -> (u64, u64) {
        self.partitions.get(&partition).map_or((0, 0), |indexed| (indexed.start, indexed.last()))
    }

    pub fn is_live(&self, header: &RecordHeader, at: Location) -> bool {
        let Some(partition) = self.partitions.get(&header.partition) else { return false };
        match header.kind {
            Kind::Append | Kind::Rewrite => partition.entry(header.position) == Some(at),
            Kind::State => partition.state_at == Some(at),
            Kind::Reset | Kind::Trim => partition.start_at == Some(at),
            Kind::Forget => false,
        }
    }

    /// `state` is the payload of a state record.
    pub fn apply(&mut self, header: &RecordHeader, at: Location, state: Option<Bytes>) {
        if header.kind == Kind::Forget {
            if let Some(removed) = self.partitions.remove(&header.partition) {
                let all = removed.entries.into_iter().chain(removed.start_at).chain(removed.state_at);
                all.for_each(|at| self.live.remove(Some(at)));
            }
            return;
        }
        let partition = self.partitions.entry(header.partition).or_default();
        self.live.add(at);
        match header.kind {
            Kind::Append => {
                assert!(header.position > partition.start && header.position <= partition.last() + 1);
                while partition.last() >= header.position {
                    self.live.remove(partition.entries.pop_back());
                }
                partition.entries.push_back(at);
            }
            Kind::Rewrite => {
                let index = (header.position - partition.start - 1) as usize;
                self.live.remove(Some(std::mem::replace(&mut partition.entries[index], at)));
            }
            Kind::State => {
                partition.state = state.expect("a state record has a payload");
                self.live.remove(partition.state_at.replace(at));
            }
            Kind::Reset => {
                partition.entries.drain(..).for_each(|at| self.live.remove(Some(at)));
                partition.start = header.position;
                self.live.remove(partition.start_at.replace(at));
            }
            Kind::Trim => {
                while partition.start < header.position {
                    partition.start += 1;
                    match partition.entries.pop_front() {
                        Some(at) => self.live.remove(Some(at)),
                        None => partition.start = header.position,
                    }
                }
                // A trim below the start is a no-op, so the record that set the start stays live.
                let superseded = if partition.start == header.position {
                    partition.start_at.replace(at)
                } else {
                    Some(at)
                };
                self.live.remove(superseded);
            }
            Kind::Forget => unreachable!("handled above"),
        }
    }
}
