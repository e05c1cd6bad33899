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
//! Like a candidate, an appointed primary requests votes before it leads (`Vote`). A vote means that the
//! voter rejects earlier terms from now on and that its log is not ahead of the primary's. Enough former
//! in-sync members must vote that each acknowledged write is held by at least one of them
//! ([`Configuration::consult`]); the rest are awaited for an election timeout. If one of them is ahead, the
//! catalogue is asked to appoint it instead. Promises to the former primary hold as in elections. A lease
//! needs the promise of every in-sync member, so any of them that is appointed waits for it to expire.
//!
//! With `DURABILITY relaxed`, acknowledgements count entries that are written but not yet synced; see
//! [`super::relaxed`].
//!
//! A primary leads a term only once. After a restart it may have lost entries that it had sent, so it
//! requests a new term.

pub(super) mod divergence;
pub(crate) mod relaxed_durability;
pub(super) mod straggler;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use consort_core::{Entry, NodeId, RELAXED_SYNC, Role, Time, planted};

use crate::group::{Acknowledgement, Configuration, Group, Reconfiguration};
use crate::primary::relaxed_durability::RelaxedDurability;
use crate::progress::Progress;
use crate::{Bug, Membership, Message, ProposeRefused, Raft};

/// Writes are refused once unstable entries exceed this multiple of `max_lag_bytes`. Lagging members leave
/// the in-sync set long before that, unless the catalogue is unreachable.
const REFUSE_AT_LAGS: u64 = 4;

/// Additional state of a replica in a `primary-replica` group.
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

/// An entry appended by the primary.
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

/// How far a group's members lag behind its primary.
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
            let nonce = self.random.draw() >> 8;
            let divergent = std::mem::take(&mut self.diverged).into_iter();
            self.appointed = Some(Box::new(Appointed {
                group: group.clone(),
                version_known: self.version_at_start.max(group.configuration.version),
                version_written: self.version_at_start,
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
                relaxed: RelaxedDurability::new(self.sound_at_start, self.options.losses, nonce),
            }));
            // The catalogue, not the log, decides whether this replica is in sync.
            self.unadmitted = false;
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
            if primary != self.id && self.leader.is_none() {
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
            self.election_deadline = self.election_deadline.min(now + self.options.election_timeout * 2);
        }
    }

    /// Starts the term in which this replica was appointed, by checking whether any member is ahead.
    fn begin_candidacy(&mut self, term: u64, now: Time) {
        self.become_follower(now);
        self.ballot = crate::Ballot { term, vote: Some(self.id) };
        self.outbox.role_changed = true;
        self.set_role(Role::Candidate);
        self.set_leader(None);
        self.quiesced = false;
        self.granted.clear();
        let grace_period = self.options.election_timeout;
        let Some(appointed) = &mut self.appointed else { return };
        appointed.ahead.clear();
        appointed.granted_in_doubt.clear();
        if appointed.divergence.take().is_some() {
            // This replica's log is now authoritative, so the entries are not lost after all.
            appointed.lost.clear();
        }
        appointed.grace_deadline = now.max(self.promise_until) + grace_period;
        self.request_appointed_votes(now);
    }

    /// Requests votes from the members that have not granted one.
    fn request_appointed_votes(&mut self, now: Time) {
        self.election_deadline = now + self.options.heartbeat_interval;
        let Some(appointed) = &self.appointed else { return };
        let configuration = &appointed.group.configuration;
        let request = Message::Vote {
            term: self.ballot.term,
            last_index: self.log.last_index(),
            last_term: self.log.last_term(),
            transfer: configuration.handed_over,
        };
        for node in configuration.consulted() {
            if node != self.id && !self.granted.contains(&node) {
                self.outbox.send_after_persist.push((node, request.clone()));
            }
        }
    }

    /// Becomes leader if enough members have voted. If one is ahead, requests its appointment instead.
    pub(super) fn evaluate_candidacy(&mut self, now: Time) {
        let Some(appointed) = &self.appointed else { return };
        // With an incomplete state it could never serve, and members with a complete one would discard
        // theirs.
        if self.role != Role::Candidate
            || self.persistence.durable() != self.ballot
            || !self.log_covers_state()
        {
            return;
        }
        let configuration = &appointed.group.configuration;
        // A full disk is no obstacle: the primary then serves reads and refuses writes.
        if configuration.primary != self.id || configuration.term != self.term() {
            return;
        }
        if !configuration.handed_over && now < self.promise_until {
            return;
        }
        let granted = |node: &NodeId| *node == self.id || self.granted.contains(node);
        let answered = |node: &NodeId| granted(node) || appointed.ahead.contains_key(node);
        if !configuration.consulted().iter().all(answered) && now < appointed.grace_deadline {
            return;
        }
        let best = appointed.ahead.iter().max_by_key(|&(node, last)| (*last, std::cmp::Reverse(*node)));
        if let Some((&best, _)) = best.filter(|_| !planted!(self.options, Bug::LaggingReplicaPromoted)) {
            return self.request_reconfiguration(Reconfiguration::Appoint(best), now);
        }
        // A member in doubt may have acknowledged entries that only it held. But once all have voted, no
        // better log exists.
        let in_doubt = |node: &NodeId| match *node == self.id {
            true => self.is_in_doubt(),
            false => appointed.granted_in_doubt.contains(node),
        };
        let is_reliable = |node: &&NodeId| granted(node) && !in_doubt(node);
        let enough = configuration.witnesses.iter().filter(is_reliable).count()
            >= configuration.consult as usize
            || configuration.witnesses.iter().chain(&configuration.dismissed).all(granted);
        if enough || planted!(self.options, Bug::LaggingReplicaPromoted) {
            self.become_leader(now);
            self.end_doubt();
            if let Some(appointed) = &mut self.appointed {
                appointed.last_led_term = self.ballot.term;
                appointed.led_terms.insert(self.ballot.term);
            }
        }
    }

    /// Handles a vote request from a newly appointed primary.
    pub(super) fn on_appointed_vote(
        &mut self,
        from: NodeId,
        term: u64,
        last_index: u64,
        last_term: u64,
        handed_over: bool,
        now: Time,
    ) {
        if term < self.term() {
            return self.send(from, Message::Stale { term: self.term() });
        }
        if !handed_over && now < self.promise_until && !self.is_leader() {
            return;
        }
        self.advance_term(term, now);
        if self.ballot.vote.is_some_and(|voted| voted != from) || self.is_leader() {
            return;
        }
        self.ballot.vote = Some(from);
        self.arm_election_timer(now);
        self.quiesced = false;
        let answer = match self.log.is_up_to_date(last_index, last_term) {
            true if self.is_in_doubt() => Message::GrantedInDoubt { term },
            true => Message::VoteGranted { term },
            false => {
                Message::Ahead { term, last_index: self.log.last_index(), last_term: self.log.last_term() }
            }
        };
        self.send_after_persist(from, answer);
    }

    /// Handles a vote from a member whose log is not ahead of the candidate's, but may have been before a
    /// crash.
    pub(super) fn on_granted_in_doubt(&mut self, from: NodeId, term: u64, now: Time) {
        if let (Role::Candidate, true, Some(appointed)) =
            (self.role, term == self.term(), self.appointed.as_mut())
        {
            appointed.granted_in_doubt.insert(from);
            self.count_vote(from, now);
        }
    }

    /// Handles the reply of a member whose log is ahead of the candidate's.
    pub(super) fn on_ahead(&mut self, from: NodeId, term: u64, last_index: u64, last_term: u64, now: Time) {
        let is_candidate = self.role == Role::Candidate && term == self.term();
        if let Some(appointed) = self.appointed.as_mut().filter(|_| is_candidate) {
            appointed.ahead.insert(from, (last_term, last_index));
            self.evaluate_candidacy(now);
        }
    }

    /// Handles the election timer of a replica that is not leading.
    pub(super) fn on_appointed_timeout(&mut self, now: Time) {
        if self.role == Role::Candidate {
            self.request_appointed_votes(now);
            return self.evaluate_candidacy(now);
        }
        self.arm_election_timer(now);
        let Some(appointed) = &self.appointed else { return };
        let configuration = &appointed.group.configuration;
        if configuration.primary == self.id {
            if configuration.term == self.term() && appointed.last_led_term >= configuration.term {
                self.request_reconfiguration(Reconfiguration::Renew, now);
            }
            return;
        }
        let primary = configuration.primary;
        let is_member = appointed.group.involves(self.id);
        let may_succeed_primary = configuration.in_sync.contains(&self.id);
        self.set_leader(None);
        if may_succeed_primary {
            self.request_reconfiguration(Reconfiguration::Suspect, now);
        }
        if is_member {
            self.send(primary, Message::Wake { term: self.term() });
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

    /// Adjusts the in-sync set. Called on each heartbeat of the primary.
    pub(super) fn maintain_in_sync_set(&mut self, now: Time) {
        self.check_stragglers(now);
        let timeout = self.options.election_timeout;
        let held_by_all = self.held_by_all();
        // Failovers may rely on the policy only once writes acknowledged under a weaker one also satisfy it.
        let satisfies_policy =
            self.group().is_some_and(|group| self.held_by(group.policy.acknowledgement) >= self.commit);
        let admits_unvouched = planted!(self.options, Bug::AdmitsUnvouched);
        let missing_fence = planted!(self.options, Bug::MissingFence);
        let Some(appointed) = &mut self.appointed else { return };
        let Some(leading) = &mut self.leading else { return };
        let group = &appointed.group;
        let configuration = &group.configuration;
        let is_responsive = |node: &NodeId| {
            leading
                .progress
                .get(node)
                .is_some_and(|progress| now < progress.last_reply_at + timeout && !progress.unreachable)
        };
        let others: Vec<NodeId> =
            configuration.in_sync.iter().copied().filter(|&node| node != self.id).collect();
        let is_silent = |(node, progress): (&NodeId, &Progress)| {
            let counts = others.contains(node) || appointed.admitting.contains(node);
            counts && now >= progress.last_reply_at + timeout * 2
        };
        appointed.suspended = !missing_fence && leading.progress.iter().any(is_silent);
        if leading.lease_released && leading.transfer.is_none() {
            return self.request_reconfiguration(Reconfiguration::Renew, now);
        }
        if leading.transfer.is_some() || now < appointed.next_request_at {
            return;
        }
        if configuration.term != self.ballot.term {
            return;
        }
        if self.commit >= leading.first_index
            && appointed.stable >= leading.first_index
            && satisfies_policy
            && (!configuration.witnesses.is_empty()
                || !configuration.dismissed.is_empty()
                || configuration.guaranteed != group.policy.acknowledgement)
        {
            let acknowledgement = group.policy.acknowledgement;
            return self.request_reconfiguration(Reconfiguration::Confirm(acknowledgement), now);
        }
        let first_index = leading.first_index;
        let has_settled = |node: &&NodeId| {
            leading.progress.get(node).is_some_and(|progress| progress.match_index >= first_index)
        };
        if let Some(&settled) = configuration.settling.iter().find(has_settled) {
            return self.request_reconfiguration(Reconfiguration::Settled(settled), now);
        }
        // Lagging members hold back the stable index, and silent ones block all progress.
        let policy = group.policy;
        let max_lag = Duration::from_millis(policy.max_lag_ms.max(1));
        let is_old = |lag: &Lag, max_lag: Duration| lag.since.is_some_and(|since| now >= since + max_lag);
        let lag = appointed.lag_behind(held_by_all);
        let too_far = is_old(&lag, max_lag) || lag.bytes > policy.max_lag_bytes;
        // Members with slow disks also hold it back.
        let unsynced = appointed.lag_behind(appointed.stable);
        let not_durable = is_old(&unsynced, max_lag + RELAXED_SYNC * 2)
            || unsynced.bytes > policy.max_lag_bytes.saturating_mul(2);
        let stable = appointed.stable;
        let counts = |progress: &Progress| if policy.relaxed { progress.held } else { progress.match_index };
        let lags = |node: &NodeId| {
            leading.progress.get(node).is_none_or(|progress| {
                (too_far && counts(progress) <= held_by_all)
                    || (not_durable && progress.match_index <= stable)
            })
        };
        let is_failing = |node: &NodeId| !is_responsive(node) || lags(node);
        // During a move, the outgoing members leave last.
        let all_in_sync = configuration.replicas.iter().all(|node| configuration.in_sync.contains(node));
        let unwanted = |node: &NodeId| all_in_sync && !configuration.replicas.contains(node);
        // A pending removal is requested again until the catalogue decides.
        let leaves = |node: &NodeId| is_failing(node) || unwanted(node) || appointed.removing.contains(node);
        let leaving: Vec<NodeId> = others.iter().copied().filter(leaves).collect();
        let held = |node: &NodeId| leading.progress.get(node).map_or(0, counts);
        if !leaving.is_empty() {
            // The remaining members must hold acknowledged writes with the guaranteed number of copies.
            let mut remaining: Vec<u64> =
                others.iter().filter(|node| !leaving.contains(node)).map(held).collect();
            remaining.sort_unstable_by(|a, b| b.cmp(a));
            let copies = configuration.guaranteed.copies(remaining.len()).min(remaining.len());
            let safe = copies == 0 || remaining[copies - 1] >= self.commit;
            if safe {
                appointed.removing.extend(&leaving);
                return self.request_reconfiguration(Reconfiguration::Remove(leaving), now);
            }
            return;
        }
        // A write may be acknowledged because all in-sync members hold it. A joining member must hold it too,
        // since it may become primary without consulting the others.
        let ready = |node: &&NodeId| {
            let caught_up = |progress: &Progress| {
                progress.is_replicating()
                    && progress.match_index >= appointed.stable
                    && counts(progress) >= held_by_all
                    && progress.acked_round > leading.woken_after_round
                    && (progress.has_confirmed_version(configuration.version) || admits_unvouched)
            };
            !configuration.in_sync.contains(node)
                && **node != self.id
                && is_responsive(node)
                && leading.progress.get(node).is_some_and(caught_up)
        };
        // A pending admission is requested again until the catalogue decides.
        let next = appointed.admitting.first().or_else(|| configuration.replicas.iter().find(ready)).copied();
        if let Some(node) = next {
            appointed.admitting.insert(node);
            leading.rounds.forget_confirmed();
            self.confirm_rounds();
            self.request_reconfiguration(Reconfiguration::Admit(node), now);
        }
    }

    /// Marks a member as possibly dead, so that the next heartbeat requests its removal from the in-sync set.
    pub(super) fn suspect_member(&mut self, node: NodeId, now: Time) {
        if !self.is_appointed() {
            return;
        }
        self.wake_up(now);
        let Some(leading) = &mut self.leading else { return };
        if let Some(progress) = leading.progress.get_mut(&node) {
            progress.unreachable = true;
            leading.heartbeat_at = now.min(leading.heartbeat_at);
        }
    }

    /// Requests the appointment of `to`, once it has caught up and this primary has released its lease.
    pub(super) fn request_switchover(&mut self, to: NodeId, now: Time) {
        if let Some(appointed) = &mut self.appointed {
            appointed.next_request_at = Time(0);
        }
        self.request_reconfiguration(Reconfiguration::Appoint(to), now);
    }

    /// The members needed for stability and leases: the in-sync set plus pending admissions.
    fn required_members(&self) -> impl Iterator<Item = NodeId> {
        let appointed = self.appointed.as_ref();
        let in_sync = appointed.map_or(&[][..], |appointed| &appointed.group.configuration.in_sync);
        let in_sync = if planted!(self.options, Bug::StaleInSyncSet) { &[][..] } else { in_sync };
        in_sync.iter().chain(appointed.into_iter().flat_map(|appointed| &appointed.admitting)).copied()
    }

    /// The highest value that all required members have reached.
    pub(super) fn reached_by_all(&self, value_of: impl Fn(NodeId) -> u64) -> u64 {
        self.required_members().map(value_of).min().unwrap_or(u64::MAX)
    }

    pub(super) fn has_unwritten_version(&self) -> bool {
        self.appointed.as_ref().is_some_and(|appointed| appointed.version_known > appointed.version_written)
    }

    /// Returns the configuration version to persist and marks it as written.
    pub(super) fn write_version(&mut self) -> u64 {
        let Some(appointed) = &mut self.appointed else { return 0 };
        appointed.version_written = appointed.version_known;
        appointed.version_known
    }

    /// The highest configuration version submitted for writing.
    pub(super) fn version_written(&self) -> u64 {
        self.appointed.as_ref().map_or(self.version_at_start, |appointed| appointed.version_written)
    }

    /// The configuration version to report in acknowledgements. No configuration up to it can make this
    /// replica drop its data, even if a restart replays older ones. Zero for in-sync members, where it is
    /// irrelevant.
    pub(super) fn confirmed_version(&self) -> u64 {
        match &self.appointed {
            Some(appointed) if !appointed.group.configuration.in_sync.contains(&self.id) => {
                self.persistence.version_durable()
            }
            _ => 0,
        }
    }

    /// Returns true if `node` should join the in-sync set but has not confirmed the current configuration. It
    /// may then know only configurations from before it was added, and the next of those would make it drop
    /// the entries it acknowledged.
    pub(super) fn lacks_version_confirmation(&self, node: NodeId) -> bool {
        let Some(appointed) = &self.appointed else { return false };
        let configuration = &appointed.group.configuration;
        let is_candidate = configuration.replicas.contains(&node) && !configuration.in_sync.contains(&node);
        let progress = self.leading.as_ref().and_then(|leading| leading.progress.get(&node));
        is_candidate
            && progress.is_some_and(|progress| !progress.has_confirmed_version(configuration.version))
    }

    /// The highest version of the group's configuration ever seen here.
    pub fn version_known(&self) -> u64 {
        self.appointed.as_ref().map_or(0, |appointed| appointed.version_known)
    }

    /// Whether the group's leaders are appointed rather than elected.
    pub fn is_appointed(&self) -> bool {
        self.appointed.is_some()
    }

    /// Advances the stable and commit indexes on the primary.
    pub(super) fn advance_appointed(&mut self, now: Time) {
        let straggler = self.track_straggler();
        let Some(leading) = &self.leading else { return };
        let Some(appointed) = &self.appointed else { return };
        let configuration = &appointed.group.configuration;
        let own_durable = self.own_match();
        let durable = |node: NodeId| {
            if node == self.id {
                own_durable
            } else {
                leading.progress.get(&node).map_or(0, |p| p.match_index)
            }
        };
        let own = self.held_at(self.id);
        // Entries held by all reach the next primary unless machines crash. Stable entries do even then.
        let held_by_all = self.held_by_all().min(own);
        let stable = self.reached_by_all(durable).min(own_durable).min(straggler.map_or(u64::MAX, durable));
        let stable = if planted!(self.options, Bug::StableBeforeDurable) { held_by_all } else { stable };
        let copies = self.held_by_others();
        // A policy weaker than the guaranteed level takes effect only once the catalogue confirms it.
        let wanted = match appointed.group.policy.acknowledgement {
            policy if policy.rank() < configuration.guaranteed.rank() => configuration.guaranteed,
            policy => policy,
        };
        let min_copies = match wanted {
            Acknowledgement::Async => 0,
            _ => appointed.group.policy.min_in_sync.saturating_sub(1) as usize,
        };
        let held_by = |wanted: usize| match wanted {
            0 => own,
            _ => copies.get(wanted - 1).map_or(0, |held| (*held).min(own)),
        };
        let enough = match wanted {
            // This includes members that may have joined the in-sync set without this primary's knowledge.
            Acknowledgement::Sync => held_by_all.min(held_by(min_copies)),
            Acknowledgement::SemiSync(wanted) => held_by(min_copies.max(wanted as usize)),
            Acknowledgement::Async => held_by(0),
        };
        // If others are in sync, only the lease proves that this replica is still the primary.
        let has_others = configuration.in_sync.len() > 1 || !appointed.admitting.is_empty();
        let alone = wanted == Acknowledgement::Async && has_others;
        let may_acknowledge =
            !alone || now < self.raw_lease_until() || planted!(self.options, Bug::MissingFence);
        // Entries held by all are safe without a lease, but there may be fewer copies than the keyspace
        // requires.
        let commit = match wanted {
            Acknowledgement::Async if may_acknowledge => enough.max(held_by_all),
            Acknowledgement::Async => held_by_all,
            _ => enough,
        };
        // Entries from earlier terms commit once all in-sync members hold them, however few those are. The
        // state is then readable while writes are refused.
        let commit = commit.max(held_by_all.min(leading.first_index));
        // A failover takes this term into account only once it is confirmed. Until then, a machine crash must
        // not lose acknowledged writes.
        let is_confirmed = configuration.witnesses.is_empty();
        let commit = if self.wants_relaxed() && !is_confirmed { commit.min(stable) } else { commit };
        let commit = if planted!(self.options, Bug::AcknowledgedBeforeShipped) {
            self.log.durable().max(commit)
        } else {
            commit
        };
        let counts = |index: u64| self.log.term_at(index) == Some(self.term());
        let (counts_commit, counts_stable) = (counts(commit), counts(stable));
        let (first_index, stable_before) = (leading.first_index, appointed.stable);
        if counts_commit && commit > self.commit {
            self.commit_up_to(commit);
        }
        if counts_stable {
            self.set_stable(stable.min(self.commit));
        }
        let Some(appointed) = &mut self.appointed else { return };
        appointed.acknowledged = appointed.acknowledged.max(self.commit);
        let becomes_stable = stable_before < first_index && first_index <= appointed.stable;
        if let (true, false, Some(leading)) = (becomes_stable, is_confirmed, &mut self.leading) {
            // The term can be confirmed now, without waiting for the next heartbeat.
            leading.heartbeat_at = now.min(leading.heartbeat_at);
        }
    }

    /// The highest index that satisfies `acknowledgement`. Only meaningful on the primary.
    pub fn held_by(&self, acknowledgement: Acknowledgement) -> u64 {
        let held = self.held_by_others();
        match acknowledgement {
            Acknowledgement::Sync if self.is_leader() => self.held_by_all().min(self.commit),
            Acknowledgement::Sync => self.stable(),
            Acknowledgement::Async => self.commit,
            Acknowledgement::SemiSync(copies) => {
                held.get((copies as usize).saturating_sub(1)).copied().unwrap_or(0).min(self.commit)
            }
        }
    }

    /// The number of in-sync members, other than this primary, that hold the log up to `index`. With
    /// `durably`, counts copies on disk including the primary's, and returns 0 if the primary's is not
    /// durable.
    pub fn copies_of(&self, index: u64, durably: bool) -> usize {
        if !durably {
            return self.held_by_others().into_iter().filter(|held| *held >= index).count();
        }
        if self.log.durable() < index {
            return 0;
        }
        let (Some(leading), Some(appointed)) = (&self.leading, &self.appointed) else { return 0 };
        let others = appointed.acknowledging_members(self.id);
        let durable =
            |node: &NodeId| leading.progress.get(node).is_some_and(|progress| progress.match_index >= index);
        1 + others.filter(durable).count()
    }

    /// On the primary: the highest index of `node` that counts towards acknowledgements.
    fn held_at(&self, node: NodeId) -> u64 {
        let relaxed = self.wants_relaxed();
        if node == self.id {
            // Count only entries whose loss this replica would detect.
            return if self.is_relaxed() { self.log.held() } else { self.own_match() };
        }
        let progress = self.leading.as_ref().and_then(|leading| leading.progress.get(&node));
        progress.map_or(0, |progress| if relaxed { progress.held } else { progress.match_index })
    }

    /// The held indexes of the other in-sync members, in descending order. Empty unless this replica leads.
    fn held_by_others(&self) -> Vec<u64> {
        let (Some(_), Some(appointed)) = (&self.leading, &self.appointed) else { return Vec::new() };
        let others = appointed.acknowledging_members(self.id);
        let mut held: Vec<u64> = others.map(|node| self.held_at(node)).collect();
        held.sort_unstable_by(|a, b| b.cmp(a));
        held
    }

    fn set_stable(&mut self, index: u64) {
        let Some(appointed) = &mut self.appointed else { return };
        if index <= appointed.stable {
            return;
        }
        appointed.stable = index;
        while appointed.unstable.pop_front_if(|appended| appended.index <= index).is_some() {}
        let applied = self.applied_by_table.min(index);
        self.log.set_applied(applied.max(self.log.applied()));
    }

    /// Records an entry appended by the primary.
    pub(super) fn record_unstable(&mut self, index: u64, bytes: usize, now: Time) {
        if let Some(appointed) = &mut self.appointed {
            let before = appointed.appended_bytes;
            appointed.unstable.push_back(Appended { index, at: now, bytes_before: before });
            appointed.appended_bytes += bytes as u64;
        }
    }

    /// Makes the next [`Raft::finish`] ask members to sync at once. Used when a client waits for replicas
    /// although its keyspace does not.
    pub fn request_sync(&mut self) {
        self.outbox.sync_requested = self.is_leader() && self.is_async();
    }

    /// Sends the sync requests, after the entries. With relaxed durability copies count before they are
    /// synced, so sending the entries is enough.
    pub(super) fn send_sync_requests(&mut self) {
        if !std::mem::take(&mut self.outbox.sync_requested) || self.wants_relaxed() {
            return;
        }
        let (last, term) = (self.log.released(), self.term());
        let (Some(leading), Some(appointed)) = (&self.leading, &self.appointed) else { return };
        let lacks =
            |node: &NodeId| leading.progress.get(node).is_some_and(|progress| progress.match_index < last);
        let slow = appointed.acknowledging_members(self.id).filter(lacks);
        self.outbox.send.extend(slow.map(|node| (node, Message::Wake { term })));
    }

    /// Whether this member may apply acknowledged writes only later, once they are stable, because
    /// acknowledgements do not wait for it or for every in-sync member's disk.
    pub fn applies_late(&self) -> bool {
        let waits_for_all = self.group().is_none_or(|group| {
            let others = group.configuration.in_sync.len().saturating_sub(1);
            let asked = [group.policy.acknowledgement, group.configuration.guaranteed];
            asked.iter().all(|asked| asked.copies(others) >= others)
        });
        self.wants_relaxed() || !waits_for_all || !self.is_in_sync()
    }

    /// Whether this replica is in sync in the current term, so that its state holds nothing that the primary
    /// lacks. After a forced failover, a member that was in sync in an earlier term may hold more.
    pub fn is_in_sync(&self) -> bool {
        self.group().is_none_or(|Group { configuration, .. }| {
            configuration.term == self.term() && configuration.in_sync.contains(&self.id)
        })
    }

    /// Whether the primary acknowledges writes without waiting for members.
    pub(super) fn is_async(&self) -> bool {
        self.appointed.as_ref().is_some_and(|appointed| {
            let policy = appointed.group.policy.acknowledgement;
            [policy, appointed.group.configuration.guaranteed] == [Acknowledgement::Async; 2]
        })
    }

    /// The highest index known here to survive every failover.
    pub fn stable(&self) -> u64 {
        self.appointed.as_ref().map_or(self.commit, |appointed| appointed.stable)
    }

    /// On a follower, the commit index sent by the primary is the stable index.
    pub(super) fn follow_stable(&mut self) {
        if self.leading.is_none() {
            let commit = self.commit;
            self.set_stable(commit);
        }
    }

    /// Checks whether the primary may accept writes.
    ///
    /// # Errors
    /// Too few members are in sync, or too many bytes are unstable.
    pub fn may_acknowledge(&self) -> Result<(), ProposeRefused> {
        let Some(appointed) = &self.appointed else { return Ok(()) };
        let policy = &appointed.group.policy;
        let have = appointed.group.configuration.in_sync.len() as u32;
        let need = match policy.acknowledgement {
            Acknowledgement::SemiSync(copies) => policy.min_in_sync.max(copies + 1),
            _ => policy.min_in_sync,
        };
        if have < need {
            return Err(ProposeRefused::NotInSync { have, need });
        }
        if appointed.unstable_bytes() > policy.max_lag_bytes.saturating_mul(REFUSE_AT_LAGS) {
            return Err(ProposeRefused::Lagging { bytes: appointed.unstable_bytes() });
        }
        Ok(())
    }

    /// Whether it is certain that no write can be acknowledged now.
    pub fn is_suspended(&self) -> bool {
        self.appointed.as_ref().is_some_and(|appointed| appointed.suspended)
    }

    /// Whether all members are known to be in sync, so that the group may quiesce. Silent members and pending
    /// removals must be resolved first: requests wait for that and do not wake the group.
    pub(super) fn is_fully_in_sync(&self) -> bool {
        self.appointed.as_ref().is_none_or(|appointed| {
            let configuration = &appointed.group.configuration;
            !appointed.suspended
                && appointed.removing.is_empty()
                && configuration.in_sync.len() == configuration.replicas.len()
                && configuration.witnesses.is_empty()
                && configuration.dismissed.is_empty()
                && configuration.settling.is_empty()
                && configuration.guaranteed == appointed.group.policy.acknowledgement
                && appointed.unstable.is_empty()
        })
    }

    /// How far the in-sync members lag behind this primary.
    pub fn lag(&self) -> Lag {
        let (Some(appointed), true) = (&self.appointed, self.is_leader()) else { return Lag::default() };
        appointed.lag_behind(self.reached_by_all(|node| self.held_at(node)))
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
    Membership { voters: configuration.in_sync.clone(), outgoing: Vec::new(), learners }
}
