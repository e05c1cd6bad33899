//! Tells from a script's source that it uses only the keys that it declares.
//!
//! It knows only the plainest forms, so the answer for most other scripts is that they may compute keys.

use bytes::Bytes;
use memchr::memmem;

use super::ScriptEnvelope;
use crate::registry::{Command, Kind};

/// Each call is examined, and a longer script is hardly ever plain.
const MAX_SOURCE_BYTES: usize = 4 << 10;

/// `argument` is the first argument of `EVAL`.
pub fn may_compute_keys(argument: &Bytes) -> bool {
    let source = &ScriptEnvelope::decode(argument).text[..];
    let is_plain = |at: usize| is_plain_call(source, &source[at + "call".len()..]).is_some();
    let is_read = |(_, after)| after_index(after).is_some_and(|rest| assigned_value(rest).is_none());
    source.len() > MAX_SOURCE_BYTES
        || !memmem::find_iter(source, "call").all(is_plain)
        || !uses_of(source, b"KEYS").all(is_read)
}

fn is_in_name(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || *byte == b'_'
}

fn split_name(text: &[u8]) -> (&[u8], &[u8]) {
    let text = text.trim_ascii_start();
    text.split_at(text.iter().take_while(|byte| is_in_name(byte)).count())
}

/// What follows one of these characters.
fn after<'t>(text: &'t [u8], any: &[u8]) -> Option<&'t [u8]> {
    text.trim_ascii_start().split_first().filter(|(first, _)| any.contains(first)).map(|(_, rest)| rest)
}

fn after_index(text: &[u8]) -> Option<&[u8]> {
    after(split_name(after(text, b"[")?).1, b"]")
}

fn assigned_value(text: &[u8]) -> Option<&[u8]> {
    after(text, b"=").filter(|rest| !rest.starts_with(b"="))
}

/// The text before and after each use of a name.
fn uses_of<'t>(source: &'t [u8], name: &'t [u8]) -> impl Iterator<Item = (&'t [u8], &'t [u8])> {
    let all = memmem::find_iter(source, name).map(|at| (&source[..at], &source[at + name.len()..]));
    all.filter(|(before, after)| {
        !before.last().is_some_and(is_in_name) && !after.first().is_some_and(is_in_name)
    })
}

/// Whether the text begins like `('get', KEYS[1])`.
fn is_plain_call(source: &[u8], text: &[u8]) -> Option<()> {
    let (name, rest) = split_name(after(after(text, b"(")?, b"'\"")?);
    let (command, rest) = (Command::lookup(name)?, after(rest, b"'\"")?);
    if command.kind == Kind::Server {
        return Some(());
    }
    let rest = match split_name(after(rest, b",")?) {
        (b"KEYS", rest) => after_index(rest)?,
        (name, rest) => (!name.is_empty() && is_declared_key(source, name)).then_some(rest)?,
    };
    let has_one_key = command.has_one_key() && !command.name.starts_with("sort");
    after(rest, if has_one_key { b",)" } else { b")" }).filter(|_| command.has_keys()).map(drop)
}

/// Whether a variable is defined like `local key = KEYS[1]`, and then only follows the names of commands.
fn is_declared_key(source: &[u8], name: &[u8]) -> bool {
    let is_definition = |(before, rest): (&[u8], &[u8])| {
        let value = assigned_value(rest)
            .and_then(|value| after_index(value.trim_ascii_start().strip_prefix(b"KEYS")?));
        let is_whole =
            |rest| after(rest, b".:+-*").is_none() && !matches!(split_name(rest).0, b"and" | b"or");
        before.trim_ascii_end().ends_with(b"local") && value.is_some_and(is_whole)
    };
    let is_argument = |(before, _): (&[u8], _)| matches!(before.trim_ascii_end(), [.., b'\'' | b'"', b',']);
    let mut uses = uses_of(source, name);
    uses.next().is_some_and(is_definition) && uses.all(is_argument)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_scripts_compute_no_keys() {
        for source in [
            "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.pcall(\"DEL\",KEYS[1]) end",
            "local key = KEYS[1] local now = redis.call('time') redis.call('zadd', key, now[1], ARGV[1])",
        ] {
            assert!(!may_compute_keys(&source.into()), "{source}");
        }
        for source in [
            "redis.call('get', KEYS[1] .. 'x')",
            "redis.call('get', ARGV[1])",
            "redis.call('get', 'a')",
            "redis.call('del', KEYS[1], ARGV[1])",
            "redis.call('keys', KEYS[1])",
            "redis.call('sort_ro', KEYS[1], 'by', '*')",
            "redis.call(ARGV[1], KEYS[1])",
            "local rcall = redis.call",
            "KEYS[1] = 'a' redis.call('get', KEYS[1])",
            "table.insert(KEYS, 'a') redis.call('get', KEYS[2])",
            "local key = KEYS[1] .. 'x' redis.call('get', key)",
            "local key = KEYS[2] or 'x' redis.call('get', key)",
            "local key = KEYS[1] for _, key in ipairs(ARGV) do redis.call('get', key) end",
        ] {
            assert!(may_compute_keys(&source.into()), "{source}");
        }
    }
}
