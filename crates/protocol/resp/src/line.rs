//! Parses CRLF-terminated lines and length headers.
//!
//! Both decoders revisit a line while it arrives in pieces. [`find`] remembers how far it has searched, so an
//! n-byte line costs O(n) however it is split. The result does not depend on the split either: a line is too
//! long exactly when its first `max_len` + 1 bytes contain no CR.

use memchr::memchr;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Line {
    /// The position of the CR, which is followed by LF.
    EndsAt(usize),
    Incomplete,
    TooLong,
    BareCr,
}

/// The line begins at `start`; the bytes before `resume_at` were already searched.
pub(crate) fn find(bytes: &[u8], start: usize, resume_at: &mut usize, max_len: usize) -> Line {
    let from = start.max(*resume_at);
    let window_end = bytes.len().min(start.saturating_add(max_len).saturating_add(1));
    match bytes.get(from..window_end).and_then(|window| memchr(b'\r', window)) {
        Some(offset) => {
            let end = from + offset;
            *resume_at = end;
            match bytes.get(end + 1) {
                Some(b'\n') => Line::EndsAt(end),
                Some(_) => Line::BareCr,
                None => Line::Incomplete,
            }
        }
        None => {
            *resume_at = from.max(window_end);
            if bytes.len() - start > max_len { Line::TooLong } else { Line::Incomplete }
        }
    }
}

/// Result of parsing a length header: a type byte, a decimal number and CRLF.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Length {
    /// The number, and the position after the line.
    Parsed(i64, usize),
    Incomplete,
    TooLong,
    /// Not a number in Redis's canonical form.
    Invalid,
}

/// Parses the length header whose type byte is at `start`.
#[inline(always)]
pub(crate) fn length(bytes: &[u8], start: usize, resume_at: &mut usize, max_len: usize) -> Length {
    // Most headers have up to three digits.
    match bytes.get(start..).and_then(|line| line.first_chunk()).filter(|_| max_len > 3) {
        Some(&[_, ones @ b'0'..=b'9', b'\r', b'\n', _]) => Length::Parsed((ones - b'0').into(), start + 4),
        Some(&[_, tens @ b'1'..=b'9', ones @ b'0'..=b'9', b'\r', b'\n']) => {
            Length::Parsed(((tens - b'0') * 10 + (ones - b'0')).into(), start + 5)
        }
        Some(&[_, a @ b'1'..=b'9', b @ b'0'..=b'9', c @ b'0'..=b'9', b'\r'])
            if bytes.get(start + 5) == Some(&b'\n') =>
        {
            Length::Parsed([a, b, c].iter().fold(0, |sum, it| sum * 10 + i64::from(it - b'0')), start + 6)
        }
        _ => length_by_digits(bytes, start, resume_at, max_len),
    }
}

#[inline(never)]
fn length_by_digits(bytes: &[u8], start: usize, resume_at: &mut usize, max_len: usize) -> Length {
    // Nine digits cannot overflow.
    let digits = bytes.get(start + 1..).unwrap_or_default();
    let mut value = 0_i64;
    let mut count = 0;
    while count < 9 && count < digits.len() && digits[count].is_ascii_digit() {
        value = value * 10 + i64::from(digits[count] - b'0');
        count += 1;
    }
    let canonical = count > 0 && (digits[0] != b'0' || count == 1);
    if canonical && count < max_len && digits.len() >= count + 2 && digits[count..count + 2] == *b"\r\n" {
        return Length::Parsed(value, start + 1 + count + 2);
    }
    length_by_line(bytes, start, resume_at, max_len)
}

#[cold]
fn length_by_line(bytes: &[u8], start: usize, resume_at: &mut usize, max_len: usize) -> Length {
    match find(bytes, start, resume_at, max_len) {
        Line::EndsAt(end) => match integer(&bytes[start + 1..end]) {
            Some(value) => Length::Parsed(value, end + 2),
            None => Length::Invalid,
        },
        Line::Incomplete => Length::Incomplete,
        Line::TooLong => Length::TooLong,
        Line::BareCr => Length::Invalid,
    }
}

/// Accepts only Redis's form: no plus sign, leading zeros, whitespace or `-0`.
pub(crate) fn integer(text: &[u8]) -> Option<i64> {
    let (negative, digits) = match text.split_first()? {
        (b'-', rest) => (true, rest),
        _ => (false, text),
    };
    match digits.first()? {
        b'0' => return (digits.len() == 1 && !negative).then_some(0),
        b'1'..=b'9' => {}
        _ => return None,
    }
    // Accumulate as a negative number, whose range is larger by one.
    let mut value = 0_i64;
    for &digit in digits {
        if !digit.is_ascii_digit() {
            return None;
        }
        value = value.checked_mul(10)?.checked_sub(i64::from(digit - b'0'))?;
    }
    if negative { Some(value) } else { value.checked_neg() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_integers_are_accepted() {
        let accepted = [
            ("0", 0),
            ("7", 7),
            ("-1", -1),
            ("1234567890", 1_234_567_890),
            ("9223372036854775807", i64::MAX),
            ("-9223372036854775808", i64::MIN),
        ];
        for (text, value) in accepted {
            assert_eq!(integer(text.as_bytes()), Some(value), "{text}");
        }
        let refused = [
            "",
            "-",
            "+1",
            "01",
            "-0",
            "00",
            " 1",
            "1 ",
            "1x",
            "9223372036854775808",
            "-9223372036854775809",
        ];
        for text in refused {
            assert_eq!(integer(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn search_resumes_where_it_stopped() {
        let mut bytes = vec![b'x'; 100];
        let mut resume_at = 0;
        assert_eq!(find(&bytes, 0, &mut resume_at, 1000), Line::Incomplete);
        assert_eq!(resume_at, 100);
        bytes.push(b'\r');
        assert_eq!(find(&bytes, 0, &mut resume_at, 1000), Line::Incomplete);
        assert_eq!(resume_at, 100);
        bytes.push(b'\n');
        assert_eq!(find(&bytes, 0, &mut resume_at, 1000), Line::EndsAt(100));
    }

    #[test]
    fn length_limit_is_independent_of_fragmentation() {
        for arrived in 0..=12 {
            let line = &b"$123456789\r\n"[..arrived];
            let mut resume_at = 0;
            let expected = if arrived > 9 { Length::TooLong } else { Length::Incomplete };
            assert_eq!(length(line, 0, &mut resume_at, 9), expected, "{arrived}");
        }
        assert_eq!(length(b"$12345678\r\n", 0, &mut 0, 9), Length::Parsed(12_345_678, 11));
    }

    #[test]
    fn lengths() {
        let table: [(&[u8], Length); 10] = [
            (b"*0\r\n", Length::Parsed(0, 4)),
            (b"*-1\r\n", Length::Parsed(-1, 5)),
            (b"*12\r\nrest", Length::Parsed(12, 5)),
            (b"*12345678901\r\n", Length::Parsed(12_345_678_901, 14)),
            (b"*01\r\n", Length::Invalid),
            (b"*\r\n", Length::Invalid),
            (b"*1\rx", Length::Invalid),
            (b"*1\n", Length::Incomplete),
            (b"*", Length::Incomplete),
            (b"*1\r", Length::Incomplete),
        ];
        for (bytes, expected) in table {
            assert_eq!(length(bytes, 0, &mut 0, 64), expected, "{}", bytes.escape_ascii());
        }
    }
}
