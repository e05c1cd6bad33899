//! Measures a uniform sample of the cluster's keys, with ordinary reads.

use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use consort_cluster::model::request::{Call, Reply};
use consort_data::Command;
use consort_data::database::{self, Selection};
use consort_resp::Value;
use consort_state::diagnostics::prefixes::first_segment;
use consort_types::PartitionId;
use tokio::task::JoinSet;

use crate::worker::Worker;

/// A cluster with no more keys than this is measured exactly.
const SAMPLED_KEYS: u64 = 2048;
/// A key is large if it has this many times the median size, and it dwarfs keys that are as much smaller.
const LARGE_FACTOR: u64 = 16;
/// Fewer sampled keys say too little about how many like them exist.
const MIN_SIMILAR_KEYS: usize = 4;

#[derive(Debug, Default)]
pub struct Sizes {
    /// The name and the bytes of each sampled key.
    pub keys: Vec<(Bytes, u64)>,
    /// The number of keys that each stands for.
    pub weight: f64,
    /// Sampled keys that are large and have few like them under their prefix. Each stands only for itself.
    pub rare_keys: Vec<(Bytes, u64)>,
    pub missing_groups: usize,
}

impl Sizes {
    /// `keys` were drawn from `total` keys, some perhaps twice.
    fn estimate(mut keys: Vec<(Bytes, u64)>, total: u64) -> Sizes {
        keys.sort_by_key(|(_, bytes)| *bytes);
        let median = keys.get(keys.len() / 2).map_or(0, |(_, bytes)| *bytes);
        let prefix = |key| Some(first_segment(key)).filter(|first| first.ends_with(b":"));
        let mut seen = BTreeSet::new();
        let distinct = keys.iter().filter(|(key, _)| seen.insert(key));
        let mut distinct = Vec::from_iter(distinct.map(|(key, bytes)| (prefix(key), *bytes, key)));
        distinct.sort();
        let mut rare_keys = Vec::new();
        for of_prefix in distinct.chunk_by(|one, other| one.0 == other.0) {
            let common_bytes = of_prefix.iter().nth_back(MIN_SIMILAR_KEYS - 1).map_or(median, |key| key.1);
            let rare = of_prefix.iter().filter(|key| key.1 > LARGE_FACTOR * common_bytes.max(median));
            rare_keys.extend(rare.map(|(_, bytes, key)| ((*key).clone(), *bytes)));
        }
        let names = BTreeSet::from_iter(rare_keys.iter().map(|(key, _)| key));
        keys.retain(|(key, _)| !names.contains(key));
        let weight = (total - rare_keys.len() as u64) as f64 / keys.len().max(1) as f64;
        Sizes { keys, weight, rare_keys, missing_groups: 0 }
    }
}

/// One database of one group.
#[derive(Clone)]
struct Source {
    worker: Rc<Worker>,
    group: PartitionId,
    database: u16,
}

impl Source {
    async fn read(&self, words: &[&[u8]]) -> Option<Value> {
        let (worker, command) = (&self.worker, Command::lookup(words[0]).expect("known command"));
        let mut arguments: Vec<Bytes> = words.iter().copied().map(Bytes::copy_from_slice).collect();
        Selection { database: self.database, ..Selection::default() }.qualify(command, &mut arguments);
        match worker
            .request(self.group, Call::Command { command, arguments, token: None }, worker.deadline())
            .await
        {
            Reply::Done(value) => Some(value),
            _ => None,
        }
    }

    async fn number(&self, words: &[&[u8]]) -> Option<u64> {
        match self.read(words).await? {
            Value::Integer(number) => number.try_into().ok(),
            _ => None,
        }
    }

    /// Measures the named key, or else a random one.
    async fn measure(self, name: Option<Value>) -> Option<(Bytes, u64)> {
        let name = match name {
            Some(name) => name,
            None => self.read(&[b"RANDOMKEY"]).await?,
        };
        let Value::Bulk(name) = name else { return None };
        let bytes = self.number(&[b"MEMORY", b"USAGE", &name]).await?;
        Some((name, bytes))
    }
}

/// The group's databases that have keys, with their number.
async fn count_keys(worker: Rc<Worker>, group: PartitionId) -> Option<Vec<(Source, u64)>> {
    let source = |database| Source { worker: worker.clone(), group, database };
    let (mut left, mut found) = (source(database::ALL).number(&[b"DBSIZE"]).await?, Vec::new());
    for source in (0..worker.node.context.config.databases).map(source) {
        if left == 0 {
            break;
        }
        let count = source.number(&[b"DBSIZE"]).await?;
        left = left.saturating_sub(count);
        found.extend((count > 0).then_some((source, count)));
    }
    Some(found)
}

pub async fn sample(worker: &Rc<Worker>) -> Sizes {
    let mut counting = JoinSet::new();
    for group in worker.placement().all() {
        counting.spawn_local(count_keys(worker.clone(), group));
    }
    let counted = counting.join_all().await;
    let missing_groups = counted.iter().filter(|group| group.is_none()).count();
    let sources: Vec<(Source, u64)> = counted.into_iter().flatten().flatten().collect();
    let total: u64 = sources.iter().map(|(_, count)| count).sum();
    let (mut measuring, mut passed) = (JoinSet::new(), 0);
    for (source, count) in sources {
        let mut names = Vec::new();
        if total > SAMPLED_KEYS {
            let draws = (passed + count) * SAMPLED_KEYS / total - passed * SAMPLED_KEYS / total;
            names.resize(draws as usize, None);
            passed += count;
        } else if let Some(Value::Array(all)) = source.read(&[b"KEYS", b"*"]).await {
            names.extend(all.into_iter().map(Some));
        }
        for name in names {
            measuring.spawn_local(source.clone().measure(name));
        }
    }
    let keys: Vec<_> = measuring.join_all().await.into_iter().flatten().collect();
    match total > SAMPLED_KEYS {
        true => Sizes { missing_groups, ..Sizes::estimate(keys, total) },
        false => Sizes { keys, weight: 1.0, rare_keys: Vec::new(), missing_groups },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rare_large_key_counts_once_however_often_it_is_drawn() {
        let key = |name: &str, bytes| (Bytes::from(name.to_owned()), bytes);
        let mut keys = Vec::from_iter((0..1989).map(|number| key(&format!("small:{number}"), 100)));
        keys.extend((0..10).map(|number| key(&format!("image:{number}"), 1 << 20)));
        keys.push(key("lone:1", 100));
        let rare = [key("queue", 1 << 20), key("big:1", 1 << 20), key("small:index", 1 << 20)];
        keys.extend(rare.iter().cycle().take(15).cloned());
        let sizes = Sizes::estimate(keys, 10_003);
        assert_eq!((&sizes.rare_keys[..], sizes.keys.len(), sizes.weight), (&rare[..], 2000, 5.0));
    }
}
