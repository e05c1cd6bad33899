//! Translates the source's replication stream into local commands.
//!
//! A source replicates only commands that took effect, mostly as its client sent them. Their conditions (`SET
//! ... IFEQ`, `DELEX`) therefore held and are dropped. Newer commands are rewritten as their older
//! equivalents. Expiry times are [postponed](expiry).
//!
//! A key of an unsupported type either ends the import or is *skipped*: changes to it are ignored until the
//! source deletes or replaces it. The same applies to a hash once one of its fields has an expiry. The source
//! sends no deletion for a key that loses its last element, so that only shows when a value of another type
//! is written to it. A new hash cannot be distinguished from a skipped one, and is skipped too.
//!
//! An unsupported command on a key that may have been imported always ends the import, because its effect
//! would be missing. So does a script, which old sources replicate instead of its effects.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_data::Command;
use consort_data::registry::Kind;

use super::{Import, Interruption, expiry};
use crate::base::clock::wall_clock_ms;

/// Limit on skipped keys, since each one is kept in memory.
const MAX_SKIPPED_KEYS: usize = 1_000_000;

/// Commands that are idempotent when repeated back to back. They need no idempotency token; a partition
/// remembers only a limited number of those for all its clients.
const REPEATABLE: [&str; 27] = [
    "set",
    "setnx",
    "mset",
    "del",
    "unlink",
    "pexpireat",
    "persist",
    "setrange",
    "setbit",
    "hset",
    "hmset",
    "hsetnx",
    "hdel",
    "sadd",
    "srem",
    "lset",
    "zadd",
    "zrem",
    "zremrangebyscore",
    "zremrangebylex",
    "pfadd",
    "pfmerge",
    "restore",
    "xack",
    "xclaim",
    "xdel",
    "xsetid",
];

/// The type of a skipped key, as far as it matters to supported commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SkippedType {
    /// A hash with field expiry.
    Hash,
    /// A type that supported commands can only delete, replace, rename or expire.
    Other,
}

impl SkippedType {
    /// Whether `command`, which succeeded on the source, may have operated on a value of this type.
    fn is_target_of(self, command: &Command) -> bool {
        match command.group {
            "generic" => true,
            "hash" => self == SkippedType::Hash,
            _ => false,
        }
    }
}

/// A command and its keys.
pub type Translated = (Vec<Bytes>, Vec<Bytes>);

#[derive(Default)]
pub struct Translator {
    /// The database selected on the source, if known. A primary sends `SELECT` at once; a replica only relays
    /// the one from its own primary, which may have been sent long ago.
    pub database: Option<u64>,
    skipped: BTreeMap<Bytes, SkippedType>,
}

impl Translator {
    /// Records that a key with the prefix holds an unsupported type. Fails if the import does not skip such
    /// keys, or if there are too many.
    pub fn skip_key(
        &mut self,
        import: &Import,
        key: &Bytes,
        skipped_type: SkippedType,
        kind: &str,
    ) -> Result<(), Interruption> {
        let shown = key.escape_ascii();
        if !import.skip_other_types {
            return Err(Interruption::Failed(format!(
                "the key '{shown}' holds {kind}, which cannot be imported (SKIP-OTHER-TYPES skips such keys)"
            )));
        }
        if self.skipped.len() >= MAX_SKIPPED_KEYS {
            return Err(Interruption::Failed(format!(
                "the key '{shown}' holds {kind}, and the limit of {MAX_SKIPPED_KEYS} skipped keys has been \
                 reached"
            )));
        }
        // Copy the key: a slice would keep the whole read buffer alive.
        if self.skipped.insert(Bytes::copy_from_slice(key), skipped_type).is_none() {
            import.update(|progress| progress.skipped_keys += 1);
        }
        Ok(())
    }

    /// Returns the commands to run locally. Those that are not idempotent carry `token`.
    pub fn translate(
        &mut self,
        import: &Import,
        arguments: Vec<Bytes>,
        token: &str,
    ) -> Result<Vec<Translated>, Interruption> {
        let Some(name) = arguments.first() else { return Ok(Vec::new()) };
        let name = String::from_utf8_lossy(name).to_ascii_lowercase();
        match name.as_str() {
            "select" => {
                self.database = number(arguments.get(1));
                if self.database.is_none() {
                    return Err(Interruption::Failed(
                        "the source sent SELECT without a database number".into(),
                    ));
                }
                return Ok(Vec::new());
            }
            // `PFCOUNT` is replicated only to cache the cardinality, which is not stored here.
            "ping" | "replconf" | "multi" | "exec" | "publish" | "spublish" | "script" | "function"
            | "pfcount" => {
                return Ok(Vec::new());
            }
            "flushall" | "swapdb" | "trimslots" => return Err(unsupported(&name)),
            // A script may have changed keys other than those it declares.
            "eval" | "evalsha" if self.in_source_database(import) => {
                return Err(Interruption::Failed(
                    "the source replicates a script instead of its effects, which cannot be imported (on \
                     Redis 5 and 6, set lua-replicate-commands yes)"
                        .into(),
                ));
            }
            "flushdb" if self.in_source_database(import) => return Err(unsupported(&name)),
            _ => {}
        }
        let Some(arguments) = self.filter_database(import, &name, arguments)? else {
            import.update(|progress| progress.ignored_commands += 1);
            return Ok(Vec::new());
        };
        let mut translated = Vec::new();
        for arguments in normalize(&name, arguments) {
            translated.extend(self.filter_prefix(import, arguments, token)?);
        }
        if translated.is_empty() {
            import.update(|progress| progress.ignored_commands += 1);
        }
        Ok(translated)
    }

    fn in_source_database(&self, import: &Import) -> bool {
        self.database == Some(import.source.database)
    }

    /// Returns the command's effect on the imported database, if any.
    fn filter_database(
        &self,
        import: &Import,
        name: &str,
        mut arguments: Vec<Bytes>,
    ) -> Result<Option<Vec<Bytes>>, Interruption> {
        let in_source_database = self.in_source_database(import);
        // Argument indexes of the target database and of the key created in it.
        let db = || arguments.iter().skip(3).position(|word| word.eq_ignore_ascii_case(b"db"));
        let indexes = match name {
            "move" => Some((2, 1)),
            "copy" => db().map(|index| (index + 4, 2)),
            _ => None,
        };
        let Some((index, key)) = indexes else { return Ok(in_source_database.then_some(arguments)) };
        let targets_source_database = number(arguments.get(index)) == Some(import.source.database);
        match (in_source_database, targets_source_database, name) {
            (false, true, _) if arguments[key].starts_with(&import.prefix) => {
                Err(Interruption::Failed(format!(
                    "the key '{}' arrived in the source's database from another one by {}, which cannot be \
                     imported",
                    arguments[key].escape_ascii(),
                    name.to_ascii_uppercase()
                )))
            }
            (true, false, "move") => {
                arguments.truncate(2);
                arguments[0] = Bytes::from_static(b"DEL");
                Ok(Some(arguments))
            }
            (true, true, "copy") => {
                arguments.drain(index - 1..=index);
                Ok(Some(arguments))
            }
            _ => Ok(None),
        }
    }

    /// Returns the command's effect on keys with the prefix, if any.
    fn filter_prefix(
        &mut self,
        import: &Import,
        mut arguments: Vec<Bytes>,
        token: &str,
    ) -> Result<Option<Translated>, Interruption> {
        let name = String::from_utf8_lossy(&arguments[0]).to_ascii_lowercase();
        let shown = name.to_ascii_uppercase();
        let Some(command) = Command::lookup(name.as_bytes()).filter(|command| command.kind == Kind::Write)
        else {
            return self.translate_unsupported(import, &name, &arguments);
        };
        let indexes = consort_data::route::keys_of(command, &arguments)
            .map_err(|_| Interruption::Failed(format!("the source's {shown} command has no keys")))?;
        let is_ours = |index: &usize| arguments[*index].starts_with(&import.prefix);
        let ours: Vec<usize> = indexes.iter().copied().filter(is_ours).collect();
        // Ignore commands that only read keys with the prefix.
        let is_changed = |nth: usize| consort_data::registry::access(command, &arguments, nth).writes;
        if !indexes.iter().enumerate().any(|(nth, index)| is_ours(index) && is_changed(nth)) {
            return Ok(None);
        }
        let key_prefixes = consort_data::key_prefixes(command.name, &arguments);
        if key_prefixes.iter().any(|prefix| !prefix.starts_with(&import.prefix)) {
            return Err(Interruption::Failed(format!(
                "the source's {shown} command reads keys without the prefix, which cannot be imported"
            )));
        }
        if ours.len() < indexes.len() {
            let stride = match name.as_str() {
                "del" | "unlink" => 1,
                "mset" => 2,
                _ => {
                    let text = format!(
                        "the source's {shown} command has keys with the prefix and without, which cannot \
                         be imported"
                    );
                    return Err(Interruption::Failed(text));
                }
            };
            let parts = ours.iter().flat_map(|&index| arguments[index..index + stride].iter().cloned());
            arguments = std::iter::once(arguments[0].clone()).chain(parts).collect();
        }
        let indexes = consort_data::route::keys_of(command, &arguments).unwrap_or_default();
        let keys: Vec<Bytes> = indexes.iter().map(|&index| arguments[index].clone()).collect();
        let skipped: Vec<SkippedType> =
            keys.iter().filter_map(|key| self.skipped.get(key)).copied().collect();
        if !skipped.is_empty() {
            match name.as_str() {
                "rename" | "renamenx" | "copy" if self.skipped.contains_key(&keys[0]) => {
                    if name != "copy" {
                        self.skipped.remove(&keys[0]);
                    }
                    self.skip_key(import, &keys[1], skipped[0], "the value of a skipped key")?;
                    return Ok(Some(deletion(&keys[1])));
                }
                "set" | "setnx" | "getset" | "mset" | "msetnx" | "del" | "unlink" | "rename" | "renamenx"
                | "copy" => {}
                _ if skipped.iter().any(|skipped_type| skipped_type.is_target_of(command)) => {
                    return Ok(None);
                }
                // The key now holds another type on the source.
                _ => {}
            }
            for key in &keys {
                self.skipped.remove(key);
            }
        }
        // `ZADD key INCR 1 member`
        let increases = name == "zadd" && arguments.iter().any(|word| word.eq_ignore_ascii_case(b"incr"));
        if increases || !REPEATABLE.contains(&name.as_str()) {
            let head = [Bytes::from_static(b"IDEMPOTENT"), Bytes::from(token.to_owned())];
            arguments = head.into_iter().chain(arguments).collect();
        }
        Ok(Some((arguments, keys)))
    }

    fn translate_unsupported(
        &mut self,
        import: &Import,
        name: &str,
        arguments: &[Bytes],
    ) -> Result<Option<Translated>, Interruption> {
        let Some(key) = arguments.get(1).filter(|key| key.starts_with(&import.prefix)) else {
            return Ok(None);
        };
        // Producer state of newer streams is not stored here, and an entry that a consumer released stays
        // assigned to it until another consumer claims it.
        if matches!(name, "xcfgset" | "xidmprecord" | "xnack") {
            return Ok(None);
        }
        let shown = name.to_ascii_uppercase();
        // Vector sets, arrays, hashes with field expiry, and module types.
        let is_other_type = ["v", "ar", "h"].iter().any(|first| name.starts_with(first));
        if !is_other_type && !name.contains('.') {
            let key = key.escape_ascii();
            return Err(Interruption::Failed(format!(
                "the source changed the key '{key}' with the unsupported command {shown}, which cannot be \
                 imported"
            )));
        }
        let is_new = !self.skipped.contains_key(key);
        let skipped_type = match name {
            _ if name.contains('.') => SkippedType::Other,
            _ if name.starts_with('h') => SkippedType::Hash,
            _ => SkippedType::Other,
        };
        self.skip_key(import, key, skipped_type, &format!("a value written by {shown}"))?;
        // The key may already have been imported as a plain hash.
        Ok(is_new.then(|| deletion(key)))
    }
}

fn unsupported(name: &str) -> Interruption {
    Interruption::Failed(format!("the source ran {}, which cannot be imported", name.to_ascii_uppercase()))
}

fn deletion(key: &Bytes) -> Translated {
    (vec![Bytes::from_static(b"DEL"), key.clone()], vec![key.clone()])
}

fn number<T: std::str::FromStr>(word: Option<&Bytes>) -> Option<T> {
    std::str::from_utf8(word?).ok()?.parse().ok()
}

/// Rewrites a command as supported commands without conditions.
fn normalize(name: &str, mut arguments: Vec<Bytes>) -> Vec<Vec<Bytes>> {
    let word = |word: &'static str| Bytes::from_static(word.as_bytes());
    let expiry_at = |unit: &str, number: &Bytes| expiry_of(unit, number).unwrap_or_else(|| number.clone());
    match (name, arguments.len()) {
        ("set", 4..) => {
            let options = arguments.split_off(3);
            arguments.extend(expiry_option(&options));
        }
        // Sources before version 7 replicate these unchanged.
        ("setex" | "psetex", 4) => {
            let at = expiry_at(if name == "setex" { "ex" } else { "px" }, &arguments[2]);
            arguments = vec![word("SET"), arguments[1].clone(), arguments[3].clone(), word("PXAT"), at];
        }
        ("expire" | "pexpire" | "expireat" | "pexpireat", 3..) => {
            let unit = match name {
                "expire" => "ex",
                "pexpire" => "px",
                "expireat" => "exat",
                _ => "pxat",
            };
            arguments = vec![word("PEXPIREAT"), arguments[1].clone(), expiry_at(unit, &arguments[2])];
        }
        ("restore", 4..) => {
            let has =
                |word: &str| arguments[4..].iter().any(|option| option.eq_ignore_ascii_case(word.as_bytes()));
            let at = match &arguments[2][..] {
                b"0" => arguments[2].clone(),
                _ => expiry_at(if has("absttl") { "pxat" } else { "px" }, &arguments[2]),
            };
            arguments[2] = at;
            arguments.truncate(4);
            arguments.extend([word("REPLACE"), word("ABSTTL")]);
        }
        ("xadd" | "xtrim", _) => drop(consort_data::rdb::simplify_stream_options(&mut arguments)),
        ("delex", 2..) => {
            arguments.truncate(2);
            arguments[0] = word("DEL");
        }
        ("msetex", 4..) => {
            let pairs = number(arguments.get(1)).unwrap_or(0usize).saturating_mul(2);
            let Some((pairs, options)) = arguments[2..].split_at_checked(pairs) else {
                return vec![arguments];
            };
            let expiry_args = expiry_option(options);
            let set = |pair: &[Bytes]| [&[word("SET")], pair, &expiry_args].concat();
            return pairs.chunks_exact(2).map(set).collect();
        }
        // HGETDEL key FIELDS 1 field; HSETEX key [condition] [expiry] FIELDS 1 field value
        ("hgetdel" | "hsetex", 5..) => {
            let fields = arguments.iter().skip(2).position(|word| word.eq_ignore_ascii_case(b"fields"));
            let Some(fields) = fields.map(|index| index + 2) else { return vec![arguments] };
            let expiry_args = expiry_option(&arguments[2..fields]);
            if expiry_args.len() < 2 {
                arguments.drain(2..(fields + 2).min(arguments.len()));
                arguments[0] = if name == "hgetdel" { word("HDEL") } else { word("HSET") };
            }
        }
        _ => {}
    }
    vec![arguments]
}

fn expiry_option(options: &[Bytes]) -> Vec<Bytes> {
    let mut options = options.iter();
    while let Some(option) = options.next() {
        let unit = String::from_utf8_lossy(option).to_ascii_lowercase();
        match unit.as_str() {
            "keepttl" => return vec![option.clone()],
            "ex" | "px" | "exat" | "pxat" => {
                let at = options.next().and_then(|number| expiry_of(&unit, number));
                return std::iter::once(Bytes::from_static(b"PXAT")).chain(at).collect();
            }
            // Skip the comparison value.
            "ifeq" | "ifne" | "ifdeq" | "ifdne" => drop(options.next()),
            _ => {}
        }
    }
    Vec::new()
}

/// The deferred absolute expiry to write.
fn expiry_of(unit: &str, text: &Bytes) -> Option<Bytes> {
    let number: i64 = number(Some(text))?;
    let at_ms = match unit {
        "ex" => number.saturating_mul(1000).saturating_add(wall_clock_ms() as i64),
        "px" => number.saturating_add(wall_clock_ms() as i64),
        "exat" => number.saturating_mul(1000),
        _ => number,
    };
    Some(expiry::deferred(at_ms.max(0) as u64))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::imports::{Imports, Source};

    struct Harness(Translator, std::sync::Arc<Import>);

    impl Harness {
        fn new(skip_other_types: bool) -> Harness {
            let source = Source::parse("redis://h").unwrap();
            let import =
                Imports::default().begin(Bytes::from_static(b"a:"), 0, source, skip_other_types).unwrap();
            Harness(Translator { database: Some(0), ..Translator::default() }, import)
        }

        fn translate(&mut self, text: &str) -> Result<Vec<String>, String> {
            let words = text.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
            let shown = |(command, _): Translated| {
                let words: Vec<_> = command.iter().map(|word| String::from_utf8_lossy(word)).collect();
                words.join(" ")
            };
            match self.0.translate(&self.1, words, "t") {
                Ok(translated) => Ok(translated.into_iter().map(shown).collect()),
                Err(Interruption::Failed(reason)) => Err(reason),
                Err(other) => panic!("{other:?}"),
            }
        }

        #[track_caller]
        fn expect(&mut self, cases: &[(&str, &[&str])]) {
            for (command, expected) in cases {
                let translated =
                    self.translate(command).unwrap_or_else(|reason| panic!("{command}: {reason}"));
                assert_eq!(translated, *expected, "{command}");
            }
        }
    }

    #[test]
    fn only_keys_with_the_prefix_are_imported() {
        let mut harness = Harness::new(false);
        harness.0.database = None;
        harness.expect(&[
            ("SET a:1 x", &[]), // no database is selected yet
            ("SELECT 0", &[]),
            ("SET a:1 x", &["SET a:1 x"]),
            ("set b:1 x", &[]),
            ("MULTI", &[]),
            ("INCR a:1", &["IDEMPOTENT t INCR a:1"]),
            ("DEL a:1 b:1 a:2", &["DEL a:1 a:2"]),
            ("MSET b:1 x a:1 y", &["MSET a:1 y"]),
            ("LPUSH b:l x", &[]),
            ("LPUSH a:l x", &["IDEMPOTENT t LPUSH a:l x"]),
            ("HSET a:h f v", &["HSET a:h f v"]),
            ("ZADD a:z GT 1 m", &["ZADD a:z GT 1 m"]),
            ("ZADD a:z NX INCR 1 m", &["IDEMPOTENT t ZADD a:z NX INCR 1 m"]),
            ("ZUNIONSTORE a:z 2 a:x a:y", &["IDEMPOTENT t ZUNIONSTORE a:z 2 a:x a:y"]),
            ("PFADD a:p x", &["PFADD a:p x"]),
            ("PFCOUNT a:p", &[]),
            ("SORT a:l BY a:w_* STORE a:m", &["IDEMPOTENT t SORT a:l BY a:w_* STORE a:m"]),
            ("RESTORE a:1 0 x IDLETIME 5", &["RESTORE a:1 0 x REPLACE ABSTTL"]),
            ("XADD b:s 5-1 f v", &[]),
            ("XADD a:s 5-1 f v", &["IDEMPOTENT t XADD a:s 5-1 f v"]),
            ("XDEL a:s 5-1", &["XDEL a:s 5-1"]),
            ("XTRIM a:s MAXLEN = 3 LIMIT 1", &["IDEMPOTENT t XTRIM a:s MAXLEN = 3"]),
            ("XADD a:s MAXLEN = 3 LIMIT 9 5-1 LIMIT 2", &["IDEMPOTENT t XADD a:s MAXLEN = 3 5-1 LIMIT 2"]),
            (
                "XADD a:s IDMP p i ACKED MINID = 3 LIMIT 9 5-1 f v",
                &["IDEMPOTENT t XADD a:s ACKED MINID = 3 5-1 f v"],
            ),
            ("REPLCONF GETACK *", &[]),
        ]);
        for wrong in [
            "ZUNIONSTORE a:z 2 a:x b:y",
            "SORT a:l BY b:w_* STORE a:m",
            "RENAME a:1 b:1",
            "FLUSHALL",
            "FLUSHDB",
            "SELECT x",
        ] {
            assert!(harness.translate(wrong).is_err(), "{wrong}");
        }
        harness.expect(&[("SELECT 1", &[]), ("SET a:1 x", &[]), ("FLUSHDB", &[])]);
    }

    #[test]
    fn expiry_times_are_postponed() {
        let later = |at_ms| String::from_utf8(expiry::deferred(at_ms).to_vec()).unwrap();
        let mut harness = Harness::new(false);
        harness.expect(&[
            ("PEXPIREAT a:1 5", &[&format!("PEXPIREAT a:1 {}", later(5))]),
            ("SET a:1 x PXAT 5", &[&format!("SET a:1 x PXAT {}", later(5))]),
            ("SET a:1 x EXAT 5", &[&format!("SET a:1 x PXAT {}", later(5000))]),
            ("SET a:1 x KEEPTTL", &["SET a:1 x KEEPTTL"]),
            ("RESTORE a:1 5 x ABSTTL", &[&format!("RESTORE a:1 {} x REPLACE ABSTTL", later(5))]),
            ("PERSIST a:1", &["PERSIST a:1"]),
        ]);
        // The forms sent by sources before version 7.
        for (command, seconds) in
            [("EXPIRE a:1 100", 100), ("SETEX a:1 100 x", 100), ("SET a:1 x PX 7000", 7)]
        {
            let [translated] = &harness.translate(command).unwrap()[..] else { panic!("{command}") };
            let at_ms: u64 = translated.rsplit(' ').next().unwrap().parse().unwrap();
            let expected: u64 = later(wall_clock_ms() + seconds * 1000).parse().unwrap();
            assert!(expected.abs_diff(at_ms) < 5000, "{translated}");
        }
    }

    #[test]
    fn newer_commands_are_rewritten_as_older_ones() {
        let later = String::from_utf8(expiry::deferred(5).to_vec()).unwrap();
        Harness::new(false).expect(&[
            ("SET a:1 x IFEQ EX", &["SET a:1 x"]),
            ("SET a:1 x IFNE y PXAT 5", &[&format!("SET a:1 x PXAT {later}")]),
            ("SET a:1 x XX", &["SET a:1 x"]),
            ("DELEX a:1", &["DEL a:1"]),
            ("HGETDEL a:h FIELDS 2 f g", &["HDEL a:h f g"]),
            ("HSETEX a:h KEEPTTL FIELDS 1 f v", &["HSET a:h f v"]),
            ("HSETEX a:h FXX FIELDS 2 f v g w", &["HSET a:h f v g w"]),
            ("MSETEX 3 a:1 x b:1 y a:2 z KEEPTTL", &["SET a:1 x KEEPTTL", "SET a:2 z KEEPTTL"]),
            ("MSETEX 1 a:1 x NX PXAT 5", &[&format!("SET a:1 x PXAT {later}")]),
        ]);
        assert!(
            Harness::new(false).translate("HSETEX a:h PXAT 5 FIELDS 1 f v").is_err(),
            "field expiry is unsupported"
        );
    }

    #[test]
    fn written_keys_are_found_at_any_argument_index() {
        for skip_other_types in [false, true] {
            let mut harness = Harness::new(skip_other_types);
            harness.expect(&[
                ("BITOP AND b:1 a:1 a:2", &[]),
                ("SUNIONSTORE b:1 a:1 a:2", &[]),
                ("BITFIELD a:1 SET u8 0 5", &["IDEMPOTENT t BITFIELD a:1 SET u8 0 5"]),
                ("SORT a:l STORE b:l", &[]),
                ("MOVE a:1 3", &["DEL a:1"]),
                ("COPY a:1 a:2 DB 3", &[]),
                ("COPY a:1 a:2 DB 0 REPLACE", &["IDEMPOTENT t COPY a:1 a:2 REPLACE"]),
            ]);
            for wrong in [
                "BITOP AND a:1 b:1 b:2",
                "SORT b:l BY nosort GET # STORE a:l",
                "GEORADIUS b:g 15 37 200 km STOREDIST a:g",
                "GEOSEARCHSTORE a:g b:g FROMLONLAT 15 37 BYRADIUS 200 km",
            ] {
                let reason = harness.translate(wrong).expect_err(wrong);
                assert!(reason.contains("with the prefix and without"), "{reason}");
            }
            harness.expect(&[
                ("SELECT 1", &[]),
                ("MOVE a:1 3", &[]),
                ("MOVE b:1 0", &[]),
                ("COPY a:1 a:2", &[]),
            ]);
            for wrong in ["MOVE a:1 0", "COPY b:1 a:1 DB 0"] {
                let reason = harness.translate(wrong).expect_err(wrong);
                assert!(
                    reason.contains("the key 'a:1' arrived in the source's database from another"),
                    "{reason}"
                );
            }
        }
    }

    #[test]
    fn skipped_key_is_ignored_until_replaced() {
        let mut harness = Harness::new(true);
        harness.0.skip_key(&harness.1, &Bytes::from_static(b"a:h"), SkippedType::Hash, "a hash").unwrap();
        harness.expect(&[
            ("HSET a:h f v", &[]),
            ("PEXPIREAT a:h 5", &[]),
            ("RENAME a:h a:i", &["DEL a:i"]),
            ("HSET a:i f v", &[]),
            ("HSET a:h f v", &["HSET a:h f v"]),
            ("HPEXPIREAT a:h 5 FIELDS 1 f", &["DEL a:h"]), // a plain hash until now
            ("HDEL a:h f", &[]),
            ("DEL a:h", &["DEL a:h"]),
            ("HSET a:h f v", &["HSET a:h f v"]),
            ("SET a:i x", &["SET a:i x"]),
            ("INCR a:i", &["IDEMPOTENT t INCR a:i"]),
            ("VADD a:x VALUES 1 1 x", &["DEL a:x"]),
            ("VREM a:x x", &[]),
            ("XNACK a:y g SILENT IDS 1 1-1", &[]),
            ("SUNIONSTORE a:x a:1 a:2", &["IDEMPOTENT t SUNIONSTORE a:x a:1 a:2"]),
            ("SADD a:x 1", &["SADD a:x 1"]),
        ]);
        assert_eq!(harness.1.progress.lock().skipped_keys, 4);
    }

    #[test]
    fn skipped_key_is_imported_once_its_type_changes() {
        let mut harness = Harness::new(true);
        // Each key vanishes with its last element, and the source sends no deletion for that.
        for (skipped, other_kind) in [
            ("HPEXPIREAT a:1 5 FIELDS 1 f", "SADD a:1 x"),
            ("VADD a:1 VALUES 1 1 x", "HSET a:1 f v"),
            ("ARSET a:1 0 x", "ZADD a:1 1 x"),
            ("JSON.SET a:1 $ 1", "LPUSH a:1 x"),
        ] {
            harness.expect(&[(skipped, &["DEL a:1"]), ("PEXPIREAT a:1 5", &[])]);
            let translated = harness.translate(other_kind).unwrap().concat();
            assert!(translated.ends_with(other_kind), "{skipped}, {other_kind}: {translated}");
        }
        harness.expect(&[
            ("HPEXPIREAT a:h 5 FIELDS 1 f", &["DEL a:h"]),
            ("RENAME a:h a:i", &["DEL a:i"]),
            ("HDEL a:i f", &[]),
            ("HSET a:i f v", &[]), // may be the same hash or a new one
            ("INCR a:i", &["IDEMPOTENT t INCR a:i"]),
        ]);
    }

    #[test]
    fn script_ends_the_import_regardless_of_its_keys() {
        for script in ["EVAL redis.call('SET','a:1','x') 0", "EVALSHA abc 1 b:1"] {
            let mut harness = Harness::new(true);
            assert!(harness.translate(script).unwrap_err().contains("lua-replicate-commands"), "{script}");
            harness.expect(&[("SELECT 1", &[]), (script, &[])]);
        }
    }
}
