//! How many elements of a collection a command visits. A few are cheap even in a large collection, so the
//! command may be part of a run.

use bytes::Bytes;

use super::Command;
use crate::commands::is_word;
use crate::entry::ValueRef;
use crate::number::parse_integer;

const MAX_ELEMENTS: i64 = 128;

/// The most elements that the command visits or returns, if its arguments show that they are few.
fn few_elements(command: &Command, arguments: &[Bytes]) -> Option<usize> {
    let number = |at: usize| parse_integer(arguments.get(at)?);
    let count = |at: usize| number(at).filter(|count| *count >= 0);
    let after = |word| (4..arguments.len()).find(|at| is_word(&arguments[*at], word)).map(|at| at + 1);
    let limit = || after("LIMIT").and_then(|at| count(at)?.checked_add(count(at + 1)?));
    let span = || {
        let (start, stop) = (number(2)?, number(3)?);
        ((start < 0) == (stop < 0)).then(|| (stop - start).saturating_add(1))
    };
    let elements = match command.name {
        "lpop" | "rpop" | "spop" | "zpopmin" | "zpopmax" if arguments.len() > 2 => count(2)?,
        "lpop" | "rpop" | "spop" | "zpopmin" | "zpopmax" | "lindex" => 1,
        "zrange" if after("BYSCORE").or(after("BYLEX")).is_some() => limit()?,
        "lrange" | "zrange" | "zrevrange" => span()?,
        "zrangebyscore" | "zrevrangebyscore" | "zrangebylex" | "zrevrangebylex" => limit()?,
        "xrange" | "xrevrange" if arguments.len() == 6 => count(5).filter(|count| *count > 0)?,
        _ if command.is_fast && command.is_read() => arguments.len() as i64 - 2,
        _ => return None,
    };
    (elements <= MAX_ELEMENTS).then_some(elements.max(1) as usize)
}

/// An estimate of the bytes of a value that a command uses. It assumes elements of equal size.
pub fn bytes_used(command: &Command, arguments: &[Bytes], value: ValueRef<'_>) -> usize {
    match (value, few_elements(command, arguments)) {
        (ValueRef::Collection(all), Some(count)) if count < all.len() => all.bytes() / all.len() * count,
        _ => value.bytes(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_counts_and_ranges_that_are_small_for_any_length_count_as_few() {
        for (line, expected) in [
            ("RPOP k", Some(1)),
            ("ZPOPMIN k 128", Some(128)),
            ("SPOP k 129", None),
            ("LRANGE k -10 -1", Some(10)),
            ("LRANGE k 0 -1", None),
            ("LRANGE k -9 5", None),
            ("LRANGE k 0 9223372036854775807", None),
            ("LRANGE k -9223372036854775808 -1", None),
            ("ZRANGE k 0 9 REV WITHSCORES", Some(10)),
            ("ZRANGE k 0 9 byscore", None),
            ("ZRANGE k 0 9 BYSCORE LIMIT 5 10", Some(15)),
            ("ZRANGEBYSCORE k 0 9 LIMIT 0 -1", None),
            ("ZRANGEBYSCORE k 0 9 LIMIT 1000 1", None),
            ("XRANGE k - + COUNT 7", Some(7)),
            ("XRANGE k - +", None),
            ("HMGET k a b", Some(2)),
            ("HGETALL k", None),
            ("LTRIM k 0 9", None),
        ] {
            let arguments = Vec::from_iter(line.split(' ').map(Bytes::from));
            assert_eq!(few_elements(Command::lookup(&arguments[0]).unwrap(), &arguments), expected, "{line}");
        }
    }
}
