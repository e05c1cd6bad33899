//! Replays a change feed with `VALUES both`, as a reader would.
//!
//! The old values of each entry must be the replayed ones, which shows a change that is missing, repeated or
//! out of order. An entry of a merged keyspace has no old values, and only replaces its key.

use std::collections::BTreeMap;

use crate::Anomaly;

/// The fields of an entry, or the elements of a key. A string is one element with an empty name.
pub type Fields = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Debug)]
pub struct Replay {
    keys: BTreeMap<Vec<u8>, Key>,
    sequence: u64,
    has_initial: bool,
    /// Whether the entries of ordered groups have old values, which are then checked.
    pub has_old_values: bool,
    slot_of: fn(&[u8]) -> u16,
}

#[derive(Debug, Default)]
struct Key {
    elements: Fields,
    /// False until the feed has given its whole value.
    is_known: bool,
    /// A merged replica reports an expired key as deleted, which its next group then reports again.
    may_expire_again: bool,
}

fn show(fields: &Fields) -> String {
    let pairs =
        fields.iter().map(|(name, value)| format!("{}={}", name.escape_ascii(), value.escape_ascii()));
    format!("{{{}}}", Vec::from_iter(pairs).join(" "))
}

fn number(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

fn with_sign(entry: &Fields, sign: u8) -> Fields {
    entry
        .iter()
        .filter_map(|(name, value)| Some((name.strip_prefix(&[sign])?.to_vec(), value.clone())))
        .collect()
}

impl Replay {
    /// Without `has_initial`, no key may exist when the feed starts.
    pub fn new(has_initial: bool, slot_of: fn(&[u8]) -> u16) -> Replay {
        Replay { keys: BTreeMap::new(), sequence: 0, has_initial, has_old_values: true, slot_of }
    }

    /// Of the entries of other databases, only the number is checked.
    pub fn apply(&mut self, entry: &Fields, database: &[u8]) -> Result<(), Anomaly> {
        let field = |name: &str| entry.get(name.as_bytes()).map_or(&[][..], Vec::as_slice);
        self.sequence += 1;
        if number(field("seq")) != Some(self.sequence) || field("event") == b"gap" {
            return Err(Anomaly::NotExactlyOnce(format!(
                "entries are missing or repeated: number {} is {}",
                self.sequence,
                show(entry)
            )));
        }
        if ![database, b"*"].contains(&field("db")) {
            return Ok(());
        }
        if let [first, last] =
            Vec::from_iter(field("slots").split(|byte| *byte == b'-').filter_map(number))[..]
        {
            let excepted = with_sign(entry, b'!');
            for (name, key) in self.keys.iter_mut().filter(|(name, _)| name.starts_with(field("key"))) {
                if (first..=last).contains(&(self.slot_of)(name).into())
                    && !excepted.keys().any(|prefix| name.starts_with(prefix))
                {
                    *key = Key {
                        elements: Fields::new(),
                        is_known: true,
                        may_expire_again: field("event") == b"resync",
                    };
                }
            }
            // A key may have come and expired unseen.
            self.has_initial |= field("event") == b"resync";
            return Ok(());
        }
        let key = self
            .keys
            .entry(field("key").to_vec())
            .or_insert(Key { is_known: !self.has_initial, ..Key::default() });
        let [mut new, removed, mut old] = [b'+', b'-', b'~'].map(|sign| with_sign(entry, sign));
        new.extend(entry.get(&b"value"[..]).map(|value| (Vec::new(), value.clone())));
        old.extend(entry.get(&b"old"[..]).map(|value| (Vec::new(), value.clone())));
        let is_whole = matches!(field("type"), b"none" | b"string") || field("replace") == b"1";
        let is_changed = |name: &Vec<u8>| is_whole || new.contains_key(name) || removed.contains_key(name);
        let replaced: Fields = key.elements.extract_if(.., |name, _| is_changed(name)).collect();
        let (is_merged, is_repeat) =
            (field("merged") == b"1", key.may_expire_again && field("event") == b"expired");
        if key.is_known
            && self.has_old_values
            && !is_merged
            && !is_repeat
            && replaced != *(if field("event") == b"initial" { &new } else { &old })
        {
            return Err(Anomaly::Order(format!("{} does not follow {}", show(entry), show(&replaced))));
        }
        (key.is_known, key.may_expire_again) = (key.is_known || is_whole, is_merged && new.is_empty());
        key.elements.extend(new);
        Ok(())
    }

    /// `stored` is empty for an absent key.
    pub fn compare(&self, key: &[u8], stored: &Fields) -> Result<(), Anomaly> {
        let replayed = self.keys.get(key).map(|key| key.elements.clone()).unwrap_or_default();
        match replayed == *stored {
            true => Ok(()),
            false => Err(Anomaly::NotExactlyOnce(format!(
                "{} is {}, but the feed gives {}",
                key.escape_ascii(),
                show(stored),
                show(&replayed)
            ))),
        }
    }
}
