//! Parsers for the values of configuration fields.

use std::collections::BTreeMap;

use consort_acl::profile::Profile;

use super::Address;
use super::units::{parse_bytes, parse_duration};

pub(super) fn secret(text: &str) -> Option<Option<String>> {
    Some((!text.is_empty()).then(|| text.to_string()))
}

/// Accepts letters, digits, `.`, `_` and `-`, which are safe in file names, log lines and `CLUSTER NODES`
/// rows.
pub(super) fn name(text: &str) -> Option<String> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    ((1..=64).contains(&text.len()) && text.bytes().all(allowed)).then(|| text.to_string())
}

pub(super) fn yes_or_no(text: &str) -> Option<bool> {
    consort_parse::boolean(text)
}

/// An address to listen on, or none for `off`.
pub(super) fn listener(text: &str) -> Option<Option<Address>> {
    match yes_or_no(text) {
        Some(false) => Some(None),
        // `1` is meant as a switch, not as a port.
        Some(true) => None,
        None => Address::to_listen(text).ok().map(Some),
    }
}

pub(super) fn between<T: PartialOrd>(value: T, low: T, high: T) -> Option<T> {
    (value >= low && value <= high).then_some(value)
}

pub(super) fn size(text: &str, low: u64, high: u64) -> Option<u64> {
    between(parse_bytes(text)?, low, high)
}

pub(super) fn duration(text: &str, low_ms: u64, high_ms: u64) -> Option<std::time::Duration> {
    let duration = parse_duration(text)?;
    between(duration.as_millis() as u64, low_ms, high_ms)?;
    Some(duration)
}

pub(super) fn select_profiles(text: &str) -> Option<BTreeMap<u32, Profile>> {
    if consort_parse::word(text) == "none" {
        return Some(BTreeMap::new());
    }
    let mut profiles = BTreeMap::new();
    for entry in text.split(',') {
        let mut words = entry.split_whitespace();
        let number = words.next()?.parse().ok().filter(|number| (1..=1000).contains(number))?;
        let mut profile = Profile::default();
        for word in words {
            profile.set(word.as_bytes()).ok()?;
        }
        // An empty profile is probably a mistake.
        if profile == Profile::default() || profiles.insert(number, profile).is_some() {
            return None;
        }
    }
    Some(profiles)
}
