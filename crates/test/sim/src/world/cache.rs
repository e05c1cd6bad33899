//! A keyspace that evicts, its clients, and the checks on its evictions.
//!
//! Only keys that the policy allows are evicted, and none with a pending write. A full keyspace never
//! shrinks to half its limit, and after healing it returns to that limit. The other oracles see the rest: the
//! ordinary clients' keys share the cache's tables and must stay linearizable, and replicas must have equal
//! digests.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_cluster::Request;
use consort_cluster::catalogue::{Catalogue, Change};
use consort_cluster::contract::Input;
use consort_cluster::model::memory_limit::MemoryLimit;
use consort_cluster::model::payload::keys_written;
use consort_cluster::model::request::Call;
use consort_data::table::KEY_OVERHEAD_BYTES;
use consort_data::{Command, Eviction, KeyLocator, Table};
use consort_types::{Batch, EntryKind, PartitionId, Write};

use super::stages::Stage;
use super::{Event, World};
use crate::clock::MILLISECOND;
use crate::oracle::Violation;
use crate::random::Random;

const PREFIX: &str = "cache:";
/// A keyspace without a limit inside the cache.
const NESTED: &str = "cache:kept:";
const KEYS: u64 = 200;
const CACHE_STREAM: u64 = 1 << 22;

#[derive(Debug)]
pub(super) struct Cache {
    random: Random,
    /// The keys of each entry in each node's log.
    logged: BTreeMap<(usize, PartitionId, u64), Vec<Bytes>>,
    /// Evictions that are not logged yet: the leader's applied index at the time, and the keys.
    proposed: BTreeMap<(usize, PartitionId, u64), (u64, Vec<Bytes>)>,
    /// The highest applied index that was seen in each group, and the cache's bytes there.
    sizes: BTreeMap<PartitionId, (u64, u64)>,
    was_full: bool,
}

impl Cache {
    pub fn new(chance: u64) -> Cache {
        Cache {
            random: Random::for_stream(chance, CACHE_STREAM),
            logged: BTreeMap::new(),
            proposed: BTreeMap::new(),
            sizes: BTreeMap::new(),
            was_full: false,
        }
    }
}

/// The cache has the strategy of the default keyspace. If nodes have a `maxmemory`, the default keyspace gets
/// a policy too, so that writes wait for eviction.
pub(super) fn with_cache(founding: Catalogue, limit: MemoryLimit, has_maxmemory: bool) -> Catalogue {
    let policy = &founding.keyspaces[&Bytes::new()].policy;
    let create = |prefix: &'static str| Change::CreateKeyspace {
        prefix: prefix.into(),
        policy: policy.clone(),
        read: None,
        regions: None,
    };
    let mut changes =
        vec![create(PREFIX), create(NESTED), Change::LimitMemory { prefix: PREFIX.into(), limit }];
    let limit = MemoryLimit { max_bytes: 0, eviction: Eviction::VolatileLru };
    changes.extend(has_maxmemory.then(|| Change::LimitMemory { prefix: Bytes::new(), limit }));
    let (after, _) = Change::Sequence(changes).apply(&founding).expect("the cache can be created");
    Catalogue { epoch: founding.epoch, ..after }
}

/// The bytes of each key of the cache, and whether it has an expiry.
fn cached_in(table: &Table) -> impl Iterator<Item = (u64, bool)> {
    let entries = table.entries_from(0).map(|(_, entry)| entry);
    entries
        .filter(|entry| entry.key.starts_with(PREFIX.as_bytes()) && !entry.key.starts_with(NESTED.as_bytes()))
        .map(|it| ((it.key.len() + it.value.bytes()) as u64 + KEY_OVERHEAD_BYTES, it.expire_at_ms.is_some()))
}

fn draw_command(random: &mut Random) -> String {
    // Half of the keys share a slot, which skews the partitions.
    let number = random.below(KEYS);
    let key = if number.is_multiple_of(2) {
        format!("{PREFIX}{{hot}}{number}")
    } else {
        format!("{PREFIX}{number}")
    };
    let value = "v".repeat(random.between(1, 100) as usize);
    match random.below(20) {
        0..10 => format!("set {key} {value} ex 100000"),
        10 => format!("set {key} {value}"),
        11 => format!("persist {key}"),
        12 => format!("append {key} {value}"),
        13 => format!("set {NESTED}{} {value} ex 100000", number % 20),
        14 => format!("del {key}"),
        _ => format!("get {key}"),
    }
}

impl World {
    /// Sends a few commands through a random node. Their replies are not checked.
    pub(super) fn on_cache_turn(&mut self) {
        if !matches!(self.stages.current, Stage::Break | Stage::Calm) {
            return;
        }
        let members = self.member_nodes();
        let random = &mut self.workloads.cache.random;
        self.queue.push(self.at + random.between(1, 80) * MILLISECOND, Event::CacheTurn);
        let node = *random.pick(&members);
        let commands: Vec<String> = (0..random.between(1, 8)).map(|_| draw_command(random)).collect();
        self.send_unchecked(node, commands);
        self.check_cache_is_kept();
    }

    /// Clients write far more than they delete, so only eviction can shrink the cache that much.
    fn check_cache_is_kept(&mut self) {
        let (Some(limit), cache) = (self.scenario.cache, &mut self.workloads.cache) else { return };
        for shard in self.nodes.iter().filter_map(|node| Some(&node.process.as_ref()?.shard)) {
            for status in shard.status() {
                let is_newer =
                    cache.sizes.get(&status.partition).is_none_or(|known| known.0 < status.applied);
                if let Some(table) = shard.table(status.partition).filter(|_| is_newer) {
                    cache
                        .sizes
                        .insert(status.partition, (status.applied, cached_in(table).map(|it| it.0).sum()));
                }
            }
        }
        let bytes: u64 = cache.sizes.values().map(|(_, bytes)| bytes).sum();
        cache.was_full |= bytes > limit.max_bytes / 10 * 9;
        self.counters.add_many("check.cache_kept", cache.was_full.into());
        // Room is made for a write when it is logged.
        let has_pending_write = || {
            cache.logged.iter().any(|((_, group, index), keys)| {
                cache.sizes.get(group).is_some_and(|(applied, _)| applied < index)
                    && keys.iter().any(|key| key.starts_with(PREFIX.as_bytes()))
            })
        };
        if cache.was_full && bytes < limit.max_bytes / 2 && !has_pending_write() {
            let text = format!("the cache has shrunk to {bytes} bytes, with a limit of {}", limit.max_bytes);
            self.oracles.pending_violation.get_or_insert(Violation::new("eviction", text));
        }
    }

    /// The first argument of each command is its key.
    pub(super) fn send_unchecked(&mut self, node: usize, commands: Vec<String>) {
        commands.iter().for_each(|words| self.send_with_token(node, words, None));
    }

    pub(super) fn send_with_token(&mut self, node: usize, words: &str, token: Option<Bytes>) {
        let (generation, now) = (self.nodes[node].generation, self.nodes[node].now(self.at));
        let Some(process) = self.process(node, generation) else { return };
        let arguments: Vec<Bytes> = words.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
        let command = Command::lookup(&arguments[0]).expect("a command");
        let placement = &process.placement;
        let partition = placement.group_at(placement.location_of(&arguments[1]));
        let (partition_count, keyspaces) = (placement.partition_count(), placement.keyspaces_numbered);
        let request = process.frontend.request(partition, Call::Command { command, arguments, token }, now);
        self.enqueue(node, generation, Input::Request(Request { partition_count, keyspaces, ..request }));
    }

    pub(super) fn on_eviction(
        &mut self,
        node: usize,
        partition: PartitionId,
        (applied, index): (u64, u64),
        keys: Vec<Bytes>,
    ) -> Result<(), Violation> {
        let catalogue = self.operator.newest();
        let shard = self.nodes[node].process.as_ref().map(|process| &process.shard);
        let table = shard.and_then(|shard| shard.table(partition));
        for key in &keys {
            let prefix = catalogue.keyspace_of(key).map_or(&[][..], |(prefix, _)| prefix);
            let eviction = catalogue.memory_limit(prefix).eviction;
            // An asynchronous primary has already applied the eviction.
            let has_expiry =
                table.and_then(|table| table.get(key)).is_none_or(|entry| entry.expire_at_ms.is_some());
            if !eviction.may_evict(has_expiry) {
                let text = format!("{key:?} is evicted, which its keyspace's {} forbids", eviction.name());
                return Err(Violation::new("eviction", text));
            }
        }
        self.workloads.cache.proposed.insert((node, partition, index), (applied, keys));
        Ok(())
    }

    pub(super) fn observe_cache_writes(&mut self, node: usize, batch: &Batch) {
        for write in batch.writes.iter().filter(|_| self.scenario.cache.is_some()) {
            let Write::Append { partition, entry } = write else { continue };
            let at = |index| (node, *partition, index);
            let keys =
                if entry.kind == EntryKind::Normal { keys_written(&entry.payload) } else { Vec::new() };
            let proposed = self.workloads.cache.proposed.remove(&at(entry.index));
            if let Some((applied, _)) = proposed.filter(|(_, evicted)| *evicted == keys) {
                self.counters.add("check.evictions");
                let mut pending = self
                    .workloads
                    .cache
                    .logged
                    .range(at(applied + 1)..at(entry.index))
                    .flat_map(|(_, keys)| keys);
                if let Some(key) = pending.find(|key| keys.contains(key)) {
                    let text =
                        format!("{key:?} is evicted at entry {} while a write to it is pending", entry.index);
                    self.oracles.pending_violation.get_or_insert(Violation::new("eviction", text));
                }
            }
            self.workloads.cache.logged.insert(at(entry.index), keys);
        }
    }

    /// Describes the excess if the cache is above its limit although it could evict.
    pub(super) fn cache_excess(&self) -> Option<String> {
        let limit = self.scenario.cache?;
        let (mut bytes, mut can_evict) = (0, false);
        let placement = self.operator.newest().placement();
        for (id, shard) in self.nodes.iter().filter_map(|node| Some((node.id, &node.process.as_ref()?.shard)))
        {
            let led = placement.all().filter(|group| shard.leader(*group) == Some(id));
            for (size, has_expiry) in led.filter_map(|group| shard.table(group)).flat_map(cached_in) {
                bytes += size;
                can_evict |= limit.eviction.may_evict(has_expiry);
            }
        }
        (can_evict && bytes > limit.max_bytes)
            .then(|| format!("the cache holds {bytes} bytes, above its limit of {}", limit.max_bytes))
    }
}
