//! Keyspaces whose regions have no nodes. A forced recovery removes their groups instead of reopening them
//! elsewhere, and the controller creates new ones once there are nodes for them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consort_resp::Escaped;

use super::change::{Refusal, no_keyspace};
use super::keyspaces::{add_groups, drop_groups, next_free_number};
use super::{Catalogue, Change, Record};
use crate::model::policy::Policy;

impl Catalogue {
    pub fn has_no_groups(&self, keyspace: u16) -> bool {
        keyspace != 0 && self.group_ids(keyspace).next().is_none()
    }

    /// Whether a write to the keyspace with this number could be stored nowhere, or only outside its regions.
    pub fn lacks_nodes(&self, keyspace: u16) -> bool {
        self.has_no_groups(keyspace) || !self.members.keys().any(|node| self.is_in_regions(keyspace, *node))
    }

    /// The reason why each such keyspace refuses requests, by its number.
    pub(super) fn region_refusals(&self) -> BTreeMap<u16, String> {
        let refusal = |(prefix, policy): (&Bytes, &Policy)| {
            let (prefix, regions) = (Escaped(prefix), self.region_policy(policy).describe());
            let regions = Escaped(regions.as_bytes());
            let text = format!(
                "the keyspace '{prefix}' has no replica in REGIONS {regions}: add a node there, or \
                 alter REGIONS"
            );
            (policy.number(), text)
        };
        self.policies()
            .filter(|(_, policy)| policy.number() != 0 && self.lacks_nodes(policy.number()))
            .map(refusal)
            .collect()
    }
}

pub(super) fn remove_groups(catalogue: &mut Catalogue, touched: &mut BTreeSet<Record>, keyspace: u16) {
    let regions = catalogue.region_policies.remove_entry(&keyspace);
    drop_groups(catalogue, touched, keyspace);
    catalogue.region_policies.extend(regions);
}

pub(super) fn next_change(catalogue: &Catalogue) -> Option<Change> {
    let empty =
        catalogue.keyspaces.iter().filter(|(_, keyspace)| catalogue.has_no_groups(keyspace.policy.number()));
    let mut changes = empty.map(|(prefix, _)| Change::ReopenKeyspace { prefix: prefix.clone() });
    changes.find(|change| change.apply(catalogue).is_ok_and(|(_, touched)| !touched.is_empty()))
}

/// Gives a keyspace without groups new ones, if it has nodes for them and is not moving.
///
/// The groups get a new number, so that no session position or stored vote of the lost ones applies to them.
pub(super) fn reopen(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    prefix: &Bytes,
) -> Result<(), Refusal> {
    let Some(mut keyspace) = catalogue.keyspaces.get(prefix).cloned() else { return no_keyspace(prefix) };
    let (former, number) = (keyspace.policy.number(), next_free_number(catalogue));
    let is_moving = catalogue.keyspace_moves.active.as_ref().is_some_and(|active| active.source == former);
    let has_nodes =
        !catalogue.region_policies.contains_key(&former) || !catalogue.spread(&keyspace.policy, 1).is_empty();
    if is_moving || !has_nodes || !catalogue.has_no_groups(former) {
        return Ok(());
    }
    let regions = catalogue.region_policies.remove(&former);
    catalogue.region_policies.extend(regions.map(|regions| (number, regions)));
    keyspace.policy.set_number(number);
    add_groups(catalogue, touched, &mut keyspace.policy)?;
    // Quorums must not shrink to the nodes that happen to be back first.
    for (_, set) in catalogue.groups.all_merged_mut().filter(|(group, _)| group.keyspace() == number) {
        let factor = catalogue.settings.replication_factor;
        set.copies = set.leaderless.map_or(set.copies, |options| options.copies(factor) as u32);
    }
    catalogue.keyspaces.insert(prefix.clone(), keyspace);
    touched.extend([
        Record::RegionPolicy(former),
        Record::RegionPolicy(number),
        Record::Keyspace(prefix.clone()),
    ]);
    Ok(())
}
