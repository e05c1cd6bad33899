//! Expiring registers that are hash fields. Such a register is named `hash->field`. Its commands and replies
//! are translated from and to those for a string, so that the same checker applies.

use bytes::Bytes;
use consort_resp::Value;

use super::intent::{Intent, command, value_text};

pub const SEPARATOR: &str = "->";

/// The hash and the field, if the intent concerns a field.
fn target(intent: &Intent) -> Option<(&str, &str)> {
    match intent {
        Intent::Set { key, .. }
        | Intent::SetIfAbsent { key, .. }
        | Intent::Get { key }
        | Intent::Delete { key }
        | Intent::Expire { key, .. }
        | Intent::Persist { key } => key.split_once(SEPARATOR),
        _ => None,
    }
}

pub fn command_for(intent: &Intent) -> Option<Vec<Bytes>> {
    let (hash, field) = target(intent)?;
    let set = |condition: &str, value: u64, ttl_ms: &Option<u64>| {
        let expiry = ttl_ms.map(|ttl_ms| format!("PX {ttl_ms}")).unwrap_or_default();
        format!("HSETEX {hash} {condition} {expiry} FIELDS 1 {field} {}", value_text(value))
    };
    let line = match intent {
        Intent::Set { value, ttl_ms, .. } => set("", *value, ttl_ms),
        Intent::SetIfAbsent { value, ttl_ms, .. } => set("FNX", *value, ttl_ms),
        Intent::Expire { ttl_ms, .. } => format!("HPEXPIRE {hash} {ttl_ms} FIELDS 1 {field}"),
        Intent::Persist { .. } => format!("HPERSIST {hash} FIELDS 1 {field}"),
        Intent::Delete { .. } => format!("HDEL {hash} {field}"),
        _ => format!("HGET {hash} {field}"),
    };
    Some(command(&line.split_whitespace().collect::<Vec<_>>()))
}

/// The reply that the command for a string would give, if it differs.
pub fn string_reply(intent: &Intent, reply: &Value) -> Option<Value> {
    target(intent)?;
    match (intent, reply) {
        (Intent::Set { .. } | Intent::SetIfAbsent { .. }, Value::Integer(1)) => Some(Value::OK),
        (Intent::SetIfAbsent { .. }, Value::Integer(0)) => Some(Value::Null),
        (_, Value::Array(replies)) => Some(Value::Integer((replies[..] == [Value::Integer(1)]).into())),
        _ => None,
    }
}
