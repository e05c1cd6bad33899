//! Key introspection: `OBJECT` and `MEMORY`.

use bytes::Bytes;
use consort_resp::Value;

use super::{integer, is_word};
use crate::collection::Kind;
use crate::context::Context;
use crate::errors;
use crate::number::parse_integer;
use crate::view::{Found, FoundCollection};

/// The longest string that Redis embeds in its object.
const EMBEDDED_BYTES: u64 = 44;

/// Redis's limits on element size and count for its compact encodings.
const LISTPACK_BYTES: usize = 64;
const LISTPACK_ELEMENTS: usize = 128;
const HASH_LISTPACK_ELEMENTS: usize = 512;
const INTSET_ELEMENTS: usize = 512;
/// The maximum total value size of a listpack list: 8 KiB less header and terminator.
const LIST_LISTPACK_BYTES: usize = 8192 - 7;

const INTEGER_BYTES: u64 = 20;

pub const NO_FREQUENCY: &str = "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please \
    note that when switching between policies at runtime LRU and LFU data will take some time to adjust.";

pub(crate) fn object(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    let subcommand = &arguments[1];
    if is_word(subcommand, "HELP") {
        return Ok(help(
            "OBJECT",
            &[
                ("ENCODING <key>", "Return the kind of internal representation of the value."),
                ("FREQ <key>", "Return the logarithmic access counter, under an LFU eviction policy."),
                ("IDLETIME <key>", "Return the seconds since the last access, or 0 if they are not tracked."),
                ("REFCOUNT <key>", "Return 1: values are not shared."),
            ],
        ));
    }
    let Some(found) = arguments.get(2).and_then(|key| context.find(key)) else { return Ok(Value::Null) };
    match () {
        () if is_word(subcommand, "ENCODING") => Ok(Value::bulk(encoding(&found))),
        () if is_word(subcommand, "REFCOUNT") => Ok(Value::Integer(1)),
        () if is_word(subcommand, "IDLETIME") => {
            Ok(Value::Integer(context.idle_ms(&arguments[2]).map_or(0, |idle_ms| idle_ms / 1000) as i64))
        }
        () if is_word(subcommand, "FREQ") => context
            .frequency(&arguments[2])
            .map(|count| Value::Integer(count.into()))
            .ok_or_else(|| Value::error(NO_FREQUENCY)),
        () => Err(errors::unknown_subcommand(subcommand, context.name)),
    }
}

pub(crate) fn memory(context: &mut Context<'_>, arguments: &[Bytes]) -> Result<Value, Value> {
    if is_word(&arguments[1], "HELP") {
        let usage =
            "Return the memory usage of the key and its value, in bytes. SAMPLES is accepted and ignored.";
        let doctor = "Return a report of memory problems.";
        let purge = "Do nothing: the allocator releases memory automatically.";
        let rows = [
            ("DOCTOR", doctor),
            ("PURGE", purge),
            ("STATS", "Return memory usage statistics."),
            ("USAGE <key> [SAMPLES <count>]", usage),
        ];
        return Ok(help("MEMORY", &rows));
    }
    let (Some(key), true) = (arguments.get(2), is_word(&arguments[1], "USAGE")) else {
        return Err(errors::unknown_subcommand(&arguments[1], context.name));
    };
    for option in arguments[3..].chunks(2) {
        match option {
            [samples, count] if is_word(samples, "SAMPLES") && integer(count)? >= 0 => {}
            _ => return Err(errors::SYNTAX),
        }
    }
    let Some(found) = context.find(key) else { return Ok(Value::Null) };
    // A key that exists only in pending writes is not in the table yet.
    let pending_bytes = || match &found {
        Found::String(string) => string.len() as usize,
        Found::Collection(collection) => collection.content_bytes(),
    };
    let bytes = context.memory_bytes(key).unwrap_or_else(|| key.len() + pending_bytes());
    Ok(Value::Integer(bytes as i64))
}

fn encoding(found: &Found<'_>) -> &'static str {
    match found {
        Found::String(string) => match string.len() {
            length if length <= INTEGER_BYTES && parse_integer(&string.bytes()).is_some() => "int",
            length if length <= EMBEDDED_BYTES => "embstr",
            _ => "raw",
        },
        Found::Collection(collection) => encoding_of_collection(collection),
    }
}

/// The encoding that Redis 7.2, with default settings, chooses if the elements are added by one command.
fn encoding_of_collection(collection: &FoundCollection<'_>) -> &'static str {
    let is_short = |bytes: &[u8]| bytes.len() <= LISTPACK_BYTES;
    let fits_listpack = |max_len: usize| {
        collection.len() <= max_len
            && collection.elements().all(|element| is_short(element.name) && is_short(element.value))
    };
    match collection.kind {
        Kind::List => {
            let mut bytes = 0;
            let is_packed = collection.elements().all(|element| {
                bytes += element.value.len();
                bytes <= LIST_LISTPACK_BYTES
            });
            if is_packed { "listpack" } else { "quicklist" }
        }
        Kind::Hash if fits_listpack(HASH_LISTPACK_ELEMENTS) => {
            if collection.may_expire_fields() {
                "listpackex"
            } else {
                "listpack"
            }
        }
        Kind::SortedSet if fits_listpack(LISTPACK_ELEMENTS) => "listpack",
        Kind::Set
            if collection.len() <= INTSET_ELEMENTS
                && collection.elements().all(|element| parse_integer(element.name).is_some()) =>
        {
            "intset"
        }
        Kind::Set if fits_listpack(LISTPACK_ELEMENTS) => "listpack",
        Kind::Hash | Kind::Set => "hashtable",
        Kind::SortedSet => "skiplist",
        Kind::Stream => "stream",
    }
}

pub(super) fn help(container: &str, rows: &[(&'static str, &'static str)]) -> Value {
    let title = format!("{container} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:");
    let mut lines = vec![Value::Simple(title.into())];
    for (usage, about) in rows.iter().chain(&[("HELP", "Print this help.")]) {
        lines.push(Value::Simple((*usage).into()));
        lines.push(Value::Simple(format!("    {about}").into()));
    }
    Value::Array(lines)
}
