//! Appointed leaders: the log of the `primary-replica` strategy (PacificA, Lin et al., MSR-TR-2008-25).
//!
//! The log, replication, repair, snapshots and reads are shared with Raft. The differences are:
//!
//! | | elected | appointed |
//! |---|---|---|
//! | leader | elected by a majority | appointed by the catalogue, which also sets the term |
//! | voters | the membership in the log | the catalogue's in-sync set; all others are learners |
//! | committed | held by a majority | held as the keyspace's acknowledgement level requires |
//! | lease, rounds | confirmed by a majority | confirmed by every in-sync member |
//!
//! An entry is *stable* once every in-sync member holds it. Any in-sync member may become primary, so stable
//! entries survive every failover. Only they are applied by followers, trimmed, included in snapshots or
//! persisted as committed. A primary may apply further (`async`, `semi-sync`). If deposed, it rolls back to
//! the stable index ([`Effects::rolled_back`](super::Effects)) and reports the entries that its successor
//! lacks before dropping them ([`Effects::lost`](super::Effects)).
//!
//! With `DURABILITY relaxed`, acknowledgements count entries that are written but not yet synced; see
//! [`relaxed_durability`].
//!
//! `candidacy` starts a term, `in_sync` maintains the in-sync set, and `commit` advances the indexes.

mod candidacy;
mod commit;
mod divergence;
mod in_sync;
pub(crate) mod relaxed_durability;
pub(super) mod straggler;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use consort_types::{Entry, EntryKind, NodeId, Packed, Time};

use crate::group::{Configuration, Group, Reconfiguration};
use crate::primary::relaxed_durability::RelaxedDurability;
use crate::{HardState, Membership, Raft, SnapshotMeta};

/// The state found on disk that matters only if the group turns out to be appointed ([`Raft::appoint`]).
#[derive(Debug)]
pub(super) struct Recovered {
    /// See [`HardState::version`].
    version: u64,
    /// See [`HardState::loss_count`].
    loss_count: Option<u64>,
    /// Writes that the primary does not have.
    diverged: Vec<Entry>,
}

impl Recovered {
    pub fn new(state: &HardState, snapshot: &SnapshotMeta, entries: &Packed) -> Recovered {
        let diverged = divergence::divergent_entries(snapshot, entries);
        let diverged = diverged.filter(|entry| entry.kind == EntryKind::Normal).collect();
        Recovered { version: state.version, loss_count: state.loss_count, diverged }
    }
}

#[derive(Debug)]
pub(super) struct Appointed {
    group: Group,
    /// The highest configuration version ever seen here, and the highest one submitted for writing.
    version_known: u64,
    version_written: u64,
    /// The highest index held by every in-sync member.
    stable: u64,
    /// The highest term in which this replica may already have led.
    last_led_term: u64,
    /// Until this time the candidate also waits for members whose votes are optional.
    grace_deadline: Time,
    /// Members that reported a log ahead of the candidate's, with their last term and index.
    ahead: BTreeMap<NodeId, (u64, u64)>,
    /// Members whose admission to the in-sync set is pending. They already count towards stability and
    /// leases.
    admitting: BTreeSet<NodeId>,
    /// Members whose removal from the in-sync set was requested and may have happened. Their copies no longer
    /// count towards acknowledgements.
    removing: BTreeSet<NodeId>,
    /// The earliest time for the next reconfiguration request.
    next_request_at: Time,
    requests: Vec<Reconfiguration>,
    /// On the primary: entries that are appended but not yet stable.
    unstable: VecDeque<Appended>,
    /// Total bytes ever appended.
    appended_bytes: u64,
    /// Whether an in-sync member has been silent for so long that nothing can be acknowledged.
    suspended: bool,
    rolled_back: Option<u64>,
    /// The highest index acknowledged to clients while this replica was primary.
    acknowledged: u64,
    /// The terms in which this replica has led since the process started.
    led_terms: BTreeSet<u64>,
    lost: Vec<(Entry, Option<bool>)>,
    divergence: Option<divergence::Divergence>,
    /// Members that voted for the candidate but may have lost entries that it lacks.
    granted_in_doubt: BTreeSet<NodeId>,
    pub(super) relaxed: RelaxedDurability,
}

#[derive(Clone, Copy, Debug)]
struct Appended {
    index: u64,
    at: Time,
    /// Total bytes appended before this entry.
    bytes_before: u64,
}

impl Appointed {
    /// The members, other than the primary, whose copies count towards acknowledgements.
    fn acknowledging_members(&self, primary: NodeId) -> impl Iterator<Item = NodeId> {
        let in_sync = self.group.configuration.in_sync.iter().copied();
        in_sync.filter(move |node| *node != primary && !self.removing.contains(node))
    }

    fn unstable_bytes(&self) -> u64 {
        self.unstable.front().map_or(0, |first| self.appended_bytes - first.bytes_before)
    }

    /// The unstable entries after `index`.
    fn lag_behind(&self, index: u64) -> Lag {
        let position = self.unstable.partition_point(|appended| appended.index <= index);
        let Some(first) = self.unstable.get(position) else { return Lag::default() };
        Lag {
            entries: (self.unstable.len() - position) as u64,
            bytes: self.appended_bytes - first.bytes_before,
            since: Some(first.at),
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lag {
    /// The number of entries that some in-sync member lacks.
    pub entries: u64,
    /// The total payload size of those entries.
    pub bytes: u64,
    /// When the oldest of them was appended.
    pub since: Option<Time>,
}

impl Raft {
    /// Switches to appointed leaders, or updates the group to the catalogue's latest decision.
    pub fn appoint(&mut self, group: &Group, now: Time) {
        if self.appointed.is_none() {
            let stable = self.commit;
            let nonce = self.election.draw_nonce();
            let divergent = std::mem::take(&mut self.recovered.diverged).into_iter();
            self.appointed = Some(Box::new(Appointed {
                group: group.clone(),
                version_known: self.recovered.version.max(group.configuration.version),
                version_written: self.recovered.version,
                stable,
                // A replica durably votes for itself before it leads.
                last_led_term: self.ballot.term
                    - u64::from(self.ballot.vote != Some(self.id) && self.ballot.term > 0),
                grace_deadline: Time(0),
                ahead: BTreeMap::new(),
                admitting: BTreeSet::new(),
                removing: BTreeSet::new(),
                next_request_at: Time(0),
                requests: Vec::new(),
                unstable: VecDeque::new(),
                appended_bytes: 0,
                suspended: false,
                rolled_back: None,
                acknowledged: 0,
                led_terms: BTreeSet::new(),
                lost: divergent.map(|entry| (entry, None)).collect(),
                divergence: None,
                granted_in_doubt: BTreeSet::new(),
                relaxed: RelaxedDurability::new(self.recovered.loss_count, self.options.losses, nonce),
            }));
            // The catalogue, not the log, decides whether this replica is in sync.
            self.admission.waive();
            self.log.keep_terms();
            return self.on_configuration_changed(now);
        }
        let Some(appointed) = &mut self.appointed else { return };
        let known = appointed.group.configuration.version;
        if group.configuration.version < known {
            return;
        }
        let same = group.configuration.version == known;
        appointed.group = group.clone();
        appointed.version_known = appointed.version_known.max(group.configuration.version);
        if !same {
            appointed.admitting.clear();
            appointed.removing.clear();
            appointed.next_request_at = Time(0);
            self.on_configuration_changed(now);
        }
    }

    fn on_configuration_changed(&mut self, now: Time) {
        let Some(appointed) = &self.appointed else { return };
        let Configuration { term, primary, .. } = appointed.group.configuration;
        let membership = membership_of(&appointed.group);
        let led = appointed.last_led_term;
        if *self.memberships.current() != membership {
            self.memberships.set(membership);
            self.outbox.role_changed = true;
        }
        // A peer may have announced the term before the catalogue did.
        let is_fresh = term > self.term() || (term == self.term() && self.ballot.vote.is_none());
        if is_fresh && primary == self.id && term > led {
            self.begin_candidacy(term, now);
        } else if term > self.term() {
            self.advance_term(term, now);
        }
        if term == self.term() {
            if primary != self.id && self.leader.id().is_none() {
                self.set_leader(Some(primary));
            }
            if self.is_leader() {
                self.update_progress_map(now);
                let candidates = self.memberships.current().learners.clone();
                if candidates.into_iter().any(|node| self.lacks_version_confirmation(node)) {
                    self.wake_up(now);
                }
            }
        }
        if !self.is_leader() {
            self.election.set_deadline(self.election.deadline().min(now + self.reply_timeout() * 2));
        }
    }

    /// Queues a reconfiguration request, unless the previous one may still be unanswered.
    /// `Reconfiguration::Suspect` is always queued.
    fn request_reconfiguration(&mut self, change: Reconfiguration, now: Time) {
        let again_at = now + self.options.heartbeat_interval * 3;
        let Some(appointed) = &mut self.appointed else { return };
        if now >= appointed.next_request_at || change == Reconfiguration::Suspect {
            appointed.next_request_at = again_at;
            appointed.requests.push(change);
        }
    }

    /// Requests the appointment of `to`, once it has caught up and this primary has released its lease.
    pub(crate) fn request_switchover(&mut self, to: NodeId, now: Time) {
        if let Some(appointed) = &mut self.appointed {
            appointed.next_request_at = Time(0);
        }
        self.request_reconfiguration(Reconfiguration::Appoint(to), now);
    }

    /// Asks the catalogue to replace the primary, although it may still send heartbeats.
    pub fn request_failover(&mut self, now: Time) {
        self.request_reconfiguration(Reconfiguration::Suspect, now);
    }

    pub(crate) fn has_unwritten_version(&self) -> bool {
        self.appointed.as_ref().is_some_and(|appointed| appointed.version_known > appointed.version_written)
    }

    pub(crate) fn write_version(&mut self) -> u64 {
        let Some(appointed) = &mut self.appointed else { return 0 };
        appointed.version_written = appointed.version_known;
        appointed.version_known
    }

    pub(crate) fn version_written(&self) -> u64 {
        self.appointed.as_ref().map_or(self.recovered.version, |appointed| appointed.version_written)
    }

    pub fn version_known(&self) -> u64 {
        self.appointed.as_ref().map_or(0, |appointed| appointed.version_known)
    }

    pub fn is_appointed(&self) -> bool {
        self.appointed.is_some()
    }

    /// Whether the log, rather than the catalogue, defines the membership.
    pub(crate) fn logs_membership(&self) -> bool {
        !self.is_appointed()
    }

    /// Whether a leader that hears from no majority steps down. A primary shrinks its in-sync set instead.
    pub(crate) fn checks_quorum(&self) -> bool {
        !self.is_appointed()
    }

    /// Whether a leader may lack committed entries, as a primary appointed by force may.
    pub fn leader_may_lack_committed(&self) -> bool {
        self.is_appointed()
    }

    /// Whether a failover may undo the committed entry at `index`.
    pub fn may_roll_back(&self, index: u64) -> bool {
        self.appointed.as_ref().is_some_and(|appointed| index > appointed.stable)
    }

    /// The group as last reported by the catalogue.
    pub fn group(&self) -> Option<&Group> {
        self.appointed.as_ref().map(|appointed| &appointed.group)
    }
}

/// In-sync members are voters; all others are learners.
fn membership_of(group: &Group) -> Membership {
    let configuration = &group.configuration;
    let mut learners: Vec<NodeId> = configuration
        .replicas
        .iter()
        .chain(&configuration.settling)
        .chain(&group.read_replicas)
        .copied()
        .filter(|replica| !configuration.in_sync.contains(replica))
        .collect();
    learners.sort_unstable();
    learners.dedup();
    Membership { voters: configuration.in_sync.clone(), learners, ..Membership::default() }
}
