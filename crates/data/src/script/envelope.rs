//! A script on its way from the node that was asked to the one that leads its keys. Mostly that is its text. What the text does not say stands before it:
//! what its user may do with keys, and which function is to be called.

use bytes::Bytes;

use crate::glob::matches;
use crate::registry::Access;
use crate::varint::{self, Reader};

/// Begins what stands before a text. No script begins so: to Lua it means nothing.
const MARK: u8 = 0;
const IS_KEYLESS: u8 = 1;
const HAS_FUNCTION: u8 = 2;
const HAS_RULES: u8 = 4;
const ONLY_READS: u8 = 8;
/// The seed follows the text as a Lua comment, so that a release that does not know this flag skips it.
const HAS_SEED: u8 = 16;
const SEED_PREFIX: &str = "\n--";
const SEED_DIGITS: usize = 16;

/// What may be done with keys whose names match a pattern.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRule {
    /// They may be read.
    pub reads: bool,
    /// They may be changed.
    pub writes: bool,
    /// As [`glob`](crate::glob) reads it.
    pub pattern: Bytes,
}

impl KeyRule {
    fn permits(&self, key: &[u8], wanted: Access) -> bool {
        (self.reads || !wanted.reads) && (self.writes || !wanted.writes) && matches(&self.pattern, key)
    }
}

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sent {
    /// Its client has named no key. The one that is named here says where it runs ([`name_a_key`](super::name_a_key)).
    pub is_keyless: bool,
    /// The text is a library, and this function of it is called.
    pub function: Option<Bytes>,
    /// That one has said that it changes nothing.
    pub only_reads: bool,
    /// What may be done with keys; `None`: anything.
    pub rules: Option<Vec<KeyRule>>,
    /// Seeds `math.random`, if the script drew numbers while its first key was looked for: it has to draw the
    /// same ones again, since the name of that key may depend on them.
    pub seed: Option<u64>,
    /// In Lua.
    pub text: Bytes,
}

impl Sent {
    /// What an argument of `EVAL` says. One that was put together by anybody but [`Sent::bytes`] is a text.
    pub fn of(argument: &Bytes) -> Sent {
        let as_text = || Sent { text: argument.clone(), ..Sent::default() };
        if argument.first() != Some(&MARK) { as_text() } else { read(argument).unwrap_or_else(as_text) }
    }

    /// The argument that says this.
    pub fn bytes(&self) -> Bytes {
        let flags = [
            (self.is_keyless, IS_KEYLESS),
            (self.function.is_some(), HAS_FUNCTION),
            (self.rules.is_some(), HAS_RULES),
            (self.only_reads, ONLY_READS),
            (self.seed.is_some(), HAS_SEED),
        ];
        let flags = flags.iter().filter(|(is_so, _)| *is_so).fold(0, |all, (_, flag)| all | flag);
        if flags == 0 {
            return self.text.clone();
        }
        let mut out = vec![MARK, flags];
        if let Some(function) = &self.function {
            put_block(&mut out, function);
        }
        if let Some(rules) = &self.rules {
            varint::put(&mut out, rules.len() as u64);
            for rule in rules {
                out.push(u8::from(rule.reads) | u8::from(rule.writes) << 1);
                put_block(&mut out, &rule.pattern);
            }
        }
        out.extend_from_slice(&self.text);
        if let Some(seed) = self.seed {
            out.extend_from_slice(format!("{SEED_PREFIX}{seed:0SEED_DIGITS$x}").as_bytes());
        }
        Bytes::from(out)
    }

    /// May that be done with a key?
    pub fn permits(&self, key: &[u8], wanted: Access) -> bool {
        self.rules.as_ref().is_none_or(|rules| rules.iter().any(|rule| rule.permits(key, wanted)))
    }
}

fn put_block(out: &mut Vec<u8>, bytes: &[u8]) {
    varint::put(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

fn read(argument: &Bytes) -> Option<Sent> {
    let mut reader = Reader::new(&argument[1..]);
    let flags = reader.byte().ok()?;
    let has = |flag| flags & flag != 0;
    let function = match has(HAS_FUNCTION) {
        true => Some(argument.slice_ref(reader.block().ok()?)),
        false => None,
    };
    let mut rules = has(HAS_RULES).then(Vec::new);
    if let Some(rules) = &mut rules {
        for _ in 0..reader.varint().ok()? {
            let what = reader.byte().ok()?;
            let pattern = argument.slice_ref(reader.block().ok()?);
            rules.push(KeyRule { reads: what & 1 != 0, writes: what & 2 != 0, pattern });
        }
    }
    let (mut text, mut seed) = (argument.slice_ref(reader.rest()), None);
    if has(HAS_SEED) {
        let comment = text.split_off(text.len().checked_sub(SEED_PREFIX.len() + SEED_DIGITS)?);
        let digits = std::str::from_utf8(&comment).ok()?.strip_prefix(SEED_PREFIX)?;
        seed = Some(u64::from_str_radix(digits, 16).ok()?);
    }
    Some(Sent { is_keyless: has(IS_KEYLESS), function, only_reads: has(ONLY_READS), rules, seed, text })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_arrives_as_it_was_sent() {
        let text = Bytes::from("return 1");
        let rule = KeyRule { reads: true, writes: false, pattern: Bytes::from("a:*") };
        for is_keyless in [false, true] {
            for function in [None, Some(Bytes::from("f"))] {
                for rules in [None, Some(Vec::new()), Some(vec![rule.clone(), rule.clone()])] {
                    let (function, text) = (function.clone(), text.clone());
                    let seed = is_keyless.then_some(0xabc);
                    let sent = Sent { is_keyless, function, only_reads: !is_keyless, rules, seed, text };
                    let bytes = sent.bytes();
                    assert_eq!(Sent::of(&bytes), sent);
                    for length in 0..bytes.len() {
                        Sent::of(&bytes.slice(..length)); // whatever it is, it is no panic
                    }
                }
            }
        }
        assert_eq!(Sent { text: text.clone(), ..Sent::default() }.bytes(), text, "mostly that is all");
    }
}
