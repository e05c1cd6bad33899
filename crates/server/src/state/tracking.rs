//! Who keeps what it has read, and is told when that changes (`CLIENT TRACKING`).
//!
//! Promise: no client keeps a value for ever that has changed. A node sees changes where it applies them itself, in partitions of which it has a copy.
//! A key is noted before it is asked for, the answer holds all that was applied here by then, and what a client is told stands behind all answers
//! that it waits for: so whatever a read has seen, the next change is told after it.
//!
//! What a node does not see is forgotten soon instead: keys of partitions without a copy here, or that hears no leader, and of keyspaces with groups
//! of their own, within a second ([`Tracking::sweep`]); and all keys at once where this node may have missed something ([`may_have_missed`]).
//!
//! Bounds: what was noted takes [`MOST_BYTES`]; beyond that all is forgotten, and noted anew.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use consort_core::PartitionId;
use consort_data::Mutation;
use consort_replication::Placement;
use consort_replication::contract::event::{Event, Telling};
use consort_replication::shard::PartitionStatus;
use consort_resp::{Protocol, Value};

use crate::state::clients::{Client, Clients};
use crate::state::cluster_view::ClusterState;
use crate::state::pubsub::{Listener, Space, Told};

/// What all keys that were noted may take, with who has read them.
const MOST_BYTES: usize = 64 << 20;
/// What one takes beside its bytes, about, and so does each of its readers.
const ENTRY_BYTES: usize = 64;
/// A longer key is not noted: its reader forgets it at once.
const LONGEST_KEY: usize = 64 << 10;
/// Who has to forget more keys at once forgets all.
const MOST_NAMED: usize = 1000;
/// Where clients of RESP2 hear of changes.
const CHANNEL: &[u8] = b"__redis__:invalidate";

/// Of which keys a connection is told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Those that it has read.
    Read,
    /// `OPTIN`: those that it reads right after `CLIENT CACHING YES`.
    Chosen,
    /// `OPTOUT`: those that it reads, but right after `CLIENT CACHING NO`.
    NotExcepted,
    /// `BCAST`: all that begin with one of these, read or not.
    Beginning(Vec<Bytes>),
}

/// What a connection has said about what it keeps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keeps {
    /// Of which keys it is told.
    pub mode: Mode,
    /// Another connection is told in its place.
    pub redirect: Option<u64>,
    /// It does not want to hear of its own changes. It does, which costs it a read.
    pub no_loop: bool,
    /// `CLIENT CACHING` was said, for the next command.
    pub said: bool,
    /// It was, for this one.
    holds: bool,
}

impl Keeps {
    /// Without `CLIENT CACHING`.
    pub fn new(mode: Mode, redirect: Option<u64>, no_loop: bool) -> Keeps {
        Keeps { mode, redirect, no_loop, said: false, holds: false }
    }

    /// Another command begins. What was said holds for a whole transaction.
    pub fn begin_command(&mut self, in_transaction: bool) {
        if !in_transaction {
            self.holds = std::mem::take(&mut self.said);
        }
    }

    /// Is what this command reads to be noted?
    pub fn notes(&self) -> bool {
        match self.mode {
            Mode::Read => true,
            Mode::Chosen => self.holds,
            Mode::NotExcepted => !self.holds,
            Mode::Beginning(_) => false,
        }
    }
}

/// All connections of this node that keep something.
#[derive(Debug, Default)]
pub struct Tracking {
    telling: Arc<Telling>,
    clients: Arc<Clients>,
    known: Mutex<Known>,
}

#[derive(Debug, Default)]
struct Known {
    /// By connection: itself, and who is told in its place.
    keepers: BTreeMap<u64, (Arc<Client>, Option<u64>)>,
    /// Those that are told of all keys that begin so.
    beginnings: BTreeMap<u64, Vec<Bytes>>,
    /// Who has read a key since it was told of it. Some may be gone.
    read: Readers,
    /// The same of keys whose changes this node does not see.
    unseen: Readers,
}

#[derive(Debug, Default)]
struct Readers {
    by_key: BTreeMap<Bytes, BTreeSet<u64>>,
    bytes: usize,
}

impl Readers {
    fn note(&mut self, key: &Bytes, client: u64) {
        if let Some(readers) = self.by_key.get_mut(key) {
            self.bytes += if readers.insert(client) { ENTRY_BYTES } else { 0 };
            return;
        }
        // It stands in a buffer with all else that came with it.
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
    /// Of a node whose shards and connections are these.
    pub fn new(telling: Arc<Telling>, clients: Arc<Clients>) -> Tracking {
        Tracking { telling, clients, known: Mutex::default() }
    }

    /// A connection keeps something from now on.
    pub fn begin(&self, client: &Arc<Client>, keeps: &Keeps) {
        let mut known = self.lock();
        known.keepers.insert(client.id, (client.clone(), keeps.redirect));
        match &keeps.mode {
            Mode::Beginning(prefixes) => known.beginnings.insert(client.id, prefixes.clone()),
            _ => known.beginnings.remove(&client.id),
        };
        client.redirects.store(keeps.redirect.unwrap_or(0) as i64, Ordering::Relaxed);
        self.telling.set_changes(true);
    }

    /// It keeps nothing any more, or is gone.
    pub fn end(&self, client: u64) {
        if !self.telling.has_changes() {
            return;
        }
        let mut known = self.lock();
        known.beginnings.remove(&client);
        if let Some((client, _)) = known.keepers.remove(&client) {
            client.redirects.store(-1, Ordering::Relaxed);
        }
        if known.keepers.is_empty() {
            *known = Known::default();
            self.telling.set_changes(false);
        }
    }

    /// A connection is about to read a key. `is_seen`: this node sees its changes. Returns who is to be told that, if it is too much.
    pub fn note(&self, client: u64, key: &Bytes, is_seen: bool) -> Vec<Told> {
        let mut known = self.lock();
        if key.len() > LONGEST_KEY {
            return self.told(&known, client, None).into_iter().collect();
        }
        let is_too_much = known.read.bytes + known.unseen.bytes + key.len() > MOST_BYTES;
        let told = if is_too_much { self.forget(&mut known) } else { Vec::new() };
        let Known { read, unseen, .. } = &mut *known;
        if is_seen { read } else { unseen }.note(key, client);
        told
    }

    /// This was applied here. Returns who is to be told.
    pub fn changed(&self, mutation: &Mutation) -> Vec<Told> {
        let mut known = self.lock();
        let mut changed: BTreeMap<u64, Vec<Bytes>> = BTreeMap::new();
        for operation in mutation.operations().filter_map(Result::ok) {
            let Some(key) = operation.key() else { return self.forget(&mut known) };
            let mut readers = known.read.take(key);
            readers.extend(known.unseen.take(key));
            let begins =
                |(_, prefixes): &(&u64, &Vec<Bytes>)| prefixes.iter().any(|prefix| key.starts_with(prefix));
            readers.extend(known.beginnings.iter().filter(begins).map(|(client, _)| *client));
            for reader in readers {
                let keys = changed.entry(reader).or_default();
                if keys.len() <= MOST_NAMED && keys.last().is_none_or(|last| last != key) {
                    keys.push(Bytes::copy_from_slice(key));
                }
            }
        }
        changed.into_iter().filter_map(|(client, keys)| self.told(&known, client, Some(keys))).collect()
    }

    /// All connections forget everything.
    pub fn forget_all(&self) -> Vec<Told> {
        self.forget(&mut self.lock())
    }

    fn forget(&self, known: &mut Known) -> Vec<Told> {
        (known.read, known.unseen) = Default::default();
        let known = &*known;
        known.keepers.keys().filter_map(|client| self.told(known, *client, None)).collect()
    }

    /// To be called each second: what this node does not see has changed, for all that it knows.
    pub fn sweep(&self, state: &ClusterState) -> Vec<Told> {
        if !self.telling.has_changes() {
            return Vec::new();
        }
        let mut known = self.lock();
        // Some may have been read before it was known that a leader is gone, and answered by way of others.
        let is_cut_off =
            |status: &PartitionStatus| status.leader.is_none() && status.membership.contains(state.myself);
        if state.partitions.iter().flatten().any(is_cut_off) {
            return self.forget(&mut known);
        }
        let mut unseen: BTreeMap<u64, Vec<Bytes>> = BTreeMap::new();
        for (key, readers) in std::mem::take(&mut known.unseen).by_key {
            readers.into_iter().for_each(|reader| unseen.entry(reader).or_default().push(key.clone()));
        }
        let misses =
            |(_, prefixes): &(&u64, &Vec<Bytes>)| !prefixes.iter().all(|prefix| sees_all(state, prefix));
        let all = known.beginnings.iter().filter(misses).map(|(client, _)| (*client, None));
        let some = unseen.into_iter().map(|(client, keys)| (client, Some(keys)));
        all.chain(some).filter_map(|(client, keys)| self.told(&known, client, keys)).collect()
    }

    /// A connection has read keys for which it had waited. Nobody knows whether they have changed since, so it is told that they have.
    pub fn waited(&self, client: u64, keys: &[Bytes]) -> Vec<Told> {
        self.told(&self.lock(), client, Some(keys.to_vec())).into_iter().collect()
    }

    /// How a connection, or who is told in its place, is told that these keys have changed; `None`: all may have.
    fn told(&self, known: &Known, client: u64, keys: Option<Vec<Bytes>>) -> Option<Told> {
        let (keeper, redirect) = known.keepers.get(&client)?;
        let target = match redirect {
            None => keeper.clone(),
            Some(other) => match self.clients.find(*other) {
                Some(other) => other,
                // Whoever waits for what that one hears keeps nothing any more.
                None if keeper.protocol() == Protocol::Resp2 => return None,
                None => {
                    let broken = vec![Value::bulk("tracking-redir-broken"), Value::Integer(*other as i64)];
                    return Some(Told::anyway(keeper.clone(), Value::Push(broken)));
                }
            },
        };
        let keys = keys.filter(|keys| keys.len() <= MOST_NAMED);
        let keys = keys.map_or(Value::Null, |keys| Value::Array(keys.into_iter().map(Value::Bulk).collect()));
        if target.protocol() == Protocol::Resp3 {
            return Some(Told::anyway(target, Value::Push(vec![Value::bulk("invalidate"), keys])));
        }
        let message = Value::Push(vec![Value::bulk("message"), Value::bulk(CHANNEL), keys]);
        Some(Told {
            name: Some((Space::Channels, Bytes::from_static(CHANNEL))),
            ..Told::anyway(target, message)
        })
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Told {
    /// It is told, whatever it listens to.
    fn anyway(client: Arc<Client>, message: Value) -> Told {
        let worker = client.worker.load(Ordering::Relaxed);
        Told { listener: Listener { worker, client }, name: None, message }
    }
}

/// Does this node see all changes of a partition soon, in the order of reads?
pub fn sees(state: &ClusterState, partition: PartitionId) -> bool {
    let takes_part =
        |status: &PartitionStatus| status.leader.is_some() && status.membership.contains(state.myself);
    partition.keyspace() == 0 && state.status(partition).is_some_and(takes_part)
}

/// Does it see those of all keys that begin so?
fn sees_all(state: &ClusterState, prefix: &[u8]) -> bool {
    let Placement { partitions, prefixes, .. } = &*state.placement;
    let overlaps =
        |(own, number): (&Bytes, &u16)| *number != 0 && (own.starts_with(prefix) || prefix.starts_with(own));
    (0..partitions.len() as u32).all(|number| sees(state, PartitionId(number)))
        && !prefixes.iter().any(overlaps)
}

/// May changes have passed this node by, or do so from now on?
pub fn may_have_missed(event: &Event) -> bool {
    matches!(
        event,
        Event::SnapshotInstalled { .. }
            | Event::GivenUp { .. }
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
    use crate::worker::replies::{Finish, Manner, Pipeline};

    struct Bench {
        clients: Arc<Clients>,
        tracking: Tracking,
    }

    impl Bench {
        fn new() -> Bench {
            let clients = Arc::<Clients>::default();
            Bench { tracking: Tracking::new(Arc::default(), clients.clone()), clients }
        }

        fn keeper(&self, mode: Mode, redirect: Option<u64>) -> Session {
            let somewhere = std::net::SocketAddr::from(([127, 0, 0, 1], 1));
            let mut session = self.clients.register(somewhere, somewhere, &Users::new(None));
            session.set_protocol(Protocol::Resp3);
            self.tracking.begin(&session.client, &Keeps::new(mode, redirect, false));
            session
        }

        fn note(&self, session: &Session, key: &'static str) -> Vec<Told> {
            self.tracking.note(session.client.id, &Bytes::from(key), true)
        }

        /// Who is told what, once these keys are set.
        fn changed(&self, keys: &[&str]) -> Vec<(u64, Value)> {
            let set = |key: &&str| {
                let mut one = MutationBuilder::new();
                one.push(&Operation::Set { key: key.as_bytes(), value: b"v", expire_at_ms: None });
                self.tracking.changed(&one.finish().expect("it has an operation"))
            };
            keys.iter().flat_map(set).map(|told| (told.listener.client.id, told.message)).collect()
        }
    }

    fn invalidate(key: &'static str) -> Value {
        Value::Push(vec![Value::bulk("invalidate"), Value::Array(vec![Value::bulk(key)])])
    }

    #[test]
    fn who_has_read_a_key_is_told_once_and_who_asks_for_a_prefix_each_time() {
        let bench = Bench::new();
        let (reader, broad) =
            (bench.keeper(Mode::Read, None), bench.keeper(Mode::Beginning(vec!["a".into()]), None));
        assert!(bench.note(&reader, "a1").is_empty() && bench.note(&reader, "b").is_empty());
        let [reads, hears] = [&reader, &broad].map(|session| session.client.id);
        assert_eq!(bench.changed(&["a1"]), [(reads, invalidate("a1")), (hears, invalidate("a1"))]);
        assert_eq!(bench.changed(&["a1", "b", "c"]), [(hears, invalidate("a1")), (reads, invalidate("b"))]);
        bench.tracking.end(hears);
        bench.tracking.end(reads);
        assert!(bench.changed(&["a1"]).is_empty() && !bench.tracking.telling.has_changes());
    }

    #[test]
    fn beyond_its_bound_all_is_forgotten() {
        let bench = Bench::new();
        let reader = bench.keeper(Mode::Read, None);
        let note = |number: usize, length: usize| {
            let mut key = number.to_string().into_bytes();
            key.resize(length, b'.');
            let key = Bytes::from(key);
            let told = bench.tracking.note(reader.client.id, &key, true);
            told.into_iter().map(|told| told.message).collect::<Vec<_>>()
        };
        let all = [Value::Push(vec![Value::bulk("invalidate"), Value::Null])];
        assert_eq!(note(0, LONGEST_KEY + 1), all);
        let first = (0..).find(|number| !note(*number, LONGEST_KEY).is_empty());
        assert!(first.is_some_and(|first| first > 1000 && first <= MOST_BYTES / LONGEST_KEY), "{first:?}");
        assert!(bench.tracking.lock().read.bytes < MOST_BYTES / 2);
    }

    #[test]
    fn who_has_to_forget_very_much_is_not_told_each_key() {
        let bench = Bench::new();
        let _broad = bench.keeper(Mode::Beginning(vec![Bytes::new()]), None);
        let mut many = MutationBuilder::new();
        for number in 0..=MOST_NAMED {
            many.push(&Operation::Delete { key: number.to_string().as_bytes() });
        }
        let told = bench.tracking.changed(&many.finish().expect("it has operations"));
        let all = Value::Push(vec![Value::bulk("invalidate"), Value::Null]);
        assert_eq!(told.into_iter().map(|told| told.message).collect::<Vec<_>>(), [all]);
    }

    #[test]
    fn what_is_to_be_forgotten_comes_behind_the_reply_that_may_hold_it() {
        let manner = Manner { protocol: Protocol::Resp3, silent: false };
        for (waits_on_purpose, left) in [(false, 2), (true, 1)] {
            let mut pipeline = Pipeline::default();
            pipeline.wait(manner, Finish::Plain, 1, false, 0);
            if waits_on_purpose {
                pipeline.untimed();
            }
            pipeline.tell(Protocol::Resp3, invalidate("k"), true, true);
            assert_eq!(pipeline.len(), left);
        }
    }

    #[test]
    fn who_is_told_through_another_connection_hears_that_it_is_gone() {
        let bench = Bench::new();
        let other = bench.keeper(Mode::Read, None);
        let reader = bench.keeper(Mode::Read, Some(other.client.id));
        bench.note(&reader, "k");
        assert_eq!(bench.changed(&["k"]), [(other.client.id, invalidate("k"))]);
        let gone = other.client.id as i64;
        drop(other);
        bench.note(&reader, "k");
        let broken = Value::Push(vec![Value::bulk("tracking-redir-broken"), Value::Integer(gone)]);
        assert_eq!(bench.changed(&["k"]), [(reader.client.id, broken)]);
    }
}
