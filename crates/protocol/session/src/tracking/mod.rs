//! Client-side caching (`CLIENT TRACKING`): records which connections cache which keys, and sends
//! invalidations.
//!
//! Invariant: no client caches a changed value forever. A node observes changes as it applies them to its own
//! replicas. A key is recorded before it is read, the reply reflects everything applied locally by then, and
//! invalidations queue behind pending replies. The first change after a read is therefore always reported
//! after that read.
//!
//! A shard reports the writes of this node's clients before it answers them, so they read their own writes.
//!
//! The keys that a script reads are known only from its reply, so they are checked against the
//! [recent changes](recent) instead.
//!
//! Keys whose changes the node cannot observe are invalidated within a second ([`Tracking::sweep`]): those in
//! partitions without a local replica or a leader that hears this node, and in keyspaces with their own
//! groups. All keys are invalidated when the node may have missed a change ([`Tracking::on_event`]).
//!
//! As in Redis, keys are tracked by name: a write invalidates that name in every database.
//!
//! Beyond `tracking-table-max-keys`, single keys are invalidated. Beyond [`MAX_TRACKED_BYTES`], everything
//! is, and tracking starts afresh.

mod recent;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use consort_cluster::Placement;
use consort_cluster::contract::event::{Event, SharedNotificationFilter, Unlisted, UnseenWrite};
use consort_cluster::contract::status::PartitionStatus;
use consort_data::{Mutation, database};
use consort_resp::{Protocol, Value};
use consort_types::{NodeId, PartitionId, planted};

pub use self::recent::ChangeMark;
use self::recent::RecentChanges;
use crate::bug::Bug;
use crate::client::Client;
use crate::pubsub::{ChannelKind, Push};

const MAX_TRACKED_BYTES: usize = 64 << 20;
/// The approximate overhead of a tracked key, and of each of its readers.
const ENTRY_BYTES: usize = 64;
/// A longer key is not tracked, but invalidated at once.
const MAX_KEY_BYTES: usize = 64 << 10;
/// An invalidation of more keys than this becomes an invalidation of all keys.
const MAX_LISTED_KEYS: usize = 1000;
/// The channel on which RESP2 clients receive invalidations.
const CHANNEL: &[u8] = b"__redis__:invalidate";

/// The keys for which a connection receives invalidations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TrackingMode {
    /// Keys that it has read.
    Read,
    /// `OPTIN`: keys read right after `CLIENT CACHING YES`.
    OptIn,
    /// `OPTOUT`: keys read, except right after `CLIENT CACHING NO`.
    OptOut,
    /// `BCAST`: all keys with one of these prefixes, read or not.
    Broadcast(Vec<Bytes>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrackingState {
    pub mode: TrackingMode,
    /// The id of the connection that receives the invalidations instead.
    pub redirect: Option<u64>,
    /// `NOLOOP`: the connection's own changes are not reported.
    pub no_loop: bool,
    /// `CLIENT CACHING` was sent and applies to the next command.
    pub caching_next: bool,
    /// `CLIENT CACHING` applies to the current command.
    caching_now: bool,
}

impl TrackingState {
    pub fn new(mode: TrackingMode, redirect: Option<u64>, no_loop: bool) -> TrackingState {
        TrackingState { mode, redirect, no_loop, caching_next: false, caching_now: false }
    }

    pub fn memory_bytes(&self) -> usize {
        let TrackingMode::Broadcast(prefixes) = &self.mode else { return 0 };
        prefixes.iter().map(|prefix| prefix.len() + ENTRY_BYTES).sum()
    }

    /// Starts a command. `CLIENT CACHING` applies to a whole transaction.
    pub fn begin_command(&mut self, in_transaction: bool) {
        if !in_transaction {
            self.caching_now = std::mem::take(&mut self.caching_next);
        }
    }

    /// False for the command behind `CLIENT CACHING`.
    pub fn treats_all_alike(&self) -> bool {
        !self.caching_now
    }

    /// Whether the current command's reads are tracked.
    pub fn tracks_reads(&self) -> bool {
        match self.mode {
            TrackingMode::Read => true,
            TrackingMode::OptIn => self.caching_now,
            TrackingMode::OptOut => !self.caching_now,
            TrackingMode::Broadcast(_) => false,
        }
    }
}

/// A node's connections.
pub trait Registry {
    type Client: Client;

    fn find(&self, id: u64) -> Option<Arc<Self::Client>>;

    /// `tracking-table-max-keys`; 0 for no limit.
    fn max_tracked_keys(&self) -> usize;

    /// The table's share of the memory for clients.
    fn max_tracked_bytes(&self) -> usize {
        MAX_TRACKED_BYTES
    }
}

/// A node's replicas of the `raft` partitions, as last reported by its shards.
pub trait LocalReplicas {
    fn node(&self) -> NodeId;

    fn placement(&self) -> &Placement;

    /// By partition number; `None` where the node has no replica.
    fn statuses(&self) -> &[Option<PartitionStatus>];

    /// Whether `peer` hears nothing from this node. As a leader it then sends only heartbeats.
    fn is_unheard_by(&self, peer: NodeId) -> bool;
}

type Pushes<R> = Vec<Push<<R as Registry>::Client>>;

#[derive(Debug)]
pub struct Tracking<R: Registry> {
    notifications: Arc<SharedNotificationFilter>,
    clients: R,
    table: Mutex<TrackingTable<R::Client>>,
    pub planted: Option<Bug>,
}

#[derive(Debug)]
struct TrackingTable<C> {
    /// Each tracking connection and its redirect target, by id.
    trackers: BTreeMap<u64, (Arc<C>, Option<u64>)>,
    /// The prefixes of `BCAST` connections.
    prefixes: BTreeMap<u64, Vec<Bytes>>,
    /// The connections that have read each key since it was last invalidated. Some may have closed.
    read: Readers,
    /// The same, for keys whose changes this node cannot observe.
    unobserved: Readers,
    recent: RecentChanges,
    /// How often all keys were invalidated.
    full_invalidations: u64,
}

impl<C> TrackingTable<C> {
    fn new(recent: RecentChanges) -> Self {
        let (trackers, prefixes, read, unobserved) = Default::default();
        TrackingTable { trackers, prefixes, read, unobserved, recent, full_invalidations: 0 }
    }
}

#[derive(Debug, Default)]
struct Readers {
    by_key: BTreeMap<Bytes, BTreeSet<u64>>,
    /// The readers of all keys.
    count: usize,
    bytes: usize,
}

impl Readers {
    fn track(&mut self, key: &[u8], client: u64) {
        if let Some(readers) = self.by_key.get_mut(key) {
            let added = usize::from(readers.insert(client));
            self.count += added;
            self.bytes += added * ENTRY_BYTES;
            return;
        }
        // Copy the key: it is a slice of a larger read buffer.
        self.by_key.insert(Bytes::copy_from_slice(key), BTreeSet::from([client]));
        self.count += 1;
        self.bytes += key.len() + 2 * ENTRY_BYTES;
    }

    /// The author stays a reader: its write may have changed nothing, or be followed by a pipelined read.
    fn take_except(&mut self, key: &[u8], author: Option<u64>) -> BTreeSet<u64> {
        let mut readers = self.take(key);
        if let Some(author) = author.filter(|author| readers.remove(author)) {
            self.track(key, author);
        }
        readers
    }

    fn take(&mut self, key: &[u8]) -> BTreeSet<u64> {
        let Some(readers) = self.by_key.remove(key) else { return BTreeSet::new() };
        self.count -= readers.len();
        self.bytes -= key.len() + (1 + readers.len()) * ENTRY_BYTES;
        readers
    }
}

impl<R: Registry> Tracking<R> {
    pub fn new(notifications: Arc<SharedNotificationFilter>, clients: R) -> Self {
        Tracking {
            notifications,
            clients,
            table: Mutex::new(TrackingTable::new(RecentChanges::default())),
            planted: None,
        }
    }

    fn table(&self) -> MutexGuard<'_, TrackingTable<R::Client>> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn begin(&self, client: &Arc<R::Client>, options: &TrackingState) {
        let mut table = self.table();
        table.trackers.insert(client.id(), (client.clone(), options.redirect));
        match &options.mode {
            TrackingMode::Broadcast(prefixes) => table.prefixes.insert(client.id(), prefixes.clone()),
            _ => table.prefixes.remove(&client.id()),
        };
        client.on_tracking(options.redirect.unwrap_or(0) as i64);
        self.notifications.set_reports_changes(true);
    }

    /// Whether any client of the node tracks keys.
    pub fn is_active(&self) -> bool {
        self.notifications.reports_changes()
    }

    /// Disables tracking for a connection, or forgets a closed one.
    pub fn end(&self, client: u64) {
        if !self.notifications.reports_changes() {
            return;
        }
        let mut table = self.table();
        table.prefixes.remove(&client);
        if let Some((client, _)) = table.trackers.remove(&client) {
            client.on_tracking(-1);
        }
        if table.trackers.is_empty() {
            table.recent.forget();
            *table = TrackingTable::new(std::mem::take(&mut table.recent));
            self.notifications.set_reports_changes(false);
        }
    }

    /// Records that a connection is about to read `key`; `is_observed` is whether this node observes its
    /// changes. Returns invalidations if a limit was exceeded.
    pub fn track(&self, client: u64, key: &Bytes, is_observed: bool) -> Pushes<R> {
        let (mut table, key) = (self.table(), &database::shared_name_of(key));
        if key.len() > MAX_KEY_BYTES {
            return self.invalidation(&table, client, None).into_iter().collect();
        }
        let over_limit = table.read.bytes + table.unobserved.bytes + key.len()
            > self.clients.max_tracked_bytes().min(MAX_TRACKED_BYTES);
        let mut invalidation = if over_limit { self.invalidate_table(&mut table) } else { Vec::new() };
        if !table.read.by_key.contains_key(key) {
            invalidation.extend(self.evict(&mut table, 1));
        }
        let TrackingTable { read, unobserved, .. } = &mut *table;
        if is_observed || planted!(self, Bug::UnobservedKeysKept) { read } else { unobserved }
            .track(key, client);
        invalidation
    }

    pub fn mark(&self) -> ChangeMark {
        self.table().recent.mark()
    }

    /// Tracks keys that were read at some time after `since`, and invalidates those that have changed since
    /// then. `None` stands for unknown keys.
    pub fn track_after_read(
        &self,
        client: u64,
        keys: Option<BTreeSet<Bytes>>,
        since: ChangeMark,
        is_observed: impl Fn(&[u8]) -> bool,
    ) -> Pushes<R> {
        let Some(keys) = keys else {
            return self.invalidation(&self.table(), client, None).into_iter().collect();
        };
        // Track first, so that no change falls between the two steps.
        let mut invalidations: Pushes<R> =
            keys.iter().flat_map(|key| self.track(client, key, is_observed(key))).collect();
        let table = self.table();
        let changed = table.recent.changed_among(keys, since, client);
        if !changed.is_empty() {
            invalidations.extend(self.invalidation(&table, client, Some(changed)));
        }
        invalidations
    }

    /// Invalidates keys until `room` more fit under `tracking-table-max-keys`.
    fn evict(&self, table: &mut TrackingTable<R::Client>, room: usize) -> Pushes<R> {
        let (limit, mut invalidations) = (self.clients.max_tracked_keys(), Vec::new());
        let excess = if limit == 0 { 0 } else { (table.read.by_key.len() + room).saturating_sub(limit) };
        if excess > MAX_LISTED_KEYS {
            return self.invalidate_table(table);
        }
        for key in table.read.by_key.keys().take(excess).cloned().collect::<Vec<_>>() {
            let readers = table.read.take(&key).into_iter();
            invalidations.extend(
                readers.filter_map(|reader| self.invalidation(table, reader, Some(vec![key.clone()]))),
            );
        }
        invalidations
    }

    /// Approximate. A key also takes a share of its tree's half-empty nodes.
    pub fn memory_bytes(&self) -> usize {
        let table = self.table();
        [&table.read, &table.unobserved]
            .map(|readers| readers.bytes + readers.by_key.len() * ENTRY_BYTES)
            .iter()
            .sum()
    }

    /// The numbers of tracked keys, of their readers and of `BCAST` prefixes.
    pub fn totals(&self) -> [usize; 3] {
        let table = self.table();
        let tables = [&table.read, &table.unobserved];
        let keys = tables.iter().map(|readers| readers.by_key.len()).sum();
        let prefixes: BTreeSet<&Bytes> = table.prefixes.values().flatten().collect();
        [keys, tables.iter().map(|readers| readers.count).sum(), prefixes.len()]
    }

    /// Returns the invalidations for an event of a local shard. `client_of` maps the author of a write to
    /// its connection.
    #[inline]
    pub fn on_event(&self, event: &Event, client_of: impl FnOnce(u64) -> u64) -> Pushes<R> {
        match event {
            Event::Changed(mutation, author) => self.changed(mutation, author.map(client_of)),
            Event::UnseenWrite(write) => self.on_unseen_write(write, write.author.map(client_of)),
            // This node may have missed changes, or may miss them from now on.
            Event::SnapshotInstalled { .. } | Event::Dropped { .. } | Event::Role { leader: None, .. } => {
                self.invalidate_all()
            }
            _ => Vec::new(),
        }
    }

    /// Invalidates everything if keys that this node observed may now be changed without its knowledge.
    pub fn on_placement(&self, before: &Placement, after: &Placement) -> Pushes<R> {
        let have_moved = before.prefixes != after.prefixes || before.partitions != after.partitions;
        if have_moved { self.invalidate_all() } else { Vec::new() }
    }

    fn invalidate_all(&self) -> Pushes<R> {
        if !self.notifications.reports_changes() || planted!(self, Bug::MissedChangesIgnored) {
            return Vec::new();
        }
        self.invalidate_table(&mut self.table())
    }

    /// Returns the invalidations for a locally applied mutation. `author` is a connection with `NOLOOP` that
    /// caused it.
    fn changed(&self, mutation: &Mutation, author: Option<u64>) -> Pushes<R> {
        let keys = mutation.operations().filter_map(Result::ok).map(|operation| operation.key());
        let keys = keys.filter(|key| !key.is_some_and(database::is_internal));
        self.invalidate_names(&mut self.table(), keys.map(|key| key.map(database::name_of)), author)
    }

    fn on_unseen_write(&self, write: &UnseenWrite, author: Option<u64>) -> Pushes<R> {
        let mut table = self.table();
        let mut names: BTreeSet<Bytes> = write.keys.iter().map(database::shared_name_of).collect();
        match write.unlisted {
            Unlisted::None => {}
            Unlisted::Unobserved => names.extend(table.unobserved.by_key.keys().cloned()),
            Unlisted::Any => return self.invalidate_table(&mut table),
        }
        self.invalidate_names(&mut table, names.iter().map(|name| Some(&name[..])), author)
    }

    /// `None` stands for all keys.
    fn invalidate_names<'a>(
        &self,
        table: &mut TrackingTable<R::Client>,
        names: impl Iterator<Item = Option<&'a [u8]>>,
        author: Option<u64>,
    ) -> Pushes<R> {
        // As in Redis, each `BCAST` prefix gets its own message.
        let mut changed: BTreeMap<(u64, usize), Vec<Bytes>> = BTreeMap::new();
        for name in names {
            let Some(key) = name else { return self.invalidate_table(table) };
            table.recent.record(key, author);
            let mut readers = table.read.take_except(key, author);
            readers.extend(table.unobserved.take_except(key, author));
            let by_prefix = table.prefixes.iter().filter_map(|(client, prefixes)| {
                Some((*client, prefixes.iter().position(|prefix| key.starts_with(prefix))?))
            });
            // A connection that has switched to `BCAST` may still be listed as a reader.
            readers.retain(|reader| !table.prefixes.contains_key(reader));
            let all = readers.into_iter().map(|reader| (reader, 0)).chain(by_prefix);
            for reader in all.filter(|(reader, _)| Some(*reader) != author) {
                let keys = changed.entry(reader).or_default();
                if keys.len() <= MAX_LISTED_KEYS && keys.last().is_none_or(|last| last != key) {
                    keys.push(Bytes::copy_from_slice(key));
                }
            }
        }
        changed
            .into_iter()
            .filter_map(|((client, _), keys)| self.invalidation(table, client, Some(keys)))
            .collect()
    }

    /// `None` if no connection tracks keys.
    pub fn full_invalidations(&self) -> Option<u64> {
        self.notifications.reports_changes().then(|| self.table().full_invalidations)
    }

    /// Does nothing if [`Tracking::full_invalidations`] is no longer `before`.
    pub fn invalidate_all_once(&self, before: u64) -> Pushes<R> {
        let mut table = self.table();
        if table.full_invalidations == before { self.invalidate_table(&mut table) } else { Vec::new() }
    }

    fn invalidate_table(&self, table: &mut TrackingTable<R::Client>) -> Pushes<R> {
        (table.read, table.unobserved) = Default::default();
        table.full_invalidations += 1;
        table.recent.forget();
        let table = &*table;
        table.trackers.keys().filter_map(|client| self.invalidation(table, *client, None)).collect()
    }

    /// Invalidates the keys whose changes this node cannot observe. Call it once a second.
    pub fn sweep(&self, state: &impl LocalReplicas) -> Pushes<R> {
        if !self.notifications.reports_changes() {
            return Vec::new();
        }
        let mut table = self.table();
        // Keys may have been read through other nodes before the leader's loss was noticed.
        let is_cut_off = |status: &PartitionStatus| {
            status.leader.is_none_or(|leader| state.is_unheard_by(leader))
                && status.membership().is_some_and(|members| members.contains(state.node()))
        };
        consort_types::reached!(
            "tracking.unheard_by_leader",
            state.statuses().iter().flatten().any(|it| it.leader.is_some() && is_cut_off(it))
        );
        if state.statuses().iter().flatten().any(is_cut_off) {
            return self.invalidate_table(&mut table);
        }
        let evicted = self.evict(&mut table, 0);
        let mut unobserved: BTreeMap<u64, Vec<Bytes>> = BTreeMap::new();
        for (key, readers) in std::mem::take(&mut table.unobserved).by_key {
            readers.into_iter().for_each(|reader| unobserved.entry(reader).or_default().push(key.clone()));
        }
        let misses = |(_, prefixes): &(&u64, &Vec<Bytes>)| {
            !prefixes.iter().all(|prefix| observes_prefix(state, prefix))
        };
        let all = table.prefixes.iter().filter(misses).map(|(client, _)| (*client, None));
        let some = unobserved.into_iter().map(|(client, keys)| (client, Some(keys)));
        all.chain(some)
            .filter_map(|(client, keys)| self.invalidation(&table, client, keys))
            .chain(evicted)
            .collect()
    }

    /// Invalidates the keys that a blocking command has read, since they may have changed meanwhile.
    pub fn after_blocking_read(&self, client: u64, keys: &[Bytes]) -> Pushes<R> {
        let names = keys.iter().map(database::shared_name_of).collect();
        self.invalidation(&self.table(), client, Some(names)).into_iter().collect()
    }

    /// Builds the invalidation of `keys` (`None` for all keys) for a connection or its redirect target.
    fn invalidation(
        &self,
        table: &TrackingTable<R::Client>,
        client: u64,
        keys: Option<Vec<Bytes>>,
    ) -> Option<Push<R::Client>> {
        let (tracker, redirect) = table.trackers.get(&client)?;
        let target = match redirect {
            None => tracker.clone(),
            Some(other) => match self.clients.find(*other) {
                Some(other) => other,
                // RESP2 has no push message with which to report the broken redirect.
                None if tracker.protocol() == Protocol::Resp2 => return None,
                None => {
                    let broken = vec![Value::bulk("tracking-redir-broken"), Value::Integer(*other as i64)];
                    return Some(Push::unconditional(tracker.clone(), Value::Push(broken)));
                }
            },
        };
        let keys = keys.filter(|keys| keys.len() <= MAX_LISTED_KEYS);
        let keys = keys.map_or(Value::Null, |keys| Value::Array(keys.into_iter().map(Value::Bulk).collect()));
        if target.protocol() == Protocol::Resp3 {
            return Some(Push::unconditional(target, Value::Push(vec![Value::bulk("invalidate"), keys])));
        }
        let message = Value::Push(vec![Value::bulk("message"), Value::bulk(CHANNEL), keys]);
        Some(Push {
            topic: Some((ChannelKind::Channels, Bytes::from_static(CHANNEL))),
            ..Push::unconditional(target, message)
        })
    }
}

impl<C> Push<C> {
    fn unconditional(subscriber: Arc<C>, message: Value) -> Self {
        Push { subscriber, topic: None, message }
    }
}

/// Whether this node observes all changes of a partition promptly and in order with reads.
pub fn observes(state: &impl LocalReplicas, partition: PartitionId) -> bool {
    let is_member = |status: &PartitionStatus| {
        status.leader.is_some() && status.membership().is_some_and(|members| members.contains(state.node()))
    };
    partition.is_raft()
        && state.statuses().get(partition.0 as usize).and_then(Option::as_ref).is_some_and(is_member)
}

fn observes_prefix(state: &impl LocalReplicas, prefix: &[u8]) -> bool {
    let Placement { partitions, prefixes, .. } = state.placement();
    let overlaps =
        |(own, number): (&Bytes, &u16)| *number != 0 && (own.starts_with(prefix) || prefix.starts_with(own));
    (0..partitions.len() as u32).all(|number| observes(state, PartitionId(number)))
        && !prefixes.iter().any(overlaps)
}

#[cfg(test)]
mod tests;
