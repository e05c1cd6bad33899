//! Other primaries for the groups of a keyspace, as an operator wants them.

use std::collections::BTreeSet;

use bytes::Bytes;
use consort_core::{NodeId, PartitionId};
use consort_raft::group::Configuration;

use super::change::{no_keyspace, refuse};
use super::{Catalogue, Record, Refusal};

/// Who is to be primary of the groups of a keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// Of each group another of those in sync.
    Another,
    /// This node, of the groups of which it holds a copy, as soon as it is in sync.
    Node(NodeId),
    /// The first in the order of preference, as if nothing had been said.
    Back,
    /// The same where it is in sync; and at once of groups that nobody who lives goes on with, whatever it lacks: what it has not is lost, and listed if
    /// whoever has it comes back.
    Forced {
        /// The node.
        node: NodeId,
        /// Who is dead: nobody who lives hears of them.
        dead: Vec<NodeId>,
        /// Not of these groups: its copies of them are of no use ([`Admin::Whole`](crate::contract::Admin::Whole)).
        except: Vec<PartitionId>,
    },
}

pub(super) fn failover(
    catalogue: &mut Catalogue,
    touched: &mut BTreeSet<Record>,
    prefix: &Bytes,
    target: &Target,
) -> Result<(), Refusal> {
    let Some(keyspace) = catalogue.keyspaces.get(prefix) else { return no_keyspace(prefix) };
    let number = keyspace.policy.number();
    if catalogue.groups_of(number).next().is_none() {
        return refuse(format!(
            "a keyspace of {} has no primaries that could be others; CONSORT TRANSFER hands the leadership of a partition over",
            keyspace.policy.strategy().name()
        ));
    }
    let (mut is_held, members) = (false, &catalogue.members);
    for (partition, group) in catalogue.groups.range_mut(PartitionId::all_of_keyspace(number)) {
        let before = group.clone();
        match target {
            Target::Back => group.pinned = None,
            Target::Another => {
                let others = group.replicas.iter().copied();
                let mut others = others.filter(|node| *node != group.primary && group.in_sync.contains(node));
                let Some(other) = others.next() else {
                    return refuse(format!("group {:08x} has nobody else in sync", partition.0));
                };
                group.pinned = Some(other);
            }
            // With more nodes than copies nobody holds them all.
            Target::Node(node) | Target::Forced { node, .. } if !group.replicas.contains(node) => continue,
            Target::Node(node) => {
                is_held = true;
                group.pinned = Some(*node);
            }
            Target::Forced { node, dead, except } => {
                is_held = true;
                let lives = |other: &NodeId| members.contains_key(other) && !dead.contains(other);
                match is_orphaned(group, *node, lives) {
                    true if except.contains(partition) => continue,
                    true => appoint_by_force(group, *node, lives),
                    // It may never be in sync, if whoever is taken for living is dead.
                    false if !group.in_sync.contains(node) => continue,
                    false => {}
                }
                group.pinned = Some(*node);
            }
        }
        if *group != before {
            group.version += 1;
            touched.insert(Record::Group(*partition));
        }
    }
    if let (Target::Node(node) | Target::Forced { node, .. }, false) = (target, is_held) {
        return refuse(format!("node {:016x} holds no copy of any group of this keyspace", node.0));
    }
    Ok(())
}

/// Will nobody but this node go on with the group? A primary that lives does, though it may wait to be confirmed for as long as too few are in sync;
/// and whoever lives and is in sync takes over by itself. Neither loses anything that was acknowledged.
fn is_orphaned(group: &Configuration, node: NodeId, lives: impl Fn(&NodeId) -> bool) -> bool {
    match group.primary == node {
        // It may wait for others that hold more, and for ever.
        true => !group.witnesses.is_empty(),
        false => !group.in_sync.iter().chain([&group.primary]).any(|other| *other != node && lives(other)),
    }
}

/// The node goes on without those that are dead. If it was primary already, and waits for others that may hold more than it does, those of them that live are
/// asked all the same.
fn appoint_by_force(group: &mut Configuration, node: NodeId, lives: impl Fn(&NodeId) -> bool) {
    let was_primary = group.primary == node;
    let mut passed_over = group.consulted();
    group.appoint(node, false);
    let stays = |other: &NodeId| *other == node || (was_primary && lives(other));
    for nodes in [&mut group.in_sync, &mut group.witnesses, &mut group.dismissed] {
        nodes.retain(stays);
    }
    if group.witnesses == [node] {
        group.witnesses.clear();
    }
    group.consult = group.consult.min(group.witnesses.len() as u32);
    // They may hold what was acknowledged and nobody else has: they are to list it, though they may not be to hold a copy any more.
    passed_over.retain(|other| !stays(other) && !group.settling.contains(other));
    group.settling.extend(passed_over);
}

#[cfg(test)]
mod tests {
    use consort_raft::group::{Acknowledgement, PrimaryReplica};

    use super::*;
    use crate::catalogue::{Change, Member, MemberState, Settings};
    use crate::model::policy::Policy;

    const GROUP: PartitionId = PartitionId(1 << 16);
    const ONE: NodeId = NodeId(1);
    const TWO: NodeId = NodeId(2);
    const THREE: NodeId = NodeId(3);

    /// Three nodes and a keyspace with one group, which is as `change` makes it.
    fn with_group(change: impl FnOnce(&mut Configuration)) -> Catalogue {
        let member = |number: u64| Member {
            name: format!("n{number}"),
            client: format!("n{number}:7000"),
            peer: format!("n{number}:17000"),
            zone: String::new(),
            weight: 1,
            state: MemberState::Active,
            format: number,
        };
        let members = (1..=3).map(|number| (NodeId(number), member(number))).collect();
        let settings = Settings {
            replication_factor: 3,
            replace_after_ms: 0,
            moves_at_once: 1,
            move_bytes_per_second: 0,
        };
        let options = PrimaryReplica::new(Acknowledgement::SemiSync(1));
        let policy = Policy::PrimaryReplica { number: 0, options };
        let made = Change::CreateKeyspace { prefix: Bytes::from_static(b"p:"), policy, read: None };
        let (mut catalogue, _) =
            made.apply(&Catalogue::genesis(members, 1, settings)).expect("it can be made");
        let group = catalogue.groups.get_mut(&GROUP).expect("there is one");
        (group.primary, group.replicas) = (ONE, vec![ONE, TWO, THREE]);
        change(group);
        catalogue
    }

    /// Whom the group has as primary, and in which term, after the order.
    fn forced(catalogue: &Catalogue, node: NodeId, dead: &[NodeId], except: &[PartitionId]) -> Configuration {
        let target = Target::Forced { node, dead: dead.to_vec(), except: except.to_vec() };
        let order = Change::Failover { prefix: Bytes::from_static(b"p:"), target };
        let (after, _) = order.apply(catalogue).expect("it holds a copy");
        after.groups[&GROUP].clone()
    }

    /// With fewer in sync than its keyspace asks for it waits to be confirmed all the while.
    #[test]
    fn a_primary_that_lives_is_not_taken_for_none_before_it_is_confirmed() {
        let alone = with_group(|group| {
            group.in_sync = vec![ONE, TWO];
            group.appoint(TWO, false);
            group.in_sync = vec![TWO];
        });
        let before = &alone.groups[&GROUP];
        assert_eq!((before.primary, before.witnesses.as_slice()), (TWO, &[ONE, TWO][..]));
        assert_eq!(forced(&alone, THREE, &[ONE], &[]), *before);
        let dead = forced(&alone, THREE, &[ONE, TWO], &[]);
        assert_eq!((dead.primary, dead.in_sync.as_slice()), (THREE, &[THREE][..]));
        assert_eq!(dead.settling, [ONE, TWO], "what they have is listed when they come back");
        let itself = forced(&alone, TWO, &[ONE], &[]);
        assert_eq!((itself.primary, itself.term, itself.witnesses.len()), (TWO, before.term + 1, 0));
    }

    /// The primary is dead, and the steward has not appointed another yet.
    #[test]
    fn who_lives_and_is_in_sync_is_not_passed_over() {
        let dying = with_group(|group| group.in_sync = vec![ONE, TWO]);
        for node in [TWO, THREE] {
            let after = forced(&dying, node, &[ONE], &[]);
            let is_taken = after.term > dying.groups[&GROUP].term;
            // One that is not in sync is not waited for: it would never be if the other one were dead.
            assert_eq!((is_taken, after.pinned), (node == TWO, (node == TWO).then_some(node)));
        }
        let all = with_group(|_| {});
        let after = forced(&all, TWO, &[ONE], &[]);
        assert_eq!((after.primary, after.pinned), (ONE, Some(TWO)), "the third may hold what this one lacks");
        assert_eq!(forced(&all, TWO, &[ONE, THREE], &[]).primary, TWO);
    }

    /// The steward has appointed one, which has not asked the others yet.
    #[test]
    fn who_was_appointed_and_may_lack_something_asks_those_that_live_though_it_is_forced() {
        let appointed = with_group(|group| {
            group.appoint(TWO, false);
            group.in_sync = vec![TWO, THREE];
        });
        assert_eq!(appointed.groups[&GROUP].holders(), (&[ONE, TWO, THREE][..], 2));
        let after = forced(&appointed, TWO, &[ONE], &[]);
        assert_eq!((after.primary, after.term), (TWO, appointed.groups[&GROUP].term + 1));
        assert_eq!((after.holders(), after.in_sync.as_slice()), ((&[TWO, THREE][..], 2), &[TWO, THREE][..]));
        let alone = forced(&appointed, TWO, &[ONE, THREE], &[]);
        assert_eq!(
            (alone.holders(), alone.witnesses.len()),
            ((&[TWO][..], 1), 0),
            "nobody is left to be asked"
        );
    }

    /// The group may be elsewhere by the time they come back.
    #[test]
    fn whoever_may_hold_what_is_lost_is_to_list_it() {
        let orphaned = with_group(|group| group.in_sync = vec![ONE, TWO]);
        let after = forced(&orphaned, THREE, &[ONE, TWO], &[]);
        assert_eq!((after.primary, after.settling.as_slice()), (THREE, &[ONE, TWO][..]));
    }

    #[test]
    fn a_copy_that_is_of_no_use_does_not_get_its_group() {
        let orphaned = with_group(|group| group.in_sync = vec![ONE]);
        assert_eq!(forced(&orphaned, TWO, &[ONE], &[GROUP]), orphaned.groups[&GROUP]);
        assert_eq!(forced(&orphaned, TWO, &[ONE], &[PartitionId(7)]).primary, TWO);
        assert_eq!(forced(&orphaned, TWO, &[], &[]), orphaned.groups[&GROUP], "nothing is forced");
    }
}
