//! Catches glob patterns such as `user:*` where a command takes a literal key prefix.

use bytes::Bytes;
use consort_resp::Value;
use consort_session::errors::pattern_error;

/// Returns the options without `LITERAL`, which a prefix that looks like a pattern requires.
pub(super) fn check_new_prefix(prefix: &[u8], options: &[Bytes]) -> Result<Vec<Bytes>, Value> {
    let rest: Vec<Bytes> =
        options.iter().filter(|word| !word.eq_ignore_ascii_case(b"literal")).cloned().collect();
    match pattern_error(prefix, "; add LITERAL if the keys really begin like that") {
        Some(error) if rest.len() == options.len() => Err(error),
        _ => Ok(rest),
    }
}
