//! Measures a uniform sample of the cluster's keys, with ordinary reads.

use std::rc::Rc;

use bytes::Bytes;
use consort_core::PartitionId;
use consort_data::Command;
use consort_data::database::{self, Selection};
use consort_replication::model::request::{Call, Reply};
use consort_resp::Value;
use tokio::task::JoinSet;

use crate::worker::Worker;

/// A cluster with no more keys than this is measured exactly.
const SAMPLED_KEYS: u64 = 2048;

#[derive(Debug, Default)]
pub struct Sizes {
    /// The name and the bytes of each sampled key.
    pub keys: Vec<(Bytes, u64)>,
    /// The number of keys that each stands for.
    pub weight: f64,
    pub missing_groups: usize,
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
    Sizes { weight: total as f64 / keys.len().max(1) as f64, keys, missing_groups }
}
