//! A metered implementation of Lua patterns (reference manual 5.1, section 5.4.1). Lua's own matcher can take
//! exponential time on a 20-character pattern and cannot be interrupted.

use std::ops::Range;

use super::meter::Meter;

/// As in Lua.
const MAX_CAPTURES: usize = 32;
const MAX_DEPTH: usize = 200;

const ESCAPE: u8 = b'%';

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Capture {
    Open(usize),
    Text(usize, usize),
    /// `()`: a position capture.
    Position(usize),
}

#[derive(Debug)]
pub struct Matcher<'a> {
    subject: &'a [u8],
    pattern: &'a [u8],
    meter: &'a Meter,
    captures: Vec<Capture>,
    depth: usize,
}

type MatchResult = Result<Option<usize>, &'static str>;

impl<'a> Matcher<'a> {
    /// `pattern` must not include a leading `^` anchor.
    pub fn new(subject: &'a [u8], pattern: &'a [u8], meter: &'a Meter) -> Matcher<'a> {
        Matcher { subject, pattern, meter, captures: Vec::new(), depth: 0 }
    }

    /// Returns the end of the match. Fails on a malformed pattern (with Lua's message) or an exhausted
    /// budget.
    pub fn match_at(&mut self, position: usize) -> MatchResult {
        self.captures.clear();
        self.match_nested(position, 0)
    }

    pub fn find(&mut self, from: usize, is_anchored: bool) -> Result<Option<Range<usize>>, &'static str> {
        for position in from..=self.subject.len() {
            if let Some(end) = self.match_at(position)? {
                return Ok(Some(position..end));
            }
            if is_anchored {
                break;
            }
        }
        Ok(None)
    }

    /// Fails if a capture of the last match was never closed.
    pub fn captures(&self) -> Result<&[Capture], &'static str> {
        match self.captures.iter().any(|capture| matches!(capture, Capture::Open(_))) {
            true => Err("unfinished capture"),
            false => Ok(&self.captures),
        }
    }

    fn match_nested(&mut self, position: usize, item: usize) -> MatchResult {
        if self.depth == MAX_DEPTH {
            return Err("pattern too complex");
        }
        self.depth += 1;
        let end = self.match_items(position, item);
        self.depth -= 1;
        end
    }

    fn match_items(&mut self, mut position: usize, mut item: usize) -> MatchResult {
        loop {
            self.meter.spend(1)?;
            let next = self.pattern.get(item + 1).copied();
            match (self.pattern.get(item).copied(), next) {
                (None, _) => return Ok(Some(position)),
                (Some(b'('), Some(b')')) => {
                    return self.open_capture(Capture::Position(position), position, item + 2);
                }
                (Some(b'('), _) => return self.open_capture(Capture::Open(position), position, item + 1),
                (Some(b')'), _) => return self.close_capture(position, item + 1),
                (Some(b'$'), None) => return Ok((position == self.subject.len()).then_some(position)),
                (Some(ESCAPE), Some(b'b')) => match self.balanced(position, item + 2)? {
                    Some(end) => (position, item) = (end, item + 4),
                    None => return Ok(None),
                },
                (Some(ESCAPE), Some(b'f')) => {
                    item += 2;
                    if self.pattern.get(item) != Some(&b'[') {
                        return Err("missing '[' after '%f' in pattern");
                    }
                    let after = self.end_of_class(item)?;
                    let byte_at = |position: Option<usize>| {
                        position.and_then(|position| self.subject.get(position)).copied()
                    };
                    let before = byte_at(position.checked_sub(1)).unwrap_or(0);
                    let here = byte_at(Some(position)).unwrap_or(0);
                    if self.is_in_set(before, item, after) || !self.is_in_set(here, item, after) {
                        return Ok(None);
                    }
                    item = after;
                }
                (Some(ESCAPE), Some(digit)) if digit.is_ascii_digit() => {
                    match self.back_reference(position, digit)? {
                        Some(end) => (position, item) = (end, item + 2),
                        None => return Ok(None),
                    }
                }
                _ => {
                    let after = self.end_of_class(item)?;
                    match self.pattern.get(after).copied() {
                        Some(b'?') => {
                            if self.matches_single(position, item, after)
                                && let Some(end) = self.match_nested(position + 1, after + 1)?
                            {
                                return Ok(Some(end));
                            }
                            item = after + 1;
                        }
                        Some(b'*') => return self.match_greedy(position, item, after, 0),
                        Some(b'+') => return self.match_greedy(position, item, after, 1),
                        Some(b'-') => return self.match_lazy(position, item, after),
                        _ if self.matches_single(position, item, after) => {
                            (position, item) = (position + 1, after)
                        }
                        _ => return Ok(None),
                    }
                }
            }
        }
    }

    fn match_greedy(&mut self, position: usize, item: usize, after: usize, min: usize) -> MatchResult {
        let mut count = 0;
        while self.matches_single(position + count, item, after) {
            self.meter.spend(1)?;
            count += 1;
        }
        while count >= min {
            if let Some(end) = self.match_nested(position + count, after + 1)? {
                return Ok(Some(end));
            }
            let Some(fewer) = count.checked_sub(1) else { break };
            count = fewer;
        }
        Ok(None)
    }

    fn match_lazy(&mut self, mut position: usize, item: usize, after: usize) -> MatchResult {
        loop {
            if let Some(end) = self.match_nested(position, after + 1)? {
                return Ok(Some(end));
            }
            if !self.matches_single(position, item, after) {
                return Ok(None);
            }
            position += 1;
        }
    }

    fn open_capture(&mut self, capture: Capture, position: usize, item: usize) -> MatchResult {
        if self.captures.len() == MAX_CAPTURES {
            return Err("too many captures");
        }
        let before = self.captures.len();
        self.captures.push(capture);
        let end = self.match_nested(position, item)?;
        if end.is_none() {
            self.captures.truncate(before);
        }
        Ok(end)
    }

    fn close_capture(&mut self, position: usize, item: usize) -> MatchResult {
        let is_open = |capture: &Capture| matches!(capture, Capture::Open(_));
        let last = self.captures.iter().rposition(is_open).ok_or("invalid pattern capture")?;
        let Capture::Open(start) = self.captures[last] else { return Ok(None) };
        self.captures[last] = Capture::Text(start, position);
        let end = self.match_nested(position, item)?;
        if end.is_none() {
            self.captures[last] = Capture::Open(start);
        }
        Ok(end)
    }

    /// `%bxy`
    fn balanced(&self, position: usize, item: usize) -> MatchResult {
        let [Some(open), Some(closing)] = [item, item + 1].map(|index| self.pattern.get(index).copied())
        else {
            return Err("unbalanced pattern");
        };
        if self.subject.get(position) != Some(&open) {
            return Ok(None);
        }
        let mut depth = 1;
        for (index, byte) in self.subject.iter().enumerate().skip(position + 1) {
            self.meter.spend(1)?;
            if *byte == closing {
                depth -= 1;
                if depth == 0 {
                    return Ok(Some(index + 1));
                }
            } else if *byte == open {
                depth += 1;
            }
        }
        Ok(None)
    }

    /// `%1`
    fn back_reference(&self, position: usize, digit: u8) -> MatchResult {
        let number = usize::from(digit - b'0').checked_sub(1);
        let (start, end) = match number.and_then(|number| self.captures.get(number)) {
            Some(Capture::Text(start, end)) => (*start, *end),
            // As in Lua, a back-reference to a position capture never matches.
            Some(Capture::Position(_)) => return Ok(None),
            _ => return Err("invalid capture index"),
        };
        self.meter.spend((end - start) as u64)?;
        let text = &self.subject[start..end];
        Ok(self.subject[position..].starts_with(text).then_some(position + text.len()))
    }

    fn end_of_class(&self, item: usize) -> Result<usize, &'static str> {
        match self.pattern[item] {
            ESCAPE if item + 1 == self.pattern.len() => Err("malformed pattern (ends with '%')"),
            ESCAPE => Ok(item + 2),
            b'[' => {
                let mut index = item + 1 + usize::from(self.pattern.get(item + 1) == Some(&b'^'));
                loop {
                    // The first byte cannot close the set.
                    let byte = self.pattern.get(index).ok_or("malformed pattern (missing ']')")?;
                    index += if *byte == ESCAPE && index + 1 < self.pattern.len() { 2 } else { 1 };
                    if self.pattern.get(index) == Some(&b']') {
                        self.meter.spend((index - item) as u64 / 8)?;
                        return Ok(index + 1);
                    }
                }
            }
            _ => Ok(item + 1),
        }
    }

    fn matches_single(&self, position: usize, item: usize, after: usize) -> bool {
        let Some(byte) = self.subject.get(position).copied() else { return false };
        match self.pattern[item] {
            b'.' => true,
            ESCAPE => is_in_class(byte, self.pattern[item + 1]),
            b'[' => self.is_in_set(byte, item, after),
            literal => literal == byte,
        }
    }

    fn is_in_set(&self, byte: u8, item: usize, after: usize) -> bool {
        // If the budget is exhausted, the next step reports it.
        let _ = self.meter.spend((after - item) as u64 / 8);
        let mut set = &self.pattern[item + 1..after - 1];
        let is_negated = set.first() == Some(&b'^');
        if is_negated {
            set = &set[1..];
        }
        let mut is_in = false;
        while let [first, rest @ ..] = set {
            (is_in, set) = match (first, rest) {
                (&ESCAPE, [class, rest @ ..]) => (is_in || is_in_class(byte, *class), rest),
                (_, [b'-', last, rest @ ..]) => (is_in || (*first..=*last).contains(&byte), rest),
                _ => (is_in || *first == byte, rest),
            };
        }
        is_in != is_negated
    }
}

/// Upper case negates the class.
fn is_in_class(byte: u8, class: u8) -> bool {
    let is_in_class = match class.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => byte.is_ascii_whitespace() || byte == 0x0b,
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return class == byte,
    };
    is_in_class != class.is_ascii_uppercase()
}
