//! Carries out the catalogue's [keyspace moves](crate::model::keyspace_move). The node that leads the
//! catalogue polls a [`Mover`] and sends its requests.
//!
//! After any loss, the mover's or a replica's, a new attempt continues from the checkpoint in the catalogue.
//! Each catalogue change is decided from one catalogue and commits only against that one, so a deposed mover
//! does no harm.

mod attempt;
mod checkpoint;
mod layout;
mod release;
mod round;
mod salvage;
mod stall;
#[cfg(test)]
mod tests;

use std::time::Duration;

use consort_types::{BugId, CATALOGUE, NodeId, PartitionId, Random, Time, planted};

use self::attempt::Attempt;
use self::layout::Cluster;
use self::release::Releases;
use self::round::Round;
use self::salvage::Salvaging;
use self::stall::Stalls;
use crate::bug::Bug;
use crate::catalogue::{
    Catalogue, Change, KeyspaceMove, MAX_RETRIES, MoveChange, MoveProgress, Refusal, Sizes,
};
use crate::model::keyspace_move::{MoveReply, Stage};
use crate::model::placement::Placement;
use crate::model::request::{Call, Reply};
pub use round::Ticket;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// A change that has not taken effect by then is decided again.
const CHANGE_TIMEOUT: Duration = Duration::from_millis(500);
/// The delay before a new attempt grows by this much with each retry.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// A round that lasts longer is reported as waiting.
const SLOW_ROUND: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct Mover {
    node: NodeId,
    random: Random,
    /// Names this mover's current or next attempt in the catalogue.
    id: u64,
    attempt: Option<Attempt>,
    stalls: Stalls,
    releases: Releases,
    salvaging: Option<Salvaging>,
    begin_at: Time,
    /// The epoch on which the last change was based, and until when it is awaited.
    proposed: (u64, Time),
    report_at: Time,
    wake_at: Time,
    pub planted: Option<BugId>,
}

impl Mover {
    pub fn new(node: NodeId, seed: u64) -> Mover {
        let mut random = Random::new(seed);
        let (begin_at, proposed, report_at, wake_at) = Default::default();
        Mover {
            node,
            id: random.draw() | 1,
            random,
            attempt: None,
            stalls: Stalls::default(),
            releases: Releases::new(),
            salvaging: None,
            begin_at,
            proposed,
            report_at,
            wake_at,
            planted: None,
        }
    }

    /// When to poll, unless a reply or a new catalogue arrives earlier.
    pub fn wake_at(&self) -> Time {
        self.wake_at
    }

    /// Returns the requests to send now. `placement` must be that of `catalogue`. Must not be called while a
    /// forced recovery has fenced members, because a move deletes copies that the recovery may need.
    pub fn poll(
        &mut self,
        (catalogue, placement, sizes): (&Catalogue, &Placement, &Sizes),
        is_alive: &dyn Fn(NodeId) -> bool,
        now: Time,
    ) -> Vec<(Ticket, PartitionId, Call)> {
        self.wake_at = now + POLL_INTERVAL;
        let active = catalogue.keyspace_moves.active.as_ref();
        if self.attempt.is_some() && active.is_none_or(|active| active.mover != self.id) {
            self.end_attempt(now);
        }
        let cluster = Cluster { node: self.node, catalogue, placement, is_alive };
        let (change, former) = (self.next_change(&cluster, sizes, now), &catalogue.former_copies);
        let has_copies = former.salvage.is_some() || former.moves.iter().any(|past| !past.keepers.is_empty());
        if active.is_none() && change.is_none() && !has_copies {
            (self.wake_at, self.report_at) = (Time::NEVER, now);
        }
        let mut requests = Vec::new();
        if let Some(change) = change.filter(|_| self.proposed.0 != catalogue.epoch || self.proposed.1 <= now)
        {
            self.proposed = (catalogue.epoch, now + CHANGE_TIMEOUT);
            if !matches!(change, MoveChange::Release(_)) {
                self.report_at = now + REPORT_INTERVAL;
            }
            let call = |change| Change::KeyspaceMove(Box::new(change)).call(catalogue);
            let call = call(change).or_else(|Refusal(reason)| call(MoveChange::Fail(reason)));
            requests.extend(call.ok().flatten().map(|call| (Ticket { round: 0, index: 0 }, CATALOGUE, call)));
        }
        let throttled =
            self.attempt.as_ref().map(|attempt| attempt.throttled_until(placement.move_bytes_per_second));
        let mut wake_at = throttled.filter(|until| now < *until).unwrap_or(Time::NEVER).min(self.wake_at);
        for round in self.rounds() {
            requests.extend(round.take_due(now));
            wake_at = round.unanswered().map(|request| request.send_at).fold(wake_at, Time::min);
        }
        self.wake_at = wake_at;
        requests
    }

    pub fn handle_reply(&mut self, ticket: Ticket, reply: &Reply, now: Time) {
        self.rounds().for_each(|round| round.handle_reply(ticket, reply, now));
    }

    fn rounds(&mut self) -> impl Iterator<Item = &mut Round> {
        let attempt = self.attempt.iter_mut().map(|attempt| &mut attempt.round);
        let salvage = self.salvaging.iter_mut().map(|salvaging| &mut salvaging.round);
        attempt.chain(salvage).chain([&mut self.releases.round])
    }

    fn next_change(&mut self, cluster: &Cluster<'_>, sizes: &Sizes, now: Time) -> Option<MoveChange> {
        let (catalogue, salvage) = (cluster.catalogue, cluster.catalogue.former_copies.salvage.as_ref());
        self.salvaging.take_if(|salvaging| salvage.is_none_or(|salvage| salvage.epoch != salvaging.epoch));
        if let Some(salvage) = salvage {
            self.end_attempt(now);
            self.stalls.end_wait();
            let salvaging = self.salvaging.get_or_insert_with(|| Salvaging::new(salvage.epoch, self.id));
            let is_due = salvage.epoch <= catalogue.epoch && catalogue.split.is_none();
            return is_due.then(|| salvaging.advance(cluster, salvage, now))?;
        }
        let released = self.releases.advance(cluster, now);
        match &catalogue.keyspace_moves.active {
            _ if !released.is_empty() => Some(MoveChange::Release(released)),
            Some(active) if active.mover == 0 && self.releases.expects_replies(now) => None,
            Some(active) => self.decide(cluster, active, now),
            None => {
                self.stalls.end_wait();
                next_cleaning(cluster).or_else(|| catalogue.next_regrouping(sizes).map(MoveChange::Order))
            }
        }
    }

    fn end_attempt(&mut self, begin_at: Time) {
        (self.attempt, self.id, self.begin_at) = (None, self.random.draw() | 1, begin_at);
    }

    fn decide(&mut self, cluster: &Cluster<'_>, active: &KeyspaceMove, now: Time) -> Option<MoveChange> {
        if active.staged_policy().is_some() && cluster.catalogue.gathered.contains(&active.target) {
            return Some(MoveChange::Fail("release 0.3.0 began it for an automatic split".into()));
        }
        let retries = cluster.catalogue.fruitless_retries();
        if retries >= MAX_RETRIES && active.is_undecided() {
            return Some(MoveChange::Fail(format!(
                "it was interrupted {MAX_RETRIES} times by failures or flushes"
            )));
        }
        if let Some(reason) =
            cluster.placement.regions.refusals.get(&active.target).filter(|_| active.is_undecided())
        {
            return Some(MoveChange::Fail(reason.clone()));
        }
        let layout =
            cluster.layout(active, active.order.is_forced || planted!(self, Bug::MoveSkipsSilentReplica));
        let layout = match cluster.placement.may_run_move(self.node) || !active.is_undecided() {
            true => layout,
            false => Err("a catalogue leader within the keyspace's regions".into()),
        };
        let mut replies = self.attempt.iter().flat_map(|attempt| attempt.round.replies());
        let is_lost = match replies.find(|(_, reply)| matches!(reply, MoveReply::Gone | MoveReply::Failed(_)))
        {
            Some((_, MoveReply::Failed(reason))) if active.is_undecided() => {
                return Some(MoveChange::Fail(reason.clone()));
            }
            found => found.is_some(),
        };
        drop(replies);
        if is_lost || self.attempt.as_ref().is_some_and(|attempt| layout.as_ref() != Ok(&attempt.layout)) {
            self.end_attempt(now + RETRY_DELAY * retries.min(MAX_RETRIES));
        }
        let is_switching = matches!(active.stage, Stage::Switching { .. });
        let mut checkpoint = None;
        let progress = match layout {
            _ if is_switching && self.attempt.is_none() => return Some(MoveChange::Resume),
            Err(waits_for) => MoveProgress { waits_for, ..active.progress.clone() },
            Ok(_) if active.mover != self.id => {
                return (self.begin_at <= now).then_some(MoveChange::Begin { mover: self.id });
            }
            Ok(layout) => {
                let attempt = self
                    .attempt
                    .get_or_insert_with(|| Attempt::new(cluster, layout, active.attempt, self.planted, now));
                if let Some(change) = attempt.advance(cluster, active, now) {
                    self.stalls.end_wait();
                    return Some(change);
                }
                let is_copying = active.is_undecided() && !attempt.is_starting();
                let progress = if is_copying { attempt.progress() } else { active.progress.clone() };
                let latest = &attempt.checkpoints.latest;
                if is_copying && !is_switching && *latest != cluster.catalogue.checkpoints.keyspace_move {
                    checkpoint = Some(latest.clone());
                }
                MoveProgress {
                    waits_for: awaited(attempt, cluster, active, now).unwrap_or_default(),
                    ..progress
                }
            }
        };
        if is_switching || progress.waits_for.is_empty() {
            self.stalls.end_wait();
        } else if let Some(change) = self.stalls.on_wait(cluster, active, now) {
            return Some(change);
        }
        if let Some(checkpoint) = checkpoint {
            return Some(MoveChange::Checkpoint(checkpoint, progress));
        }
        (!is_switching && self.report_at <= now && progress != active.progress)
            .then_some(MoveChange::Report(progress))
    }
}

fn next_cleaning(cluster: &Cluster<'_>) -> Option<MoveChange> {
    let deferred = &cluster.catalogue.keyspace_moves.deferred;
    let is_due = |one: &KeyspaceMove| matches!(one.stage, Stage::Cleaning { keyspace } if cluster.absent_replica(keyspace).is_none());
    deferred.iter().position(is_due).map(MoveChange::CleanAgain)
}

fn awaited(attempt: &Attempt, cluster: &Cluster<'_>, active: &KeyspaceMove, now: Time) -> Option<String> {
    if let Some(node) = cluster.absent_primary_replica(active).filter(|_| active.is_undecided()) {
        return Some(format!("{} to be in sync", cluster.name_of(node)));
    }
    let (group, node) =
        attempt.round.unanswered().next().filter(|_| now > attempt.round.began + SLOW_ROUND)?.address;
    // A merged replica may itself wait for a peer.
    let mut members =
        cluster.catalogue.groups.merged(group).into_iter().flat_map(|set| set.members.keys().copied());
    Some(match members.find(|node| !(cluster.is_alive)(*node)).or(node) {
        Some(node) => cluster.name_of(node),
        None => format!("the leader of group {}", group.position()),
    })
}
