//! Feeds the [cluster clock](crate::cluster_clock) with the peers' heartbeats and passes its time on to replicas.

use std::collections::BTreeMap;

use consort_core::{CATALOGUE, Now, PartitionId};

use super::Shard;
use super::replica::Strategy;
use crate::causal::hlc::WallOfMost;
use crate::model::cluster_clock::{ClockStatus, TOLERANCE_MS};

impl Shard {
    /// Replaces the local wall clock with cluster time. Replicas see no other.
    pub(super) fn cluster_time(&mut self, local: Now) -> Now {
        let now = self.clock.read(local);
        if self.trusts_own_clock() { local } else { now }
    }

    /// Compares the local clock with the peers' latest samples.
    pub(super) fn compare_clocks(&mut self) {
        let offsets = self.peers.clock_offsets(self.clock.local().time);
        let members = self.cluster_size();
        let (replicas, primaries) = (&self.replicas, &self.primaries);
        let newest_stamp_ms = || {
            let merged = primaries.values().filter_map(|replica| Some(replica.causal()?.latest().ms));
            holding_keys(replicas).map(Strategy::newest_stamp_ms).chain(merged).max().unwrap_or(0)
        };
        self.clock.compare(&offsets, members, newest_stamp_ms);
        if !self.clock.is_settled() || (offsets.is_empty() && members != Some(1)) {
            return;
        }
        // Merged replicas each decide when a key expires, so they also even out differences within the
        // tolerance, by a median. Clamping keeps a wrong clock from winning when only two are known.
        let offset = self.clock.now().offset_ms();
        let (least, most) =
            (offset.saturating_sub_unsigned(TOLERANCE_MS), offset.saturating_add_unsigned(TOLERANCE_MS));
        let median = WallOfMost::of(offsets.iter().map(|other| (*other).clamp(least, most)).collect());
        self.wall_of_most = median;
        self.primaries.values_mut().for_each(|replica| replica.set_wall_of_most(median));
    }

    /// Leaders serve only while the clock is usable. Schedules every replica when that changes.
    pub(super) fn refresh_clock_usable(&mut self) {
        let usable = self.clock.is_usable() || self.trusts_own_clock();
        if std::mem::replace(&mut self.clock_usable, usable) != usable {
            self.touched.extend(self.replicas.keys());
        }
    }

    /// The number of members; `None` until the placement names any node.
    fn cluster_size(&self) -> Option<usize> {
        let placement = &self.placement;
        let is_known =
            !placement.members.is_empty() || placement.partitions.iter().any(|one| !one.replicas.is_empty());
        is_known.then(|| self.peers.members() + 1)
    }

    /// The state of the clock as of the latest input.
    pub fn clock_status(&self) -> ClockStatus {
        let now = self.clock.now();
        let ordered = holding_keys(&self.replicas).map(|replica| replica.clock_ms(now));
        let merged = self.primaries.values().filter_map(|replica| Some(replica.causal()?.clock_ms(now)));
        self.clock.status(ordered.chain(merged).max().unwrap_or(0).saturating_sub(now.wall_ms))
    }

    fn trusts_own_clock(&self) -> bool {
        #[cfg(any(test, feature = "planted-bugs"))]
        return self.options.raft.planted == Some(consort_raft::Bug::OwnClockTrusted);
        #[cfg(not(any(test, feature = "planted-bugs")))]
        false
    }
}

/// All replicas but the catalogue's. That one does not wait for cluster time, so its timestamps may be wrong.
fn holding_keys(replicas: &BTreeMap<PartitionId, Strategy>) -> impl Iterator<Item = &Strategy> {
    replicas.iter().filter(|(partition, _)| **partition != CATALOGUE).map(|(_, replica)| replica)
}
