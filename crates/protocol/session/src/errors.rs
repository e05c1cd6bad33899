//! Error replies that dispatch and the server's own commands share.

use bytes::Bytes;
use consort_resp::{ErrorCode, Value};

/// Whether the same command may succeed when it is sent again unchanged.
pub fn is_temporary(reply: &Value) -> bool {
    reply.is_error() && !reply.error_code().is_some_and(ErrorCode::is_permanent)
}

/// Escapes and truncates client bytes for use in a message.
pub fn lossy(bytes: &[u8]) -> String {
    consort_resp::Escaped(&bytes[..bytes.len().min(128)]).to_string()
}

/// Redis' error for an unknown command, with the name and the first arguments, each truncated to 128 bytes.
pub fn unknown_command(arguments: &[Bytes]) -> Value {
    let text = |bytes: &Bytes| {
        let truncated = &bytes[..bytes.len().min(128)];
        String::from_utf8_lossy(truncated).replace(['\r', '\n'], " ")
    };
    let name = arguments.first().map(text).unwrap_or_default();
    let mut beginning = String::new();
    for argument in arguments.iter().skip(1) {
        if beginning.len() >= 128 {
            break;
        }
        beginning.push_str(&format!("'{}' ", text(argument)));
    }
    Value::error(format!("ERR unknown command '{name}', with args beginning with: {beginning}"))
}

/// The error for a prefix that contains `*` or a range such as `[a-z]`. It suggests the likely intended
/// prefix, followed by `advice`.
pub fn pattern_error(prefix: &[u8], advice: &str) -> Option<Value> {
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
    Some(Value::error(format!(
        "ERR a prefix is not a pattern: instead of '{}', use {meant}{advice}",
        lossy(prefix)
    )))
}
