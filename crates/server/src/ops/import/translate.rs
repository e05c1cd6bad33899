//! What a command of the source means here.
//!
//! A source passes on what it did, and only that, mostly in the words of its client. So the conditions of a command held (`SET ... IFEQ`,
//! `DELEX`), and it is written without them; newer commands for what older ones do, too, are written as those. Expiries are written [later](expiry).
//!
//! A key of a type that there is not ends the import, or is *left out*: what is done to it counts for nothing here until the source deletes or
//! replaces it. So is a hash once one of its fields is to end. A key that vanishes with its last element is not said to be deleted: that shows when
//! something of another type is written to it. After a hash another hash cannot be told from the first, and is left out, too.
//!
//! A command that there is not, on a key that may have been taken, always ends the import: what it did would be missing. So does a script, which
//! old sources pass on instead of what it did.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_data::Command;
use consort_data::registry::Kind;

use super::{End, Import, expiry};
use crate::base::clock::wall_clock_ms;

/// The most keys that are left out; each is remembered.
const MOST_LEFT_OUT: usize = 1_000_000;

/// Commands that may be done twice, one right after the other, and have then done what they do once. They need no token, of which a partition remembers
/// only so many, for all its clients together.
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

/// What is in a key that is left out, as far as commands that there are here can be meant for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Held {
    /// A hash with fields that end.
    Hash,
    /// What they only delete, replace, rename or let end.
    Other,
}

impl Held {
    /// May this command, which the source has carried out, have changed it?
    fn is_meant_by(self, command: &Command) -> bool {
        match command.group {
            "generic" => true,
            "hash" => self == Held::Hash,
            _ => false,
        }
    }
}

/// A command and its keys.
pub type Translated = (Vec<Bytes>, Vec<Bytes>);

/// Understands one source, from its snapshot on.
#[derive(Default)]
pub struct Translator {
    /// In which the next command is done there, if that was said. A primary says it at once; a replica passes on what its own primary said, perhaps long ago.
    pub database: Option<u64>,
    left_out: BTreeMap<Bytes, Held>,
}

impl Translator {
    /// A key with the prefix holds something that there is not.
    ///
    /// # Errors
    /// Such keys end the import, or there are too many of them.
    pub fn leave_out(&mut self, import: &Import, key: &Bytes, held: Held, kind: &str) -> Result<(), End> {
        let shown = key.escape_ascii();
        if !import.leaves_out {
            return Err(End::Failed(format!(
                "the key '{shown}' holds {kind}, which cannot be taken (SKIP-OTHER-TYPES leaves such keys out)"
            )));
        }
        if self.left_out.len() >= MOST_LEFT_OUT {
            return Err(End::Failed(format!(
                "the key '{shown}' holds {kind}, and {MOST_LEFT_OUT} keys are left out already, which is the most"
            )));
        }
        // A part of what was read would keep all of that in memory.
        if self.left_out.insert(Bytes::copy_from_slice(key), held).is_none() {
            import.update(|progress| progress.other_types += 1);
        }
        Ok(())
    }

    /// What is to be done here. A command that changes a value by what it was carries the token.
    ///
    /// # Errors
    /// It cannot be followed.
    pub fn translate(
        &mut self,
        import: &Import,
        arguments: Vec<Bytes>,
        token: &str,
    ) -> Result<Vec<Translated>, End> {
        let Some(name) = arguments.first() else { return Ok(Vec::new()) };
        let name = String::from_utf8_lossy(name).to_ascii_lowercase();
        match name.as_str() {
            "select" => {
                self.database = number(arguments.get(1));
                if self.database.is_none() {
                    return Err(End::Failed("a SELECT without a number".into()));
                }
                return Ok(Vec::new());
            }
            // The last one writes down what it has counted, which is not kept here.
            "ping" | "replconf" | "multi" | "exec" | "publish" | "spublish" | "script" | "function"
            | "pfcount" => {
                return Ok(Vec::new());
            }
            "flushall" | "swapdb" | "trimslots" => return Err(cannot_be_followed(&name)),
            // Whatever keys it names: it may have changed others.
            "eval" | "evalsha" if self.is_here(import) => {
                return Err(End::Failed(
                    "the source passes on a script instead of what that did, which cannot be followed \
                     (Redis 5 and 6 do not with lua-replicate-commands yes)"
                        .into(),
                ));
            }
            "flushdb" if self.is_here(import) => return Err(cannot_be_followed(&name)),
            _ => {}
        }
        let Some(arguments) = self.of_database(import, &name, arguments)? else {
            import.update(|progress| progress.other_commands += 1);
            return Ok(Vec::new());
        };
        let mut translated = Vec::new();
        for arguments in in_known_words(&name, arguments) {
            translated.extend(self.of_prefix(import, arguments, token)?);
        }
        if translated.is_empty() {
            import.update(|progress| progress.other_commands += 1);
        }
        Ok(translated)
    }

    fn is_here(&self, import: &Import) -> bool {
        self.database == Some(import.source.database)
    }

    /// What a command does to the database that is followed; `None`: nothing.
    fn of_database(
        &self,
        import: &Import,
        name: &str,
        mut arguments: Vec<Bytes>,
    ) -> Result<Option<Vec<Bytes>>, End> {
        let is_here = self.is_here(import);
        // Where the number of another database may stand, and the key that comes to be there.
        let db = || arguments.iter().skip(3).position(|word| word.eq_ignore_ascii_case(b"db"));
        let places = match name {
            "move" => Some((2, 1)),
            "copy" => db().map(|place| (place + 4, 2)),
            _ => None,
        };
        let Some((place, key)) = places else { return Ok(is_here.then_some(arguments)) };
        let comes_here = number(arguments.get(place)) == Some(import.source.database);
        match (is_here, comes_here, name) {
            (false, true, _) if arguments[key].starts_with(&import.prefix) => Err(End::Failed(format!(
                "the key '{}' came to the source's database from another one by {}, which cannot be followed",
                arguments[key].escape_ascii(),
                name.to_ascii_uppercase()
            ))),
            (true, false, "move") => {
                arguments.truncate(2);
                arguments[0] = Bytes::from_static(b"DEL");
                Ok(Some(arguments))
            }
            (true, true, "copy") => {
                arguments.drain(place - 1..=place);
                Ok(Some(arguments))
            }
            _ => Ok(None),
        }
    }

    /// What a command does to keys with the prefix; `None`: nothing.
    fn of_prefix(
        &mut self,
        import: &Import,
        mut arguments: Vec<Bytes>,
        token: &str,
    ) -> Result<Option<Translated>, End> {
        let name = String::from_utf8_lossy(&arguments[0]).to_ascii_lowercase();
        let shown = name.to_ascii_uppercase();
        let Some(command) = Command::lookup(name.as_bytes()).filter(|command| command.kind == Kind::Write)
        else {
            return self.of_other_type(import, &name, &arguments);
        };
        let places = consort_data::route::keys_of(command, &arguments)
            .map_err(|_| End::Failed(format!("a command {shown} of the source has no keys")))?;
        let is_ours = |place: &usize| arguments[*place].starts_with(&import.prefix);
        let ours: Vec<usize> = places.iter().copied().filter(is_ours).collect();
        // What only looks at keys with the prefix changes none of them.
        let is_changed = |nth: usize| consort_data::registry::access(command, &arguments, nth).writes;
        if !places.iter().enumerate().any(|(nth, place)| is_ours(place) && is_changed(nth)) {
            return Ok(None);
        }
        let beginnings = consort_data::beginnings(command.name, &arguments);
        if beginnings.iter().any(|beginning| !beginning.starts_with(&import.prefix)) {
            return Err(End::Failed(format!(
                "a command {shown} of the source looks at keys without the prefix, which cannot be followed"
            )));
        }
        if ours.len() < places.len() {
            let taken = match name.as_str() {
                "del" | "unlink" => 1,
                "mset" => 2,
                _ => {
                    let text = format!(
                        "a command {shown} of the source has keys with the prefix and without, which cannot be followed"
                    );
                    return Err(End::Failed(text));
                }
            };
            let parts = ours.iter().flat_map(|&place| arguments[place..place + taken].iter().cloned());
            arguments = std::iter::once(arguments[0].clone()).chain(parts).collect();
        }
        let places = consort_data::route::keys_of(command, &arguments).unwrap_or_default();
        let keys: Vec<Bytes> = places.iter().map(|&place| arguments[place].clone()).collect();
        let left_out: Vec<Held> = keys.iter().filter_map(|key| self.left_out.get(key)).copied().collect();
        if !left_out.is_empty() {
            match name.as_str() {
                "rename" | "renamenx" | "copy" if self.left_out.contains_key(&keys[0]) => {
                    if name != "copy" {
                        self.left_out.remove(&keys[0]);
                    }
                    self.leave_out(import, &keys[1], left_out[0], "what was left out")?;
                    return Ok(Some(deletion(&keys[1])));
                }
                "set" | "setnx" | "getset" | "mset" | "msetnx" | "del" | "unlink" | "rename" | "renamenx"
                | "copy" => {}
                _ if left_out.iter().any(|held| held.is_meant_by(command)) => return Ok(None),
                // The source has something else there by now.
                _ => {}
            }
            for key in &keys {
                self.left_out.remove(key);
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

    /// A command that there is not here.
    fn of_other_type(
        &mut self,
        import: &Import,
        name: &str,
        arguments: &[Bytes],
    ) -> Result<Option<Translated>, End> {
        let Some(key) = arguments.get(1).filter(|key| key.starts_with(&import.prefix)) else {
            return Ok(None);
        };
        // What newer streams know of producers is not kept here, and an entry that a consumer gave back stays with it until another takes it over.
        if matches!(name, "xcfgset" | "xidmprecord" | "xnack") {
            return Ok(None);
        }
        let shown = name.to_ascii_uppercase();
        // Vectors, arrays, hashes with fields that end, and what modules have.
        let is_of_other_type = ["v", "ar", "h"].iter().any(|first| name.starts_with(first));
        if !is_of_other_type && !name.contains('.') {
            let key = key.escape_ascii();
            return Err(End::Failed(format!(
                "the source changed the key '{key}' by {shown}, which there is not here, so it cannot be followed"
            )));
        }
        let is_new = !self.left_out.contains_key(key);
        let held = match name {
            _ if name.contains('.') => Held::Other,
            _ if name.starts_with('h') => Held::Hash,
            _ => Held::Other,
        };
        self.leave_out(import, key, held, &format!("something that is written by {shown}"))?;
        // It may have been a plain hash, and is here.
        Ok(is_new.then(|| deletion(key)))
    }
}

fn cannot_be_followed(name: &str) -> End {
    End::Failed(format!("the source was told to {}, which cannot be followed", name.to_ascii_uppercase()))
}

fn deletion(key: &Bytes) -> Translated {
    (vec![Bytes::from_static(b"DEL"), key.clone()], vec![key.clone()])
}

fn number<T: std::str::FromStr>(word: Option<&Bytes>) -> Option<T> {
    std::str::from_utf8(word?).ok()?.parse().ok()
}

/// The same in commands that there are here, without conditions.
fn in_known_words(name: &str, mut arguments: Vec<Bytes>) -> Vec<Vec<Bytes>> {
    let word = |word: &'static str| Bytes::from_static(word.as_bytes());
    let until = |unit: &str, number: &Bytes| expiry_of(unit, number).unwrap_or_else(|| number.clone());
    match (name, arguments.len()) {
        ("set", 4..) => {
            let options = arguments.split_off(3);
            arguments.extend(end_among(&options));
        }
        // Sources before version 7 pass these on as they are.
        ("setex" | "psetex", 4) => {
            let at = until(if name == "setex" { "ex" } else { "px" }, &arguments[2]);
            arguments = vec![word("SET"), arguments[1].clone(), arguments[3].clone(), word("PXAT"), at];
        }
        ("expire" | "pexpire" | "expireat" | "pexpireat", 3..) => {
            let unit = match name {
                "expire" => "ex",
                "pexpire" => "px",
                "expireat" => "exat",
                _ => "pxat",
            };
            arguments = vec![word("PEXPIREAT"), arguments[1].clone(), until(unit, &arguments[2])];
        }
        ("restore", 4..) => {
            let has =
                |word: &str| arguments[4..].iter().any(|option| option.eq_ignore_ascii_case(word.as_bytes()));
            let at = match &arguments[2][..] {
                b"0" => arguments[2].clone(),
                _ => until(if has("absttl") { "pxat" } else { "px" }, &arguments[2]),
            };
            arguments[2] = at;
            arguments.truncate(4);
            arguments.extend([word("REPLACE"), word("ABSTTL")]);
        }
        // What was about right there is exact here, and how much of it was trimmed at once means nothing any more.
        ("xadd" | "xtrim", 6..) => {
            let is = |at: usize, one: &str| arguments[at].eq_ignore_ascii_case(one.as_bytes());
            let first = 2 + usize::from(is(2, "nomkstream"));
            if (is(first, "maxlen") || is(first, "minid"))
                && arguments.len() > first + 4
                && is(first + 1, "=")
                && is(first + 3, "limit")
            {
                arguments.drain(first + 3..first + 5);
            }
        }
        ("delex", 2..) => {
            arguments.truncate(2);
            arguments[0] = word("DEL");
        }
        ("msetex", 4..) => {
            let pairs = number(arguments.get(1)).unwrap_or(0usize).saturating_mul(2);
            let Some((pairs, options)) = arguments[2..].split_at_checked(pairs) else {
                return vec![arguments];
            };
            let end = end_among(options);
            let set = |pair: &[Bytes]| [&[word("SET")], pair, &end].concat();
            return pairs.chunks_exact(2).map(set).collect();
        }
        // HGETDEL key FIELDS 1 field; HSETEX key [condition] [expiry] FIELDS 1 field value
        ("hgetdel" | "hsetex", 5..) => {
            let fields = arguments.iter().skip(2).position(|word| word.eq_ignore_ascii_case(b"fields"));
            let Some(fields) = fields.map(|place| place + 2) else { return vec![arguments] };
            let end = end_among(&arguments[2..fields]);
            if end.len() < 2 {
                arguments.drain(2..(fields + 2).min(arguments.len()));
                arguments[0] = if name == "hgetdel" { word("HDEL") } else { word("HSET") };
            }
        }
        _ => {}
    }
    vec![arguments]
}

/// Of the options of a `SET` and its like: when the key ends.
fn end_among(options: &[Bytes]) -> Vec<Bytes> {
    let mut options = options.iter();
    while let Some(option) = options.next() {
        let unit = String::from_utf8_lossy(option).to_ascii_lowercase();
        match unit.as_str() {
            "keepttl" => return vec![option.clone()],
            "ex" | "px" | "exat" | "pxat" => {
                let at = options.next().and_then(|number| expiry_of(&unit, number));
                return std::iter::once(Bytes::from_static(b"PXAT")).chain(at).collect();
            }
            // What the value was compared with.
            "ifeq" | "ifne" | "ifdeq" | "ifdne" => drop(options.next()),
            _ => {}
        }
    }
    Vec::new()
}

/// What is written for a key that ends then.
fn expiry_of(unit: &str, text: &Bytes) -> Option<Bytes> {
    let number: i64 = number(Some(text))?;
    let at_ms = match unit {
        "ex" => number.saturating_mul(1000).saturating_add(wall_clock_ms() as i64),
        "px" => number.saturating_add(wall_clock_ms() as i64),
        "exat" => number.saturating_mul(1000),
        _ => number,
    };
    Some(expiry::later(at_ms.max(0) as u64))
}

#[cfg(test)]
mod tests {
    use super::super::{Imports, Source};
    use super::*;

    /// Has commands translated, in turn; each gives those that are done here.
    struct Bench(Translator, std::sync::Arc<Import>);

    impl Bench {
        fn new(leaves_out: bool) -> Bench {
            let source = Source::parse("redis://h").unwrap();
            let import = Imports::default().begin(Bytes::from_static(b"a:"), 0, source, leaves_out).unwrap();
            Bench(Translator { database: Some(0), ..Translator::default() }, import)
        }

        fn translate(&mut self, text: &str) -> Result<Vec<String>, String> {
            let words = text.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
            let shown = |(command, _): Translated| {
                let words: Vec<_> = command.iter().map(|word| String::from_utf8_lossy(word)).collect();
                words.join(" ")
            };
            match self.0.translate(&self.1, words, "t") {
                Ok(translated) => Ok(translated.into_iter().map(shown).collect()),
                Err(End::Failed(reason)) => Err(reason),
                Err(other) => panic!("{other:?}"),
            }
        }

        #[track_caller]
        fn expect(&mut self, each: &[(&str, &[&str])]) {
            for (command, expected) in each {
                let translated =
                    self.translate(command).unwrap_or_else(|reason| panic!("{command}: {reason}"));
                assert_eq!(translated, *expected, "{command}");
            }
        }
    }

    #[test]
    fn commands_are_taken_with_the_keys_that_have_the_prefix() {
        let mut bench = Bench::new(false);
        bench.0.database = None;
        bench.expect(&[
            ("SET a:1 x", &[]), // no database was chosen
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
            assert!(bench.translate(wrong).is_err(), "{wrong}");
        }
        bench.expect(&[("SELECT 1", &[]), ("SET a:1 x", &[]), ("FLUSHDB", &[])]);
    }

    #[test]
    fn no_key_ends_before_the_source_says_so() {
        let later = |at_ms| String::from_utf8(expiry::later(at_ms).to_vec()).unwrap();
        let mut bench = Bench::new(false);
        bench.expect(&[
            ("PEXPIREAT a:1 5", &[&format!("PEXPIREAT a:1 {}", later(5))]),
            ("SET a:1 x PXAT 5", &[&format!("SET a:1 x PXAT {}", later(5))]),
            ("SET a:1 x EXAT 5", &[&format!("SET a:1 x PXAT {}", later(5000))]),
            ("SET a:1 x KEEPTTL", &["SET a:1 x KEEPTTL"]),
            ("RESTORE a:1 5 x ABSTTL", &[&format!("RESTORE a:1 {} x REPLACE ABSTTL", later(5))]),
            ("PERSIST a:1", &["PERSIST a:1"]),
        ]);
        // As sources before version 7 say it.
        for (command, seconds) in
            [("EXPIRE a:1 100", 100), ("SETEX a:1 100 x", 100), ("SET a:1 x PX 7000", 7)]
        {
            let [translated] = &bench.translate(command).unwrap()[..] else { panic!("{command}") };
            let at_ms: u64 = translated.rsplit(' ').next().unwrap().parse().unwrap();
            let expected: u64 = later(wall_clock_ms() + seconds * 1000).parse().unwrap();
            assert!(expected.abs_diff(at_ms) < 5000, "{translated}");
        }
    }

    #[test]
    fn commands_of_newer_servers_are_said_in_older_words() {
        let later = String::from_utf8(expiry::later(5).to_vec()).unwrap();
        Bench::new(false).expect(&[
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
        assert!(Bench::new(false).translate("HSETEX a:h PXAT 5 FIELDS 1 f v").is_err(), "a field that ends");
    }

    #[test]
    fn no_change_is_missed_because_its_key_stands_elsewhere() {
        for leaves_out in [false, true] {
            let mut bench = Bench::new(leaves_out);
            bench.expect(&[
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
                let reason = bench.translate(wrong).expect_err(wrong);
                assert!(reason.contains("with the prefix and without"), "{reason}");
            }
            bench.expect(&[
                ("SELECT 1", &[]),
                ("MOVE a:1 3", &[]),
                ("MOVE b:1 0", &[]),
                ("COPY a:1 a:2", &[]),
            ]);
            for wrong in ["MOVE a:1 0", "COPY b:1 a:1 DB 0"] {
                let reason = bench.translate(wrong).expect_err(wrong);
                assert!(
                    reason.contains("the key 'a:1' came to the source's database from another"),
                    "{reason}"
                );
            }
        }
    }

    #[test]
    fn what_is_done_to_a_key_that_is_left_out_does_not_count_until_it_is_replaced() {
        let mut bench = Bench::new(true);
        bench.0.leave_out(&bench.1, &Bytes::from_static(b"a:h"), Held::Hash, "a hash").unwrap();
        bench.expect(&[
            ("HSET a:h f v", &[]),
            ("PEXPIREAT a:h 5", &[]),
            ("RENAME a:h a:i", &["DEL a:i"]),
            ("HSET a:i f v", &[]),
            ("HSET a:h f v", &["HSET a:h f v"]),
            ("HPEXPIREAT a:h 5 FIELDS 1 f", &["DEL a:h"]), // a plain one until then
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
        assert_eq!(bench.1.lock().other_types, 4);
    }

    #[test]
    fn a_key_that_was_left_out_and_holds_something_else_by_now_is_taken() {
        let mut bench = Bench::new(true);
        // Each vanishes with its last element, which the source does not say to delete a key.
        for (left_out, other_kind) in [
            ("HPEXPIREAT a:1 5 FIELDS 1 f", "SADD a:1 x"),
            ("VADD a:1 VALUES 1 1 x", "HSET a:1 f v"),
            ("ARSET a:1 0 x", "ZADD a:1 1 x"),
            ("JSON.SET a:1 $ 1", "LPUSH a:1 x"),
        ] {
            bench.expect(&[(left_out, &["DEL a:1"]), ("PEXPIREAT a:1 5", &[])]);
            let translated = bench.translate(other_kind).unwrap().concat();
            assert!(translated.ends_with(other_kind), "{left_out}, {other_kind}: {translated}");
        }
        bench.expect(&[
            ("HPEXPIREAT a:h 5 FIELDS 1 f", &["DEL a:h"]),
            ("RENAME a:h a:i", &["DEL a:i"]),
            ("HDEL a:i f", &[]),
            ("HSET a:i f v", &[]), // the same hash, or another one: nobody can tell
            ("INCR a:i", &["IDEMPOTENT t INCR a:i"]),
        ]);
    }

    #[test]
    fn a_script_ends_the_import_whatever_its_keys() {
        for script in ["EVAL redis.call('SET','a:1','x') 0", "EVALSHA abc 1 b:1"] {
            let mut bench = Bench::new(true);
            assert!(bench.translate(script).unwrap_err().contains("lua-replicate-commands"), "{script}");
            bench.expect(&[("SELECT 1", &[]), (script, &[])]);
        }
    }
}
