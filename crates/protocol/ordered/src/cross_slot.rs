//! Serves a [cross-slot](consort_cluster::model::cross_slot) request only once the cluster can no longer
//! split by itself.
//!
//! The leader holds the first such request, asks the controller to record it, and waits for a catalogue that
//! either has a record or has decided on the split. A stale catalogue only makes it wait. Later requests of
//! the same connection wait behind it; other connections are not delayed.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use consort_cluster::bug::Bug;
use consort_cluster::contract::options::Options;
use consort_cluster::contract::outbox::{Outbox, Work};
use consort_cluster::model::cross_slot::{
    CrossSlotPolicy, CrossSlotUses, IMPORT, KeySummary, has_script, recorded_name, survives_split,
};
use consort_cluster::model::placement::Placement;
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::Call;
use consort_cluster::model::version::Version;
use consort_resp::ErrorCode;
use consort_types::{CATALOGUE, PartitionId, Time, planted};

use super::detour::Detour;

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

/// The name under which the request is recorded if its keys span slots; `None` if it needs no check.
#[inline]
fn tracked_name(work: &Work, group: PartitionId, placement: &Placement) -> Option<&'static str> {
    (is_tracked(work, group, placement) && !work.options.is_coalesced).then(|| recorded_name(&work.call))?
}

#[inline]
fn is_tracked(work: &Work, group: PartitionId, placement: &Placement) -> bool {
    !matches!(placement.cross_slot, CrossSlotPolicy::Untracked)
        && (group.is_raft() || placement.groups.get(&group).is_some_and(|group| group.policy.groups == 0))
        && group != CATALOGUE
        && work.partition_count > 0
}

impl CrossSlot {
    /// Checks the keys that the request names.
    #[inline]
    pub fn admit(
        &mut self,
        work: &Work,
        group: PartitionId,
        placement: &Placement,
        options: &Options,
    ) -> Result<(), Detour> {
        if self.held_connections.contains(&work.connection) {
            return Err(Detour::FollowCrossSlot);
        }
        let Some(name) = tracked_name(work, group, placement) else { return Ok(()) };
        self.admit_keys(work, name, |keys| keys.add_call(&work.call), placement, options)
    }

    /// Checks each command of a run by itself.
    pub fn admit_run(
        &mut self,
        work: &Work,
        group: PartitionId,
        placement: &Placement,
        options: &Options,
    ) -> Result<(), Detour> {
        if !is_tracked(work, group, placement) || planted!(options.raft, Bug::RunSkipsCrossSlot) {
            return Ok(());
        }
        let mut commands =
            work.call.commands().filter(|(command, _)| !command.is_read() && !command.has_one_key());
        commands.try_for_each(|(command, arguments)| {
            self.admit_keys(
                work,
                command.name,
                |keys| keys.add_command(command, arguments),
                placement,
                options,
            )
        })
    }

    fn admit_keys(
        &mut self,
        work: &Work,
        name: &str,
        add_keys: impl FnOnce(&mut KeySummary),
        placement: &Placement,
        options: &Options,
    ) -> Result<(), Detour> {
        // If a further split parts the keys, the request becomes a transaction across groups.
        if work.partition_count > 1 && placement.version >= Version::V3 {
            return Ok(());
        }
        let is_split = work.partition_count > 1 || placement.cross_slot == CrossSlotPolicy::Refused;
        // An import that knows of a split has checked its commands against it.
        if (is_split && survives_split(name)) || (work.partition_count > 1 && name == IMPORT) {
            return Ok(());
        }
        let keys = self.keys.get_mut();
        keys.clear();
        add_keys(keys);
        self.check_keys(name, placement, options)
    }

    /// Starts collecting the keys of a request's scripts, if they could reach beyond one slot.
    #[inline]
    pub fn observe_script(&mut self, work: &Work, group: PartitionId, placement: &Placement, is_split: bool) {
        self.is_observing_script = tracked_name(work, group, placement).is_some()
            && has_script(&work.call)
            && placement.partition_count() == 1
            && !is_split;
        if self.is_observing_script {
            let keys = self.keys.get_mut();
            keys.clear();
            keys.add_call(&work.call);
        }
    }

    /// Checks the keys that the request's scripts accessed.
    #[inline]
    pub fn admit_script(
        &mut self,
        call: &Call,
        placement: &Placement,
        options: &Options,
    ) -> Result<(), Detour> {
        match std::mem::take(&mut self.is_observing_script).then(|| recorded_name(call)) {
            Some(Some(name)) => self.check_keys(name, placement, options),
            _ => Ok(()),
        }
    }

    fn check_keys(&mut self, name: &str, placement: &Placement, options: &Options) -> Result<(), Detour> {
        let CrossSlot { keys, unrecorded, .. } = self;
        let keys = keys.get_mut();
        if !keys.spans_slots() {
            return Ok(());
        }
        match &placement.cross_slot {
            CrossSlotPolicy::Untracked => Ok(()),
            CrossSlotPolicy::Allowed(recorded) => {
                let new = keys.prefixes().filter(|prefix| !recorded.covers(name, prefix));
                new.for_each(|prefix| unrecorded.insert(name, prefix));
                Ok(())
            }
            CrossSlotPolicy::Refused if planted!(options.raft, Bug::CrossSlotDuringGrowth) => Ok(()),
            CrossSlotPolicy::Refused => Err(SPLITTING.into()),
            CrossSlotPolicy::Undecided => {
                keys.prefixes().for_each(|prefix| unrecorded.insert(name, prefix));
                if planted!(options.raft, Bug::CrossSlotBeforeRecord) {
                    return Ok(());
                }
                Err(Detour::AwaitCrossSlot)
            }
        }
    }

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

    pub fn hold(&mut self, work: Work) {
        self.held_connections.insert(work.connection);
        self.held.push(work);
    }

    pub fn report(&mut self, now: Time, outbox: &mut Outbox) {
        let CrossSlot { unrecorded, report_at, .. } = self;
        if unrecorded.is_empty() || now < *report_at {
            return;
        }
        let is_wanted = match &outbox.locations.cross_slot {
            CrossSlotPolicy::Untracked | CrossSlotPolicy::Refused => false,
            CrossSlotPolicy::Undecided => true,
            CrossSlotPolicy::Allowed(recorded) => !recorded.includes(unrecorded),
        };
        *report_at = now + REPORT_INTERVAL;
        if !is_wanted {
            *unrecorded = CrossSlotUses::default();
        } else if outbox.locations.version >= Version::V2 {
            outbox.cross_slot_uses.merge(unrecorded);
        }
    }
}
