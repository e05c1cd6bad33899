//! Compares each node's [health](consort_cluster::health) with what its clients experienced.
//!
//! Failures that last must raise an alarm, and so must a lasting fault that the cluster hides from clients.
//! No alarm may outlast the recovery.

use bytes::Bytes;
use consort_cluster::Reply;
use consort_cluster::catalogue::MemberState;
use consort_cluster::health::{Alarm, AlarmKind, Observations, Outcomes};
use consort_cluster::model::request::RequestId;
use consort_resp::{ErrorCode, Value};
use consort_types::CATALOGUE;

use super::{Stage, World};
use crate::clock::{MILLISECOND, SECOND, TrueTime};
use crate::oracle::Violation;
use crate::scenario::LastingFault;

const ALARM_DUE: TrueTime = 5 * SECOND;
/// A node whose clients have sent nothing for this long knows of no failures.
const SILENCE: TrueTime = 4 * SECOND;
/// The delays of the first and the last probe of a direct route.
const PROBE_TIME: TrueTime = 2 * SECOND;
/// As in the server.
const DISK_STALLED_AFTER: TrueTime = 3 * SECOND;
const END_DUE: TrueTime = 10 * SECOND;

fn failure_of(reply: &Reply) -> Option<ErrorCode> {
    let Value::Error(text) = (match reply {
        Reply::Done(value) if !value.is_error() => return None,
        reply => reply.clone().into_value(),
    }) else {
        return None;
    };
    ErrorCode::of(&text).filter(|code| Outcomes::is_failure(*code))
}

impl World {
    pub(super) fn check_status_after(
        &mut self,
        node: usize,
        id: RequestId,
        reply: &Reply,
    ) -> Result<(), Violation> {
        let (at, now) = (self.at, self.nodes[node].now(self.at).time);
        let Some(process) = &mut self.nodes[node].process else { return Ok(()) };
        let experience = &mut process.experience;
        let Some((number, activity)) = experience.pending.remove(&id.0) else { return Ok(()) };
        let failure = failure_of(reply);
        if failure.is_none() && experience.outcomes.is_empty() {
            experience.failing.remove(&(number, activity));
            return Ok(());
        }
        // As in the server, all keys count for the default keyspace until the catalogue has arrived.
        let prefix = process.shard.catalogue().map_or(Some(Bytes::new()), |catalogue| {
            let mut keyspaces = catalogue.keyspaces.iter();
            keyspaces
                .find(|(_, keyspace)| keyspace.policy.number() == number)
                .map(|(prefix, _)| prefix.clone())
        });
        experience.outcomes.planted = self.scenario.planted_health;
        let Some(code) = failure else {
            experience.failing.remove(&(number, activity));
            experience.outcomes.record_success(prefix, activity);
            return Ok(());
        };
        experience.outcomes.record_failure(prefix, activity, code, now);
        let (first, latest) = experience.failing.entry((number, activity)).or_insert((at, at));
        if std::mem::replace(latest, at) + SILENCE < at {
            *first = at;
        }
        if at < *first + ALARM_DUE {
            return Ok(());
        }
        let since_ms = std::mem::replace(first, at) / MILLISECOND;
        self.counters.add("check.alarms_for_failures");
        if self.alarms_of(node).is_empty() {
            let text =
                format!("node {} has no alarm, but its {activity:?} fail since {since_ms} ms", node + 1);
            return Err(Violation::new("status", text));
        }
        Ok(())
    }

    /// Runs once a second.
    pub(super) fn check_hidden_faults(&mut self) -> Result<(), Violation> {
        use LastingFault::*;
        let Some(partial) = self.scenario.partial.as_ref().filter(|_| self.stages.current == Stage::Break)
        else {
            return Ok(());
        };
        // The other faults come and go, or need the probes of a whole node.
        let is_constant = |fault| {
            matches!(
                fault,
                &(Crashed | Isolated | InboundDropped | OutboundDropped | LinkCut | LinkCutOneWay | Stuck)
            )
        };
        // The faults end a little before the stage does.
        let is_due = (partial.at + ALARM_DUE..self.scenario.breaks_until).contains(&self.at);
        if !is_due || !partial.faults.iter().any(is_constant) {
            return Ok(());
        }
        let text = format!("no node has an alarm for {:?}", partial.faults);
        self.counters.add("check.alarms_for_faults");
        match (0..self.nodes.len()).all(|node| self.alarms_of(node).is_empty()) {
            true => Err(Violation::new("status", text)),
            false => Ok(()),
        }
    }

    /// A single disk that is always slow has an alarm, and its node stays out of the in-sync sets.
    pub(super) fn check_slow_disk(&mut self) -> Result<(), Violation> {
        let is_due = self.scenario.partial.as_ref().is_some_and(|partial| {
            partial.faults == [LastingFault::DiskSlow]
                && (partial.at + ALARM_DUE..self.scenario.breaks_until).contains(&self.at)
        });
        let is_slow = |node: &usize| {
            is_due && self.slowed(*node, self.scenario.sync_time[*node].0) >= 200 * MILLISECOND
        };
        let Some(node) = (0..self.nodes.len()).find(is_slow) else { return Ok(()) };
        let (id, placement) = (self.nodes[node].id, self.operator.newest().placement());
        let is_awaited = placement.groups.values().any(|group| group.configuration.in_sync.contains(&id));
        match is_awaited || !self.alarms_of(node).iter().any(|alarm| alarm.kind == AlarmKind::NodeUnfit) {
            true => Err(Violation::new("status", format!("slow node {} is in sync or has no alarm", id.0))),
            false => Ok(()),
        }
    }

    /// Whether all alarms have ended. Call it once the replicas have converged.
    pub(super) fn alarms_have_ended(&mut self) -> Result<bool, Violation> {
        let is_running = |id| self.nodes.iter().any(|node| node.id == id && node.process.is_some());
        if !self.operator.newest().members.keys().copied().all(is_running) {
            return Ok(true);
        }
        for node in self.member_nodes() {
            // A link that has flapped stays indirect for longer, and its alarm is then true.
            let is_held_down = self.scenario.breaks_until + self.hold_down_of(node) + PROBE_TIME
                > self.stages.began + END_DUE;
            consort_types::reached!("relay.held_down_after_healing", is_held_down);
            let lacks_nodes = self.lacks_nodes_for_copies();
            let awaits_operator = self.operator.newest().is_ack_regions_suspended;
            let must_end = |alarm: &&Alarm| match alarm.kind {
                AlarmKind::LinkIndirect => !is_held_down,
                AlarmKind::TooFewCopies => !lacks_nodes,
                AlarmKind::AckRegionsLowered => !awaits_operator,
                _ => true,
            };
            match self.alarms_of(node).iter().find(must_end) {
                Some(alarm) if self.at > self.stages.began + END_DUE => {
                    return Err(Violation::new("status", format!("{alarm:?} outlasts the recovery")));
                }
                Some(_) => return Ok(false),
                None => {}
            }
        }
        Ok(true)
    }

    /// Whether the cluster or a region has fewer nodes that may hold data than a keyspace has copies.
    fn lacks_nodes_for_copies(&self) -> bool {
        let catalogue = self.operator.newest();
        let eligible = catalogue
            .members
            .iter()
            .filter(|(_, member)| member.weight > 0 && member.state == MemberState::Active);
        let regions = Vec::from_iter(eligible.map(|(node, _)| catalogue.region_of(*node)));
        let nodes_in = |region: &str| regions.iter().filter(|other| **other == Some(region)).count();
        catalogue.policies().any(|(_, policy)| {
            regions.len() < catalogue.configured_copies(policy)
                || catalogue
                    .region_policy(policy)
                    .copies
                    .iter()
                    .any(|(region, copies)| nodes_in(region) < *copies as usize)
        })
    }

    pub(super) fn alarms_of(&mut self, node: usize) -> Vec<Alarm> {
        let sizes = self.procedures.room.sizes.clone();
        let alarms = |seen: &Observations<'_>| {
            seen.alarms(&seen.catalogue.map_or(Vec::new(), |catalogue| catalogue.moves_with(&sizes)))
        };
        self.observe(node, alarms).unwrap_or_default()
    }

    /// `None` if the node is down.
    pub(super) fn observe<T>(&mut self, node: usize, read: impl FnOnce(&Observations<'_>) -> T) -> Option<T> {
        let is_breaking = self.stages.current == Stage::Break;
        let peers =
            self.oracles.balancer.reports.get(&node).filter(|_| is_breaking).cloned().unwrap_or_default();
        let is_disk_stalled = is_breaking
            && self.nodes[node].hung_since.is_some_and(|since| self.at >= since + DISK_STALLED_AFTER);
        let (me, now, routes) =
            (self.nodes[node].id, self.nodes[node].now(self.at).time, self.routes_of(node));
        let process = self.nodes[node].process.as_mut()?;
        let (shard, statuses) = (&process.shard, process.shard.status());
        let catalogue = shard.catalogue().map(|catalogue| &**catalogue);
        let observations = Observations {
            me,
            catalogue,
            replicas: statuses.iter().filter(|status| status.partition != CATALOGUE).collect(),
            unreachable: shard.silent(now).into_keys().chain(shard.0[0].unheard_by(now)).collect(),
            unfit: shard.unfit(now),
            overloaded: shard.0.iter().flat_map(|shard| shard.overloaded()).collect(),
            routes,
            peers,
            is_disk_stalled,
            is_disk_full: process.reported_full,
            failures: process.experience.outcomes.lasting(now),
            planted: self.scenario.planted_health,
            ..Observations::default()
        };
        Some(read(&observations.with_stalled_disks()))
    }
}
