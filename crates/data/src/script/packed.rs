//! `struct`: numbers and texts one behind the other, as a format says it (`>I2s`), like C lays them out.

use mlua::{Lua, MultiValue, Value};

use super::meter::Meter;

/// The largest integer, in bytes.
const LARGEST: usize = 32;
/// Where nothing else is said numbers begin at places that their size divides, up to this, once there is a `!`.
const ALIGNED: usize = 8;
/// The longest text that is written.
const MOST_BYTES: usize = 32 << 20;
/// The most values that one call gives: Lua has room for no more.
const MOST_VALUES: usize = 7000;

/// One thing that a format names.
#[derive(Clone, Copy, Debug)]
enum Item {
    Integer {
        has_sign: bool,
    },
    Float,
    /// A zero byte.
    Pad,
    /// As long as its size says; 0: as the text is, or as the number before it says.
    Text,
    /// Up to a zero byte.
    Ended,
}

struct Format<'f> {
    rest: &'f [u8],
    is_little: bool,
    align: usize,
}

fn fail<T>(text: impl std::fmt::Display) -> mlua::Result<T> {
    Err(mlua::Error::runtime(text))
}

impl<'f> Format<'f> {
    fn new(text: &'f [u8]) -> Format<'f> {
        Format { rest: text, is_little: true, align: 1 }
    }

    /// The number that stands there.
    fn number(&mut self, otherwise: usize) -> mlua::Result<usize> {
        let digits = self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let (digits, rest) = self.rest.split_at(digits);
        self.rest = rest;
        if digits.is_empty() {
            return Ok(otherwise);
        }
        let number = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse::<i32>().ok());
        number.map_or_else(|| fail("integral size overflow"), |number| Ok(number as usize))
    }

    /// The next item, its size, and how many bytes stand before it if it comes at that place.
    fn next(&mut self, at: usize, meter: &Meter) -> mlua::Result<Option<(Item, usize, usize)>> {
        while let Some((&option, rest)) = self.rest.split_first() {
            meter.spend(4).map_err(mlua::Error::runtime)?;
            self.rest = rest;
            let (item, size) = match option {
                b'b' | b'B' => (Item::Integer { has_sign: option == b'b' }, 1),
                b'h' | b'H' => (Item::Integer { has_sign: option == b'h' }, 2),
                b'l' | b'L' | b'T' => (Item::Integer { has_sign: option == b'l' }, 8),
                b'i' | b'I' => (Item::Integer { has_sign: option == b'i' }, self.number(4)?),
                b'f' => (Item::Float, 4),
                b'd' => (Item::Float, 8),
                b'x' => (Item::Pad, 1),
                b'c' => (Item::Text, self.number(1)?),
                b's' => (Item::Ended, 0),
                b' ' => continue,
                b'<' | b'>' => {
                    self.is_little = option == b'<';
                    continue;
                }
                b'!' => {
                    self.align = self.number(ALIGNED)?;
                    if !self.align.is_power_of_two() {
                        return fail(format_args!("alignment {} is not a power of 2", self.align));
                    }
                    continue;
                }
                other => return fail(format_args!("invalid format option '{}'", char::from(other))),
            };
            if let (Item::Integer { .. }, true) = (item, size > LARGEST) {
                return fail(format_args!("integral size {size} is larger than limit of {LARGEST}"));
            }
            let align = if matches!(item, Item::Text) { 0 } else { size.min(self.align) };
            let before = if align > 1 { (align - (at & (align - 1))) & (align - 1) } else { 0 };
            return Ok(Some((item, size, before)));
        }
        Ok(None)
    }

    /// In the order of the format: those of a number in the order of memory become those from the lowest on, and back.
    fn ordered(&self, bytes: &mut [u8]) {
        if !self.is_little {
            bytes.reverse();
        }
    }
}

/// `struct.pack`
///
/// # Errors
/// The format is none, or a value is not what it says.
pub fn pack(lua: &Lua, meter: &Meter, format: &[u8], values: MultiValue) -> mlua::Result<Vec<u8>> {
    let (mut format, mut out) = (Format::new(format), Vec::new());
    let mut values = values.into_iter().zip(2..);
    while let Some((item, size, before)) = format.next(out.len(), meter)? {
        out.resize(out.len() + before, 0);
        if let Item::Pad = item {
            out.push(0);
            continue;
        }
        let (value, place) = values.next().unwrap_or((Value::Nil, 0));
        meter.spend_bytes(value.as_string().map_or(0, |text| text.as_bytes().len()))?;
        let expected = |what| fail(format_args!("bad argument #{place} to '?' ({what} expected)"));
        match item {
            Item::Text | Item::Ended => {
                let Some(text) = lua.coerce_string(value)? else { return expected("string") };
                let text = text.as_bytes();
                let Some(text) = text.get(..if size == 0 { text.len() } else { size }) else {
                    return fail(format_args!("bad argument #{place} to '?' (string too short)"));
                };
                out.extend_from_slice(text);
                if let Item::Ended = item {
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
                format.ordered(&mut bytes);
                out.extend_from_slice(&bytes);
            }
        }
        if out.len() > MOST_BYTES {
            return fail("it would be longer than 32 MB");
        }
    }
    Ok(out)
}

/// `struct.unpack`: the values, and the place behind them, where the first byte has the place 1.
///
/// # Errors
/// The format is none, or the bytes are not what it says.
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
    while let Some((item, mut size, before)) = format.next(at, meter)? {
        at = at.saturating_add(before);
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
            Item::Ended => {
                let Some(length) = memchr::memchr(0, rest) else { return fail("unfinished string in data") };
                values.push(Value::String(lua.create_string(&rest[..length])?));
                size = length + 1;
            }
            Item::Integer { .. } | Item::Float => {
                let mut own = taken.to_vec();
                format.ordered(&mut own);
                values.push(Value::Number(number_of(item, &own)));
            }
        }
        at += size;
        meter.spend_bytes(size)?;
        if values.len() > MOST_VALUES {
            return fail("too many results to unpack");
        }
    }
    values.push(Value::Integer(at as i64 + 1));
    Ok(MultiValue::from_vec(values))
}

/// From its bytes, the lowest first. Of an integer of more than eight those count.
fn number_of(item: Item, bytes: &[u8]) -> f64 {
    let bits = bytes.iter().take(8).rev().fold(0u64, |bits, byte| bits << 8 | u64::from(*byte));
    match item {
        Item::Float if bytes.len() == 4 => f64::from(f32::from_bits(bits as u32)),
        Item::Float => f64::from_bits(bits),
        Item::Integer { has_sign: true } => {
            let unused = 64 - 8 * bytes.len().clamp(1, 8) as u32;
            ((bits << unused) as i64 >> unused) as f64
        }
        _ => bits as f64,
    }
}

/// `struct.size`
///
/// # Errors
/// The format is none, or says nothing of the size.
pub fn size(meter: &Meter, format: &[u8]) -> mlua::Result<usize> {
    let (mut format, mut at) = (Format::new(format), 0usize);
    while let Some((item, size, before)) = format.next(at, meter)? {
        match (item, size) {
            (Item::Ended, _) => return fail("bad argument #1 to '?' (option 's' has no fixed size)"),
            (Item::Text, 0) => return fail("bad argument #1 to '?' (option 'c0' has no fixed size)"),
            _ => at = at.saturating_add(before + size),
        }
    }
    Ok(at)
}
