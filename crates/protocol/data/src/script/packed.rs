//! The `struct` module: packs numbers and strings in C layout according to a format such as `>I2s`.

use mlua::{Lua, MultiValue, Value};

use super::meter::Meter;

const MAX_INTEGER_BYTES: usize = 32;
/// The default maximum alignment for `!`.
const DEFAULT_ALIGNMENT: usize = 8;
const MAX_OUTPUT_BYTES: usize = 32 << 20;
/// Limited by the Lua stack.
const MAX_RESULTS: usize = 7000;

#[derive(Clone, Copy, Debug)]
enum Item {
    Integer {
        is_signed: bool,
    },
    Float,
    /// A zero byte.
    Pad,
    /// Size 0 means the string's own length when packing, and the previous value when unpacking.
    Text,
    /// A NUL-terminated string.
    Terminated,
}

struct Format<'f> {
    rest: &'f [u8],
    is_little_endian: bool,
    align: usize,
}

fn fail<T>(text: impl std::fmt::Display) -> mlua::Result<T> {
    Err(mlua::Error::runtime(text))
}

impl<'f> Format<'f> {
    fn new(text: &'f [u8]) -> Format<'f> {
        Format { rest: text, is_little_endian: true, align: 1 }
    }

    fn number(&mut self, default: usize) -> mlua::Result<usize> {
        let digits = self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let (digits, rest) = self.rest.split_at(digits);
        self.rest = rest;
        if digits.is_empty() {
            return Ok(default);
        }
        let number = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse::<i32>().ok());
        number.map_or_else(|| fail("integral size overflow"), |number| Ok(number as usize))
    }

    /// Returns the next item, its size and the padding that it needs at offset `at`.
    fn next(&mut self, at: usize, meter: &Meter) -> mlua::Result<Option<(Item, usize, usize)>> {
        while let Some((&option, rest)) = self.rest.split_first() {
            meter.spend(4).map_err(mlua::Error::runtime)?;
            self.rest = rest;
            let (item, size) = match option {
                b'b' | b'B' => (Item::Integer { is_signed: option == b'b' }, 1),
                b'h' | b'H' => (Item::Integer { is_signed: option == b'h' }, 2),
                b'l' | b'L' | b'T' => (Item::Integer { is_signed: option == b'l' }, 8),
                b'i' | b'I' => (Item::Integer { is_signed: option == b'i' }, self.number(4)?),
                b'f' => (Item::Float, 4),
                b'd' => (Item::Float, 8),
                b'x' => (Item::Pad, 1),
                b'c' => (Item::Text, self.number(1)?),
                b's' => (Item::Terminated, 0),
                b' ' => continue,
                b'<' | b'>' => {
                    self.is_little_endian = option == b'<';
                    continue;
                }
                b'!' => {
                    self.align = self.number(DEFAULT_ALIGNMENT)?;
                    if !self.align.is_power_of_two() {
                        return fail(format_args!("alignment {} is not a power of 2", self.align));
                    }
                    continue;
                }
                other => return fail(format_args!("invalid format option '{}'", char::from(other))),
            };
            if let (Item::Integer { .. }, true) = (item, size > MAX_INTEGER_BYTES) {
                return fail(format_args!(
                    "integral size {size} is larger than limit of {MAX_INTEGER_BYTES}"
                ));
            }
            let align = if matches!(item, Item::Text) { 0 } else { size.min(self.align) };
            let padding = if align > 1 { (align - (at & (align - 1))) & (align - 1) } else { 0 };
            return Ok(Some((item, size, padding)));
        }
        Ok(None)
    }

    fn swap_if_big_endian(&self, bytes: &mut [u8]) {
        if !self.is_little_endian {
            bytes.reverse();
        }
    }
}

pub fn pack(lua: &Lua, meter: &Meter, format: &[u8], values: MultiValue) -> mlua::Result<Vec<u8>> {
    let (mut format, mut out) = (Format::new(format), Vec::new());
    let mut values = values.into_iter().zip(2..);
    while let Some((item, size, padding)) = format.next(out.len(), meter)? {
        out.resize(out.len() + padding, 0);
        if let Item::Pad = item {
            out.push(0);
            continue;
        }
        let (value, argument) = values.next().unwrap_or((Value::Nil, 0));
        meter.spend_bytes(value.as_string().map_or(0, |text| text.as_bytes().len()))?;
        let expected =
            |type_name| fail(format_args!("bad argument #{argument} to '?' ({type_name} expected)"));
        match item {
            Item::Text | Item::Terminated => {
                let Some(text) = lua.coerce_string(value)? else { return expected("string") };
                let text = text.as_bytes();
                let Some(text) = text.get(..if size == 0 { text.len() } else { size }) else {
                    return fail(format_args!("bad argument #{argument} to '?' (string too short)"));
                };
                out.extend_from_slice(text);
                if let Item::Terminated = item {
                    out.push(0);
                }
            }
            _ => {
                let Some(number) = lua.coerce_number(value)? else { return expected("number") };
                let mut bytes = match (item, size) {
                    (Item::Float, 4) => (number as f32).to_le_bytes().to_vec(),
                    (Item::Float, _) => number.to_le_bytes().to_vec(),
                    _ => {
                        let bits = if number < 0.0 { number as i64 as u64 } else { number as u64 };
                        bits.to_le_bytes().into_iter().chain(std::iter::repeat(0)).take(size).collect()
                    }
                };
                format.swap_if_big_endian(&mut bytes);
                out.extend_from_slice(&bytes);
            }
        }
        if out.len() > MAX_OUTPUT_BYTES {
            return fail("the output would be longer than 32 MB");
        }
    }
    Ok(out)
}

/// Returns the values and the 1-based position after them.
pub fn unpack(
    lua: &Lua,
    meter: &Meter,
    format: &[u8],
    bytes: &[u8],
    from: Option<i64>,
) -> mlua::Result<MultiValue> {
    const SHORT: &str = "bad argument #2 to '?' (data string too short)";
    let Some(mut at) = usize::try_from(from.unwrap_or(1)).ok().and_then(|from| from.checked_sub(1)) else {
        return fail("bad argument #3 to '?' (offset must be 1 or greater)");
    };
    let (mut format, mut values) = (Format::new(format), Vec::new());
    while let Some((item, mut size, padding)) = format.next(at, meter)? {
        at = at.saturating_add(padding);
        if let (Item::Text, 0) = (item, size) {
            size = match values.pop() {
                Some(Value::Number(length)) if length >= 0.0 => length as usize,
                Some(Value::Number(_)) => return fail(SHORT),
                _ => return fail("format 'c0' needs a previous size"),
            };
        }
        let Some(rest) = bytes.get(at..).filter(|rest| rest.len() >= size) else { return fail(SHORT) };
        let taken = &rest[..size];
        match item {
            Item::Pad => {}
            Item::Text => values.push(Value::String(lua.create_string(taken)?)),
            Item::Terminated => {
                let Some(length) = memchr::memchr(0, rest) else { return fail("unfinished string in data") };
                values.push(Value::String(lua.create_string(&rest[..length])?));
                size = length + 1;
            }
            Item::Integer { .. } | Item::Float => {
                let mut buffer = taken.to_vec();
                format.swap_if_big_endian(&mut buffer);
                values.push(Value::Number(number_of(item, &buffer)));
            }
        }
        at += size;
        meter.spend_bytes(size)?;
        if values.len() > MAX_RESULTS {
            return fail("too many results to unpack");
        }
    }
    values.push(Value::Integer(at as i64 + 1));
    Ok(MultiValue::from_vec(values))
}

/// Decodes little-endian bytes. Only the low eight bytes of a longer integer are used.
fn number_of(item: Item, bytes: &[u8]) -> f64 {
    let bits = bytes.iter().take(8).rev().fold(0u64, |bits, byte| bits << 8 | u64::from(*byte));
    match item {
        Item::Float if bytes.len() == 4 => f64::from(f32::from_bits(bits as u32)),
        Item::Float => f64::from_bits(bits),
        Item::Integer { is_signed: true } => {
            let unused = 64 - 8 * bytes.len().clamp(1, 8) as u32;
            ((bits << unused) as i64 >> unused) as f64
        }
        _ => bits as f64,
    }
}

pub fn size(meter: &Meter, format: &[u8]) -> mlua::Result<usize> {
    let (mut format, mut at) = (Format::new(format), 0usize);
    while let Some((item, size, padding)) = format.next(at, meter)? {
        match (item, size) {
            (Item::Terminated, _) => return fail("bad argument #1 to '?' (option 's' has no fixed size)"),
            (Item::Text, 0) => return fail("bad argument #1 to '?' (option 'c0' has no fixed size)"),
            _ => at = at.saturating_add(padding + size),
        }
    }
    Ok(at)
}
