//! Gathers the [reads without locks](consort_cluster::model::unchanged_reads) of a worker's connections,
//! so that each group gets one request for all reads of a turn. The next ones gather while that is in flight.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};

use bytes::Bytes;
use consort_cluster::Placement;
use consort_cluster::model::export::LogPosition;
use consort_cluster::model::unchanged_reads::{Finding, MAX_KEYS, ReadReport, UnchangedReads};
use consort_data::Command;
use consort_data::cross_group::Step;
use consort_types::PartitionId;

/// No replica has applied this term, so every key counts as changed.
const UNKNOWN: LogPosition = LogPosition { term: u64::MAX, index: 0 };

/// The partition and keyspace counts with which reads were routed.
pub(crate) type Counts = (u32, u16);

/// The position of each group at one moment.
pub(crate) type Positions = BTreeMap<PartitionId, LogPosition>;

/// A read whose keys are in one group.
#[derive(Debug)]
pub(crate) enum Read {
    Command(&'static Command, Vec<Bytes>),
    Operand(Step),
}

impl Read {
    /// An upper bound on the keys or members that it names.
    pub fn weight(&self) -> usize {
        match self {
            Read::Command(_, arguments) => arguments.len() - 1,
            Read::Operand(Step::Members(_, names)) => 1 + names.len(),
            Read::Operand(_) => 1,
        }
    }
}

/// Reads that began together, and so must be of one moment.
#[derive(Debug)]
pub(crate) struct Snapshot {
    findings: RefCell<Vec<Finding>>,
    missing: Cell<usize>,
    /// The latest time of the groups that have answered.
    time_ms: Cell<u64>,
    waker: RefCell<Option<Waker>>,
}

impl Snapshot {
    /// Returns the finding of each read, and their latest time.
    pub async fn complete(&self) -> (Vec<Finding>, u64) {
        poll_fn(|cx| {
            if self.missing.get() > 0 {
                self.waker.replace(Some(cx.waker().clone()));
                return Poll::Pending;
            }
            Poll::Ready((self.findings.take(), self.time_ms.get()))
        })
        .await
    }
}

/// A read's snapshot, and its index there.
pub(crate) type Target = (Rc<Snapshot>, usize);

#[derive(Debug)]
struct Queued {
    read: Read,
    /// The group's position when the snapshot began.
    since: LogPosition,
    counts: Counts,
    target: Target,
}

#[derive(Debug, Default)]
struct Group {
    position: Option<LogPosition>,
    queue: VecDeque<Queued>,
    /// Whether a task is sending its requests.
    has_sender: bool,
}

#[derive(Debug, Default)]
pub(crate) struct ReadQueues {
    groups: RefCell<BTreeMap<PartitionId, Group>>,
    /// Of the placement whose dropped groups are forgotten.
    epoch: Cell<u64>,
}

impl ReadQueues {
    pub fn positions(&self) -> Positions {
        self.groups.borrow().iter().filter_map(|(id, group)| Some((*id, group.position?))).collect()
    }

    /// Queues the reads of a snapshot, which continues an earlier one if that one's positions are given.
    /// `spawn` must start a task that calls [`ReadQueues::take`] for the group until that returns `None`.
    pub fn begin(
        &self,
        reads: Vec<(PartitionId, Read)>,
        (counts, earlier): (Counts, Option<&Positions>),
        mut spawn: impl FnMut(PartitionId),
    ) -> Rc<Snapshot> {
        let findings = RefCell::new(vec![Finding::Declined; reads.len()]);
        let (missing, time_ms) = (Cell::new(reads.len()), Cell::new(0));
        let (snapshot, mut groups) = (
            Rc::new(Snapshot { findings, missing, time_ms, waker: RefCell::default() }),
            self.groups.borrow_mut(),
        );
        for (index, (id, read)) in reads.into_iter().enumerate() {
            let group = groups.entry(id).or_default();
            let since =
                earlier.map_or(group.position, |earlier| earlier.get(&id).copied()).unwrap_or(UNKNOWN);
            group.queue.push_back(Queued { read, since, counts, target: (snapshot.clone(), index) });
            if !std::mem::replace(&mut group.has_sender, true) {
                spawn(id);
            }
        }
        snapshot
    }

    /// The next request for a group. It has the position of its oldest read, which suits the others too.
    pub fn take(&self, group: PartitionId) -> Option<(UnchangedReads, Counts, Vec<Target>)> {
        let mut groups = self.groups.borrow_mut();
        let group = groups.get_mut(&group)?;
        let Some(&Queued { since, counts, .. }) = group.queue.front() else {
            group.has_sender = false;
            return None;
        };
        let mut keys = 0;
        let fits = |next: &&Queued| {
            let has_room = keys < MAX_KEYS;
            keys += next.read.weight();
            // A read with an older position than the request's could miss a write.
            has_room
                && next.counts == counts
                && next.since.term == since.term
                && next.since.index >= since.index
        };
        let count = group.queue.iter().take_while(fits).count();
        let mut reads = UnchangedReads { since, commands: Vec::with_capacity(count), operands: Vec::new() };
        let (mut targets, mut of_operands) = (Vec::with_capacity(count), Vec::new());
        for Queued { read, target, .. } in group.queue.drain(..count) {
            match read {
                Read::Command(command, arguments) => {
                    reads.commands.push((command, arguments));
                    targets.push(target);
                }
                Read::Operand(step) => {
                    reads.operands.push(step);
                    of_operands.push(target);
                }
            }
        }
        targets.append(&mut of_operands);
        Some((reads, counts, targets))
    }

    /// Ends a request. Without a report its reads are declined, and so are those that would wait as long.
    pub fn complete(&self, group: PartitionId, mut targets: Vec<Target>, report: Option<ReadReport>) {
        let mut groups = self.groups.borrow_mut();
        let Group { position: known, queue, .. } = groups.entry(group).or_default();
        let (mut findings, time_ms) = match report {
            Some(ReadReport { position, time_ms, findings }) => {
                if known.is_none_or(|known| known.term != position.term || known.index < position.index) {
                    *known = Some(position);
                }
                (findings.into_iter(), time_ms)
            }
            None => {
                targets.extend(queue.drain(..).map(|queued| queued.target));
                Default::default()
            }
        };
        for (snapshot, index) in targets {
            snapshot.findings.borrow_mut()[index] = findings.next().unwrap_or(Finding::Declined);
            snapshot.time_ms.update(|latest_ms| latest_ms.max(time_ms));
            snapshot.missing.update(|missing| missing - 1);
            if snapshot.missing.get() == 0 {
                snapshot.waker.take().into_iter().for_each(Waker::wake);
            }
        }
    }

    pub fn forget_dropped_groups(&self, placement: &Placement) {
        if self.epoch.replace(placement.epoch) != placement.epoch {
            self.groups.borrow_mut().retain(|group, it| it.has_sender || !placement.has_dropped(*group));
        }
    }
}
