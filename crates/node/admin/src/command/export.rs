//! `REPLCONF`, `SYNC` and `PSYNC`: the handshake of a Redis replica. The server then serves it.

use bytes::Bytes;
use consort_data::Command;
use consort_resp::Value;
use consort_state::clients::ExportProgress;

use super::{Action, Call};
use crate::operation::{RedisReplica, number};

const MAX_REPLICAS: usize = 8;
/// As for a keyspace.
const MAX_PREFIX_BYTES: usize = 512;

pub(super) fn replconf(call: &mut Call<'_>) -> Action {
    for pair in call.arguments[1..].chunks(2) {
        let [option, value] = pair else { return Value::error("ERR syntax error").into() };
        let options = &mut call.session.replconf;
        match (&option.to_ascii_lowercase()[..], number(value)) {
            (b"listening-port", Some(port @ ..=0xffff)) => options.port = port as u16,
            (b"capa", _) => options.supports_eof |= value.eq_ignore_ascii_case(b"eof"),
            (b"rdb-only", Some(only @ (0 | 1))) => options.wants_only_snapshot = only == 1,
            (b"prefix", _) if value.len() <= MAX_PREFIX_BYTES => options.prefix = Some(value[..].into()),
            (b"ip-address" | b"version", _) => {}
            _ => {
                let option = String::from_utf8_lossy(&option[..option.len().min(64)]);
                return Value::error(format!("ERR Unrecognized REPLCONF option or value: {option}")).into();
            }
        }
    }
    Value::OK.into()
}

/// `SYNC` and `PSYNC replicationid offset`, where the offset is that of the next byte, counted from 1.
pub(super) fn psync(call: &mut Call<'_>) -> Action {
    let (options, user) = (call.session.replconf.clone(), call.session.user.clone());
    let command = Command::lookup(&call.arguments[0]).expect("dispatch already looked up the command");
    let patterns = user.readable_patterns(command, call.arguments).into_iter();
    let prefix = options.prefix.as_deref().unwrap_or_default();
    let patterns: Vec<_> = patterns.filter_map(|pattern| narrow(pattern, prefix)).collect();
    let clients = call.context.clients.registry().all();
    let replica_count = clients.iter().filter(|client| client.export_progress().is_some()).count();
    let refusal = if !options.supports_eof {
        "the snapshot length is not known in advance: send REPLCONF capa eof first".into()
    } else if patterns.is_empty() {
        // The replica would discard all its data and get nothing.
        "a replica receives the keys that its user may read, and this user may read none".into()
    } else if options.prefix.is_some()
        && narrow("*".into(), prefix).is_some_and(|all| !patterns.contains(&all))
    {
        "this user may read only some of the keys with the prefix, so the import would be incomplete".into()
    } else if replica_count >= MAX_REPLICAS {
        format!("this node already has {MAX_REPLICAS} replicas")
    } else {
        call.session
            .client
            .set_export_progress(ExportProgress { port: options.port, ..ExportProgress::default() });
        return Action::Export(RedisReplica {
            wants_offset: call.arguments.len() > 1,
            position: position_in(call.arguments).filter(|_| !options.wants_only_snapshot),
            options,
            user,
            patterns,
        });
    };
    Value::error(format!("ERR {refusal}")).into()
}

fn position_in(arguments: &[Bytes]) -> Option<(String, u64)> {
    let [_, id, offset] = arguments else { return None };
    let offset = number(offset).filter(|offset| i64::try_from(*offset).is_ok())?;
    Some((std::str::from_utf8(id).ok().filter(|id| id.len() == 40)?.into(), offset.checked_sub(1)?))
}

/// A pattern that matches the same keys with the prefix, and no key that the given one does not. `None` if
/// no key with the prefix can match.
fn narrow(pattern: Bytes, prefix: &[u8]) -> Option<Bytes> {
    fn literal_start(text: &[u8]) -> &[u8] {
        text.split(|byte| b"*?[\\".contains(byte)).next().unwrap_or_default()
    }
    let (literal, prefix) = (literal_start(&pattern), literal_start(prefix));
    if prefix.starts_with(literal) && pattern[literal.len()..] == *b"*" {
        return Some([prefix, b"*"].concat().into());
    }
    (prefix.starts_with(literal) || literal.starts_with(prefix)).then_some(pattern)
}

#[cfg(test)]
mod tests {
    use consort_data::glob::matches;

    use super::*;

    #[test]
    fn prefix_neither_widens_permissions_nor_loses_keys() {
        let texts = ["", "*", "a", "a*", "ab", "ab*", "abc", "b*", "a?c", "a*c", "[ab]*", "a\\*", "a\\**"];
        for (pattern, prefix) in texts.iter().flat_map(|pattern| texts.map(|prefix| (*pattern, prefix))) {
            let narrowed = narrow(pattern.into(), prefix.as_bytes());
            for key in texts {
                let is_sent = narrowed.as_ref().is_some_and(|narrowed| matches(narrowed, key.as_bytes()));
                if is_sent || key.starts_with(prefix) {
                    assert_eq!(
                        is_sent,
                        matches(pattern.as_bytes(), key.as_bytes()),
                        "{pattern} {prefix} {key}"
                    );
                }
            }
        }
        assert_eq!((narrow("*".into(), b"a:"), narrow("b*".into(), b"a:")), (Some("a:*".into()), None));
    }
}
