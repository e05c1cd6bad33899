//! A parsed glob pattern, which matches in time linear in the length of the text.
//!
//! The stars cut a pattern into segments of fixed length. The first and the last segment are anchored. Each
//! other one takes its leftmost occurrence, which leaves the most text to those after it.

use std::cell::OnceCell;

use consort_resp::Value;
use memchr::memmem::Finder;

use super::{read_class, steps};

const MAX_BYTES: usize = 256 << 10;
/// Per segment. Searching costs one step per byte of text for every 64 items.
const MAX_WILDCARD_ITEMS: usize = 1024;
/// Segments up to this length are tried at every position.
const SHORT_ITEMS: usize = 16;

#[derive(Debug)]
pub struct Pattern {
    /// Before the first star.
    prefix: Vec<Item>,
    /// Between two stars.
    middle: Vec<Segment>,
    /// After the last star; `None` if there is no star.
    suffix: Option<Vec<Item>>,
}

/// Matches one byte.
#[derive(Debug, PartialEq)]
enum Item {
    Byte(u8),
    Any,
    /// One bit for each byte value.
    Class(Box<[u64; 4]>),
}

#[derive(Debug)]
struct Segment {
    /// The number of `?` before and after `items`; these only constrain the length.
    margins: (usize, usize),
    items: Vec<Item>,
    search: OnceCell<Search>,
}

#[derive(Debug)]
enum Search {
    Literal(Box<Finder<'static>>),
    /// Shift-And (Baeza-Yates and Gonnet): for each byte value, a bit for each item that matches it.
    Masks(Vec<u64>),
}

impl Pattern {
    /// Fails if matching the pattern could stall a worker.
    pub fn parse(pattern: &[u8]) -> Result<Pattern, Value> {
        if pattern.len() > MAX_BYTES {
            return Err(Value::error("ERR the pattern is longer than 256 KB"));
        }
        let pattern = Pattern::unchecked(pattern);
        let is_slow = |segment: &Segment| segment.items.len() > MAX_WILDCARD_ITEMS && !segment.is_literal();
        if pattern.middle.iter().any(is_slow) {
            let reason = "a part between two stars that contains '?' or '[' may match at most 1024 bytes";
            return Err(Value::error(format!("ERR the pattern is too complex: {reason}")));
        }
        Ok(pattern)
    }

    pub(super) fn unchecked(pattern: &[u8]) -> Pattern {
        steps::add(pattern.len());
        let (mut prefix, mut middle, mut items) = (None, Vec::new(), Vec::new());
        let mut at = 0;
        while let Some(&byte) = pattern.get(at) {
            at += 1;
            match byte {
                b'*' if prefix.is_none() => prefix = Some(std::mem::take(&mut items)),
                b'*' if items.is_empty() => {}
                b'*' => middle.push(Segment::new(std::mem::take(&mut items))),
                b'?' => items.push(Item::Any),
                b'[' => items.push(Item::class(pattern, &mut at)),
                b'\\' if at < pattern.len() => {
                    items.push(Item::Byte(pattern[at]));
                    at += 1;
                }
                _ => items.push(Item::Byte(byte)),
            }
        }
        match prefix {
            Some(prefix) => Pattern { prefix, middle, suffix: Some(items) },
            None => Pattern { prefix: items, middle, suffix: None },
        }
    }

    pub fn matches(&self, text: &[u8]) -> bool {
        let Some((head, rest)) = text.split_at_checked(self.prefix.len()) else { return false };
        let Some(suffix) = &self.suffix else { return rest.is_empty() && all_match(&self.prefix, head) };
        let Some(length) = rest.len().checked_sub(suffix.len()) else { return false };
        let (rest, tail) = rest.split_at(length);
        all_match(&self.prefix, head)
            && all_match(suffix, tail)
            && self.middle.iter().try_fold(rest, |rest, segment| segment.text_after(rest)).is_some()
    }
}

fn all_match(items: &[Item], text: &[u8]) -> bool {
    steps::add(items.len());
    items.iter().zip(text).all(|(item, byte)| item.matches(*byte))
}

impl Item {
    /// `at` starts just after the bracket and advances past the class.
    fn class(pattern: &[u8], at: &mut usize) -> Item {
        let mut bits = [0u64; 4];
        let (is_negated, end) = read_class(pattern, *at, |first, last| {
            for word in first / 64..=last / 64 {
                let (low, high) = (first.saturating_sub(word * 64), (last - word * 64).min(63));
                bits[usize::from(word)] |= (u64::MAX << low) & (u64::MAX >> (63 - high));
            }
        });
        *at = end;
        Item::Class(Box::new(if is_negated { bits.map(|word| !word) } else { bits }))
    }

    fn matches(&self, byte: u8) -> bool {
        match self {
            Item::Byte(expected) => *expected == byte,
            Item::Any => true,
            Item::Class(bits) => bits[usize::from(byte / 64)] >> (byte % 64) & 1 == 1,
        }
    }

    fn literal(&self) -> Option<u8> {
        if let Item::Byte(byte) = self { Some(*byte) } else { None }
    }
}

impl Segment {
    fn new(mut items: Vec<Item>) -> Segment {
        let after = items.iter().rev().take_while(|item| **item == Item::Any).count();
        items.truncate(items.len() - after);
        let before = items.iter().take_while(|item| **item == Item::Any).count();
        items.drain(..before);
        Segment { margins: (before, after), items, search: OnceCell::new() }
    }

    fn is_literal(&self) -> bool {
        self.items.iter().all(|item| item.literal().is_some())
    }

    /// The rest of `text` after the leftmost occurrence.
    fn text_after<'t>(&self, text: &'t [u8]) -> Option<&'t [u8]> {
        let text = text.get(self.margins.0..)?;
        text.get(self.first_end(text)? + self.margins.1..)
    }

    fn first_end(&self, text: &[u8]) -> Option<usize> {
        let length = self.items.len();
        let last_start = text.len().checked_sub(length)?;
        if length <= SHORT_ITEMS {
            let start = (0..=last_start).find(|start| all_match(&self.items, &text[*start..]));
            return start.map(|start| start + length);
        }
        match self.search.get_or_init(|| self.prepare_search()) {
            Search::Literal(finder) => finder.find(text).map(|start| start + length),
            Search::Masks(masks) => {
                // Bit `i`: the first `i + 1` items match the text up to here.
                let words = length.div_ceil(64);
                let mut state = vec![0u64; words];
                let last = text.iter().position(|byte| {
                    steps::add(words);
                    let mut carry = 1;
                    for (word, mask) in state.iter_mut().zip(&masks[usize::from(*byte) * words..]) {
                        (*word, carry) = ((*word << 1 | carry) & mask, *word >> 63);
                    }
                    state[words - 1] >> ((length - 1) % 64) & 1 == 1
                });
                last.map(|last| last + 1)
            }
        }
    }

    fn prepare_search(&self) -> Search {
        if let Some(bytes) = self.items.iter().map(Item::literal).collect::<Option<Vec<u8>>>() {
            return Search::Literal(Box::new(Finder::new(&bytes).into_owned()));
        }
        let words = self.items.len().div_ceil(64);
        let mut masks = vec![0; 256 * words];
        for (index, item) in self.items.iter().enumerate() {
            let candidates = item.literal().map_or(0..=u8::MAX, |byte| byte..=byte);
            for byte in candidates.filter(|byte| item.matches(*byte)) {
                masks[usize::from(byte) * words + index / 64] |= 1 << (index % 64);
            }
        }
        Search::Masks(masks)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::{backtrack, matches};
    use super::*;

    fn agrees_with_backtracking(pattern: &[u8], text: &[u8]) -> bool {
        Some(Pattern::unchecked(pattern).matches(text)) == backtrack(pattern, text, usize::MAX)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        #[test]
        fn arbitrary_patterns_agree_with_backtracking(
            pattern in r"[ab*?\[\]^\\é~!-]{0,10}",
            text in r"[ab\]^\\é-]{0,5}",
        ) {
            prop_assert!(agrees_with_backtracking(pattern.as_bytes(), text.as_bytes()));
        }

        /// The pattern is derived from the text, so it matches until a byte is changed.
        #[test]
        fn long_segments_agree_with_backtracking(
            parts in prop::collection::vec((b'a'..=b'b', 0..200u8), 1..400),
            has_wildcards: bool,
            changed in 0..600usize,
        ) {
            let item = |&(byte, choice): &(u8, u8)| match choice {
                0..3 => vec![b'*'],
                3..20 if has_wildcards => vec![b'?'],
                20..40 if has_wildcards => vec![b'[', b'^', b'c', b'-', 0xff, byte ^ 3, b']'],
                _ => vec![byte],
            };
            let items = parts.iter().flat_map(item);
            let pattern: Vec<u8> = [b'*'].into_iter().chain(items).chain([b'*']).collect();
            let mut text: Vec<u8> = b"ab".iter().copied().chain(parts.iter().map(|part| part.0)).collect();
            prop_assert!(Pattern::unchecked(&pattern).matches(&text));
            text.get_mut(changed).into_iter().for_each(|byte| *byte ^= 3);
            prop_assert!(agrees_with_backtracking(&pattern, &text));
        }
    }

    #[test]
    fn long_patterns_match_in_linear_time() {
        let text = "a".repeat(100_000);
        for pattern in [
            format!("*{}b", "a".repeat(20_000)),
            format!("*{}b*", "a".repeat(20_000)),
            format!("*{}b*", "?".repeat(20_000)),
            format!("*{}b", "[ab]".repeat(5000)),
            format!("*{}b*", "a?".repeat(500)),
            format!("*[{}]*", "b".repeat(20_000)),
            format!("{}b", "*a?a".repeat(5000)),
        ] {
            let (pattern, text) = (pattern.as_bytes(), text.as_bytes());
            let parsed = steps::count(|| {
                assert!(!Pattern::parse(pattern).expect("the pattern is accepted").matches(text))
            });
            let stored = steps::count(|| assert!(!matches(pattern, text)));
            assert!(parsed.max(stored) < 25 * text.len(), "{parsed} and {stored} steps");
        }
    }

    #[test]
    fn superlinear_patterns_are_refused() {
        assert!(Pattern::parse(format!("*{}b*", "a?".repeat(10_000)).as_bytes()).is_err());
        assert!(Pattern::parse(&vec![b'a'; MAX_BYTES + 1]).is_err());
    }
}
