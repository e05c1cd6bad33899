//! Catches glob patterns such as `user:*` where a command takes a literal key prefix.

use bytes::Bytes;
use consort_resp::Value;

use super::{error, lossy};

/// The error for a prefix that contains `*` or a range such as `[a-z]`. It suggests the likely intended
/// prefix, followed by `advice`.
pub(crate) fn pattern_error(prefix: &[u8], advice: &str) -> Option<Value> {
    // `?` and other brackets are common in real keys, such as URLs.
    let has_range = prefix.windows(5).any(|part| matches!(part, [b'[', _, b'-', _, b']']));
    if !prefix.contains(&b'*') && !has_range {
        return None;
    }
    let literal = prefix.iter().take_while(|byte| !b"*?[".contains(byte)).count();
    let meant = match &prefix[..literal] {
        [] => "the empty prefix '', whose keyspace always exists".to_owned(),
        meant => format!("'{}'", lossy(meant)),
    };
    Some(error(format!("ERR a prefix is not a pattern: instead of '{}', use {meant}{advice}", lossy(prefix))))
}

/// Returns the options without `LITERAL`, which a prefix that looks like a pattern requires.
pub(super) fn check_new_prefix(prefix: &[u8], options: &[Bytes]) -> Result<Vec<Bytes>, Value> {
    let rest: Vec<Bytes> =
        options.iter().filter(|word| !word.eq_ignore_ascii_case(b"literal")).cloned().collect();
    match pattern_error(prefix, "; add LITERAL if the keys really begin like that") {
        Some(error) if rest.len() == options.len() => Err(error),
        _ => Ok(rest),
    }
}
