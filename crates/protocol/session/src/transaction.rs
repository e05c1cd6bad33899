//! `MULTI ... EXEC` and `WATCH` for one connection.
//!
//! Commands are queued here and sent as one request at `EXEC`, so all keys, including watched ones, must have
//! one location: a slot, a group, or all `raft` groups. `WATCH` fetches the keys' fingerprints, and `EXEC`
//! runs only if they still match. The keyspace's strategy defines what counts as a change.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consort_data::errors::CROSS_SLOT;
use consort_data::registry::Kind;
use consort_data::route::cross_location_error;
use consort_data::script::is_script_command;
use consort_data::slot::key_slot;
use consort_data::{Command, KeyLocation, KeyLocator, Route};
use consort_resp::Value;
use consort_types::Watch;

use crate::errors::is_temporary;

/// Limits the watched keys of one connection, which are all sent with `EXEC`.
const MAX_WATCHED_BYTES: usize = 32 << 20;

fn is_local(command: &Command, arguments: &[Bytes]) -> bool {
    command.resolve(arguments).kind == Kind::Server
}

/// Whether a server command may be queued. Besides those that Redis refuses, this excludes Consort's own
/// and `MIGRATE`, which could not be atomic with the other commands on keys.
fn is_allowed(command: &Command, arguments: &[Bytes]) -> bool {
    const REFUSED: [&str; 8] =
        ["backup", "consort", "idempotent", "keyspace", "migrate", "monitor", "node", "replconf"];
    let row = command.resolve(arguments);
    !(row.has_flag("no_multi")
        || REFUSED.contains(&command.name)
        || matches!(row.name, "client|reply" | "client|session" | "clusterscan"))
}

/// Whether a server command changes how later commands on keys run. Those would overtake it.
fn affects_keys(command: &Command, arguments: &[Bytes]) -> bool {
    let is_any =
        |word: &Bytes, names: &[&str]| names.iter().any(|name| word.eq_ignore_ascii_case(name.as_bytes()));
    let row = command.resolve(arguments);
    match row.name {
        "auth" | "acl|setuser" | "acl|deluser" | "acl|load" => true,
        "hello" => arguments.iter().any(|word| is_any(word, &["auth"])),
        "config|set" => {
            arguments.iter().any(|word| is_any(word, &["maxmemory-policy", "notify-keyspace-events"]))
        }
        _ => command.name == "function" && row.has_flag("write"),
    }
}

#[derive(Debug, Default)]
pub struct Transaction {
    /// The database that a queued `SELECT` chooses for the commands behind it.
    pub database: Option<u16>,
    open: bool,
    aborted: bool,
    location: Option<KeyLocation>,
    bytes: usize,
    queued: Vec<Queued>,
    /// The commands that are known to fail, by ascending reply index. They are not in `queued`.
    failures: Vec<(usize, Value)>,
    scripts: SharedScripts,
    /// The sources of the queued `SCRIPT LOAD` commands, by digest.
    loaded: BTreeMap<Vec<u8>, Bytes>,
    /// The fingerprint of each watched key when it was first watched.
    watches: BTreeMap<Bytes, u128>,
    watched_location: Option<KeyLocation>,
    /// A `WATCH` was refused. An `EXEC` pipelined behind it must not run unprotected.
    watch_failed: bool,
    /// Keys whose `WATCH` was refused for a temporary reason and has not succeeded since. `EXEC` refuses even
    /// after the client could have read that: the rest of a pipeline may arrive at any time.
    refused_watches: BTreeSet<Bytes>,
    /// The size of the keys in `watches` and `refused_watches`.
    watched_bytes: usize,
    /// A refused key did not fit into `refused_watches`, so no later `WATCH` can make up for it.
    has_lost_watch: bool,
    /// A command could not be queued for a temporary reason.
    interrupted: bool,
    /// A queued command that no command on keys may follow.
    barrier: Option<&'static Command>,
}

/// Makes the calls of one script share its source.
#[derive(Debug, Default)]
pub struct SharedScripts(BTreeSet<Bytes>);

impl SharedScripts {
    /// Returns the bytes that the command shares with an earlier one.
    pub fn share(&mut self, command: &Command, arguments: &mut [Bytes]) -> usize {
        if !is_script_command(command) {
            return 0;
        }
        let Some(known) = self.0.get(&arguments[1]) else {
            self.0.insert(arguments[1].clone());
            return 0;
        };
        arguments[1] = known.clone();
        known.len()
    }
}

#[derive(Debug)]
struct Queued {
    /// The command as the client sent it; `EVALSHA` is queued as `EVAL`.
    original: &'static Command,
    command: &'static Command,
    arguments: Vec<Bytes>,
}

#[derive(Debug)]
pub struct PendingWatch {
    pub location: KeyLocation,
    pub keys: Vec<Bytes>,
}

#[derive(Debug)]
pub struct Execution {
    /// The keys' location, or `None` if no key is used or watched.
    pub location: Option<KeyLocation>,
    pub commands: Vec<(&'static Command, Vec<Bytes>)>,
    pub watches: Vec<Watch>,
    /// Commands that the server answers itself, by ascending reply index.
    pub local: Vec<(usize, &'static Command, Vec<Bytes>)>,
    /// The errors of the commands that need not run, by ascending reply index.
    pub failures: Vec<(usize, Value)>,
    /// The ascending indexes of scripts that may publish.
    pub publishing_scripts: Vec<usize>,
    /// The ascending indexes among `commands` of the scripts that stand for the command `TIME`.
    pub times: Vec<usize>,
}

const QUEUED: Value = Value::Simple(Cow::Borrowed("QUEUED"));
const TOO_LARGE: Value = Value::Error(Cow::Borrowed("ERR the transaction exceeds the request size limit"));
const PLACEMENT_CHANGED: Value =
    Value::Error(Cow::Borrowed("TRYAGAIN keyspaces or partitions changed meanwhile, nothing was done"));

impl Transaction {
    #[inline]
    pub fn is_open(&self) -> bool {
        self.open
    }

    /// The number of queued commands, or -1 outside a transaction.
    pub fn queued(&self) -> i64 {
        if self.open { (self.queued.len() + self.failures.len()) as i64 } else { -1 }
    }

    #[inline]
    pub fn watches(&self) -> usize {
        self.watches.len()
    }

    /// The memory of the queued commands, whose arguments are slices of the input.
    #[inline]
    pub fn queued_bytes(&self) -> usize {
        self.bytes + self.queued.capacity() * size_of::<Queued>()
    }

    /// Approximate: the nodes of a tree are about half empty.
    #[inline]
    pub fn watch_bytes(&self) -> usize {
        self.watched_bytes + (self.watches.len() + self.refused_watches.len()) * 2 * size_of::<Bytes>()
    }

    pub fn open(&mut self) -> Result<Value, Value> {
        if self.open {
            return Err(Value::error("ERR MULTI calls can not be nested"));
        }
        self.open = true;
        Ok(Value::OK)
    }

    /// Records that a command could not be queued, so that `EXEC` aborts.
    pub fn abort(&mut self, error: &Value) {
        self.aborted |= self.open;
        // The script of a refused command is not counted.
        self.scripts = SharedScripts::default();
        self.interrupted |= self.open && is_temporary(error);
    }

    pub fn record_refused_watch(&mut self, keys: impl IntoIterator<Item = Bytes>) {
        for key in keys {
            if self.watched_bytes > MAX_WATCHED_BYTES {
                self.has_lost_watch = true;
            } else if self.refused_watches.insert(Bytes::copy_from_slice(&key)) {
                self.watched_bytes += weight(&key);
            }
        }
    }

    /// Whether `EXEC` will refuse because of a temporary refusal.
    pub fn was_interrupted(&self) -> bool {
        self.interrupted || self.has_lost_watch || !self.refused_watches.is_empty()
    }

    /// Whether it selects a database, a user or a protocol for the commands behind it.
    pub fn selects(&self) -> bool {
        self.queued.iter().any(|queued| matches!(queued.command.name, "select" | "auth" | "hello"))
    }

    /// Whether `EXEC` would send a request to a partition.
    pub fn has_keys(&self) -> bool {
        let has_keys = || self.queued.iter().any(|queued| !is_local(queued.command, &queued.arguments));
        self.open && !self.aborted && (!self.watches.is_empty() || has_keys())
    }

    pub fn discard(&mut self) -> Result<Value, Value> {
        if !self.open {
            return Err(Value::error("ERR DISCARD without MULTI"));
        }
        *self = Transaction::default();
        Ok(Value::OK)
    }

    /// `limit` bounds the queue's size in bytes. A script that is called by name counts only once.
    pub fn queue(
        &mut self,
        original: &'static Command,
        (command, mut arguments): (&'static Command, Vec<Bytes>),
        limit: usize,
        locator: &dyn KeyLocator,
    ) -> Result<Value, Value> {
        let mut bytes = self.bytes + arguments.iter().map(weight).sum::<usize>();
        // The source of an `EVAL` is part of the input, which the other arguments keep in memory.
        if original.name != command.name {
            bytes -= self.scripts.share(command, &mut arguments);
        }
        if bytes > limit {
            return Err(TOO_LARGE);
        }
        if is_local(command, &arguments) {
            if !is_allowed(command, &arguments) {
                return Err(Value::error("ERR Command not allowed inside a transaction"));
            }
            if affects_keys(command, &arguments) {
                self.barrier = Some(command.resolve(&arguments));
            }
            if let ("script|load", [_, _, source]) = (command.resolve(&arguments).name, &arguments[..]) {
                self.loaded.insert(consort_data::script::sha1_hex(source).into_bytes(), source.clone());
            }
        } else {
            self.check_barrier()?;
            if let Some(location) = single_location(command, &arguments, locator)? {
                self.set_location(location, locator)?;
            }
        }
        self.bytes = bytes;
        self.queued.push(Queued { original, command, arguments });
        Ok(QUEUED)
    }

    /// Queues a command on keys whose reply will be this error.
    pub fn queue_failure(&mut self, error: Value, limit: usize) -> Result<Value, Value> {
        // The function that is unknown now may be one that the transaction loads.
        self.check_barrier()?;
        let bytes = self.bytes + consort_data::reply_memory::memory_of(&error);
        if bytes > limit {
            return Err(TOO_LARGE);
        }
        self.bytes = bytes;
        self.failures.push((self.queued.len() + self.failures.len(), error));
        Ok(QUEUED)
    }

    fn check_barrier(&self) -> Result<(), Value> {
        let Some(Command { name, .. }) = self.barrier else { return Ok(()) };
        Err(Value::error(format!("ERR commands on keys must come before '{name}' in a transaction")))
    }

    /// The source that a queued `SCRIPT LOAD` has for this digest.
    pub fn loaded_script(&self, digest: &[u8]) -> Option<&Bytes> {
        self.loaded.get(&digest.to_ascii_lowercase())
    }

    fn set_location(&mut self, location: KeyLocation, locator: &dyn KeyLocator) -> Result<(), Value> {
        if let Some(current) = self.location.or(self.watched_location).filter(|current| *current != location)
        {
            return Err(if self.is_still_at(current, locator) {
                cross_location_error(current, location, locator)
            } else {
                PLACEMENT_CHANGED
            });
        }
        self.location = Some(location);
        Ok(())
    }

    /// Follows keys that have moved with their values. `EXEC` checks that they are still together.
    pub fn relocate(&mut self, locator: &dyn KeyLocator) {
        let mut commands = self.queued.iter().filter(|queued| !is_local(queued.command, &queued.arguments));
        self.location = commands
            .find_map(|queued| single_location(queued.command, &queued.arguments, locator).ok()?)
            .or(self.location);
        self.watched_location = self.watches.keys().next().map(|key| locator.location_of(key));
    }

    fn is_still_at(&self, location: KeyLocation, locator: &dyn KeyLocator) -> bool {
        let location_of = |Queued { command, arguments, .. }: &Queued| match command.kind {
            Kind::Server => None,
            _ => single_location(command, arguments, locator).ok().flatten(),
        };
        let mut locations = self.queued.iter().filter_map(location_of);
        locations.all(|current| current == location)
            && self.watches.keys().all(|key| locator.location_of(key) == location)
    }

    /// The queued commands as the client sent them, except that script digests are resolved.
    pub fn queued_commands(&self) -> impl Iterator<Item = (&'static Command, &[Bytes])> {
        self.queued.iter().map(|queued| (queued.original, &queued.arguments[..]))
    }

    /// The queued commands as they will run.
    pub fn expanded_commands(&self) -> impl Iterator<Item = (&'static Command, &[Bytes])> {
        self.queued.iter().map(|queued| (queued.command, &queued.arguments[..]))
    }

    /// `EXEC`. Ends the transaction and its watches, whatever the result. Fails if a keyspace change has
    /// moved its keys, which would otherwise be written in the wrong place.
    pub fn take(&mut self, locator: &dyn KeyLocator) -> Result<Execution, Value> {
        if !self.open {
            return Err(Value::error("ERR EXEC without MULTI"));
        }
        let taken = std::mem::take(self);
        if taken.aborted || taken.watch_failed || taken.has_lost_watch || !taken.refused_watches.is_empty() {
            return Err(Value::error("EXECABORT Transaction discarded because of previous errors."));
        }
        let (mut commands, mut local, mut publishing_scripts) = (Vec::new(), Vec::new(), Vec::new());
        let failures = taken.failures;
        let indexes = (0..).filter(|index| failures.binary_search_by_key(index, |(at, _)| *at).is_err());
        // `TIME` must be in order with that of the scripts around it, which may run on another node.
        let mut shares_time = taken.queued.iter().any(|queued| is_script_command(queued.command));
        let mut times = Vec::new();
        for (index, Queued { command, arguments, .. }) in indexes.zip(taken.queued) {
            if shares_time && command.name == "time" {
                times.push(commands.len());
                commands.push(time_script());
                continue;
            }
            if is_local(command, &arguments) {
                // It may take the permission for a later `TIME` away.
                shares_time &= !affects_keys(command, &arguments);
                local.push((index, command, arguments));
                continue;
            }
            if consort_data::script::may_publish(command, &arguments) {
                publishing_scripts.push(index);
            }
            commands.push((command, arguments));
        }
        // Commands without keys run wherever the others do.
        let anywhere = (!commands.is_empty()).then(KeyLocation::default);
        let location = taken.location.or(taken.watched_location).or(anywhere);
        let is_at_location = |command: &&'static Command, arguments: &Vec<Bytes>| {
            single_location(command, arguments, locator)
                .is_ok_and(|current| current.is_none() || current == location)
        };
        if !commands.iter().all(|(command, arguments)| is_at_location(command, arguments))
            || !taken.watches.keys().all(|key| Some(locator.location_of(key)) == location)
        {
            return Err(PLACEMENT_CHANGED);
        }
        let watches =
            taken.watches.into_iter().map(|(key, fingerprint)| Watch { key, fingerprint }).collect();
        Ok(Execution { location, commands, watches, local, failures, publishing_scripts, times })
    }

    /// Returns the keys whose fingerprints to fetch. Inside a transaction it fails without aborting it.
    pub fn watch(&mut self, keys: &[Bytes], locator: &dyn KeyLocator) -> Result<PendingWatch, Value> {
        if self.open {
            return Err(Value::error("ERR WATCH inside MULTI is not allowed"));
        }
        let location = locator.location_of(&keys[0]);
        let mut others = keys.iter().map(|key| locator.location_of(key)).chain(self.watched_location);
        if let Some(other) = others.find(|other| *other != location) {
            self.watch_failed = true;
            let is_unmoved = self.watched_location.is_none_or(|current| self.is_still_at(current, locator));
            return Err(if is_unmoved {
                cross_location_error(location, other, locator)
            } else {
                PLACEMENT_CHANGED
            });
        }
        // Deduplicate, since each fingerprint may hash the key's whole value.
        let (mut keys, mut seen) = (keys.to_vec(), BTreeSet::new());
        // Separate calls need one slot too, so the partition must see that they are used together.
        let is_elsewhere =
            |watched: &&Bytes| location.keyspace == 0 && key_slot(watched) != key_slot(&keys[0]);
        let earlier = self.watches.keys().next().filter(is_elsewhere).cloned();
        keys.extend(earlier);
        keys.retain(|key| seen.insert(key.clone()));
        let is_new = |key: &&Bytes| !self.watches.contains_key(*key) && !self.refused_watches.contains(*key);
        if self.watched_bytes + keys.iter().filter(is_new).map(weight).sum::<usize>() > MAX_WATCHED_BYTES {
            self.watch_failed = true;
            let limit = MAX_WATCHED_BYTES >> 20;
            return Err(Value::error(format!("ERR a connection may watch at most {limit} MiB of keys")));
        }
        Ok(PendingWatch { location, keys })
    }

    /// Handles the partition's reply to `WATCH`: 16 little-endian bytes per key, or an error. `None` means
    /// that the node was too busy to send the request.
    pub fn complete_watch(&mut self, pending: PendingWatch, reply: Option<Value>) {
        let fingerprints = match reply {
            Some(Value::Array(fingerprints)) => fingerprints,
            Some(error) if !is_temporary(&error) => {
                self.watch_failed = true;
                return;
            }
            _ => return self.record_refused_watch(pending.keys),
        };
        self.watched_location = Some(pending.location);
        for (key, fingerprint) in pending.keys.into_iter().zip(fingerprints) {
            let Value::Bulk(bytes) = fingerprint else { continue };
            let Ok(bytes) = <[u8; 16]>::try_from(bytes.as_ref()) else { continue };
            if self.refused_watches.remove(&key) {
                self.watched_bytes -= weight(&key);
            }
            if !self.watches.contains_key(&key) {
                self.watched_bytes += weight(&key);
                // Copy the key so that it does not pin the whole read buffer.
                self.watches.insert(Bytes::copy_from_slice(&key), u128::from_le_bytes(bytes));
            }
        }
    }

    /// Called when the client has received every reply before sending more. As in Redis, a refused `WATCH` is
    /// then forgotten, unless `MULTI` was pipelined behind it: the next transaction may come from another
    /// user of a pooled connection.
    #[inline]
    pub fn on_replies_received(&mut self) {
        self.watch_failed &= self.open;
    }

    pub fn unwatch(&mut self) {
        self.watches.clear();
        self.refused_watches.clear();
        (self.watched_bytes, self.has_lost_watch) = (0, false);
        self.watched_location = None;
        self.watch_failed = false;
    }
}

fn time_script() -> (&'static Command, Vec<Bytes>) {
    let arguments = ["EVAL_RO", "return redis.call('TIME')", "0"].map(Bytes::from);
    (Command::lookup(&arguments[0]).expect("known command"), arguments.into())
}

fn weight(argument: &Bytes) -> usize {
    argument.len() + size_of::<Bytes>()
}

/// The single location of a command's keys, or `None` if it has none and can run anywhere.
fn single_location(
    command: &'static Command,
    arguments: &[Bytes],
    locator: &dyn KeyLocator,
) -> Result<Option<KeyLocation>, Value> {
    if let Some(prefix) = consort_data::listed_prefix(command.name, arguments)
        && let Some(location) = locator.location_of_prefix(prefix)
    {
        return Ok(Some(location));
    }
    if matches!(command.name, "scan" | "backup") {
        return Err(Value::error("ERR Command not allowed inside a transaction"));
    }
    // Atomicity is per slot, so each slot counts as its own group here.
    if let Some(location) = consort_data::route::common_location(command, arguments, locator)? {
        return Ok(Some(location));
    }
    match consort_data::route(command, arguments, locator, 0)? {
        Route::Location(_) => Ok(None),
        Route::Scatter { .. } => Err(CROSS_SLOT),
        Route::Every { .. } | Route::Server => Err(Value::error(format!(
            "ERR '{}' concerns every slot and is not allowed inside a transaction",
            command.name
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_watch_aborts_a_pipelined_exec() {
        let mut transaction = Transaction::default();
        let keys = [Bytes::from_static(b"a"), Bytes::from_static(b"b")];
        assert_eq!(transaction.watch(&keys, &u32::from).unwrap_err(), CROSS_SLOT);
        transaction.open().unwrap();
        let refusal = transaction.take(&u32::from).unwrap_err();
        assert!(matches!(&refusal, Value::Error(text) if text.starts_with("EXECABORT ")), "{refusal:?}");
        transaction.open().unwrap();
        assert!(transaction.take(&u32::from).is_ok(), "EXEC cleared the failure");
        assert!(transaction.watch(&keys, &u32::from).is_err());
        transaction.unwatch();
        transaction.open().unwrap();
        assert!(transaction.take(&u32::from).is_ok(), "UNWATCH clears it too");
    }

    #[test]
    fn watched_keys_are_bounded() {
        let key = |byte: u8| Bytes::from([&b"{a}"[..], &vec![byte; MAX_WATCHED_BYTES / 2]].concat());
        let mut transaction = Transaction::default();
        for _ in 0..2 {
            let pending = transaction.watch(&[key(1)], &u32::from).unwrap();
            transaction.complete_watch(pending, Some(Value::Array(vec![Value::bulk(vec![0; 16])])));
        }
        assert!(transaction.watch(&[key(2)], &u32::from).is_err());
        transaction.open().unwrap();
        assert!(transaction.take(&u32::from).is_err(), "EXEC must not run unprotected");
        transaction.record_refused_watch([1, 2, 3].map(key));
        assert_eq!(transaction.refused_watches.len(), 2);
        transaction.unwatch();
        assert!(transaction.watch(&[key(2)], &u32::from).is_ok() && !transaction.was_interrupted());
    }

    #[test]
    fn refused_watch_is_forgotten_once_the_client_has_the_reply() {
        let mut transaction = Transaction::default();
        let key = [Bytes::from_static(b"a")];
        let refused = |transaction: &mut Transaction| {
            let pending = transaction.watch(&key, &u32::from).unwrap();
            transaction.complete_watch(pending, Some(Value::error("ERR this keyspace has no WATCH")));
        };
        refused(&mut transaction);
        transaction.on_replies_received();
        transaction.open().unwrap();
        assert!(transaction.take(&u32::from).is_ok(), "this transaction may be unrelated");
        refused(&mut transaction);
        transaction.open().unwrap();
        transaction.on_replies_received();
        assert!(transaction.take(&u32::from).is_err(), "MULTI was pipelined behind the WATCH");
    }

    #[test]
    fn temporarily_refused_watch_aborts_exec_until_retried() {
        let [a, b] = ["{1}a", "{1}b"].map(|key| [Bytes::from(key)]);
        let watch = |transaction: &mut Transaction, keys: &[Bytes], answer: Option<Value>| {
            let pending = transaction.watch(keys, &u32::from).unwrap();
            transaction.complete_watch(pending, answer);
            transaction.on_replies_received();
        };
        let granted = || Some(Value::Array(vec![Value::Bulk(Bytes::from_static(&[7; 16]))]));
        for refusal in [None, Some(Value::error("TIMEOUT no leader")), Some(Value::error("TRYAGAIN moved"))] {
            for (next, succeeds) in [(&b, false), (&a, true)] {
                let mut transaction = Transaction::default();
                watch(&mut transaction, &a, refusal.clone());
                watch(&mut transaction, next, granted());
                transaction.open().unwrap();
                assert_eq!(transaction.take(&u32::from).is_ok(), succeeds, "{refusal:?}");
            }
        }
    }

    /// Guards against quadratic deduplication, which takes minutes at this size.
    #[test]
    fn many_keys_can_be_watched_at_once() {
        let mut transaction = Transaction::default();
        let keys: Vec<Bytes> = (0..200_000).map(|number| Bytes::from(format!("{{a}}{number}"))).collect();
        for fingerprint in [7, 8] {
            let pending = transaction.watch(&keys, &u32::from).unwrap();
            let fingerprints = vec![Value::Bulk(Bytes::copy_from_slice(&[fingerprint; 16])); keys.len()];
            transaction.complete_watch(pending, Some(Value::Array(fingerprints)));
        }
        transaction.open().unwrap();
        let watches = transaction.take(&u32::from).unwrap().watches;
        assert_eq!(watches.len(), keys.len());
        assert!(
            watches.iter().all(|watch| watch.fingerprint == u128::from_le_bytes([7; 16])),
            "the first fingerprint is kept"
        );
    }

    /// Puts `cart:` keys in their own keyspace if the flag is set.
    struct Prefixed(bool);

    impl KeyLocator for Prefixed {
        fn keyspace_of(&self, key: &[u8]) -> u16 {
            u16::from(self.0 && key.starts_with(b"cart:"))
        }

        fn group_of(&self, location: KeyLocation) -> u32 {
            location.slot.into()
        }
    }

    #[test]
    fn watched_key_moving_to_another_keyspace_aborts_exec() {
        let refused = "TRYAGAIN keyspaces or partitions changed meanwhile, nothing was done";
        for key in ["cart:{1}", "{1}"] {
            let mut transaction = Transaction::default();
            let pending = transaction.watch(&[Bytes::from(key)], &Prefixed(false)).unwrap();
            let fingerprint = Value::Bulk(Bytes::from_static(&[7; 16]));
            transaction.complete_watch(pending, Some(Value::Array(vec![fingerprint])));
            transaction.open().unwrap();
            let set = Command::lookup(b"set").unwrap();
            let arguments = ["SET", "{1}", "x"].map(Bytes::from).to_vec();
            transaction.queue(set, (set, arguments), 1000, &Prefixed(false)).unwrap();
            let taken = transaction.take(&Prefixed(true)).map(|execution| execution.watches.len());
            let expected = if key == "{1}" { Ok(1) } else { Err(Value::error(refused)) };
            assert_eq!(taken, expected, "{key}");
        }
    }
    #[test]
    fn keyless_script_runs_with_the_other_commands() {
        let [eval, set] = ["eval", "set"].map(|name| Command::lookup(name.as_bytes()).unwrap());
        let words = |words: &[&str]| words.iter().map(|word| Bytes::from((*word).to_owned())).collect();
        for with_key in [true, false] {
            let mut transaction = Transaction::default();
            transaction.open().unwrap();
            let script = (eval, words(&["EVAL", "return 1", "0"]));
            transaction.queue(eval, script.clone(), 1000, &u32::from).unwrap();
            if with_key {
                transaction.queue(set, (set, words(&["SET", "a", "1"])), 1000, &u32::from).unwrap();
                transaction.queue(eval, script, 1000, &u32::from).unwrap();
            }
            let location = transaction.take(&u32::from).unwrap().location.expect("a partition answers");
            assert_eq!(location.slot > 0, with_key);
        }
    }
}
