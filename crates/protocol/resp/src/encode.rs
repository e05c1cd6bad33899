//! Encodes values as RESP2 or RESP3.
//!
//! Types that RESP2 lacks fall back as in Redis. Maps, pairs, sets and pushes become flat arrays (`Keyed`
//! becomes nested arrays). Doubles, big numbers and verbatim strings become bulk strings, and booleans become
//! integers. Only `out` allocates. CR and LF inside a line become spaces, so no text can forge a reply.

use bytes::{BufMut, BytesMut};
use memchr::memchr2;

use crate::Value;
use crate::double::{DOUBLE_BYTES, format_double};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    #[default]
    Resp2,
    /// Selected by `HELLO 3`.
    Resp3,
}

pub fn encode(value: &Value, protocol: Protocol, out: &mut BytesMut) {
    let resp3 = protocol == Protocol::Resp3;
    match value {
        Value::Simple(text) if text == "OK" => out.extend_from_slice(b"+OK\r\n"),
        Value::Simple(text) => line(b'+', text, out),
        Value::Error(text) => line(b'-', text, out),
        Value::Integer(number) => header(b':', *number, out),
        Value::Bulk(bytes) => encode_bulk(bytes, out),
        Value::Null if resp3 => out.put_slice(b"_\r\n"),
        Value::Null => out.put_slice(b"$-1\r\n"),
        Value::NullArray if resp3 => out.put_slice(b"_\r\n"),
        Value::NullArray => out.put_slice(b"*-1\r\n"),
        Value::Array(items) => list(b'*', items, protocol, out),
        Value::Set(items) => list(if resp3 { b'~' } else { b'*' }, items, protocol, out),
        Value::Push(items) => list(if resp3 { b'>' } else { b'*' }, items, protocol, out),
        Value::Map(items) if resp3 => pairs(b'%', items, false, protocol, out),
        Value::Keyed(items) if resp3 => pairs(b'%', items, false, protocol, out),
        Value::Pairs(items) if resp3 => pairs(b'*', items, true, protocol, out),
        Value::Keyed(items) => pairs(b'*', items, true, protocol, out),
        Value::Map(items) | Value::Pairs(items) => flat(items, protocol, out),
        Value::Double(number) => double(*number, resp3, out),
        Value::Boolean(truth) if resp3 => out.put_slice(if *truth { b"#t\r\n" } else { b"#f\r\n" }),
        Value::Boolean(truth) => header(b':', i64::from(*truth), out),
        Value::BigNumber(digits) if resp3 => line(b'(', digits, out),
        Value::BigNumber(digits) => blob(b'$', &[digits.as_bytes()], out),
        Value::Verbatim(format, text) if resp3 => blob(b'=', &[format, b":", text], out),
        Value::Verbatim(_, text) => blob(b'$', &[text], out),
        Value::Encoded(both) => out.put_slice(&both[usize::from(resp3)]),
    }
}

pub fn encode_bulk(bytes: &[u8], out: &mut BytesMut) {
    length(b'$', bytes.len(), out);
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

/// Appends an array of bulk strings.
pub fn encode_request(arguments: &[impl AsRef<[u8]>], out: &mut BytesMut) {
    length(b'*', arguments.len(), out);
    for argument in arguments {
        blob(b'$', &[argument.as_ref()], out);
    }
}

fn list(kind: u8, items: &[Value], protocol: Protocol, out: &mut BytesMut) {
    length(kind, items.len(), out);
    for item in items {
        encode(item, protocol, out);
    }
}

/// With `arrays`, each pair is its own two-element array.
fn pairs(kind: u8, items: &[(Value, Value)], arrays: bool, protocol: Protocol, out: &mut BytesMut) {
    length(kind, items.len(), out);
    for (key, value) in items {
        if arrays {
            length(b'*', 2, out);
        }
        encode(key, protocol, out);
        encode(value, protocol, out);
    }
}

fn flat(items: &[(Value, Value)], protocol: Protocol, out: &mut BytesMut) {
    length(b'*', items.len() * 2, out);
    for value in items.iter().flat_map(|(key, value)| [key, value]) {
        encode(value, protocol, out);
    }
}

fn double(number: f64, resp3: bool, out: &mut BytesMut) {
    let mut text = [0; DOUBLE_BYTES];
    let text = format_double(number, &mut text);
    if resp3 { line(b',', text, out) } else { blob(b'$', &[text.as_bytes()], out) }
}

fn line(kind: u8, text: &str, out: &mut BytesMut) {
    out.reserve(text.len() + 3);
    out.put_u8(kind);
    let mut rest = text.as_bytes();
    while let Some(line_end) = memchr2(b'\r', b'\n', rest) {
        out.put_slice(&rest[..line_end]);
        out.put_u8(b' ');
        rest = &rest[line_end + 1..];
    }
    out.put_slice(rest);
    out.put_slice(b"\r\n");
}

fn blob(kind: u8, parts: &[&[u8]], out: &mut BytesMut) {
    let bytes = parts.iter().map(|part| part.len()).sum();
    length(kind, bytes, out);
    out.reserve(bytes + 2);
    for part in parts {
        out.put_slice(part);
    }
    out.put_slice(b"\r\n");
}

#[inline]
fn length(kind: u8, length: usize, out: &mut BytesMut) {
    // No object in memory is longer than isize::MAX.
    header(kind, i64::try_from(length).unwrap_or(i64::MAX), out);
}

#[inline(always)]
fn header(kind: u8, number: i64, out: &mut BytesMut) {
    // Fixed lengths spare the call of `memcpy`.
    match number {
        0..10 => out.extend_from_slice(&[kind, b'0' + number as u8, b'\r', b'\n']),
        10..100 => {
            out.extend_from_slice(&[kind, b'0' + number as u8 / 10, b'0' + number as u8 % 10, b'\r', b'\n']);
        }
        100..1000 => {
            let digit = |unit| b'0' + (number as u16 / unit % 10) as u8;
            out.extend_from_slice(&[kind, digit(100), digit(10), digit(1), b'\r', b'\n']);
        }
        _ => long_header(kind, number, out),
    }
}

fn long_header(kind: u8, number: i64, out: &mut BytesMut) {
    // Filled from the end. It fits the type, a sign, 19 digits and CRLF.
    let mut text = [0_u8; 24];
    let mut at = text.len() - 2;
    text[at..].copy_from_slice(b"\r\n");
    let mut rest = number.unsigned_abs();
    loop {
        at -= 1;
        text[at] = b'0' + (rest % 10) as u8;
        rest /= 10;
        if rest == 0 {
            break;
        }
    }
    if number < 0 {
        at -= 1;
        text[at] = b'-';
    }
    at -= 1;
    text[at] = kind;
    out.extend_from_slice(&text[at..]);
}
