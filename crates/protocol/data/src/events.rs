//! Keyspace events, named as in Redis keyspace notifications.
//!
//! Events are derived from a command and its mutation, so handlers are unaware of them, and they cost one
//! check when disabled (`Stamp::notify`). A command that changes nothing emits nothing, whereas Redis
//! sometimes does (an `LTRIM` that removes nothing).

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::collection::{Kind, stream};
use crate::commands::hash_expiry::hsetex_has_time;
use crate::mutation::{FieldChange, Mutation, Operation};
use crate::number::parse_integer;
use crate::registry::Command;
use crate::route;
use crate::view::{Found, Pending, View};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyspaceEvent {
    pub name: &'static str,
    pub key: Bytes,
}

/// The events to publish, as configured by `notify-keyspace-events`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NotificationFilter(u32);

impl NotificationFilter {
    /// `K`: publish in a channel per key.
    pub const BY_KEY: NotificationFilter = NotificationFilter(1);
    /// `E`: publish in a channel per event name.
    pub const BY_EVENT: NotificationFilter = NotificationFilter(1 << 1);
    /// `m`: reads of missing keys.
    pub const MISSED: NotificationFilter = NotificationFilter(1 << 2);
    const NEW: NotificationFilter = NotificationFilter(1 << 3);
    const GENERIC: NotificationFilter = NotificationFilter(1 << 4);
    const STRING: NotificationFilter = NotificationFilter(1 << 5);
    const LIST: NotificationFilter = NotificationFilter(1 << 6);
    const SET: NotificationFilter = NotificationFilter(1 << 7);
    const HASH: NotificationFilter = NotificationFilter(1 << 8);
    const SORTED_SET: NotificationFilter = NotificationFilter(1 << 9);
    const EXPIRED: NotificationFilter = NotificationFilter(1 << 10);
    const STREAM: NotificationFilter = NotificationFilter(1 << 11);
    const EVICTED: NotificationFilter = NotificationFilter(1 << 12);
    /// There are no modules; this flag is only stored.
    const MODULE: NotificationFilter = NotificationFilter(1 << 13);
    /// The classes that `A` stands for.
    const ALL_CLASSES: NotificationFilter = NotificationFilter((1 << 14) - (1 << 4));

    pub(crate) const CHANGES: NotificationFilter = NotificationFilter(Self::ALL_CLASSES.0 | Self::BY_KEY.0);
    const LETTERS: [(char, NotificationFilter); 14] = [
        ('g', NotificationFilter::GENERIC),
        ('$', NotificationFilter::STRING),
        ('l', NotificationFilter::LIST),
        ('s', NotificationFilter::SET),
        ('h', NotificationFilter::HASH),
        ('z', NotificationFilter::SORTED_SET),
        ('x', NotificationFilter::EXPIRED),
        ('e', NotificationFilter::EVICTED),
        ('t', NotificationFilter::STREAM),
        ('d', NotificationFilter::MODULE),
        ('K', NotificationFilter::BY_KEY),
        ('E', NotificationFilter::BY_EVENT),
        ('m', NotificationFilter::MISSED),
        ('n', NotificationFilter::NEW),
    ];

    pub fn parse(letters: &str) -> Option<NotificationFilter> {
        letters.chars().try_fold(NotificationFilter::default(), |NotificationFilter(bits), letter| {
            let found =
                NotificationFilter::LETTERS.iter().find(|(known, _)| *known == letter).map(|(_, flag)| *flag);
            let NotificationFilter(more) =
                if letter == 'A' { NotificationFilter::ALL_CLASSES } else { found? };
            Some(NotificationFilter(bits | more))
        })
    }

    pub fn letters(self) -> String {
        let has_all = self.0 & NotificationFilter::ALL_CLASSES.0 == NotificationFilter::ALL_CLASSES.0;
        let others = NotificationFilter::LETTERS
            .iter()
            .filter(|(_, flag)| self.has(*flag) && !(has_all && NotificationFilter::ALL_CLASSES.has(*flag)));
        has_all.then_some('A').into_iter().chain(others.map(|(letter, _)| *letter)).collect()
    }

    pub fn has(self, any: NotificationFilter) -> bool {
        self.0 & any.0 != 0
    }

    /// Whether nothing is published, for lack of an event class or a channel type.
    pub fn is_disabled(self) -> bool {
        !self.has(NotificationFilter(NotificationFilter::BY_KEY.0 | NotificationFilter::BY_EVENT.0))
            || self.0 < NotificationFilter::MISSED.0
    }

    /// For sharing between threads.
    pub fn bits(self) -> u32 {
        self.0
    }

    pub fn from_bits(bits: u32) -> NotificationFilter {
        NotificationFilter(bits)
    }
}

struct Change<'a> {
    key: &'a [u8],
    is_written: bool,
    removes_elements: bool,
    adds_consumer: bool,
    /// The last operation deleted the key.
    is_deleted: bool,
    /// The new expiry, if an operation changed only that.
    expiry: Option<Option<u64>>,
    /// Likewise for a hash field.
    field_expiry: Option<Option<u64>>,
    before: Before<'a>,
    removes_expired_fields: bool,
    /// Whether the command changed the key, rather than only finding expired fields.
    is_changed: bool,
}

/// A key's state before the mutation.
enum Before<'a> {
    Absent,
    Expired,
    /// A hash whose fields have all expired.
    Emptied,
    Live(Found<'a>),
}

impl<'a> Before<'a> {
    fn new(found: Option<Found<'a>>, now_ms: u64) -> Self {
        match found {
            None => Before::Absent,
            Some(found) if found.is_expired(now_ms) => Before::Expired,
            Some(found) => found.at(now_ms).map_or(Before::Emptied, Before::Live),
        }
    }
}

/// One per key, in order of first occurrence.
fn changes_of<'a>(
    mutation: &'a Mutation,
    (view, transaction): (&'a View<'a>, Option<&'a Pending>),
    now_ms: u64,
) -> Vec<Change<'a>> {
    let (mut changes, mut indexes) = (Vec::new(), BTreeMap::new());
    // A renamed key is reported before its new name.
    let operations = mutation.operations().filter_map(Result::ok).flat_map(|operation| match operation {
        Operation::Rename { from, .. } => [Some(Operation::Delete { key: from }), Some(operation)],
        _ => [None, Some(operation)],
    });
    for operation in operations.flatten() {
        let Some(key) = operation.key().filter(|key| !crate::database::is_internal(key)) else { continue };
        if let Operation::SetElement { kind: Kind::Stream, name, .. }
        | Operation::RemoveElement { kind: Kind::Stream, name, .. } = operation
            && stream::is_producer_state(name)
        {
            continue;
        }
        let index = *indexes.entry(key).or_insert_with(|| {
            changes.push(Change {
                key,
                is_written: false,
                removes_elements: false,
                adds_consumer: false,
                is_deleted: false,
                expiry: None,
                field_expiry: None,
                before: Before::new(view.find(transaction, key), now_ms),
                removes_expired_fields: false,
                is_changed: false,
            });
            changes.len() - 1
        });
        let change = &mut changes[index];
        if let (Operation::RemoveElement { name, .. }, Before::Live(Found::Collection(hash))) =
            (&operation, &change.before)
            && hash.is_hidden(name)
        {
            change.removes_expired_fields |= !view.is_field_reported_expired(change.key, name);
            continue;
        }
        change.is_changed = true;
        change.is_deleted = matches!(operation, Operation::Delete { .. });
        match operation {
            Operation::Delete { .. } => {}
            Operation::Expire { expire_at_ms, .. } => change.expiry = Some(expire_at_ms),
            Operation::SetField { expire_at_ms, change: FieldChange::Expiry, .. } => {
                change.field_expiry = Some(expire_at_ms);
            }
            _ => {
                change.is_written = true;
                change.removes_elements |=
                    matches!(operation, Operation::RemoveElement { .. } | Operation::RemoveSelected { .. });
                if let Operation::SetElement { kind: Kind::Stream, name, is_new: true, .. } = operation {
                    change.adds_consumer |= stream::is_consumer(name);
                }
            }
        }
    }
    changes
}

struct EventSink {
    filter: NotificationFilter,
    events: Vec<KeyspaceEvent>,
}

impl EventSink {
    fn emit(&mut self, class: NotificationFilter, name: &'static str, key: &[u8]) {
        if self.filter.has(class) {
            self.events.push(KeyspaceEvent { name, key: Bytes::copy_from_slice(key) });
        }
    }

    /// Reports the expired key or fields that a change removes.
    fn emit_expiry(&mut self, change: &Change<'_>) {
        match change.before {
            Before::Expired => self.emit(NotificationFilter::EXPIRED, "expired", change.key),
            Before::Emptied => self.emit_expired_fields(change.key, true),
            _ if change.removes_expired_fields => self.emit_expired_fields(change.key, false),
            _ => {}
        }
    }

    fn emit_expired_fields(&mut self, key: &[u8], is_deleted: bool) {
        self.emit(NotificationFilter::HASH, "hexpired", key);
        if is_deleted {
            self.emit(NotificationFilter::GENERIC, "del", key);
        }
    }
}

pub(crate) fn for_command(
    (command, arguments): (&Command, &[Bytes]),
    mutation: Option<&Mutation>,
    (view, transaction): (&View<'_>, Option<&Pending>),
    filter: NotificationFilter,
    now_ms: u64,
) -> Vec<KeyspaceEvent> {
    let Some(mutation) = mutation.filter(|_| !filter.is_disabled()) else { return Vec::new() };
    // As in Redis, these report no keys, although their mutations may name some.
    if matches!(command.name, "swapdb" | "flushall" | "flushdb") {
        return Vec::new();
    }
    let mut sink = EventSink { filter, events: Vec::new() };
    for change in changes_of(mutation, (view, transaction), now_ms) {
        let key = change.key;
        let existed = matches!(change.before, Before::Live(_));
        let had_expired = matches!(change.before, Before::Expired | Before::Emptied);
        // In a merged keyspace an expired key remains until its expiry is settled, unless it is recreated.
        if view.merged().is_none_or(|table| change.is_written && !table.is_reported_expired(key)) {
            sink.emit_expiry(&change);
        }
        if had_expired && !change.is_written || !change.is_changed {
            continue;
        }
        // These commands delete the previous value first.
        let is_recreated =
            matches!(command.name, "rename" | "copy" | "restore" | "restore-asking" | "backup");
        if (!existed || is_recreated) && !change.is_deleted {
            sink.emit(NotificationFilter::NEW, "new", key);
        }
        emit_change(&mut sink, command, arguments, &change);
    }
    sink.events
}

fn emit_change(sink: &mut EventSink, command: &Command, arguments: &[Bytes], change: &Change<'_>) {
    let key = change.key;
    let class = match command.group {
        "string" | "bitmap" | "hyperloglog" => NotificationFilter::STRING,
        "list" => NotificationFilter::LIST,
        _ if command.name == "sort" => NotificationFilter::LIST,
        "set" => NotificationFilter::SET,
        "hash" => NotificationFilter::HASH,
        "sorted-set" | "geo" => NotificationFilter::SORTED_SET,
        "stream" => NotificationFilter::STREAM,
        _ => NotificationFilter::GENERIC,
    };
    let is_word_at = |index: usize, word: &str| {
        arguments.get(index).is_some_and(|argument| argument.eq_ignore_ascii_case(word.as_bytes()))
    };
    let [is_first, is_second] =
        [1, 2].map(|index: usize| arguments.get(index).is_some_and(|named| named == key));
    // Removing elements can delete a key and emits both events. Any other deletion emits only `del`.
    let takes_elements = matches!(command.group, "list" | "set" | "hash" | "sorted-set" | "stream")
        && !command.name.ends_with("store");
    match command.name {
        "rename" | "renamenx" => {
            return sink.emit(class, if is_first { "rename_from" } else { "rename_to" }, key);
        }
        "move" => return sink.emit(class, if is_first { "move_from" } else { "move_to" }, key),
        "smove" => sink.emit(class, if is_first { "srem" } else { "sadd" }, key),
        "lmove" | "blmove" | "rpoplpush" | "brpoplpush" => {
            let is_lmove = command.name.ends_with("lmove");
            if is_second {
                sink.emit(class, if is_lmove && is_word_at(4, "right") { "rpush" } else { "lpush" }, key);
            }
            if is_first {
                sink.emit(class, if is_lmove && is_word_at(3, "left") { "lpop" } else { "rpop" }, key);
            }
        }
        "hsetex" => {
            sink.emit(class, "hset", key);
            if change.removes_elements || change.is_deleted {
                sink.emit(class, "hdel", key);
            } else if hsetex_has_time(arguments) {
                sink.emit(class, "hexpire", key);
            }
        }
        _ if change.field_expiry == Some(None) => sink.emit(class, "hpersist", key),
        _ if change.field_expiry.is_some() => sink.emit(class, "hexpire", key),
        // Reading, acknowledging or claiming entries does not change the stream.
        "xnack" => {}
        "xreadgroup" | "xack" | "xclaim" | "xautoclaim" if !change.adds_consumer => {}
        "xreadgroup" | "xclaim" | "xautoclaim" => sink.emit(class, "xgroup-createconsumer", key),
        _ if change.is_written || (change.is_deleted && takes_elements) => {
            sink.emit(class, event_name(command, arguments), key);
            if command.name == "xadd" && change.removes_elements {
                sink.emit(class, "xtrim", key);
            }
        }
        _ => {}
    }
    let sets_expiry = match command.name {
        "set" => (3..arguments.len())
            .any(|at| ["ex", "px", "exat", "pxat"].iter().any(|word| is_word_at(at, word))),
        name => matches!(name, "setex" | "psetex") || change.expiry.flatten().is_some(),
    };
    match () {
        () if change.is_deleted => sink.emit(NotificationFilter::GENERIC, "del", key),
        () if sets_expiry => sink.emit(NotificationFilter::GENERIC, "expire", key),
        () if change.expiry == Some(None) => sink.emit(NotificationFilter::GENERIC, "persist", key),
        () => {}
    }
}

fn event_name(command: &Command, arguments: &[Bytes]) -> &'static str {
    let is_word = |word: &Bytes, one: &str| word.eq_ignore_ascii_case(one.as_bytes());
    // `LMPOP` and `ZMPOP` name the end after their keys.
    let takes_first = || {
        let at = command.numkeys as usize;
        let count = arguments.get(at).and_then(|count| parse_integer(count)).unwrap_or_default();
        let word = arguments.get(at + 1 + count as usize);
        word.is_some_and(|word| is_word(word, "LEFT") || is_word(word, "MIN"))
    };
    let is_option =
        |word: &&Bytes| ["NX", "XX", "GT", "LT", "CH", "INCR"].iter().any(|one| is_word(word, one));
    let has_incr_option = || arguments[2..].iter().take_while(is_option).any(|word| is_word(word, "INCR"));
    let subcommand = || arguments.get(1).map(|word| word.to_ascii_lowercase()).unwrap_or_default();
    match command.name {
        "setnx" | "setex" | "psetex" | "getset" | "mset" | "msetnx" | "msetex" | "bitop" => "set",
        "incr" | "decr" | "decrby" | "increx" => "incrby",
        "bitfield" => "setbit",
        "pfmerge" => "pfadd",
        "hmset" | "hsetnx" => "hset",
        "hgetdel" | "hgetex" | "hexpire" | "hpexpire" | "hexpireat" | "hpexpireat" => "hdel",
        "lpushx" => "lpush",
        "rpushx" => "rpush",
        "blpop" => "lpop",
        "brpop" => "rpop",
        "lmpop" | "blmpop" => {
            if takes_first() {
                "lpop"
            } else {
                "rpop"
            }
        }
        "sort" => "sortstore",
        "geoadd" => "zadd",
        "georadius" | "georadiusbymember" => "georadiusstore",
        "xdelex" | "xackdel" => "xdel",
        "xgroup" => match &subcommand()[..] {
            b"create" => "xgroup-create",
            b"createconsumer" => "xgroup-createconsumer",
            b"delconsumer" => "xgroup-delconsumer",
            b"destroy" => "xgroup-destroy",
            _ => "xgroup-setid",
        },
        "zincrby" => "zincr",
        "zadd" if has_incr_option() => "zincr",
        "bzpopmin" => "zpopmin",
        "bzpopmax" => "zpopmax",
        "zmpop" | "bzmpop" => {
            if takes_first() {
                "zpopmin"
            } else {
                "zpopmax"
            }
        }
        "copy" => "copy_to",
        "backup" | "restore-asking" => "restore",
        name => name,
    }
}

pub fn expired<'k>(keys: impl Iterator<Item = &'k [u8]>, filter: NotificationFilter) -> Vec<KeyspaceEvent> {
    let mut sink = EventSink { filter, events: Vec::new() };
    if !filter.is_disabled() {
        keys.for_each(|key| sink.emit(NotificationFilter::EXPIRED, "expired", key));
    }
    sink.events
}

/// The events of a mutation that only removes expired keys and fields.
pub(crate) fn for_expiry(
    mutation: &Mutation,
    view: &View<'_>,
    filter: NotificationFilter,
) -> Vec<KeyspaceEvent> {
    let mut sink = EventSink { filter, events: Vec::new() };
    if !filter.is_disabled() {
        changes_of(mutation, (view, None), view.now_ms).iter().for_each(|change| sink.emit_expiry(change));
    }
    sink.events
}

/// For hashes that lost expired fields, each with whether none is left.
pub(crate) fn expired_fields(hashes: &[(&Bytes, bool)], filter: NotificationFilter) -> Vec<KeyspaceEvent> {
    let mut sink = EventSink { filter, events: Vec::new() };
    if !filter.is_disabled() {
        hashes.iter().for_each(|(key, is_deleted)| sink.emit_expired_fields(key, *is_deleted));
    }
    sink.events
}

pub fn evicted<'k>(keys: impl Iterator<Item = &'k [u8]>, filter: NotificationFilter) -> Vec<KeyspaceEvent> {
    let mut sink = EventSink { filter, events: Vec::new() };
    if !filter.is_disabled() {
        keys.for_each(|key| sink.emit(NotificationFilter::EVICTED, "evicted", key));
    }
    sink.events
}

/// The `keymiss` events of a read.
pub fn missed(command: &Command, arguments: &[Bytes], view: &View<'_>) -> Vec<KeyspaceEvent> {
    let keys = route::keys_of(command, arguments).unwrap_or_default().into_iter().map(|at| &arguments[at]);
    let is_missed = |key: &&Bytes| view.find(None, key).and_then(|found| found.at(view.now_ms)).is_none();
    keys.filter(is_missed)
        .map(|key| KeyspaceEvent { name: "keymiss", key: Bytes::copy_from_slice(key) })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Stamp, Table, prepare};

    /// Runs the commands in order and returns their events as `name key`.
    fn emitted(letters: &str, commands: &[&str]) -> Vec<String> {
        let (mut table, mut emitted) = (Table::new(), Vec::new());
        for (at, words) in commands.iter().enumerate() {
            let arguments: Vec<Bytes> =
                words.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
            let command = Command::lookup(&arguments[0]).expect("a command");
            // One second between commands.
            let time_ms = 1000 * (at as u64 + 1);
            let notify = NotificationFilter::parse(letters).expect("letters");
            let stamp = Stamp { time_ms, notify, ..Stamp::default() };
            let prepared = prepare(command, &arguments, &View::new(&table, None, time_ms), &stamp);
            emitted.extend(
                prepared
                    .events
                    .iter()
                    .map(|event| format!("{} {}", event.name, String::from_utf8_lossy(&event.key))),
            );
            if let Some(mutation) = prepared.mutation {
                table.apply(&mutation).expect("the mutation is well formed");
            }
        }
        emitted
    }

    #[test]
    fn flag_letters_round_trip() {
        for (letters, canonical) in
            [("KEA", "AKE"), ("Ex", "xE"), ("", ""), ("g$lshzxetdn", "An"), ("Kmn", "Kmn")]
        {
            assert_eq!(
                NotificationFilter::parse(letters).expect("letters").letters(),
                canonical,
                "{letters}"
            );
        }
        assert_eq!(NotificationFilter::parse("Kq"), None);
        let is_disabled =
            |letters| NotificationFilter::parse(letters).is_some_and(NotificationFilter::is_disabled);
        assert!(
            is_disabled("")
                && is_disabled("A")
                && is_disabled("KE")
                && !is_disabled("Kn")
                && !is_disabled("Em")
        );
    }

    #[test]
    fn removing_the_last_element_also_emits_del() {
        let commands = ["rpush l a b", "lpop l", "rpop l", "sadd s a", "spop s", "hset h f v", "hdel h f"];
        let expected = [
            "rpush l", "lpop l", "rpop l", "del l", "sadd s", "spop s", "del s", "hset h", "hdel h", "del h",
        ];
        assert_eq!(emitted("KA", &commands), expected);
    }

    #[test]
    fn expired_precedes_events_of_the_new_value() {
        let commands =
            ["set k v PX 500", "set k w", "set j v PX 500", "get j", "set k v", "expire k -1", "del k"];
        let expected = [
            "new k",
            "set k",
            "expire k",
            "expired k",
            "new k",
            "set k",
            "new j",
            "set j",
            "expire j",
            "expired j",
            "set k",
            "del k",
        ];
        assert_eq!(emitted("KAn", &commands), expected);
    }

    #[test]
    fn transaction_emits_events_for_each_command() {
        let words = |words: &str| words.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
        let queued = ["set k v", "get k", "rename k j", "eval redis.call('del','j')error('x') 1 j", "del j"];
        let queued = queued.map(|line| {
            let arguments: Vec<Bytes> = words(line);
            (Command::lookup(&arguments[0]).expect("a command"), arguments)
        });
        let stamp = Stamp { notify: NotificationFilter::parse("KA").expect("letters"), ..Stamp::default() };
        let prepared = crate::prepare_transaction(&queued, &[], &View::new(&Table::new(), None, 0), &stamp);
        let emitted: Vec<_> = prepared.events.iter().map(|event| (event.name, &event.key[..])).collect();
        let expected = [("set", b"k"), ("rename_from", b"k"), ("rename_to", b"j"), ("del", b"j")];
        assert_eq!(emitted, expected.map(|(name, key)| (name, &key[..])));
    }

    #[test]
    fn unselected_events_are_not_emitted() {
        assert_eq!(emitted("Eg", &["set k v EX 5", "lpush l a", "del k l"]), ["expire k", "del k", "del l"]);
        assert!(emitted("A", &["set k v"]).is_empty(), "no channel type is selected");
    }
}
