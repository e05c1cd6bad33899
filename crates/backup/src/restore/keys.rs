//! Sends the keys with `BACKUP LOAD` ([`consort_data::load`]), in batches over several connections.

use std::cell::{Cell, RefCell};

use consort_client::status::{entries, field, number, text};
use consort_data::load::{Header, Mode, Step};
use consort_data::mutation::MAX_STRING_BYTES;
use consort_data::{Kind, Mutation, MutationBuilder, Operation};
use consort_replication::Version;
use consort_replication::model::policy::StrategyKind;
use consort_resp::{ErrorCode, Escaped, Value};
use futures_util::future::try_join_all;

use super::findings::{Findings, Tally, quoted};
use super::keyspaces::{Destination, Strategy};
use super::target::{Link, Target};
use crate::dataset::{Dataset, Item};
use crate::progress::Progress;

/// Each has one batch in flight.
const CONNECTIONS: usize = 8;
/// A batch occupies its group's worker for about a millisecond.
const BATCH_BYTES: usize = 256 << 10;
/// A merged keyspace takes several times as long per key.
const MERGED_BATCH_BYTES: usize = 32 << 10;
const COLLECTION_PIECE_BYTES: usize = 1 << 20;
/// Large, because a merged keyspace logs the whole string again for each piece.
const STRING_PIECE_BYTES: usize = 16 << 20;
/// The space for a command's other arguments and a batch's framing.
const FRAMING_BYTES: usize = 4 << 10;
/// How often a value is started again after it lost pieces, as in a failover.
const ATTEMPTS: usize = 3;

/// The cluster's limits on one request.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    bulk_bytes: usize,
    request_bytes: usize,
    is_version_3: bool,
}

impl Limits {
    pub async fn fetch(link: &mut Link<'_>) -> Result<Limits, String> {
        let reply = link.call(&["CONFIG", "GET", "proto-max-bulk-len", "client-query-buffer-limit"]).await?;
        let setting = |name: &str| {
            let (_, value) =
                entries(&reply)?.iter().find(|(key, _)| text(key).is_some_and(|key| key == name))?;
            text(value)?.parse().ok().filter(|bytes| *bytes > 0)
        };
        let bulk_bytes: usize =
            setting("proto-max-bulk-len").ok_or("cannot parse the reply to CONFIG GET")?;
        // Every configuration allows this much.
        let request_bytes = setting("client-query-buffer-limit").unwrap_or(bulk_bytes + (64 << 10));
        let status = link.call(&["CONSORT", "STATUS"]).await?;
        let version =
            field(&status, "counters").and_then(|counters| number(field(counters, "cluster_version")?));
        Ok(Limits { bulk_bytes, request_bytes, is_version_3: version >= Some(Version::V3.0.into()) })
    }

    /// The largest batch that fits a request once it is cut into arguments.
    fn max_batch_bytes(self) -> usize {
        let arguments = self.request_bytes / self.bulk_bytes + 1;
        self.request_bytes.saturating_sub(FRAMING_BYTES + 16 * arguments)
    }

    fn piece_bytes(self, item: &Item<'_>) -> usize {
        let wanted = if item.value.kind.is_some() { COLLECTION_PIECE_BYTES } else { STRING_PIECE_BYTES };
        wanted.min(self.max_batch_bytes().saturating_sub(item.key.len())).max(1)
    }

    /// The reason why the keyspace cannot hold the item, if there is one.
    fn refusal(self, item: &Item<'_>, strategy: Strategy) -> Option<&'static str> {
        let (bytes, is_string) = (item.key.len() + item.value.bytes.len(), item.value.kind.is_none());
        let is_oversized = || {
            let pieces = item.value.pieces(item.key, self.piece_bytes(item));
            pieces.iter().any(|(_, piece)| item.key.len() + piece.bytes.len() > self.max_batch_bytes())
        };
        Some(match () {
            () if strategy.is_merged() && item.value.kind == Some(Kind::Stream) => "it has no streams",
            () if strategy.bounded && item.expire_at_ms.is_some() => "its keys cannot expire",
            () if strategy.bounded && is_string && !item.value.is_counter() => {
                "its strings must be numbers of at least 0"
            }
            () if bytes <= self.max_batch_bytes() => return None,
            () if is_string && item.value.bytes.len() as u64 > MAX_STRING_BYTES => {
                "a string is limited to 512 MiB"
            }
            () if !self.is_version_3 && item.value.bytes.len() as u64 > MAX_STRING_BYTES => {
                "a collection is limited to 512 MiB until NODE UPGRADE FINALIZE"
            }
            () if strategy.is_merged()
                && is_string
                && bytes + FRAMING_BYTES > self.request_bytes.max(64 << 20) =>
            {
                "its strings must fit one log entry; raise limits.request_bytes"
            }
            () if item.key.len() >= self.max_batch_bytes() || is_oversized() => {
                "a key and one element must fit one request; raise limits.request_bytes"
            }
            () => return None,
        })
    }
}

/// Keys of one keyspace that are sent together, or a single key that is sent in pieces.
#[derive(Debug)]
struct Batch<'a> {
    strategy: Strategy,
    keys: &'a [usize],
    is_large: bool,
    /// Whether the keyspace answers before the restore has altered it.
    can_check: bool,
}

#[derive(Debug)]
pub struct Loader<'a> {
    dataset: &'a Dataset,
    limits: Limits,
    batches: Vec<Batch<'a>>,
    pub total: usize,
    /// The number of keys written so far, or checked while a check runs.
    pub done: Cell<usize>,
}

impl<'a> Loader<'a> {
    /// Reports the keys that their keyspace cannot hold.
    pub fn new(
        dataset: &'a Dataset,
        destinations: &'a [Destination],
        limits: Limits,
        findings: &mut Findings,
    ) -> Loader<'a> {
        let mut batches = Vec::new();
        for Destination { prefix, strategy, keys, has_lost_regions } in destinations {
            let can_check = !has_lost_regions;
            let max_weight = if strategy.is_merged() { MERGED_BATCH_BYTES } else { BATCH_BYTES };
            let max_weight = max_weight.min(limits.max_batch_bytes());
            let mut refused = std::collections::BTreeMap::<_, Tally>::new();
            let (mut start, mut total, mut is_large) = (0, 0, false);
            for (at, item) in keys.iter().map(|index| dataset.get(*index)).enumerate() {
                if let Some(reason) = limits.refusal(&item, *strategy) {
                    refused.entry(reason).or_default().add(item.key);
                }
                let weight = item.value.weight(item.key);
                if at > start && total + weight > max_weight {
                    batches.push(Batch { strategy: *strategy, keys: &keys[start..at], is_large, can_check });
                    (start, total) = (at, 0);
                }
                total += weight;
                is_large =
                    weight > max_weight && item.value.pieces(item.key, limits.piece_bytes(&item)).len() > 1;
            }
            batches.extend((start < keys.len()).then(|| Batch {
                strategy: *strategy,
                keys: &keys[start..],
                is_large,
                can_check,
            }));
            findings.problems.extend(refused.iter().filter_map(|(reason, tally)| {
                let (name, strategy, keys) = (Escaped(prefix), strategy.name(), tally.describe("key")?);
                Some(format!("the keyspace '{name}' ({strategy}) cannot hold {keys}: {reason}"))
            }));
        }
        // Take from distant slots in turn, so that the batches in flight go to different groups.
        let stride = batches.len().div_ceil(CONNECTIONS);
        let mut numbered: Vec<_> = batches.into_iter().enumerate().collect();
        numbered.sort_by_key(|(number, _)| number % stride);
        let batches: Vec<_> = numbered.into_iter().map(|(_, batch)| batch).collect();
        let total = batches.iter().map(|batch| batch.keys.len()).sum();
        Loader { dataset, limits, batches, total, done: Cell::new(0) }
    }

    /// Returns the keys that exist with another value and were left unchanged.
    pub async fn run(&self, target: &Target, mode: Mode) -> Result<Tally, String> {
        let progress = Progress::new(if mode == Mode::Check { "checking" } else { "restoring" });
        let (queue, kept) = (RefCell::new(self.batches.iter()), RefCell::new(Tally::default()));
        let next = || queue.borrow_mut().find(|batch| mode != Mode::Check || batch.can_check);
        let send_all = async |mut link: Link<'_>| {
            while let Some(batch) = next() {
                // With a weaker level, a failover could lose a batch after it was acknowledged.
                link.wants_sync = mode != Mode::Check && batch.strategy.kind == StrategyKind::PrimaryReplica;
                let header = Header { mode, bounded: batch.strategy.bounded, step: Step::Values };
                let skipped = match batch.is_large {
                    true => self.send_pieces(&mut link, header, self.dataset.get(batch.keys[0])).await?,
                    false => {
                        let items = batch.keys.iter().map(|index| self.dataset.get(*index));
                        let operations = items.map(|item| item.value.operation(item.key, item.expire_at_ms));
                        self.send(&mut link, header, operations).await?.unwrap_or_default()
                    }
                };
                for key in skipped {
                    let Value::Bulk(key) = key else { continue };
                    kept.borrow_mut().add(&key);
                }
                self.done.set(self.done.get() + batch.keys.len());
                progress.set(self.done.get() as u64, self.total as u64);
            }
            Ok::<_, String>(())
        };
        try_join_all((0..CONNECTIONS).map(|_| send_all(target.link()))).await?;
        self.done.set(if mode == Mode::Check { 0 } else { self.total });
        Ok(kept.take())
    }

    async fn send_pieces(
        &self,
        link: &mut Link<'_>,
        header: Header,
        item: Item<'_>,
    ) -> Result<Vec<Value>, String> {
        let Item { key, value, expire_at_ms } = item;
        let (pieces, digest) = (value.pieces(key, self.limits.piece_bytes(&item)), value.digest());
        let mut mode = header.mode;
        'attempts: for _ in 0..ATTEMPTS {
            let step = |step| Header { step, mode, ..header };
            let first = [pieces[0].1.operation(key, expire_at_ms)];
            match self.send(link, step(Step::First(digest)), first).await? {
                Some(skipped) if skipped.is_empty() && mode != Mode::Check => {}
                skipped => return Ok(skipped.unwrap_or_default()),
            }
            let next = pieces[1..].iter().map(|&(offset, piece)| match piece.kind {
                None => {
                    (step(Step::Next), Operation::SetRange { key, offset: offset as u64, bytes: piece.bytes })
                }
                Some(_) => (step(Step::Next), piece.operation(key, None)),
            });
            let last = (step(Step::Last(value.lasting_digest())), Operation::Expire { key, expire_at_ms });
            let operations: Vec<_> = next.chain([last]).collect();
            for (header, operation) in operations {
                if self.send(link, header, [operation]).await?.is_some_and(|lost| !lost.is_empty()) {
                    // Without an expiry to mark it, the partial value would look like a conflict.
                    mode = if header.bounded { Mode::Replace } else { mode };
                    continue 'attempts;
                }
            }
            return Ok(Vec::new());
        }
        Err(format!("the key {} keeps being changed or evicted while it is restored", quoted(key)))
    }

    /// Returns the keys that were not loaded, or `None` if a first piece is not needed.
    async fn send(
        &self,
        link: &mut Link<'_>,
        header: Header,
        operations: impl IntoIterator<Item = Operation<'_>>,
    ) -> Result<Option<Vec<Value>>, String> {
        let Some(batch) = operations.into_iter().collect::<MutationBuilder>().finish() else {
            return Ok(None);
        };
        match link.call(&header.command(&batch, self.limits.bulk_bytes)).await {
            Ok(Value::Array(skipped)) => Ok(Some(skipped)),
            Ok(_) => Ok(None),
            Err(reason) => Err(explain(&reason, header, &batch)),
        }
    }
}

fn explain(reason: &str, header: Header, batch: &Mutation) -> String {
    let key = quoted(Mutation::first_key(&batch.0).unwrap_or_default());
    let advice = match header.bounded && ErrorCode::of(reason) != Some(ErrorCode::OutOfMemory) {
        true => {
            "
bounded counters may need all their replicas to be up"
        }
        false => "",
    };
    format!("cannot load the batch that starts at {key}: {reason}{advice}")
}
