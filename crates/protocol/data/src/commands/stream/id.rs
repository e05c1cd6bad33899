//! Parsing of entry ids: `1700000000000-5`, or the milliseconds alone.

use super::Result;
use crate::collection::stream::Id;
use crate::errors;

pub(super) fn parse(argument: &[u8], default_sequence: u64) -> Result<Id> {
    read(argument, default_sequence).ok_or(errors::STREAM_ID)
}

fn read(argument: &[u8], default_sequence: u64) -> Option<Id> {
    match argument.iter().position(|byte| *byte == b'-') {
        None => Some(Id::new(parse_u64(argument)?, default_sequence)),
        Some(dash) => Some(Id::new(parse_u64(&argument[..dash])?, parse_u64(&argument[dash + 1..])?)),
    }
}

fn parse_u64(digits: &[u8]) -> Option<u64> {
    let digits = std::str::from_utf8(digits).ok().filter(|text| text.bytes().all(|b| b.is_ascii_digit()))?;
    digits.parse().ok()
}

/// The inclusive lower bound of a range.
pub(super) fn start(argument: &[u8]) -> Result<Id> {
    match argument {
        b"-" => Ok(Id::FIRST),
        b"+" => Ok(Id::LAST),
        [b'(', id @ ..] => parse(id, 0)?.next().ok_or(errors::START_ID),
        id => parse(id, 0),
    }
}

/// The inclusive upper bound of a range.
pub(super) fn end(argument: &[u8]) -> Result<Id> {
    match argument {
        b"-" => Ok(Id::FIRST),
        b"+" => Ok(Id::LAST),
        [b'(', id @ ..] => parse(id, u64::MAX)?.previous().ok_or(errors::END_ID),
        id => parse(id, u64::MAX),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IdSpec {
    Auto,
    /// `ms-*`: the next sequence number in that millisecond.
    AutoSequence(u64),
    Explicit(Id),
}

impl IdSpec {
    pub fn parse(argument: &[u8]) -> Result<IdSpec> {
        match argument {
            b"*" => Ok(IdSpec::Auto),
            [ms @ .., b'-', b'*'] => parse_u64(ms).map(IdSpec::AutoSequence).ok_or(errors::STREAM_ID),
            id => parse(id, 0).map(IdSpec::Explicit),
        }
    }

    /// Resolves to an id greater than `last`, even if the clock went backwards.
    pub fn after(self, last: Id, now_ms: u64) -> Result<Id> {
        let next = last.next().ok_or(errors::IDS_EXHAUSTED)?;
        let id = match self {
            IdSpec::Auto => return Ok(next.max(Id::new(now_ms, 0))),
            // If `next` is in a later millisecond, this one is exhausted.
            IdSpec::AutoSequence(ms) if ms == last.ms() && next.ms() == ms => next,
            IdSpec::AutoSequence(ms) => Id::new(ms, 0),
            IdSpec::Explicit(id) => id,
        };
        if id > last { Ok(id) } else { Err(errors::ID_TOO_SMALL) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_increase_regardless_of_the_clock() {
        let last = Id::new(5, u64::MAX);
        assert_eq!(IdSpec::Auto.after(Id::new(5, 1), 7), Ok(Id::new(7, 0)));
        assert_eq!(IdSpec::Auto.after(Id::new(5, 1), 5), Ok(Id::new(5, 2)));
        assert_eq!(IdSpec::Auto.after(last, 3), Ok(Id::new(6, 0)));
        assert_eq!(IdSpec::Auto.after(Id::LAST, 3), Err(errors::IDS_EXHAUSTED));
        assert_eq!(IdSpec::AutoSequence(5).after(Id::new(5, 1), 9), Ok(Id::new(5, 2)));
        assert_eq!(IdSpec::AutoSequence(6).after(Id::new(5, 1), 9), Ok(Id::new(6, 0)));
        assert_eq!(IdSpec::AutoSequence(0).after(Id::FIRST, 9), Ok(Id::new(0, 1)));
        for spec in [IdSpec::AutoSequence(5), IdSpec::AutoSequence(4), IdSpec::Explicit(last)] {
            assert_eq!(spec.after(last, 9), Err(errors::ID_TOO_SMALL), "{spec:?}");
        }
    }

    #[test]
    fn range_bounds() {
        assert_eq!((start(b"5"), end(b"5")), (Ok(Id::new(5, 0)), Ok(Id::new(5, u64::MAX))));
        assert_eq!((start(b"(5-1"), end(b"(5-1")), (Ok(Id::new(5, 2)), Ok(Id::new(5, 0))));
        assert_eq!((start(b"-"), end(b"+")), (Ok(Id::FIRST), Ok(Id::LAST)));
        assert_eq!(start(b"(18446744073709551615-18446744073709551615"), Err(errors::START_ID));
        assert_eq!(end(b"(0-0"), Err(errors::END_ID));
        for invalid in
            [&b""[..], b"x", b"5-", b"-5", b"5-1-1", b"(-", b"(+", b"(", b"18446744073709551616", b"5-*"]
        {
            assert!(start(invalid).is_err() && end(invalid).is_err(), "{invalid:?}");
        }
    }
}
