//! The leases of two leaders never overlap in true time, whatever their clocks read. A follower with a lease
//! lacks no applied entry, and no later term has a leader.

use std::collections::BTreeMap;

use consort_types::{NodeId, PartitionId, Time};

use super::Violation;
use crate::clock::TrueTime;

#[derive(Clone, Copy, Debug)]
pub struct Lease {
    term: u64,
    until: Time,
}

#[derive(Debug, Default)]
pub struct Leases {
    held: BTreeMap<(PartitionId, NodeId), Lease>,
    /// With the last index of the follower's log.
    followers: BTreeMap<(PartitionId, NodeId), (Lease, u64)>,
}

impl Leases {
    /// `until` is on the holder's clock. `local` reads any node's clock.
    pub fn on_lease(
        &mut self,
        partition: PartitionId,
        node: NodeId,
        term: u64,
        until: Time,
        at: TrueTime,
        local: &dyn Fn(NodeId) -> Option<Time>,
    ) -> Result<(), Violation> {
        let holder_now = local(node).unwrap_or(Time::NEVER);
        if until > holder_now {
            self.held.insert((partition, node), Lease { term, until });
        } else {
            self.held.remove(&(partition, node));
            return Ok(());
        }
        let of_partition = (partition, NodeId(0))..=(partition, NodeId(u64::MAX));
        for ((_, other), lease) in self.held.range(of_partition) {
            let holds = local(*other).is_some_and(|now| now < lease.until);
            if *other != node && holds {
                return Err(Violation::new(
                    "lease",
                    format!(
                        "at {at} ns node {} holds a lease of partition {} in term {term}, and node {} still holds one of \
                         term {}",
                        node.0, partition.0, other.0, lease.term
                    ),
                ));
            }
        }
        Ok(())
    }

    pub fn on_follower_lease(
        &mut self,
        holder: (PartitionId, NodeId),
        (term, last_index): (u64, u64),
        until: Time,
    ) {
        self.followers.insert(holder, (Lease { term, until }, last_index));
    }

    /// `term` has a leader, and `index` has been applied somewhere.
    pub fn check_followers(
        &self,
        partition: PartitionId,
        (term, index): (u64, u64),
        local: &dyn Fn(NodeId) -> Option<Time>,
    ) -> Result<(), Violation> {
        for ((_, node), (lease, last)) in
            self.followers.range((partition, NodeId(0))..=(partition, NodeId(u64::MAX)))
        {
            if (lease.term < term || *last < index) && local(*node).is_some_and(|now| now < lease.until) {
                let text = format!(
                    "node {} holds a lease of partition {} in term {} with entries up to {last}, but term {term} \
                     has a leader and entry {index} is applied",
                    node.0, partition.0, lease.term
                );
                return Err(Violation::new("follower lease", text));
            }
        }
        Ok(())
    }

    pub fn on_dropped(&mut self, partition: PartitionId, node: NodeId) {
        self.on_not_leading(partition, node);
        self.followers.remove(&(partition, node));
    }

    pub fn on_not_leading(&mut self, partition: PartitionId, node: NodeId) {
        self.held.remove(&(partition, node));
    }

    pub fn on_crash(&mut self, node: NodeId) {
        self.held.retain(|(_, holder), _| *holder != node);
        self.followers.retain(|(_, holder), _| *holder != node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_leases_are_a_violation() {
        let p = PartitionId(0);
        let at = |now: u64| move |_: NodeId| Some(Time(now));
        let mut leases = Leases::default();
        assert!(leases.on_lease(p, NodeId(1), 1, Time(10), 0, &at(0)).is_ok());
        assert!(
            leases.on_lease(p, NodeId(2), 2, Time(30), 10, &at(10)).is_ok(),
            "the first lease has expired"
        );
        assert!(leases.on_lease(PartitionId(1), NodeId(1), 2, Time(30), 10, &at(10)).is_ok());
        assert!(leases.on_lease(p, NodeId(1), 3, Time(40), 20, &at(20)).is_err());
        leases.on_crash(NodeId(2));
        assert!(
            leases.on_lease(p, NodeId(1), 3, Time(40), 20, &at(20)).is_ok(),
            "a crashed node holds no lease"
        );
    }
}
