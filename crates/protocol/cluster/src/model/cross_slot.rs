//! Cross-slot use: commands that rely on keys of different slots being in one partition.
//!
//! A cluster founded with one partition records such commands in its catalogue, and splits by itself only
//! while the record is empty. `catalogue::growth` keeps the record, and `ordered::cross_slot` enforces it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use consort_data::Command;
use consort_data::database::name_of;
use consort_data::registry::Spread;
use consort_data::route::{key_at, keys_of};
use consort_data::script::is_script_command;
use consort_data::slot::{has_tag, key_slot};
use serde::{Deserialize, Serialize};

use crate::model::request::Call;

const MAX_COMMANDS: usize = 64;
const MAX_COMMAND_BYTES: usize = 32;
/// Per command.
const MAX_PREFIXES: usize = 16;
const MAX_PREFIX_BYTES: usize = 32;
/// The name for the [batches](Call::batch) of an import.
pub const IMPORT: &str = "import";

/// How the `raft` partitions treat a cross-slot request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum CrossSlotPolicy {
    /// The cluster never splits by itself, so nothing is recorded.
    #[default]
    Untracked,
    /// The cluster may still split by itself, or its catalogue is not known yet. The request waits.
    Undecided,
    /// Only an operator can split the partition. Uses beyond these are recorded in the background.
    Allowed(Arc<CrossSlotUses>),
    /// A split was decided before any use was recorded.
    Refused,
}

/// The key prefixes of cross-slot requests, by command. Its size is bounded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrossSlotUses(BTreeMap<String, Prefixes>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prefixes {
    pub listed: BTreeSet<Vec<u8>>,
    /// Whether further prefixes did not fit.
    pub has_more: bool,
}

impl CrossSlotUses {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &Prefixes)> {
        self.0.iter().map(|(command, prefixes)| (command.as_str(), prefixes))
    }

    /// Whether inserting the use would change nothing.
    pub fn covers(&self, command: &str, prefix: &[u8]) -> bool {
        let is_too_long = command.len() > MAX_COMMAND_BYTES || prefix.len() > MAX_PREFIX_BYTES;
        is_too_long
            || self.0.get(command).map_or(self.0.len() >= MAX_COMMANDS, |prefixes| {
                prefixes.has_more || prefixes.listed.contains(prefix)
            })
    }

    pub fn insert(&mut self, command: &str, prefix: &[u8]) {
        if self.covers(command, prefix) {
            return;
        }
        let prefixes = self.0.entry(command.to_owned()).or_default();
        prefixes.has_more = prefixes.listed.len() >= MAX_PREFIXES;
        if !prefixes.has_more {
            prefixes.listed.insert(prefix.to_vec());
        }
    }

    pub fn merge(&mut self, other: &CrossSlotUses) {
        for (command, prefixes) in other.iter() {
            prefixes.listed.iter().for_each(|prefix| self.insert(command, prefix));
            if let Some(own) = self.0.get_mut(command) {
                own.has_more |= prefixes.has_more;
            }
        }
    }

    /// Whether merging `other` would change nothing.
    pub fn includes(&self, other: &CrossSlotUses) -> bool {
        let mut merged = self.clone();
        merged.merge(other);
        merged == *self
    }
}

/// The name under which a call is recorded; `None` if it cannot rely on slots being together.
///
/// `MGET`, `EXISTS` and `TOUCH` are not recorded. They keep working after a split, and their atomicity
/// matters only beside an atomic write to the same keys, which is recorded.
pub fn recorded_name(call: &Call) -> Option<&'static str> {
    match call {
        Call::Command { command, arguments, token } => match command.spread {
            _ if !may_have_several_keys(command, arguments) => None,
            Spread::OneSlot => Some(command.name),
            Spread::Parts(_) if command.is_read() => None,
            Spread::Parts(_) => Some(if token.is_some() { "idempotent" } else { command.name }),
            Spread::Everywhere(_) | Spread::Cursor | Spread::Batch => None,
        },
        Call::Transaction { .. } if call.token().is_some() => Some(IMPORT),
        Call::Transaction { .. } => Some("exec"),
        Call::Fingerprint { .. } => Some("watch"),
        Call::Admin(_) => None,
    }
}

fn may_have_several_keys(command: &Command, arguments: &[Bytes]) -> bool {
    let has_one_key = command.keys.last == command.keys.first as i32
        && command.numkeys == 0
        && command.stores == 0
        && !command.streams
        && command.name != "sort_ro";
    !has_one_key && arguments.len() > 2
}

/// Whether a recorded command keeps working after a split, although no longer atomically.
pub fn survives_split(name: &str) -> bool {
    Command::lookup(name.as_bytes()).is_some_and(|command| matches!(command.spread, Spread::Parts(_)))
}

pub fn has_script(call: &Call) -> bool {
    match call {
        Call::Command { command, .. } => is_script_command(command),
        Call::Transaction { commands, .. } => commands.iter().any(|(command, _)| is_script_command(command)),
        Call::Fingerprint { .. } | Call::Admin(_) => false,
    }
}

/// The part of a key that names its kind: up to the first colon, or else up to the first digit or
/// punctuation. The rest may identify a user, and is never recorded.
fn prefix_of(key: &[u8]) -> &[u8] {
    let start = &key[..key.len().min(MAX_PREFIX_BYTES)];
    let after_first = |is_end: fn(&u8) -> bool| start.iter().skip(1).position(is_end).map(|at| at + 1);
    let end = after_first(|byte| *byte == b':').map(|colon| colon + 1);
    &start[..end.or_else(|| after_first(|byte| !byte.is_ascii_alphabetic())).unwrap_or(start.len())]
}

/// The slots and prefixes of one request's keys. It is reused, so that a request allocates nothing.
#[derive(Debug, Default)]
pub struct KeySummary {
    slot: Option<u16>,
    spans_slots: bool,
    /// The distinct prefixes, concatenated, and the end of each.
    bytes: Vec<u8>,
    ends: Vec<usize>,
}

impl KeySummary {
    pub fn clear(&mut self) {
        (self.slot, self.spans_slots) = (None, false);
        self.bytes.clear();
        self.ends.clear();
    }

    pub fn spans_slots(&self) -> bool {
        self.spans_slots
    }

    pub fn prefixes(&self) -> impl Iterator<Item = &[u8]> {
        let starts = std::iter::once(&0).chain(&self.ends);
        starts.zip(&self.ends).map(|(start, end)| &self.bytes[*start..*end])
    }

    pub fn add_key(&mut self, key: &[u8]) {
        if !self.spans_slots {
            let slot = key_slot(key);
            self.spans_slots = *self.slot.get_or_insert(slot) != slot;
        }
        // One more than the record holds, so that it notes the overflow.
        if self.ends.len() > MAX_PREFIXES {
            return;
        }
        let prefix = prefix_of(name_of(key));
        if !self.prefixes().any(|known| known == prefix) {
            self.bytes.extend_from_slice(prefix);
            self.ends.push(self.bytes.len());
        }
    }

    /// Stands for all keys that begin with `prefix`.
    pub fn add_keys_under(&mut self, prefix: &[u8]) {
        self.spans_slots |= !has_tag(prefix);
        self.add_key(prefix);
    }

    /// Adds the keys that the call names. A script may compute others.
    pub fn add_call(&mut self, call: &Call) {
        match call {
            Call::Command { command, arguments, .. } => self.add_command(command, arguments),
            // An import regroups its batches after a split, so only a single command can rely on one group.
            Call::Transaction { commands, .. } if call.token().is_some() => {
                for (command, arguments) in &commands[1..] {
                    let is_whole =
                        command.spread == Spread::OneSlot && may_have_several_keys(command, arguments);
                    if is_whole && !self.spans_slots {
                        self.clear();
                        self.add_command(command, arguments);
                    }
                }
            }
            Call::Transaction { commands, watches } => {
                commands.iter().for_each(|(command, arguments)| self.add_command(command, arguments));
                watches.iter().for_each(|watch| self.add_key(&watch.key));
            }
            Call::Fingerprint { keys } => keys.iter().for_each(|key| self.add_key(key)),
            Call::Admin(_) => {}
        }
    }

    pub fn add_command(&mut self, command: &Command, arguments: &[Bytes]) {
        for index in keys_of(command, arguments).unwrap_or_default() {
            self.add_key(key_at(command, arguments, index));
        }
        for prefix in consort_data::key_prefixes(command.name, arguments) {
            self.add_keys_under(&prefix);
        }
        if matches!(command.spread, Spread::Everywhere(_) | Spread::Cursor) {
            self.add_keys_under(b"");
        }
    }
}

#[cfg(test)]
mod tests {
    use consort_data::Route;

    use super::*;

    fn call(text: &str) -> Call {
        let arguments: Vec<Bytes> = text.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
        Call::Command { command: Command::lookup(&arguments[0]).expect("a command"), arguments, token: None }
    }

    fn recorded(call: &Call) -> Option<&'static str> {
        let mut keys = KeySummary::default();
        keys.add_call(call);
        recorded_name(call).filter(|_| keys.spans_slots())
    }

    #[test]
    fn only_atomic_commands_over_several_slots_are_recorded() {
        let examples = [
            ("set a b", None),
            ("rename a b", Some("rename")),
            ("rename {t}a {t}b", None),
            ("blpop a b 0", Some("blpop")),
            ("xread streams a b 0 0", Some("xread")),
            ("eval script 2 a b", Some("eval")),
            ("sort a store b", Some("sort")),
            ("sort_ro {t}a by weight:*", Some("sort_ro")),
            ("sort_ro {t}a by {t}weight:*", None),
            ("mset a 1 b 2", Some("mset")),
            ("del a b", Some("del")),
            ("mget a b", None),
            ("scan 0 count 10", None),
        ];
        for (text, name) in examples {
            assert_eq!(recorded(&call(text)), name, "{text}");
        }
        assert!(survives_split("mset") && !survives_split("msetnx") && !survives_split("idempotent"));
    }

    #[test]
    fn import_batch_is_recorded_only_for_a_command_that_needs_one_slot() {
        let batch = |texts: &[&str]| {
            let parts = texts.iter().map(|text| match call(text) {
                Call::Command { command, arguments, .. } => (command, arguments),
                other => unreachable!("{other:?}"),
            });
            Call::batch("token".into(), None, &parts.collect::<Vec<_>>())
        };
        assert_eq!(recorded(&batch(&["set a 1", "del b c", "rename {t}a {t}b", "rename {u}a {u}b"])), None);
        assert_eq!(recorded(&batch(&["set a 1", "rename a b", "rename {t}a {t}b"])), Some(IMPORT));
    }

    /// Guards the shortcut for single-key commands against new rows of the command table.
    #[test]
    fn every_command_that_a_split_would_refuse_is_recorded() {
        let tails =
            ["a b", "a b c d", "2 a b", "a 2 b c", "a b 2 c d", "a store b", "a by b*", "streams a b 0 0"];
        let mut refused = BTreeSet::new();
        for (command, tail) in Command::all().iter().flat_map(|command| tails.map(|tail| (command, tail))) {
            let call = call(&format!("{} {tail}", command.name));
            let Call::Command { arguments, .. } = &call else { unreachable!("built above") };
            let route: Result<Route, _> = consort_data::route(command, arguments, &u32::from, 0);
            if route.is_err_and(|error| format!("{error:?}").contains("CROSSSLOT")) {
                assert_eq!(recorded(&call), Some(command.name), "{} {tail}", command.name);
                refused.insert(command.name);
            }
        }
        assert!(refused.len() > 30, "{refused:?}");
    }

    #[test]
    fn prefix_omits_the_identifying_part_of_a_key() {
        let examples = [
            ("bull:mail:17", "bull:"),
            (":1:views", ":1:"),
            ("my_app:user", "my_app:"),
            ("celery-task-meta-5f3a", "celery"),
            ("_kombu.binding.celery", "_kombu"),
            ("user17", "user"),
            ("queue", "queue"),
            ("", ""),
        ];
        for (key, prefix) in examples {
            assert_eq!(prefix_of(key.as_bytes()), prefix.as_bytes(), "{key}");
        }
        assert_eq!(prefix_of(&[b'k'; 1000]).len(), MAX_PREFIX_BYTES);
    }

    #[test]
    fn record_is_bounded_and_notes_an_overflow() {
        let mut uses = CrossSlotUses::default();
        for (command, prefix) in (0..100).flat_map(|command| (0..100).map(move |prefix| (command, prefix))) {
            uses.insert(&format!("{command:032}"), format!("{prefix:032}").as_bytes());
        }
        assert_eq!(uses.iter().count(), MAX_COMMANDS);
        assert!(uses.iter().all(|(_, prefixes)| prefixes.has_more && prefixes.listed.len() == MAX_PREFIXES));
        assert!(uses.covers("another", b"prefix"));
        let mut merged = CrossSlotUses::default();
        assert!(!merged.includes(&uses));
        merged.merge(&uses);
        assert_eq!(merged, uses);
    }
}
