//! Is all quiet? Waits until a cluster that was healed is whole again, and compares its replicas.

use std::collections::BTreeMap;
use std::time::Duration;

use consort_check::convergent::ReplicaState;
use consort_client::status::{Replica, Status};
use tokio::time::Instant;

/// How long a healed cluster may take to be whole.
pub const LIMIT: Duration = Duration::from_secs(60);

/// Every group's replicas, by the group's name: the replica's node, and what it holds.
fn replicas(statuses: &[Status]) -> BTreeMap<String, (Vec<String>, Vec<(String, &Replica)>)> {
    let mut groups: BTreeMap<String, (Vec<String>, Vec<(String, &Replica)>)> = BTreeMap::new();
    for status in statuses {
        for partition in &status.partitions {
            let entry = groups.entry(format!("partition {}", partition.partition)).or_default();
            entry.0.clone_from(&partition.voters);
            if let Some(replica) = &partition.replica {
                entry.1.push((status.id.clone(), replica));
            }
        }
        for group in &status.groups {
            let entry = groups.entry(format!("group {}", group.group)).or_default();
            entry.0.clone_from(&group.voters);
            entry.1.push((status.id.clone(), &group.replica));
        }
    }
    groups
}

/// What a cluster lacks to be whole, for people: every group has a leader, and all of its members, and those are as far as `is_level` wants them.
fn lacks(statuses: &[Status], is_level: impl Fn(&str, &[(String, &Replica)]) -> bool) -> Vec<String> {
    let wrong = replicas(statuses).into_iter().filter_map(|(group, (voters, replicas))| {
        let leaders = count_leaders(&replicas);
        // All of them take writes of a multi-primary keyspace.
        let leads = leaders == 1 || leaders == voters.len();
        let there = voters.iter().all(|voter| replicas.iter().any(|(node, _)| node == voter));
        let is_whole = leads && there && !voters.is_empty() && is_level(&group, &replicas);
        let applied: Vec<u64> = replicas.iter().map(|(_, replica)| replica.applied).collect();
        let said = format!(
            "{group} has {leaders} leaders, {} of {} replicas, applied {applied:?}",
            replicas.len(),
            voters.len()
        );
        (!is_whole).then_some(said)
    });
    wrong.chain(statuses.iter().flat_map(Status::pending)).collect()
}

fn count_leaders(replicas: &[(String, &Replica)]) -> usize {
    replicas.iter().filter(|(_, replica)| replica.role == "leader").count()
}

/// At rest every member has applied the same.
fn lacks_at_rest(statuses: &[Status]) -> Vec<String> {
    lacks(statuses, |_, replicas| {
        replicas.iter().all(|(_, replica)| replica.applied == replicas[0].1.applied)
    })
}

/// Under load every member has applied what any of them had `before`.
fn lacks_since(before: &[Status], statuses: &[Status]) -> Vec<String> {
    let before = self::replicas(before);
    lacks(statuses, |group, replicas| {
        let had = before.get(group).and_then(|(_, had)| had.iter().map(|(_, replica)| replica.applied).max());
        had.is_some_and(|had| replicas.iter().all(|(_, replica)| replica.applied >= had))
    })
}

/// What the replicas hold, those together that are to hold the same: that can be said of those that have applied the same. `at_rest`: nobody writes.
pub fn states(statuses: &[Status], at_rest: bool) -> Vec<ReplicaState> {
    let name = |id: &str| {
        let found = statuses.iter().find(|status| status.id == id);
        found.map_or_else(|| id.to_owned(), |status| status.node.clone())
    };
    replicas(statuses)
        .into_iter()
        // Of replicas that all take writes it is known how many they have applied, but not which.
        .filter(|(_, (_, replicas))| at_rest || count_leaders(replicas) == 1)
        .flat_map(|(group, (_, replicas))| {
            let state = |(node, replica): (String, &Replica)| ReplicaState {
                group: format!("{group} at {}", replica.applied),
                replica: name(&node),
                digest: replica.digest.clone(),
            };
            replicas.into_iter().map(state).collect::<Vec<_>>()
        })
        .collect()
}

/// Waits until it is whole and at rest. `statuses` asks the nodes, of which there are `nodes`.
///
/// # Errors
/// It is not within [`LIMIT`]; the text says what is missing.
pub async fn wait<F: Future<Output = Vec<Status>>>(
    nodes: usize,
    statuses: impl Fn() -> F,
) -> Result<Vec<Status>, String> {
    wait_until(nodes, statuses, |_, found| lacks_at_rest(found)).await
}

/// Waits until it is whole, whoever writes meanwhile.
///
/// # Errors
/// As [`wait`].
pub async fn wait_under_load<F: Future<Output = Vec<Status>>>(
    nodes: usize,
    statuses: impl Fn() -> F,
) -> Result<Vec<Status>, String> {
    wait_until(nodes, statuses, lacks_since).await
}

/// Waits until `NODE MOVES` is empty on every node, which is all that the manual asks of an operator.
///
/// # Errors
/// As [`wait`].
pub async fn wait_for_moves<F: Future<Output = Vec<Status>>>(
    nodes: usize,
    statuses: impl Fn() -> F,
) -> Result<Vec<Status>, String> {
    wait_until(nodes, statuses, |_, found| found.iter().flat_map(Status::pending).collect()).await
}

async fn wait_until<F: Future<Output = Vec<Status>>>(
    nodes: usize,
    statuses: impl Fn() -> F,
    lacks: impl Fn(&[Status], &[Status]) -> Vec<String>,
) -> Result<Vec<Status>, String> {
    let deadline = Instant::now() + LIMIT;
    let mut before = Vec::new();
    loop {
        let found = statuses().await;
        let mut lacking = match found.len() == nodes {
            true => lacks(&before, &found),
            false => vec![format!("{} of {nodes} nodes answer", found.len())],
        };
        if lacking.is_empty() {
            return Ok(found);
        }
        if Instant::now() > deadline {
            lacking.truncate(5);
            return Err(lacking.join("; "));
        }
        // Who did not answer may have had more than all others.
        before = if found.len() == nodes { found } else { Vec::new() };
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
}

#[cfg(test)]
mod tests {
    use consort_check::convergent::convergent;
    use consort_client::status::Partition;

    use super::*;

    /// What three nodes say of a partition that the first one leads: how much each has applied, and what it holds.
    fn statuses(replicas: [(u64, &str); 3]) -> Vec<Status> {
        let voters: Vec<String> = (0..3).map(|node| node.to_string()).collect();
        let status = |(node, (applied, digest)): (usize, (u64, &str))| {
            let role = if node == 0 { "leader" } else { "follower" };
            let replica = Replica {
                role: role.into(),
                term: 1,
                outgoing: Vec::new(),
                learners: Vec::new(),
                commit: applied,
                applied,
                keys: 1,
                bytes: 1,
                digest: digest.into(),
                digest_mismatches: 0,
            };
            let partition = Partition {
                partition: 0,
                first_slot: 0,
                last_slot: 16383,
                leader: Some("0".into()),
                voters: voters.clone(),
                replica: Some(replica),
            };
            Status {
                version: String::new(),
                cluster: String::new(),
                node: format!("n{node}"),
                id: node.to_string(),
                pid: 1,
                uptime_ms: 1,
                nodes: Vec::new(),
                partitions: vec![partition],
                keyspaces: Vec::new(),
                groups: Vec::new(),
                moves: Some(Vec::new()),
                counters: BTreeMap::new(),
            }
        };
        replicas.into_iter().enumerate().map(status).collect()
    }

    #[test]
    fn a_cluster_that_others_write_to_is_whole_once_all_have_what_any_of_them_had() {
        let before = statuses([(9, "i"), (8, "h"), (7, "g")]);
        let moving = statuses([(12, "l"), (10, "j"), (9, "i")]);
        assert_eq!(lacks_since(&before, &moving), [""; 0]);
        assert_eq!(lacks_at_rest(&moving).len(), 1);
        assert_eq!(lacks_since(&moving, &moving).len(), 1, "the third one does not catch up");
        assert_eq!(lacks_since(&[], &moving).len(), 1, "nothing is known of before");
    }

    #[test]
    fn replicas_are_compared_where_they_have_applied_the_same() {
        let holds = |replicas| convergent(&states(&statuses(replicas), false));
        assert!(holds([(12, "l"), (10, "j"), (10, "j")]).is_valid());
        assert!(holds([(12, "l"), (10, "j"), (10, "k")]).is_invalid());
    }
}
