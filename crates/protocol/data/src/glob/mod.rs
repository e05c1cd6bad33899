//! Glob patterns with Redis semantics: `*`, `?`, `[abc]`, `[a-c]`, `[^a]` and `\`.

mod pattern;

pub use pattern::Pattern;

/// For stored patterns that [`Pattern::parse`] has accepted. Typical ones need no parsing or allocation.
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let budget = 4 * (pattern.len() + text.len());
    backtrack(pattern, text, budget).unwrap_or_else(|| Pattern::unchecked(pattern).matches(text))
}

/// Returns `None` after examining `budget` pattern bytes.
///
/// Only the most recent `*` is retried, because it can absorb anything that an earlier one could. The time is
/// therefore at most the product of the two lengths.
fn backtrack(pattern: &[u8], text: &[u8], mut budget: usize) -> Option<bool> {
    let (mut at, mut text_at) = (0, 0);
    // The pattern index after the last star, and the start of the text that the star has not consumed.
    let mut star: Option<(usize, usize)> = None;
    while text_at < text.len() {
        if pattern.get(at) == Some(&b'*') {
            at += 1;
            if at == pattern.len() {
                return Some(true);
            }
            star = Some((at, text_at));
            continue;
        }
        let (is_match, next) = match_one(pattern, at, text[text_at]);
        steps::add(next - at);
        budget = budget.checked_sub(next - at)?;
        if is_match {
            (at, text_at) = (next, text_at + 1);
        } else if let Some((after, from)) = &mut star {
            *from += 1;
            (at, text_at) = (*after, *from);
        } else {
            return Some(false);
        }
    }
    Some(pattern[at..].iter().all(|&byte| byte == b'*'))
}

/// Matches one byte of text and returns the next pattern index.
fn match_one(pattern: &[u8], at: usize, byte: u8) -> (bool, usize) {
    match pattern.get(at) {
        Some(b'?') => (true, at + 1),
        Some(b'[') => {
            let mut found = false;
            let on_range = |first, last| found |= (first..=last).contains(&byte);
            let (is_negated, end) = read_class(pattern, at + 1, on_range);
            (found != is_negated, end)
        }
        Some(b'\\') if at + 1 < pattern.len() => (pattern[at + 1] == byte, at + 2),
        literal => (literal == Some(&byte), at + 1),
    }
}

/// `at` is just after the bracket. Returns the negation and the end; an unclosed class ends with the pattern.
fn read_class(pattern: &[u8], mut at: usize, mut on_range: impl FnMut(u8, u8)) -> (bool, usize) {
    let is_negated = pattern.get(at) == Some(&b'^');
    at += usize::from(is_negated);
    loop {
        let (first, last, length) = match pattern[at..] {
            [] => return (is_negated, at),
            [b']', ..] => return (is_negated, at + 1),
            [b'\\', escaped, ..] => (escaped, escaped, 2),
            [first, b'-', last, ..] => (first.min(last), first.max(last), 3),
            [literal, ..] => (literal, literal, 1),
        };
        on_range(first, last);
        at += length;
    }
}

/// Counts matching steps in tests.
mod steps {
    #[cfg(test)]
    thread_local!(static STEPS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) });

    pub fn add(_count: usize) {
        #[cfg(test)]
        STEPS.set(STEPS.get() + _count);
    }

    #[cfg(test)]
    pub fn count(work: impl FnOnce()) -> usize {
        STEPS.set(0);
        work();
        STEPS.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_redis() {
        let table: &[(&str, &str, bool)] = &[
            ("*", "", true),
            ("*", "abc", true),
            ("a*c", "abbbc", true),
            ("a*c", "abbbcd", false),
            ("a**c", "ac", true),
            ("?", "", false),
            ("h?llo", "hello", true),
            ("h[ae]llo", "hallo", true),
            ("h[ae]llo", "hillo", false),
            ("h[^e]llo", "hello", false),
            ("h[^e]llo", "hxllo", true),
            ("h[a-c]llo", "hbllo", true),
            ("h[c-a]llo", "hbllo", true),
            ("h[a-c]llo", "hdllo", false),
            ("[\\]]", "]", true),
            ("[a-\\]]", "b]", false),
            ("\\*", "*", true),
            ("\\*", "a", false),
            ("\\", "\\", true),
            ("[abc", "c", true),
            ("[]", "a", false),
            ("[^]", "a", true),
            ("*a*b*", "xxaxxbxx", true),
            ("*ab", "aab", true),
            ("a", "", false),
            ("", "", true),
            ("", "a", false),
        ];
        for (pattern, text, expected) in table {
            assert_eq!(matches(pattern.as_bytes(), text.as_bytes()), *expected, "{pattern} on {text}");
            let parsed = Pattern::parse(pattern.as_bytes()).expect("the pattern is short");
            assert_eq!(parsed.matches(text.as_bytes()), *expected, "{pattern} on {text}");
        }
    }

    #[test]
    fn many_stars_match_quickly() {
        // Backtracking into every star would take exponential time.
        let pattern = [b"a*".repeat(2_000), b"b".to_vec()].concat();
        assert!(!matches(&pattern, &b"a".repeat(4_000)));
    }
}
