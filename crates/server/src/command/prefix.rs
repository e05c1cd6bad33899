//! Catches glob patterns such as `user:*` where a command takes a literal key prefix.

use bytes::Bytes;
use resp::Value;

use super::{error, lossy};

/// The error for a prefix that contains `*`. It names the prefix that was probably meant, then `advice`.
pub(crate) fn pattern_error(prefix: &[u8], advice: &str) -> Option<Value> {
    if !prefix.contains(&b'*') {
        return None;
    }
    let literal = prefix.iter().take_while(|byte| !b"*?[".contains(byte)).count();
    let meant = match &prefix[..literal] {
        [] => "the empty prefix '', whose keyspace always exists".to_owned(),
        meant => format!("'{}'", lossy(meant)),
    };
    Some(error(format!("ERR a prefix is not a pattern: instead of '{}', use {meant}{advice}", lossy(prefix))))
}

/// Checks the prefix of `KEYSPACE CREATE`, and returns the options without `LITERAL`.
///
/// # Errors
/// The prefix contains `*` and the options do not say `LITERAL`.
pub(super) fn check_new(prefix: &[u8], options: &[Bytes]) -> Result<Vec<Bytes>, Value> {
    let rest: Vec<Bytes> =
        options.iter().filter(|word| !word.eq_ignore_ascii_case(b"literal")).cloned().collect();
    match pattern_error(prefix, "; add LITERAL if the keys really contain the star") {
        Some(error) if rest.len() == options.len() => Err(error),
        _ => Ok(rest),
    }
}
