//! Majority arithmetic for single and joint memberships, as pure functions of each node's value.
//!
//! Invariant: any two quorums of the same membership share a node. A quorum of a joint membership must have a
//! majority of both halves. An empty half is always satisfied, so a single membership is a joint one without
//! outgoing voters.
//!
//! | voters | values | reached by a majority |
//! |---|---|---|
//! | 1 | 7 | 7 |
//! | 2 | 7 9 | 7 |
//! | 3 | 7 9 4 | 7 |
//! | 4 | 7 9 4 2 | 4 |
//! | 5 | 7 9 4 2 8 | 7 |

use consort_types::NodeId;

pub const fn majority(count: usize) -> usize {
    count / 2 + 1
}

/// The largest value that a majority of `voters` has reached; `u64::MAX` if there are none.
pub fn majority_reached(voters: &[NodeId], value_of: impl Fn(NodeId) -> u64) -> u64 {
    if let &[one, two, three] = voters {
        let (one, two) = (value_of(one), value_of(two));
        return value_of(three).clamp(one.min(two), one.max(two));
    }
    // This runs several times per batch and groups are small, so avoid allocating.
    let (mut few, mut many) = ([0; 8], Vec::new());
    let values = match few.get_mut(..voters.len()) {
        Some(values) => values,
        None => {
            many.resize(voters.len(), 0);
            &mut many[..]
        }
    };
    for (value, &voter) in values.iter_mut().zip(voters) {
        *value = value_of(voter);
    }
    values.sort_unstable();
    // The result is the `needed`-th largest value.
    let needed = majority(voters.len());
    voters.len().checked_sub(needed).map_or(u64::MAX, |position| values[position])
}

pub fn joint_reached(incoming: &[NodeId], outgoing: &[NodeId], value_of: impl Fn(NodeId) -> u64) -> u64 {
    majority_reached(incoming, &value_of).min(majority_reached(outgoing, &value_of))
}

pub fn joint_agrees(incoming: &[NodeId], outgoing: &[NodeId], agrees: impl Fn(NodeId) -> bool) -> bool {
    joint_reached(incoming, outgoing, |node| u64::from(agrees(node))) >= 1
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn nodes(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    /// Reference implementation: the largest value that a majority has reached.
    fn by_counting(voters: &[NodeId], values: &[u64]) -> u64 {
        let values: Vec<u64> = voters.iter().map(|voter| values[voter.0 as usize]).collect();
        let enough = |value: &u64| 2 * values.iter().filter(|other| *other >= value).count() > values.len();
        values.iter().copied().filter(enough).max().unwrap_or(u64::MAX)
    }

    #[test]
    fn table_of_examples() {
        // (incoming, outgoing, values by node, reached)
        let table: &[(&[u64], &[u64], &[u64], u64)] = &[
            (&[], &[], &[], u64::MAX),
            (&[0], &[], &[7], 7),
            (&[0, 1], &[], &[7, 9], 7),
            (&[0, 1, 2], &[], &[7, 9, 4], 7),
            (&[0, 1, 2], &[], &[0, 9, 0], 0),
            (&[0, 1, 2, 3], &[], &[7, 9, 4, 2], 4),
            (&[0, 1, 2, 3, 4], &[], &[7, 9, 4, 2, 8], 7),
            (&[0, 1, 2], &[2, 3, 4], &[9, 9, 3, 3, 0], 3),
            (&[0, 1, 2], &[2, 3, 4], &[9, 9, 9, 0, 0], 0),
            (&[0], &[1, 2, 3], &[5, 9, 9, 0], 5),
            (&[0, 1, 2], &[0], &[1, 9, 9], 1),
        ];
        for &(incoming, outgoing, values, reached) in table {
            let got = joint_reached(&nodes(incoming), &nodes(outgoing), |node| values[node.0 as usize]);
            assert_eq!(got, reached, "{incoming:?} and {outgoing:?} with {values:?}");
        }
    }

    #[test]
    fn votes() {
        // (incoming, outgoing, nodes that agree, expected)
        let table: &[(&[u64], &[u64], &[u64], bool)] = &[
            (&[0, 1, 2], &[], &[0], false),
            (&[0, 1, 2], &[], &[0, 2], true),
            (&[0, 1, 2, 3], &[], &[0, 2], false),
            (&[0, 1, 2], &[], &[0, 7, 8], false),
            (&[0, 1, 2], &[3, 4, 5], &[0, 1, 3], false),
            (&[0, 1, 2], &[3, 4, 5], &[0, 1, 3, 5], true),
            (&[0], &[], &[], false),
        ];
        for &(incoming, outgoing, yes, enough) in table {
            let got = joint_agrees(&nodes(incoming), &nodes(outgoing), |node| yes.contains(&node.0));
            assert_eq!(got, enough, "{incoming:?} and {outgoing:?} with {yes:?}");
        }
    }

    proptest! {
        #[test]
        fn matches_reference_implementation(values in prop::collection::vec(0u64..6, 9), incoming in 0usize..9, outgoing in 0usize..5) {
            let incoming = nodes(&(0..incoming as u64).collect::<Vec<_>>());
            let outgoing = nodes(&(4..4 + outgoing as u64).collect::<Vec<_>>());
            let plain = by_counting(&incoming, &values).min(by_counting(&outgoing, &values));
            prop_assert_eq!(joint_reached(&incoming, &outgoing, |node| values[node.0 as usize]), plain);
        }

        /// Two quorums share a node, even if one is of a single half and the other of the joint membership.
        #[test]
        fn quorums_intersect(yes in 0u16..512, also in 0u16..512, incoming in 1usize..9, outgoing in 0usize..5) {
            let incoming = nodes(&(0..incoming as u64).collect::<Vec<_>>());
            let outgoing = nodes(&(4..4 + outgoing as u64).collect::<Vec<_>>());
            let in_set = |set: u16| move |node: NodeId| set >> node.0 & 1 == 1;
            let joint = joint_agrees(&incoming, &outgoing, in_set(yes));
            if joint && joint_agrees(&incoming, &[], in_set(also)) {
                prop_assert!(yes & also != 0);
            }
            if joint && !outgoing.is_empty() && joint_agrees(&outgoing, &[], in_set(also)) {
                prop_assert!(yes & also != 0);
            }
        }
    }
}
