//! Strict serializability of transactions that append their id to strings and read the strings' lengths.
//!
//! A key's final value lists its writers in order, and a length tells which of them a reader came after.
//! Together with real time and the order within a pipeline, these dependencies must have no cycle (as in
//! Elle, by Kingsbury and Alvaro).

mod workload;

use std::collections::{BTreeMap, BTreeSet};

use crate::Anomaly;

pub use self::workload::Plan;

/// The length of an appended id.
const ID_BYTES: usize = 8;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The time of the reply, and each key's length after its access.
    Done(u64, Vec<usize>),
    Refused,
    Unknown,
}

#[derive(Clone, Debug)]
pub struct Transaction {
    pub id: u64,
    /// Distinct keys, each with whether it is written.
    pub accesses: Vec<(String, bool)>,
    pub invoked: u64,
    /// The transactions of a pipeline must take effect in the order of their ids.
    pub pipeline: u64,
    pub outcome: Outcome,
}

/// The keys whose final values [`check`] needs.
pub fn keys(history: &[Transaction]) -> BTreeSet<String> {
    history.iter().flat_map(|transaction| &transaction.accesses).map(|(key, _)| key.clone()).collect()
}

/// `values` must have been read after every transaction had taken effect or failed for good.
pub fn check(history: &[Transaction], values: &BTreeMap<String, String>) -> Result<(), Anomaly> {
    let by_id: BTreeMap<u64, usize> = history.iter().zip(0..).map(|(it, index)| (it.id, index)).collect();
    let (mut writers, mut versions) = (BTreeMap::<&str, Vec<usize>>::new(), BTreeMap::new());
    for (key, value) in values {
        let writers = writers.entry(key).or_default();
        for id in value.as_bytes().chunks(ID_BYTES).map(String::from_utf8_lossy) {
            let writer = id.parse().ok().and_then(|id| by_id.get(&id).copied());
            let writer = writer.filter(|index| history[*index].accesses.contains(&(key.clone(), true)));
            let writer = writer.ok_or_else(|| {
                Anomaly::Unexplained(format!("{key} holds {id:?}, which nobody has appended"))
            })?;
            writers.push(writer);
            if versions.insert((writer, &key[..]), writers.len()).is_some() {
                return Err(Anomaly::NotExactlyOnce(format!(
                    "{:?} took effect twice in {key}",
                    history[writer]
                )));
            }
        }
    }
    let mut edges =
        Vec::from_iter(writers.values().flat_map(|all| all.windows(2)).map(|two| (two[0], two[1])));
    let (mut replies, mut last_of_pipeline) = (Vec::new(), BTreeMap::new());
    for (index, transaction) in by_id.values().map(|index| (*index, &history[*index])) {
        let written = transaction.accesses.iter().filter(|(_, writes)| *writes);
        let kept = BTreeSet::from_iter(written.map(|(key, _)| versions.contains_key(&(index, &key[..]))));
        let (replied, lengths) = match &transaction.outcome {
            _ if kept.len() > 1 => {
                return Err(Anomaly::NotExactlyOnce(format!("{transaction:?} took effect in part")));
            }
            Outcome::Refused if kept.contains(&true) => {
                return Err(Anomaly::Unexplained(format!("{transaction:?} took effect")));
            }
            Outcome::Done(_, lengths) if lengths.len() != transaction.accesses.len() => {
                return Err(Anomaly::Unexplained(format!("{transaction:?} has a malformed reply")));
            }
            Outcome::Done(replied, lengths) => (*replied, lengths),
            Outcome::Refused | Outcome::Unknown => continue,
        };
        for ((key, writes), length) in transaction.accesses.iter().zip(lengths) {
            let (writers, version) = (&writers[&key[..]], length / ID_BYTES);
            if version > writers.len() || (*writes && versions.get(&(index, &key[..])) != Some(&version)) {
                return Err(Anomaly::NotExactlyOnce(format!(
                    "{transaction:?} saw a value of {key} that was lost"
                )));
            }
            if !writes {
                edges.extend(writers[..version].last().map(|earlier| (*earlier, index)));
                edges.extend(writers.get(version).map(|later| (index, *later)));
            }
        }
        edges.extend(last_of_pipeline.insert(transaction.pipeline, index).map(|earlier| (earlier, index)));
        replies.push((replied, index));
    }
    // A chain of further nodes, one for each reply, stands for real time.
    replies.sort_unstable();
    for (moment, (_, index)) in (history.len()..).zip(&replies) {
        edges.extend([(*index, moment), (moment, moment + 1)]);
    }
    for (index, transaction) in history.iter().enumerate() {
        let before = replies.partition_point(|(replied, _)| *replied < transaction.invoked);
        edges.extend(before.checked_sub(1).map(|last| (history.len() + last, index)));
    }
    let Some(cycle) = find_cycle(history.len() + replies.len() + 1, &edges) else { return Ok(()) };
    let cycle = Vec::from_iter(cycle.into_iter().filter_map(|index| history.get(index)));
    Err(Anomaly::Order(format!(
        "each of these transactions precedes the next, and the last the first: {cycle:?}"
    )))
}

fn find_cycle(nodes: usize, edges: &[(usize, usize)]) -> Option<Vec<usize>> {
    let (mut successors, mut predecessors) = (vec![Vec::new(); nodes], vec![Vec::new(); nodes]);
    for &(from, to) in edges {
        successors[from].push(to);
        predecessors[to].push(from);
    }
    let mut left = Vec::from_iter(successors.iter().map(Vec::len));
    let mut ends = Vec::from_iter((0..nodes).filter(|node| left[*node] == 0));
    while let Some(end) = ends.pop() {
        for &node in &predecessors[end] {
            left[node] -= 1;
            ends.extend((left[node] == 0).then_some(node));
        }
    }
    // Every remaining node has a remaining successor.
    let (mut node, mut path, mut seen) =
        (left.iter().rposition(|count| *count > 0)?, Vec::new(), BTreeSet::new());
    while seen.insert(node) {
        path.push(node);
        node = *successors[node].iter().find(|next| left[**next] > 0)?;
    }
    Some(path.into_iter().skip_while(|other| *other != node).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `A1 b0` writes version 1 of `a`, and reads version 0 of `b`.
    fn done(id: u64, text: &str, (invoked, replied): (u64, u64)) -> Transaction {
        let accesses = text.split(' ').map(|word| (word[..1].to_lowercase(), word < "a")).collect();
        let lengths = text.split(' ').map(|word| word[1..].parse::<usize>().unwrap() * ID_BYTES).collect();
        Transaction { id, accesses, invoked, pipeline: id, outcome: Outcome::Done(replied, lengths) }
    }

    fn verdict(history: &[Transaction], a: &[u64], b: &[u64]) -> String {
        let value = |ids: &[u64]| ids.iter().map(|id| format!("{id:08}")).collect();
        check(history, &[("a".into(), value(a)), ("b".into(), value(b))].into())
            .err()
            .map(|anomaly| anomaly.to_string())
            .unwrap_or_default()
    }

    #[test]
    fn anomalies_are_cycles() {
        let both = || done(1, "A1 B1", (0, 9));
        assert_eq!(verdict(&[both(), done(2, "a0 b0", (1, 2)), done(3, "a1 b1", (3, 4))], &[1], &[1]), "");
        let in_pipeline = |pipeline| Transaction { pipeline, ..done(2, "B1", (0, 9)) };
        assert_eq!(
            verdict(&[done(1, "A1", (0, 9)), in_pipeline(2), done(3, "a0 b1", (0, 9))], &[1], &[2]),
            ""
        );
        for (anomaly, history, b) in [
            ("fractured read", vec![both(), done(2, "a1 b0", (1, 2))], 1),
            ("stale read", vec![both(), done(2, "a1", (1, 2)), done(3, "b0", (3, 4))], 1),
            ("write skew", vec![done(1, "A1 b0", (0, 9)), done(2, "a0 B1", (0, 9))], 2),
            ("overtaking", vec![done(1, "A1", (0, 9)), in_pipeline(1), done(3, "a0 b1", (0, 9))], 2),
        ] {
            assert!(verdict(&history, &[1], &[b]).contains("precedes"), "{anomaly}");
        }
    }

    #[test]
    fn effects_match_outcomes() {
        let with = |outcome| [Transaction { outcome, ..done(1, "A1 B1", (0, 9)) }];
        assert_eq!(verdict(&with(Outcome::Unknown), &[], &[]), "");
        assert_eq!(verdict(&with(Outcome::Unknown), &[1], &[1]), "");
        assert!(verdict(&with(Outcome::Unknown), &[1], &[]).ends_with("in part"));
        assert!(verdict(&with(Outcome::Unknown), &[1, 1], &[1]).contains("twice"));
        assert!(verdict(&with(Outcome::Unknown), &[2], &[]).contains("nobody"));
        assert!(verdict(&with(Outcome::Refused), &[1], &[1]).ends_with("took effect"));
        assert!(verdict(&[done(1, "A1 B1", (0, 9))], &[], &[]).contains("lost"));
    }
}
