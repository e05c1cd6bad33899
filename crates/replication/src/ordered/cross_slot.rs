//! Serves a [cross-slot](crate::model::cross_slot) request only once the cluster can no longer split by
//! itself.
//!
//! The leader holds the first such request, asks the controller to record it, and waits for a catalogue that
//! either has a record or has decided on the split. A stale catalogue only makes it wait. Later requests of
//! the same connection wait behind it; other connections are not delayed.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use consort_core::{CATALOGUE, Now, Time, planted};
use consort_resp::ErrorCode;

use super::Replica;
use crate::bug::Bug;
use crate::contract::outbox::{Outbox, Work};
use crate::model::cross_slot::{
    CrossSlotPolicy, CrossSlotUses, IMPORT, KeySummary, has_script, recorded_name, survives_split,
};
use crate::model::refusal::Refusal;
use crate::model::request::Reply;
use crate::model::version::Version;

/// How often uses are sent to the controller until the catalogue has them.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);

const SPLITTING: Refusal = Refusal::constant(
    ErrorCode::CrossSlot,
    "Keys in request don't hash to the same slot, and the cluster is being split",
);

#[derive(Debug, Default)]
pub(super) struct CrossSlot {
    /// The keys of the request being checked. A running script adds those that it accesses.
    keys: RefCell<KeySummary>,
    is_observing_script: bool,
    held: Vec<Work>,
    held_connections: BTreeSet<u64>,
    unrecorded: CrossSlotUses,
    report_at: Time,
}

impl CrossSlot {
    pub fn script_keys(&self) -> Option<&RefCell<KeySummary>> {
        self.is_observing_script.then_some(&self.keys)
    }

    pub fn wake_at(&self) -> Time {
        if self.unrecorded.is_empty() { Time::NEVER } else { self.report_at }
    }

    pub fn is_holding(&self) -> bool {
        !self.held.is_empty()
    }

    /// Returns the held requests in arrival order.
    pub fn take_held(&mut self) -> Vec<Work> {
        self.held_connections.clear();
        self.held.sort_by_key(|work| work.arrival);
        std::mem::take(&mut self.held)
    }

    pub fn take_timed_out(&mut self, now: Time) -> Vec<Work> {
        let timed_out = self.held.extract_if(.., |work| work.deadline <= now).collect();
        self.held_connections = self.held.iter().map(|work| work.connection).collect();
        timed_out
    }

    fn hold(&mut self, work: Work) {
        self.held_connections.insert(work.connection);
        self.held.push(work);
    }
}

impl Replica {
    /// The name under which the request is recorded if its keys span slots; `None` if it needs no check.
    fn tracked_name(&self, work: &Work, outbox: &Outbox) -> Option<&'static str> {
        if matches!(outbox.locations.cross_slot, CrossSlotPolicy::Untracked) {
            return None;
        }
        let follows_splits = self.partition.is_raft()
            || outbox.locations.groups.get(&self.partition).is_some_and(|group| group.policy.groups == 0);
        let is_tracked = follows_splits && self.partition != CATALOGUE && work.partition_count > 0;
        recorded_name(&work.call).filter(|_| is_tracked && !work.options.is_coalesced)
    }

    /// Checks the keys that the request names, and returns it if it may proceed.
    #[inline]
    pub(super) fn check_cross_slot(&mut self, work: Work, now: Now, outbox: &mut Outbox) -> Option<Work> {
        if self.cross_slot.held_connections.contains(&work.connection) {
            self.cross_slot.hold(work);
            return None;
        }
        let Some(name) = self.tracked_name(&work, outbox) else { return Some(work) };
        // If a further split parts the keys, the request becomes a transaction across groups.
        if work.partition_count > 1 && outbox.locations.version >= Version::V3 {
            return Some(work);
        }
        let is_split = work.partition_count > 1 || outbox.locations.cross_slot == CrossSlotPolicy::Refused;
        // An import that knows of a split has checked its commands against it.
        if (is_split && survives_split(name)) || (work.partition_count > 1 && name == IMPORT) {
            return Some(work);
        }
        let keys = self.cross_slot.keys.get_mut();
        keys.clear();
        keys.add_call(&work.call);
        self.check_keys(name, work, now, outbox)
    }

    /// Starts collecting the keys of a request's scripts, if they could reach beyond one slot.
    pub(super) fn observe_script_keys(&mut self, work: &Work, outbox: &Outbox) {
        self.cross_slot.is_observing_script = self.tracked_name(work, outbox).is_some()
            && has_script(&work.call)
            && outbox.locations.partition_count() == 1
            && !self.is_split();
        if self.cross_slot.is_observing_script {
            let keys = self.cross_slot.keys.get_mut();
            keys.clear();
            keys.add_call(&work.call);
        }
    }

    /// Checks the keys that the request's scripts accessed, and returns it if their result may be used.
    #[inline]
    pub(super) fn check_script_keys(&mut self, work: Work, now: Now, outbox: &mut Outbox) -> Option<Work> {
        match std::mem::take(&mut self.cross_slot.is_observing_script).then(|| recorded_name(&work.call)) {
            Some(Some(name)) => self.check_keys(name, work, now, outbox),
            _ => Some(work),
        }
    }

    fn check_keys(&mut self, name: &str, work: Work, now: Now, outbox: &mut Outbox) -> Option<Work> {
        let CrossSlot { keys, unrecorded, .. } = &mut self.cross_slot;
        let keys = keys.get_mut();
        if !keys.spans_slots() {
            return Some(work);
        }
        match &outbox.locations.cross_slot {
            CrossSlotPolicy::Untracked => Some(work),
            CrossSlotPolicy::Allowed(recorded) => {
                let new = keys.prefixes().filter(|prefix| !recorded.covers(name, prefix));
                new.for_each(|prefix| unrecorded.insert(name, prefix));
                Some(work)
            }
            CrossSlotPolicy::Refused if planted!(self.options.raft, Bug::CrossSlotDuringGrowth) => Some(work),
            CrossSlotPolicy::Refused => {
                outbox.answers.push((work.requester, Reply::Refused(SPLITTING)));
                None
            }
            CrossSlotPolicy::Undecided => {
                keys.prefixes().for_each(|prefix| unrecorded.insert(name, prefix));
                if planted!(self.options.raft, Bug::CrossSlotBeforeRecord) {
                    return Some(work);
                }
                self.hold_cross_slot(work, now, outbox);
                None
            }
        }
    }

    fn hold_cross_slot(&mut self, work: Work, now: Now, outbox: &mut Outbox) {
        if self.raft.is_leader() {
            self.note_deadline(work.deadline, now.time);
            return self.cross_slot.hold(work);
        }
        // Earlier reads of the connection must not see a later state than this request.
        self.reroute_waiting_reads(outbox);
        let work =
            if work.weak_level().is_some() { Work { ordered: true, ..work.into_strong() } } else { work };
        outbox.redirected.push((self.partition, work, self.raft.leader()));
    }

    /// Resumes the held requests once the catalogue has decided.
    pub(super) fn resume_cross_slot(&mut self, now: Now, outbox: &mut Outbox) {
        if self.cross_slot.is_holding() && outbox.locations.cross_slot != CrossSlotPolicy::Undecided {
            for work in self.cross_slot.take_held() {
                // Its keys may belong to a keyspace that was created meanwhile.
                if work.keyspace_count < outbox.locations.keyspaces_numbered {
                    let refusal =
                        Refusal::try_again("keyspaces or partitions changed meanwhile, nothing was done");
                    outbox.answers.push((work.requester, Reply::Refused(refusal)));
                } else {
                    self.handle(work, now, outbox);
                }
            }
        }
    }

    pub(super) fn report_cross_slot(&mut self, now: Now, outbox: &mut Outbox) {
        let CrossSlot { unrecorded, report_at, .. } = &mut self.cross_slot;
        if unrecorded.is_empty() || now.time < *report_at {
            return;
        }
        let is_wanted = match &outbox.locations.cross_slot {
            CrossSlotPolicy::Untracked | CrossSlotPolicy::Refused => false,
            CrossSlotPolicy::Undecided => true,
            CrossSlotPolicy::Allowed(recorded) => !recorded.includes(unrecorded),
        };
        *report_at = now.time + REPORT_INTERVAL;
        if !is_wanted {
            *unrecorded = CrossSlotUses::default();
        } else if outbox.locations.version >= Version::V2 {
            outbox.cross_slot_uses.merge(unrecorded);
        }
    }
}
