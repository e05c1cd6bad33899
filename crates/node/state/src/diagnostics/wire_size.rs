//! The sizes of requests and replies in RESP2, computed without encoding them.

use bytes::Bytes;
use consort_resp::Value;

/// Formatting a number only to measure it would cost too much.
const ASSUMED_DOUBLE_BYTES: usize = 8;

pub fn of_request(arguments: &[Bytes]) -> u64 {
    header(arguments.len() as u64) + arguments.iter().map(|argument| string(argument.len())).sum::<u64>()
}

pub fn of_reply(reply: &Value) -> u64 {
    let of_pairs =
        |pairs: &[(Value, Value)]| pairs.iter().map(|(a, b)| of_reply(a) + of_reply(b)).sum::<u64>();
    match reply {
        Value::Simple(text) | Value::Error(text) => text.len() as u64 + 3,
        Value::Integer(number) => header(number.unsigned_abs()) + u64::from(*number < 0),
        Value::Boolean(_) => header(1),
        Value::Null | Value::NullArray => header(1) + 1,
        Value::Bulk(bytes) | Value::Verbatim(_, bytes) => string(bytes.len()),
        Value::BigNumber(digits) => string(digits.len()),
        Value::Double(_) => string(ASSUMED_DOUBLE_BYTES),
        Value::Array(items) | Value::Set(items) | Value::Push(items) => {
            header(items.len() as u64) + items.iter().map(of_reply).sum::<u64>()
        }
        Value::Map(pairs) | Value::Pairs(pairs) => header(2 * pairs.len() as u64) + of_pairs(pairs),
        Value::Keyed(pairs) => header(pairs.len() as u64) + header(2) * pairs.len() as u64 + of_pairs(pairs),
        Value::Encoded(both) => both[0].len() as u64,
    }
}

#[inline]
fn header(number: u64) -> u64 {
    if number < 100 { 4 + u64::from(number >= 10) } else { 4 + u64::from(number.ilog10()) }
}

#[inline]
fn string(length: usize) -> u64 {
    header(length as u64) + length as u64 + 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_equal_those_of_the_encoding() {
        let pairs = vec![(Value::OK, Value::Null); 5];
        let mut values = vec![Value::Map(pairs.clone()), Value::Keyed(pairs), Value::Boolean(true)];
        for number in [0, 9, 10, 99, 100, 1000] {
            values.extend([Value::bulk(vec![0; number]), Value::Integer(-(number as i64))]);
        }
        let reply = Value::Array(values);
        assert_eq!(of_reply(&reply), of_reply(&reply.encoded()));
    }
}
