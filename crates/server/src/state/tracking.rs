//! Client-side caching (`CLIENT TRACKING`): records which connections cache which keys, and sends
//! invalidations.
//!
//! Invariant: no client caches a changed value forever. A node observes changes as it applies them to its own
//! replicas. A key is recorded before it is read, the reply reflects everything applied locally by then, and
//! invalidations queue behind pending replies. The first change after a read is therefore always reported
//! after that read.
//!
//! Keys whose changes the node cannot observe are invalidated within a second ([`Tracking::sweep`]): those in
//! partitions without a local replica or a known leader, and in keyspaces with their own groups. All keys are
//! invalidated when the node may have missed a change ([`may_have_missed`]).
//!
//! As in Redis, keys are tracked by name: a write invalidates that name in every database.
//!
//! Tracked keys take at most [`MAX_TRACKED_BYTES`]; beyond that everything is invalidated and tracking starts
//! afresh.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use consort_core::PartitionId;
use consort_data::{Mutation, database};
use consort_replication::Placement;
use consort_replication::contract::event::{Event, SharedNotificationFilter};
use consort_replication::contract::status::PartitionStatus;
use consort_resp::{Protocol, Value};

use crate::base::sync::Mutex;
use crate::state::clients::{Client, Clients};
use crate::state::cluster_view::ClusterState;
use crate::state::pubsub::{ChannelKind, Push, Subscriber};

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
    /// `NOLOOP`. It is accepted but not honoured: the client's own changes are still reported, which costs it
    /// a read.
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

    /// Starts a command. `CLIENT CACHING` applies to a whole transaction.
    pub fn begin_command(&mut self, in_transaction: bool) {
        if !in_transaction {
            self.caching_now = std::mem::take(&mut self.caching_next);
        }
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

#[derive(Debug, Default)]
pub struct Tracking {
    notifications: Arc<SharedNotificationFilter>,
    clients: Arc<Clients>,
    table: Mutex<TrackingTable>,
}

#[derive(Debug, Default)]
struct TrackingTable {
    /// Each tracking connection and its redirect target, by id.
    trackers: BTreeMap<u64, (Arc<Client>, Option<u64>)>,
    /// The prefixes of `BCAST` connections.
    prefixes: BTreeMap<u64, Vec<Bytes>>,
    /// The connections that have read each key since it was last invalidated. Some may have closed.
    read: Readers,
    /// The same, for keys whose changes this node cannot observe.
    unobserved: Readers,
}

#[derive(Debug, Default)]
struct Readers {
    by_key: BTreeMap<Bytes, BTreeSet<u64>>,
    bytes: usize,
}

impl Readers {
    fn track(&mut self, key: &Bytes, client: u64) {
        if let Some(readers) = self.by_key.get_mut(key) {
            self.bytes += if readers.insert(client) { ENTRY_BYTES } else { 0 };
            return;
        }
        // Copy the key: it is a slice of a larger read buffer.
        self.by_key.insert(Bytes::copy_from_slice(key), BTreeSet::from([client]));
        self.bytes += key.len() + 2 * ENTRY_BYTES;
    }

    fn take(&mut self, key: &[u8]) -> BTreeSet<u64> {
        let Some(readers) = self.by_key.remove(key) else { return BTreeSet::new() };
        self.bytes -= key.len() + (1 + readers.len()) * ENTRY_BYTES;
        readers
    }
}

impl Tracking {
    pub fn new(notifications: Arc<SharedNotificationFilter>, clients: Arc<Clients>) -> Tracking {
        Tracking { notifications, clients, table: Mutex::default() }
    }

    pub fn begin(&self, client: &Arc<Client>, options: &TrackingState) {
        let mut table = self.table.lock();
        table.trackers.insert(client.id, (client.clone(), options.redirect));
        match &options.mode {
            TrackingMode::Broadcast(prefixes) => table.prefixes.insert(client.id, prefixes.clone()),
            _ => table.prefixes.remove(&client.id),
        };
        client.tracking_redirect.store(options.redirect.unwrap_or(0) as i64, Ordering::Relaxed);
        self.notifications.set_reports_changes(true);
    }

    /// Disables tracking for a connection, or forgets a closed one.
    pub fn end(&self, client: u64) {
        if !self.notifications.reports_changes() {
            return;
        }
        let mut table = self.table.lock();
        table.prefixes.remove(&client);
        if let Some((client, _)) = table.trackers.remove(&client) {
            client.tracking_redirect.store(-1, Ordering::Relaxed);
        }
        if table.trackers.is_empty() {
            *table = TrackingTable::default();
            self.notifications.set_reports_changes(false);
        }
    }

    /// Records that a connection is about to read `key`; `is_observed` is whether this node observes its
    /// changes. Returns invalidations if a limit was exceeded.
    pub fn track(&self, client: u64, key: &Bytes, is_observed: bool) -> Vec<Push> {
        let (mut table, key) = (self.table.lock(), &database::shared_name_of(key));
        if key.len() > MAX_KEY_BYTES {
            return self.invalidation(&table, client, None).into_iter().collect();
        }
        let over_limit = table.read.bytes + table.unobserved.bytes + key.len() > MAX_TRACKED_BYTES;
        let invalidation = if over_limit { self.invalidate_table(&mut table) } else { Vec::new() };
        let TrackingTable { read, unobserved, .. } = &mut *table;
        if is_observed { read } else { unobserved }.track(key, client);
        invalidation
    }

    /// Returns the invalidations for a locally applied mutation.
    pub fn changed(&self, mutation: &Mutation) -> Vec<Push> {
        let mut table = self.table.lock();
        let mut changed: BTreeMap<u64, Vec<Bytes>> = BTreeMap::new();
        for operation in mutation.operations().filter_map(Result::ok) {
            let Some(key) = operation.key().map(database::name_of) else {
                return self.invalidate_table(&mut table);
            };
            let mut readers = table.read.take(key);
            readers.extend(table.unobserved.take(key));
            let matches_key =
                |(_, prefixes): &(&u64, &Vec<Bytes>)| prefixes.iter().any(|prefix| key.starts_with(prefix));
            readers.extend(table.prefixes.iter().filter(matches_key).map(|(client, _)| *client));
            for reader in readers {
                let keys = changed.entry(reader).or_default();
                if keys.len() <= MAX_LISTED_KEYS && keys.last().is_none_or(|last| last != key) {
                    keys.push(Bytes::copy_from_slice(key));
                }
            }
        }
        changed
            .into_iter()
            .filter_map(|(client, keys)| self.invalidation(&table, client, Some(keys)))
            .collect()
    }

    pub fn invalidate_all(&self) -> Vec<Push> {
        self.invalidate_table(&mut self.table.lock())
    }

    fn invalidate_table(&self, table: &mut TrackingTable) -> Vec<Push> {
        (table.read, table.unobserved) = Default::default();
        let table = &*table;
        table.trackers.keys().filter_map(|client| self.invalidation(table, *client, None)).collect()
    }

    /// Invalidates the keys whose changes this node cannot observe. Call it once a second.
    pub fn sweep(&self, state: &ClusterState) -> Vec<Push> {
        if !self.notifications.reports_changes() {
            return Vec::new();
        }
        let mut table = self.table.lock();
        // Keys may have been read through other nodes before the leader's loss was noticed.
        let is_cut_off = |status: &PartitionStatus| {
            status.leader.is_none()
                && status.membership().is_some_and(|members| members.contains(state.myself))
        };
        if state.partitions.iter().flatten().any(is_cut_off) {
            return self.invalidate_table(&mut table);
        }
        let mut unobserved: BTreeMap<u64, Vec<Bytes>> = BTreeMap::new();
        for (key, readers) in std::mem::take(&mut table.unobserved).by_key {
            readers.into_iter().for_each(|reader| unobserved.entry(reader).or_default().push(key.clone()));
        }
        let misses = |(_, prefixes): &(&u64, &Vec<Bytes>)| {
            !prefixes.iter().all(|prefix| observes_prefix(state, prefix))
        };
        let all = table.prefixes.iter().filter(misses).map(|(client, _)| (*client, None));
        let some = unobserved.into_iter().map(|(client, keys)| (client, Some(keys)));
        all.chain(some).filter_map(|(client, keys)| self.invalidation(&table, client, keys)).collect()
    }

    /// Invalidates the keys that a blocking command has read, since they may have changed meanwhile.
    pub fn after_blocking_read(&self, client: u64, keys: &[Bytes]) -> Vec<Push> {
        let names = keys.iter().map(database::shared_name_of).collect();
        self.invalidation(&self.table.lock(), client, Some(names)).into_iter().collect()
    }

    /// Builds the invalidation of `keys` (`None` for all keys) for a connection or its redirect target.
    fn invalidation(&self, table: &TrackingTable, client: u64, keys: Option<Vec<Bytes>>) -> Option<Push> {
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

impl Push {
    fn unconditional(client: Arc<Client>, message: Value) -> Push {
        let worker = client.worker.load(Ordering::Relaxed);
        Push { subscriber: Subscriber { worker, client }, topic: None, message }
    }
}

/// Whether this node observes all changes of a partition promptly and in order with reads.
pub fn observes(state: &ClusterState, partition: PartitionId) -> bool {
    let is_member = |status: &PartitionStatus| {
        status.leader.is_some() && status.membership().is_some_and(|members| members.contains(state.myself))
    };
    partition.is_raft() && state.status(partition).is_some_and(is_member)
}

fn observes_prefix(state: &ClusterState, prefix: &[u8]) -> bool {
    let Placement { partitions, prefixes, .. } = &*state.placement;
    let overlaps =
        |(own, number): (&Bytes, &u16)| *number != 0 && (own.starts_with(prefix) || prefix.starts_with(own));
    (0..partitions.len() as u32).all(|number| observes(state, PartitionId(number)))
        && !prefixes.iter().any(overlaps)
}

/// Whether this node may have missed changes, or may miss them from now on.
pub fn may_have_missed(event: &Event) -> bool {
    matches!(
        event,
        Event::SnapshotInstalled { .. }
            | Event::Dropped { .. }
            | Event::Catalogue(..)
            | Event::Role { leader: None, .. }
    )
}

#[cfg(test)]
mod tests {
    use consort_data::{MutationBuilder, Operation};

    use super::*;
    use crate::state::acl::Users;
    use crate::state::session::Session;
    use crate::worker::replies::{Finisher, Pipeline, ReplyStyle};

    struct Harness {
        clients: Arc<Clients>,
        tracking: Tracking,
    }

    impl Harness {
        fn new() -> Harness {
            let clients = Arc::<Clients>::default();
            Harness { tracking: Tracking::new(Arc::default(), clients.clone()), clients }
        }

        fn tracker(&self, mode: TrackingMode, redirect: Option<u64>) -> Session {
            let somewhere = std::net::SocketAddr::from(([127, 0, 0, 1], 1));
            let mut session = self.clients.register(somewhere, somewhere, &Users::new(None));
            session.set_protocol(Protocol::Resp3);
            self.tracking.begin(&session.client, &TrackingState::new(mode, redirect, false));
            session
        }

        fn track(&self, session: &Session, key: &'static str) -> Vec<Push> {
            self.tracking.track(session.client.id, &Bytes::from(key), true)
        }

        /// Sets these keys and returns the invalidations, by connection.
        fn changed(&self, keys: &[&str]) -> Vec<(u64, Value)> {
            let set = |key: &&str| {
                let mut one = MutationBuilder::new();
                one.push(&Operation::Set { key: key.as_bytes(), value: b"v", expire_at_ms: None });
                self.tracking.changed(&one.finish().expect("it has an operation"))
            };
            keys.iter()
                .flat_map(set)
                .map(|invalidation| (invalidation.subscriber.client.id, invalidation.message))
                .collect()
        }
    }

    fn invalidate(key: &'static str) -> Value {
        Value::Push(vec![Value::bulk("invalidate"), Value::Array(vec![Value::bulk(key)])])
    }

    #[test]
    fn reader_is_notified_once_and_broadcast_every_time() {
        let harness = Harness::new();
        let (reader, broad) = (
            harness.tracker(TrackingMode::Read, None),
            harness.tracker(TrackingMode::Broadcast(vec!["a".into()]), None),
        );
        assert!(harness.track(&reader, "a1").is_empty() && harness.track(&reader, "b").is_empty());
        let [reader_id, broad_id] = [&reader, &broad].map(|session| session.client.id);
        assert_eq!(harness.changed(&["a1"]), [(reader_id, invalidate("a1")), (broad_id, invalidate("a1"))]);
        assert_eq!(
            harness.changed(&["a1", "b", "c"]),
            [(broad_id, invalidate("a1")), (reader_id, invalidate("b"))]
        );
        harness.tracking.end(broad_id);
        harness.tracking.end(reader_id);
        assert!(harness.changed(&["a1"]).is_empty() && !harness.tracking.notifications.reports_changes());
    }

    #[test]
    fn exceeding_the_limit_invalidates_everything() {
        let harness = Harness::new();
        let reader = harness.tracker(TrackingMode::Read, None);
        let track = |number: usize, length: usize| {
            let mut key = number.to_string().into_bytes();
            key.resize(length, b'.');
            let key = Bytes::from(key);
            let invalidation = harness.tracking.track(reader.client.id, &key, true);
            invalidation.into_iter().map(|invalidation| invalidation.message).collect::<Vec<_>>()
        };
        let all = [Value::Push(vec![Value::bulk("invalidate"), Value::Null])];
        assert_eq!(track(0, MAX_KEY_BYTES + 1), all);
        let first = (0..).find(|number| !track(*number, MAX_KEY_BYTES).is_empty());
        assert!(
            first.is_some_and(|first| first > 1000 && first <= MAX_TRACKED_BYTES / MAX_KEY_BYTES),
            "{first:?}"
        );
        assert!(harness.tracking.table.lock().read.bytes < MAX_TRACKED_BYTES / 2);
    }

    #[test]
    fn large_invalidation_names_no_keys() {
        let harness = Harness::new();
        let _broad = harness.tracker(TrackingMode::Broadcast(vec![Bytes::new()]), None);
        let mut many = MutationBuilder::new();
        for number in 0..=MAX_LISTED_KEYS {
            many.push(&Operation::Delete { key: number.to_string().as_bytes() });
        }
        let invalidation = harness.tracking.changed(&many.finish().expect("it has operations"));
        let all = Value::Push(vec![Value::bulk("invalidate"), Value::Null]);
        assert_eq!(
            invalidation.into_iter().map(|invalidation| invalidation.message).collect::<Vec<_>>(),
            [all]
        );
    }

    #[test]
    fn invalidation_follows_pending_replies() {
        let style = ReplyStyle { protocol: Protocol::Resp3, silent: false };
        for (is_blocking, left) in [(false, 2), (true, 1)] {
            let mut pipeline = Pipeline::default();
            pipeline.wait(style, Finisher::Plain, 1, false, 0);
            if is_blocking {
                pipeline.mark_blocking();
            }
            pipeline.push_message(Protocol::Resp3, invalidate("k"), true, true);
            assert_eq!(pipeline.len(), left);
        }
    }

    #[test]
    fn broken_redirect_is_reported() {
        let harness = Harness::new();
        let other = harness.tracker(TrackingMode::Read, None);
        let reader = harness.tracker(TrackingMode::Read, Some(other.client.id));
        harness.track(&reader, "k");
        assert_eq!(harness.changed(&["k"]), [(other.client.id, invalidate("k"))]);
        let gone = other.client.id as i64;
        drop(other);
        harness.track(&reader, "k");
        let broken = Value::Push(vec![Value::bulk("tracking-redir-broken"), Value::Integer(gone)]);
        assert_eq!(harness.changed(&["k"]), [(reader.client.id, broken)]);
    }
}
