//! Tells from a script's source that it stays in the slots of the keys that it declares.
//!
//! It knows only the plainest forms, so the answer for most other scripts is that they may compute keys.

use bytes::Bytes;
use memchr::memmem;

use super::ScriptEnvelope;
use crate::database::name_of;
use crate::registry::{Command, Kind};
use crate::route::keys_of;
use crate::slot::has_tag;

/// Each call is examined, and a longer script is hardly ever plain.
const MAX_SOURCE_BYTES: usize = 4 << 10;

#[derive(Clone, Copy)]
struct Script<'a> {
    source: &'a [u8],
    /// Every declared key has a hash tag, so a suffix does not change its slot.
    is_tagged: bool,
}

/// `arguments` are those of `EVAL`.
pub fn may_compute_keys(command: &Command, arguments: &[Bytes]) -> bool {
    let source = &ScriptEnvelope::decode(&arguments[1]).text[..];
    let keys = keys_of(command, arguments).unwrap_or_default();
    let is_tagged = keys.iter().all(|index| has_tag(name_of(&arguments[*index])));
    !is_plain(Script { source, is_tagged })
}

/// Like [`may_compute_keys`], for any keys. `argument` is the first argument of `EVAL`.
pub fn may_use_other_keys(argument: &Bytes) -> bool {
    !is_plain(Script { source: &ScriptEnvelope::decode(argument).text, is_tagged: false })
}

fn is_plain(script @ Script { source, .. }: Script<'_>) -> bool {
    let is_plain = |at: usize| is_plain_call(script, &source[at + "call".len()..]).is_some();
    let is_read = |(before, after): (&[u8], _)| {
        ["#", "pairs(", "unpack("].iter().any(|reader| before.ends_with(reader.as_bytes()))
            || after_index(after).is_some_and(|rest| !is_assigned(rest))
    };
    source.len() <= MAX_SOURCE_BYTES
        && memmem::find_iter(source, "call").all(is_plain)
        && uses_of(source, b"KEYS").all(is_read)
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
    let index = after(text, b"[")?;
    after(&index[index.iter().position(|byte| b"[]".contains(byte))?..], b"]")
}

fn assigned_value(text: &[u8]) -> Option<&[u8]> {
    after(text, b"=").filter(|rest| !rest.starts_with(b"="))
}

/// Whether the text continues an assignment, like `= 1` or `, t.n = 1, 2`.
fn is_assigned(mut text: &[u8]) -> bool {
    while assigned_value(text).is_none() {
        text = match after(text, b",.").map(split_name) {
            // That use is examined in its turn.
            Some((b"KEYS", _)) => return false,
            Some((_, rest)) => rest,
            None => match after_index(text) {
                Some(rest) => rest,
                None => return false,
            },
        };
    }
    true
}

/// The text before and after each use of a name.
fn uses_of<'t>(source: &'t [u8], name: &'t [u8]) -> impl Iterator<Item = (&'t [u8], &'t [u8])> {
    let all = memmem::find_iter(source, name).map(|at| (&source[..at], &source[at + name.len()..]));
    all.filter(|(before, after)| {
        !before.last().is_some_and(is_in_name) && !after.first().is_some_and(is_in_name)
    })
}

/// Whether the text begins like `('get', KEYS[1])`.
fn is_plain_call(script: Script<'_>, text: &[u8]) -> Option<()> {
    let (name, rest) = split_name(after(after(text, b"(")?, b"'\"")?);
    let (command, mut rest) = (Command::lookup(name)?, after(rest, b"'\"")?);
    if command.kind == Kind::Server {
        return Some(());
    }
    // Of other commands, every argument must be a declared key.
    let has_one_key = command.has_one_key() && !command.name.starts_with("sort");
    loop {
        rest = match split_name(after(rest, b",").filter(|_| command.has_keys())?) {
            (b"KEYS", rest) => after_index(rest)?,
            (b"unpack", rest) => rest.strip_prefix(b"(KEYS)")?,
            (name, rest) => (!name.is_empty() && is_declared_key(script, name)).then_some(rest)?,
        };
        let is_last = after(rest, if has_one_key { b",)" } else { b")" }).is_some();
        if is_last || (has_one_key && keeps_slot(script, rest)) {
            return Some(());
        }
    }
}

/// Whether the text after a declared key appends to it without changing its slot.
fn keeps_slot(script: Script<'_>, text: &[u8]) -> bool {
    script.is_tagged && text.trim_ascii_start().starts_with(b"..")
}

/// Whether a variable is only defined like `local key = KEYS[1]` or `for _, key in ipairs(KEYS)`, and
/// otherwise only follows the names of commands.
fn is_declared_key(script: Script<'_>, name: &[u8]) -> bool {
    let is_definition = |(before, rest): (&[u8], &[u8])| {
        let value = assigned_value(rest)
            .and_then(|value| after_index(value.trim_ascii_start().strip_prefix(b"KEYS")?));
        let is_whole =
            |rest| after(rest, b".:+-*").is_none() && !matches!(split_name(rest).0, b"and" | b"or");
        let is_loop = rest.starts_with(b" in ipairs(KEYS)") || rest.starts_with(b" in pairs(KEYS)");
        match before.trim_ascii_end() {
            [.., b','] => is_loop,
            before => {
                before.ends_with(b"local")
                    && value.is_some_and(|rest| is_whole(rest) || keeps_slot(script, rest))
            }
        }
    };
    let is_argument = |(before, _): (&[u8], _)| matches!(before.trim_ascii_end(), [.., b'\'' | b'"', b',']);
    let mut uses = uses_of(script.source, name);
    uses.next().is_some_and(is_definition) && uses.all(|it| is_argument(it) || is_definition(it))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn computes(source: &'static str, key: &'static str) -> bool {
        may_compute_keys(Command::lookup(b"eval").unwrap(), &["EVAL", source, "1", key].map(Bytes::from))
    }

    #[test]
    fn a_suffix_keeps_the_slot_only_behind_a_hash_tag() {
        for source in
            ["redis.call('incr', KEYS[1]..':n')", "local n = KEYS[1] .. ARGV[1] redis.call('get', n)"]
        {
            assert!(computes(source, "k") && computes(source, "{}k") && !computes(source, "{k}"), "{source}");
        }
        assert!(computes("redis.call('del', KEYS[1] .. 'x', 'y')", "{k}"));
        assert!(computes("redis.call('get', '{x}' .. KEYS[1])", "{k}"));
    }

    #[test]
    fn only_plain_scripts_compute_no_keys() {
        for source in [
            "for _,k in ipairs(KEYS) do redis.call('incr',k) end redis.call('del', unpack(KEYS))",
            "local a, b = KEYS[1], ARGV[1] b = redis.call('set', KEYS[1], b == a)",
            "for i = 2, #KEYS do redis.call('rpoplpush', KEYS[i - 1], KEYS[i]) end",
            "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.pcall(\"DEL\",KEYS[1]) end",
            "local key = KEYS[1] local now = redis.call('time') redis.call('zadd', key, now[1], ARGV[1])",
        ] {
            assert!(!computes(source, "k"), "{source}");
        }
        for source in [
            "redis.call('get', KEYS[1] .. 'x')",
            "redis.call('get', ARGV[1])",
            "redis.call('get', 'a')",
            "redis.call('del', KEYS[1], ARGV[1])",
            "redis.call('keys', KEYS[1])",
            "redis.call('sort_ro', KEYS[1], 'by', '*')",
            "redis.call(ARGV[1], KEYS[1])",
            "for k in pairs(KEYS) do redis.call('get', k) end",
            "local rcall = redis.call",
            "KEYS[1] = 'a' redis.call('get', KEYS[1])",
            "local n KEYS[1], n = 'a', 1 redis.call('get', KEYS[1])",
            "local t = {} KEYS[1], t.n, t[1] = 'a' redis.call('get', KEYS[1])",
            "local n KEYS[1], KEYS[2], n = 'a' redis.call('get', KEYS[1])",
            "table.insert(KEYS, 'a') redis.call('get', KEYS[2])",
            "local key = KEYS[1] .. 'x' redis.call('get', key)",
            "local key = KEYS[2] or 'x' redis.call('get', key)",
            "local key = KEYS[1] for _, key in ipairs(ARGV) do redis.call('get', key) end",
        ] {
            assert!(computes(source, "k"), "{source}");
        }
    }
}
