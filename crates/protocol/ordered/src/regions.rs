//! Keeps an elected group's [region rule](consort_raft::regions) as the catalogue wants it.
//!
//! While `ack-regions 2` comes into force, a group adopts the rule only once another region has caught up, so
//! that writes do not stall. After that, and for `ACK-REGIONS`, it accepts no write without the rule.

use std::time::Duration;

use consort_cluster::bug::Bug;
use consort_cluster::catalogue::{self, generation};
use consort_cluster::contract::outbox::{Outbox, Work, is_read_only};
use consort_cluster::model::regions::WantedRule;
use consort_raft::group::{Reconfiguration, ReconfigurationRequest};
use consort_raft::regions::{RegionQuorum, RegionRule};
use consort_types::{CATALOGUE, Time, planted};

use super::Replica;
use super::detour::Detour;

const REPORT_INTERVAL: Duration = Duration::from_millis(400);

#[derive(Debug, Default)]
pub(super) struct Regions {
    /// While the controller awaits it: when the leader next reports its rule.
    report_at: Option<Time>,
    /// The term and last index of the log when the leader began to wait for another region, and that time.
    awaited: Option<((u64, u64), Time)>,
}

impl Regions {
    pub fn is_pending(&self) -> bool {
        self.report_at.is_some()
    }
}

impl Replica {
    /// Runs before each batch is sent, so no write of that batch commits without a new rule.
    #[inline]
    pub(super) fn follow_regions(&mut self, now: Time, outbox: &mut Outbox) {
        if !self.raft.is_leader() {
            return;
        }
        let wanted = outbox.locations.regions.wanted_rule(self.partition);
        if self.raft.is_appointed() {
            // A primary has the rule from the catalogue, and the cluster's setting does not cover it.
            let report_at = self.regions.report_at.take();
            if let Some(wanted) = wanted.filter(|it| it.awaits_report && it.is_required) {
                self.report_rule(wanted, self.raft.spans_regions(), report_at, now, outbox);
            }
        } else if wanted.is_some()
            || self.raft.membership().regions.is_some()
            || self.raft.has_regions().is_err()
            || self.regions.is_pending()
        {
            let lacking = self.reconcile_rule(wanted, now, outbox);
            self.raft.review_regions(lacking, now);
        }
    }

    /// Returns the regions that the group has and needs, if writes need a rule that it cannot have.
    fn reconcile_rule(
        &mut self,
        wanted: Option<WantedRule>,
        now: Time,
        outbox: &mut Outbox,
    ) -> Option<(u32, u32)> {
        let (placement, present) = (outbox.locations.clone(), self.raft.membership().regions.clone());
        self.reconfiguration.region_of.clone_from(&placement.regions.region_of);
        let report_at = self.regions.report_at.take();
        let rule_epoch = present.as_ref().map_or(0, |rule| rule.epoch);
        // The catalogue must remain able to end the setting.
        let is_required = self.partition != CATALOGUE && wanted.is_some_and(|it| it.is_required);
        if outbox.keeps_all_copies && generation(placement.epoch) >= generation(rule_epoch) {
            // A forced recovery needs commits from the survivors, whatever their regions.
            self.raft.set_region_rule(None, now);
            return wanted.filter(|_| is_required).map(|it| (1, it.needed));
        }
        let is_stale = placement.epoch < rule_epoch;
        let Some(wanted @ WantedRule { needed, since, .. }) = wanted.filter(|_| !is_stale) else {
            if !is_stale {
                self.raft.set_region_rule(None, now);
            }
            return None;
        };
        if planted!(self.options.raft, Bug::SplitForgetsRegionRule)
            && placement.parent_of(self.partition).is_some()
            && is_required
        {
            return None;
        }
        let quorum = RegionQuorum { needed, region_of: placement.regions.region_of.clone() };
        let membership = self.raft.membership();
        let is_current = present.as_ref().is_some_and(|RegionRule { quorum: own, epoch }| {
            (own.needed, *epoch >= since) == (needed, true)
                && membership.nodes().all(|node| own.region_of.get(node) == quorum.region_of.get(node))
        });
        if wanted.awaits_report {
            let is_committed = is_current && self.raft.membership_is_committed();
            let is_met = is_committed || planted!(self.options.raft, Bug::RegionRuleReportedEarly);
            self.report_rule(wanted, is_met, report_at, now, outbox);
        }
        if is_current {
            return None;
        }
        let membership = self.raft.membership();
        // A learner may take the place of a lost voter, but is no reason to begin the rule.
        let counted = membership.nodes().filter(|node| present.is_some() || membership.voters.contains(node));
        if let Some(have) = quorum.shortfall(counted.copied()) {
            return is_required.then_some((have, needed));
        }
        let rule = RegionRule { quorum: quorum.among(membership.nodes()), epoch: placement.epoch };
        if is_required || present.is_some() || self.have_regions_caught_up(&quorum, now) {
            self.raft.set_region_rule(Some(rule), now);
        }
        None
    }

    /// Tells the controller at intervals that all committed writes meet the rule, once they do.
    fn report_rule(
        &mut self,
        rule: WantedRule,
        is_met: bool,
        report_at: Option<Time>,
        now: Time,
        outbox: &mut Outbox,
    ) {
        let is_due = is_met && report_at.is_none_or(|at| at <= now);
        self.regions.report_at = if is_due { Some(now + REPORT_INTERVAL) } else { report_at.or(Some(now)) };
        outbox.reconfigurations.extend(is_due.then_some(ReconfigurationRequest {
            partition: self.partition,
            version: rule.since,
            from: self.options.node,
            reconfiguration: Reconfiguration::SpansRegions,
        }));
    }

    /// Whether enough regions hold all that the log had a moment ago. Under load they never hold its end.
    fn have_regions_caught_up(&mut self, quorum: &RegionQuorum, now: Time) -> bool {
        let (raft, patience) = (&self.raft, self.options.raft.election_timeout + self.raft.round_trip() * 2);
        self.regions
            .awaited
            .take_if(|((term, _), since)| *term != raft.term() || *since + 2 * patience < now);
        let ((_, index), _) = *self.regions.awaited.get_or_insert(((raft.term(), raft.last_index()), now));
        let held = raft.membership().voters.iter().filter_map(|node| Some((*node, raft.match_index(*node)?)));
        // A region that lacks the entry which lifted the rule may be the reason for that entry.
        quorum.held(held) >= index.max(raft.membership_index())
    }

    /// On the catalogue: lifts its rule ahead of the change that ends the setting, which could not commit
    /// otherwise. A leader that was elected meanwhile could not even prepare it.
    #[cold]
    pub(super) fn lift_rule_for(&mut self, work: &Work, now: Time) {
        let epoch = catalogue::epoch_of(self.state.table());
        if epoch.is_ok_and(|epoch| catalogue::ends_ack_regions(&work.call, epoch)) {
            self.raft.set_region_rule(None, now);
        }
    }

    /// A leader that cannot commit refuses a write with the reason, instead of letting it time out. A retry
    /// waits, since its first attempt may yet commit.
    #[cold]
    pub(super) fn refuse_instead_of_parking(&self, work: &Work, detour: Detour) -> Detour {
        match (detour, self.raft.has_regions()) {
            (Detour::Park, Err(refused)) if work.call.token().is_none() && !is_read_only(&work.call) => {
                refused.into()
            }
            (detour, _) => detour,
        }
    }
}
