//! `MULTI ... EXEC` and `WATCH` of one connection.
//!
//! Commands are queued here and go to their partition as one request at `EXEC`; so all keys, watched ones among them, must
//! lie in one slot. `WATCH` asks the partition for the fingerprints of keys, and `EXEC` carries them: it goes ahead only
//! if the keys still have them. What counts as a change is for the keyspace's strategy to say.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consort_core::Watch;
use consort_data::errors::{CROSS_KEYSPACE, CROSS_SLOT};
use consort_data::registry::Kind;
use consort_data::route::Route;
use consort_data::{Command, Home, Homes};
use consort_resp::Value;

use crate::command::is_temporary;

/// Commands that the server answers itself and that may stand in a transaction, because they change nothing.
const LOCAL: [&str; 8] = ["ping", "echo", "time", "select", "info", "command", "publish", "spublish"];

/// The state.
#[derive(Debug, Default)]
pub struct Transaction {
    open: bool,
    spoilt: bool,
    home: Option<Home>,
    bytes: usize,
    queued: Vec<Queued>,
    /// The fingerprints of watched keys, as they were when each was watched first.
    watches: BTreeMap<Bytes, u128>,
    watched_home: Option<Home>,
    /// A `WATCH` was refused: an `EXEC` that was sent before its client could know must not go ahead without it.
    watch_failed: bool,
    /// Keys whose `WATCH` was refused for a temporary reason and has not succeeded since. `EXEC` refuses even
    /// after the client could have read that: the rest of a pipeline may arrive at any time.
    missed: BTreeSet<Bytes>,
    /// A command could not be queued for a temporary reason.
    interrupted: bool,
}

#[derive(Debug)]
struct Queued {
    /// As the client called it: `EVALSHA` is queued as `EVAL`.
    called: &'static Command,
    command: &'static Command,
    arguments: Vec<Bytes>,
}

/// Keys whose fingerprints were asked for.
#[derive(Debug)]
pub struct Watching {
    /// Where they live.
    pub home: Home,
    /// The keys.
    pub keys: Vec<Bytes>,
}

/// What `EXEC` is to do.
#[derive(Debug)]
pub struct Execution {
    /// Where the keys live; `None`: nothing touches a key and nothing is watched.
    pub home: Option<Home>,
    /// For the partition, in order.
    pub commands: Vec<(&'static Command, Vec<Bytes>)>,
    /// What the partition must find unchanged.
    pub watches: Vec<Watch>,
    /// For the server itself, with their places among the replies, rising.
    pub local: Vec<(usize, &'static Command, Vec<Bytes>)>,
    /// The places of scripts that may say something in channels, rising.
    pub saying: Vec<usize>,
}

/// Homes are others by now.
const MEANWHILE: Value =
    Value::Error(Cow::Borrowed("TRYAGAIN keyspaces or partitions changed meanwhile, nothing was done"));

impl Transaction {
    /// Are commands being queued?
    pub fn is_open(&self) -> bool {
        self.open
    }

    /// The number of queued commands; -1 outside of a transaction.
    pub fn queued(&self) -> i64 {
        if self.open { self.queued.len() as i64 } else { -1 }
    }

    /// The number of watched keys.
    pub fn watches(&self) -> usize {
        self.watches.len()
    }

    /// `MULTI`.
    ///
    /// # Errors
    /// One is open.
    pub fn open(&mut self) -> Result<Value, Value> {
        if self.open {
            return Err(Value::error("ERR MULTI calls can not be nested"));
        }
        self.open = true;
        Ok(Value::OK)
    }

    /// A command could not be queued: `EXEC` will refuse.
    pub fn spoil(&mut self, error: &Value) {
        self.spoilt |= self.open;
        self.interrupted |= self.open && is_temporary(error);
    }

    /// Records a `WATCH` that was refused for a temporary reason.
    pub fn miss(&mut self, keys: impl IntoIterator<Item = Bytes>) {
        self.missed.extend(keys);
    }

    /// Whether `EXEC` will refuse because of a temporary refusal.
    pub fn was_interrupted(&self) -> bool {
        self.interrupted || !self.missed.is_empty()
    }

    /// Whether `SELECT` is queued.
    pub fn selects(&self) -> bool {
        self.queued.iter().any(|queued| queued.command.name == "select")
    }

    /// Whether `EXEC` would send a request to a partition.
    pub fn has_keys(&self) -> bool {
        let has_keys = || self.queued.iter().any(|queued| queued.command.kind != Kind::Server);
        self.open && !self.spoilt && (!self.watches.is_empty() || has_keys())
    }

    /// `DISCARD`.
    ///
    /// # Errors
    /// None is open.
    pub fn discard(&mut self) -> Result<Value, Value> {
        if !self.open {
            return Err(Value::error("ERR DISCARD without MULTI"));
        }
        *self = Transaction::default();
        Ok(Value::OK)
    }

    /// Queues a command. `limit` is the most bytes that the queue may hold.
    ///
    /// # Errors
    /// The command may not stand in a transaction, or not in this one.
    pub fn queue(
        &mut self,
        called: &'static Command,
        (command, arguments): (&'static Command, Vec<Bytes>),
        limit: usize,
        homes: &dyn Homes,
    ) -> Result<Value, Value> {
        self.bytes += arguments.iter().map(|argument| argument.len() + 32).sum::<usize>();
        if self.bytes > limit {
            return Err(Value::error("ERR the transaction is longer than a request may be"));
        }
        if command.kind == Kind::Server {
            if !LOCAL.contains(&command.name) && command.name != "unwatch" {
                return Err(Value::error("ERR Command not allowed inside a transaction"));
            }
        } else if let Some(home) = home_of(command, &arguments, homes)? {
            self.set_home(home, homes)?;
        }
        self.queued.push(Queued { called, command, arguments });
        Ok(Value::Simple("QUEUED".into()))
    }

    fn set_home(&mut self, home: Home, homes: &dyn Homes) -> Result<(), Value> {
        if let Some(fixed) = self.home.or(self.watched_home).filter(|fixed| *fixed != home) {
            return Err(if self.is_still_at(fixed, homes) { apart(fixed, home) } else { MEANWHILE });
        }
        self.home = Some(home);
        Ok(())
    }

    /// Is all that was queued and watched so far where it was then?
    fn is_still_at(&self, home: Home, homes: &dyn Homes) -> bool {
        let of_queued = |Queued { command, arguments, .. }: &Queued| match command.kind {
            Kind::Server => None,
            _ => home_of(command, arguments, homes).ok().flatten(),
        };
        let mut all = self.queued.iter().filter_map(of_queued);
        all.all(|now| now == home) && self.watches.keys().all(|key| homes.home_of(key) == home)
    }

    /// What the client has asked for, in its own words but for scripts, which are spelt out.
    pub fn asked_for(&self) -> impl Iterator<Item = (&'static Command, &[Bytes])> {
        self.queued.iter().map(|queued| (queued.called, &queued.arguments[..]))
    }

    /// `EXEC`: the transaction and the watches are over, whatever becomes of them.
    ///
    /// # Errors
    /// None is open, or it is spoilt, or a keyspace was made or dropped since something was queued: it would be written where nobody looks for it.
    pub fn take(&mut self, homes: &dyn Homes) -> Result<Execution, Value> {
        if !self.open {
            return Err(Value::error("ERR EXEC without MULTI"));
        }
        let taken = std::mem::take(self);
        if taken.spoilt || taken.watch_failed || !taken.missed.is_empty() {
            return Err(Value::error("EXECABORT Transaction discarded because of previous errors."));
        }
        let (mut commands, mut local, mut saying) = (Vec::new(), Vec::new(), Vec::new());
        for (place, Queued { command, arguments, .. }) in taken.queued.into_iter().enumerate() {
            if command.kind == Kind::Server {
                local.push((place, command, arguments));
                continue;
            }
            if consort_data::script::may_say(command, &arguments) {
                saying.push(place);
            }
            commands.push((command, arguments));
        }
        // What names no key goes where the others go.
        let anywhere = (!commands.is_empty()).then(Home::default);
        let home = taken.home.or(taken.watched_home).or(anywhere);
        let is_there = |command: &&'static Command, arguments: &Vec<Bytes>| {
            home_of(command, arguments, homes).is_ok_and(|now| now.is_none() || now == home)
        };
        if !commands.iter().all(|(command, arguments)| is_there(command, arguments))
            || !taken.watches.keys().all(|key| Some(homes.home_of(key)) == home)
        {
            return Err(MEANWHILE);
        }
        let watches =
            taken.watches.into_iter().map(|(key, fingerprint)| Watch { key, fingerprint }).collect();
        Ok(Execution { home, commands, watches, local, saying })
    }

    /// `WATCH`: what to ask the partition.
    ///
    /// # Errors
    /// A transaction is open (which stays as it is), or the keys are in several slots.
    pub fn watch(&mut self, keys: &[Bytes], homes: &dyn Homes) -> Result<Watching, Value> {
        if self.open {
            return Err(Value::error("ERR WATCH inside MULTI is not allowed"));
        }
        let home = homes.home_of(&keys[0]);
        let mut others = keys.iter().map(|key| homes.home_of(key)).chain(self.watched_home);
        if let Some(other) = others.find(|other| *other != home) {
            self.watch_failed = true;
            let is_still_there = self.watched_home.is_none_or(|fixed| self.is_still_at(fixed, homes));
            return Err(if is_still_there { apart(home, other) } else { MEANWHILE });
        }
        // Each key is hashed with its whole value, so one that is named many times is asked for once.
        let (mut keys, mut seen) = (keys.to_vec(), std::collections::BTreeSet::new());
        keys.retain(|key| seen.insert(key.clone()));
        Ok(Watching { home, keys })
    }

    /// The partition's answer to `WATCH`: 16 bytes a key, little endian, or an error. `None`: the node was
    /// too busy to ask.
    pub fn watched(&mut self, watching: Watching, answer: Option<Value>) {
        let fingerprints = match answer {
            Some(Value::Array(fingerprints)) => fingerprints,
            Some(error) if !is_temporary(&error) => {
                self.watch_failed = true;
                return;
            }
            _ => return self.miss(watching.keys),
        };
        self.watched_home = Some(watching.home);
        for (key, fingerprint) in watching.keys.into_iter().zip(fingerprints) {
            let Value::Bulk(bytes) = fingerprint else { continue };
            let Ok(bytes) = <[u8; 16]>::try_from(bytes.as_ref()) else { continue };
            self.missed.remove(&key);
            self.watches.entry(key).or_insert(u128::from_le_bytes(bytes));
        }
    }

    /// The client has heard all answers before it says more. So a refused `WATCH` leaves nothing behind, as in Redis, unless `MULTI` was sent behind it before that: who
    /// begins a transaction now may be somebody else who shares the connection.
    pub fn heard_all(&mut self) {
        self.watch_failed &= self.open;
    }

    /// `UNWATCH`.
    pub fn unwatch(&mut self) {
        self.watches.clear();
        self.missed.clear();
        self.watched_home = None;
        self.watch_failed = false;
    }
}

/// Why keys of two homes cannot be in one transaction.
fn apart(one: Home, other: Home) -> Value {
    if one.keyspace == other.keyspace { CROSS_SLOT } else { CROSS_KEYSPACE }
}

/// The one home of a command's keys; `None`: it names none, and can be done anywhere.
fn home_of(command: &'static Command, arguments: &[Bytes], homes: &dyn Homes) -> Result<Option<Home>, Value> {
    if command.name == "scan" {
        return Err(Value::error("ERR Command not allowed inside a transaction"));
    }
    // Every slot counts as a group here: what is atomic is one slot.
    if let Some(home) = consort_data::route::one_home(command, arguments, homes)? {
        return Ok(Some(home));
    }
    match consort_data::route(command, arguments, homes, 0)? {
        Route::Home(_) => Ok(None),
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
    fn a_refused_watch_stops_the_exec_that_was_sent_behind_it() {
        let mut transaction = Transaction::default();
        let keys = [Bytes::from_static(b"a"), Bytes::from_static(b"b")];
        assert_eq!(transaction.watch(&keys, &u32::from).unwrap_err(), CROSS_SLOT);
        transaction.open().unwrap();
        let refusal = transaction.take(&u32::from).unwrap_err();
        assert!(matches!(&refusal, Value::Error(text) if text.starts_with("EXECABORT ")), "{refusal:?}");
        transaction.open().unwrap();
        assert!(transaction.take(&u32::from).is_ok(), "EXEC ended that");
        assert!(transaction.watch(&keys, &u32::from).is_err());
        transaction.unwatch();
        transaction.open().unwrap();
        assert!(transaction.take(&u32::from).is_ok(), "so does UNWATCH");
    }

    #[test]
    fn a_watch_whose_refusal_was_heard_leaves_nothing_behind() {
        let mut transaction = Transaction::default();
        let key = [Bytes::from_static(b"a")];
        let refused = |transaction: &mut Transaction| {
            let watching = transaction.watch(&key, &u32::from).unwrap();
            transaction.watched(watching, Some(Value::error("ERR this keyspace has no WATCH")));
        };
        refused(&mut transaction);
        transaction.heard_all();
        transaction.open().unwrap();
        assert!(transaction.take(&u32::from).is_ok(), "this may be somebody else's");
        refused(&mut transaction);
        transaction.open().unwrap();
        transaction.heard_all();
        assert!(transaction.take(&u32::from).is_err(), "MULTI stood behind the WATCH already");
    }

    #[test]
    fn a_temporarily_refused_watch_stops_exec_until_its_keys_are_watched() {
        let [a, b] = ["{1}a", "{1}b"].map(|key| [Bytes::from(key)]);
        let watch = |transaction: &mut Transaction, keys: &[Bytes], answer: Option<Value>| {
            let watching = transaction.watch(keys, &u32::from).unwrap();
            transaction.watched(watching, answer);
            transaction.heard_all();
        };
        let granted = || Some(Value::Array(vec![Value::Bulk(Bytes::from_static(&[7; 16]))]));
        for refusal in [None, Some(Value::error("TIMEOUT no leader")), Some(Value::error("TRYAGAIN moved"))] {
            for (next, goes_ahead) in [(&b, false), (&a, true)] {
                let mut transaction = Transaction::default();
                watch(&mut transaction, &a, refusal.clone());
                watch(&mut transaction, next, granted());
                transaction.open().unwrap();
                assert_eq!(transaction.take(&u32::from).is_ok(), goes_ahead, "{refusal:?}");
            }
        }
    }

    /// With each key compared with all before it this took minutes.
    #[test]
    fn very_many_keys_can_be_watched_at_once() {
        let mut transaction = Transaction::default();
        let keys: Vec<Bytes> = (0..200_000).map(|number| Bytes::from(format!("{{a}}{number}"))).collect();
        for print in [7, 8] {
            let watching = transaction.watch(&keys, &u32::from).unwrap();
            let prints = vec![Value::Bulk(Bytes::copy_from_slice(&[print; 16])); keys.len()];
            transaction.watched(watching, Some(Value::Array(prints)));
        }
        transaction.open().unwrap();
        let watches = transaction.take(&u32::from).unwrap().watches;
        assert_eq!(watches.len(), keys.len());
        assert!(
            watches.iter().all(|watch| watch.fingerprint == u128::from_le_bytes([7; 16])),
            "the first holds"
        );
    }

    /// Some keys are in a keyspace of their own, or none is.
    struct Prefixed(bool);

    impl Homes for Prefixed {
        fn keyspace_of(&self, key: &[u8]) -> u16 {
            u16::from(self.0 && key.starts_with(b"cart:"))
        }

        fn group_of(&self, home: Home) -> u32 {
            home.slot.into()
        }
    }

    #[test]
    fn a_watched_key_that_went_to_another_keyspace_stops_the_transaction() {
        let refused = "TRYAGAIN keyspaces or partitions changed meanwhile, nothing was done";
        for key in ["cart:{1}", "{1}"] {
            let mut transaction = Transaction::default();
            let watching = transaction.watch(&[Bytes::from(key)], &Prefixed(false)).unwrap();
            let print = Value::Bulk(Bytes::from_static(&[7; 16]));
            transaction.watched(watching, Some(Value::Array(vec![print])));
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
    fn a_script_without_keys_goes_where_the_others_go() {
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
            let home = transaction.take(&u32::from).unwrap().home.expect("a partition answers");
            assert_eq!(home.slot > 0, with_key);
        }
    }
}
