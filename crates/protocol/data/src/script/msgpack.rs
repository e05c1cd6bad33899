//! The `cmsgpack` module. Like the original, it uses the old MessagePack format without binary and extension
//! types.

use mlua::{Lua, MultiValue, Value};

use super::meter::Meter;

/// More deeply nested tables are encoded as nil, as in cmsgpack.
const MAX_ENCODE_DEPTH: usize = 16;
const MAX_DECODE_DEPTH: usize = 100;
const MAX_OUTPUT_BYTES: usize = 32 << 20;
/// Limited by the Lua stack.
const MAX_RESULTS: usize = 7000;

pub fn pack(values: &MultiValue, meter: &Meter) -> mlua::Result<Vec<u8>> {
    if values.is_empty() {
        return Err(mlua::Error::runtime("bad argument #0 to 'pack' (MessagePack pack needs input.)"));
    }
    let mut out = Vec::new();
    values.iter().try_for_each(|value| write(value, MAX_ENCODE_DEPTH, meter, &mut out))?;
    Ok(out)
}

fn write(value: &Value, depth: usize, meter: &Meter, out: &mut Vec<u8>) -> mlua::Result<()> {
    // A table can be referenced many times.
    meter.spend(4).map_err(mlua::Error::runtime)?;
    match value {
        Value::Boolean(flag) => out.push(0xc2 + u8::from(*flag)),
        Value::Integer(number) => write_integer(*number, out),
        Value::Number(number) if number.trunc() == *number && number.abs() < 9_223_372_036_854_775_808.0 => {
            write_integer(*number as i64, out);
        }
        Value::Number(number) if f64::from(*number as f32) == *number => {
            out.push(0xca);
            out.extend_from_slice(&(*number as f32).to_be_bytes());
        }
        Value::Number(number) => {
            out.push(0xcb);
            out.extend_from_slice(&number.to_be_bytes());
        }
        Value::String(text) => {
            let text = text.as_bytes();
            meter.spend(text.len() as u64 / 64).map_err(mlua::Error::runtime)?;
            match text.len() {
                length @ 0..32 => out.push(0xa0 | length as u8),
                length @ 32..0x100 => out.extend_from_slice(&[0xd9, length as u8]),
                length => write_length([0xda, 0xdb], length, out),
            }
            out.extend_from_slice(&text);
        }
        Value::Table(table) if depth > 0 => write_table(table, depth - 1, meter, out)?,
        _ => out.push(0xc0),
    }
    match out.len() > MAX_OUTPUT_BYTES {
        true => Err(mlua::Error::runtime("the output would be longer than 32 MB")),
        false => Ok(()),
    }
}

fn write_integer(number: i64, out: &mut Vec<u8>) {
    let bytes = number.to_be_bytes();
    match number {
        -32..128 => out.push(number as u8),
        128..0x100 => out.extend_from_slice(&[0xcc, bytes[7]]),
        0x100..0x1_0000 => out.extend_from_slice(&[0xcd, bytes[6], bytes[7]]),
        0x1_0000..0x1_0000_0000 => {
            out.push(0xce);
            out.extend_from_slice(&bytes[4..]);
        }
        0x1_0000_0000.. => {
            out.push(0xcf);
            out.extend_from_slice(&bytes);
        }
        -0x80..-32 => out.extend_from_slice(&[0xd0, bytes[7]]),
        -0x8000..-0x80 => out.extend_from_slice(&[0xd1, bytes[6], bytes[7]]),
        -0x8000_0000..-0x8000 => {
            out.push(0xd2);
            out.extend_from_slice(&bytes[4..]);
        }
        _ => {
            out.push(0xd3);
            out.extend_from_slice(&bytes);
        }
    }
}

fn write_length(markers: [u8; 2], length: usize, out: &mut Vec<u8>) {
    match u16::try_from(length) {
        Ok(length) => {
            out.push(markers[0]);
            out.extend_from_slice(&length.to_be_bytes());
        }
        Err(_) => {
            out.push(markers[1]);
            out.extend_from_slice(&(length as u32).to_be_bytes());
        }
    }
}

/// Writes an array if the keys are exactly `1..=n`, otherwise a map.
fn write_table(table: &mlua::Table, depth: usize, meter: &Meter, out: &mut Vec<u8>) -> mlua::Result<()> {
    // Iterating over a table takes time even if all its entries were removed.
    meter.check_clock();
    let (mut count, mut last, mut is_array) = (0, 0, true);
    for pair in table.pairs::<Value, Value>() {
        meter.spend(1).map_err(mlua::Error::runtime)?;
        match pair?.0 {
            Value::Integer(index) if index > 0 => last = last.max(index as usize),
            _ => is_array = false,
        }
        count += 1;
    }
    if is_array && last == count {
        match count {
            0..16 => out.push(0x90 | count as u8),
            _ => write_length([0xdc, 0xdd], count, out),
        }
        return (1..=count).try_for_each(|index| write(&table.raw_get(index)?, depth, meter, out));
    }
    match count {
        0..16 => out.push(0x80 | count as u8),
        _ => write_length([0xde, 0xdf], count, out),
    }
    for pair in table.pairs::<Value, Value>() {
        let (name, value) = pair?;
        write(&name, depth, meter, out)?;
        write(&value, depth, meter, out)?;
    }
    Ok(())
}

/// `cmsgpack.unpack`, `unpack_one` and `unpack_limit`: decodes up to `limit` values from offset `from`. The
/// first result is the next offset, or -1 at the end. If `from` and `limit` are both 0, all values are
/// returned without an offset.
pub fn unpack(lua: &Lua, meter: &Meter, bytes: &[u8], from: i64, limit: i64) -> mlua::Result<MultiValue> {
    if from < 0 || limit < 0 {
        let text = format!("Invalid request to unpack with offset of {from} and limit of {}.", bytes.len());
        return Err(mlua::Error::runtime(text));
    }
    let Some(rest) = usize::try_from(from).ok().and_then(|from| bytes.get(from..)) else {
        let text = format!("Start offset {from} greater than input length {}.", bytes.len());
        return Err(mlua::Error::runtime(text));
    };
    let wants_all = (from, limit) == (0, 0);
    let mut reader = Reader { lua, meter, rest };
    let mut values = Vec::new();
    while !reader.rest.is_empty() && (wants_all || (values.len() as i64) < limit) {
        if values.len() == MAX_RESULTS {
            return Err(mlua::Error::runtime("too many results to unpack"));
        }
        values.push(reader.value(MAX_DECODE_DEPTH)?);
    }
    if !wants_all {
        let next = if reader.rest.is_empty() { -1 } else { (bytes.len() - reader.rest.len()) as i64 };
        values.insert(0, Value::Integer(next));
    }
    Ok(MultiValue::from_vec(values))
}

struct Reader<'r> {
    lua: &'r Lua,
    meter: &'r Meter,
    rest: &'r [u8],
}

impl<'r> Reader<'r> {
    fn take(&mut self, count: usize) -> mlua::Result<&'r [u8]> {
        let (taken, rest) = self
            .rest
            .split_at_checked(count)
            .ok_or_else(|| mlua::Error::runtime("Missing bytes in input."))?;
        self.rest = rest;
        Ok(taken)
    }

    /// Reads a big-endian integer of `bytes` bytes.
    fn number(&mut self, bytes: usize) -> mlua::Result<u64> {
        Ok(self.take(bytes)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    fn value(&mut self, depth: usize) -> mlua::Result<Value> {
        self.meter.spend(10).map_err(mlua::Error::runtime)?;
        Ok(match self.take(1)?[0] {
            marker @ 0..0x80 => Value::Number(f64::from(marker)),
            marker @ 0xe0.. => Value::Number(f64::from(marker as i8)),
            marker @ 0x80..0x90 => self.map(usize::from(marker & 15), depth)?,
            marker @ 0x90..0xa0 => self.array(usize::from(marker & 15), depth)?,
            marker @ 0xa0..0xc0 => self.text(usize::from(marker & 31))?,
            0xc0 => Value::Nil,
            marker @ (0xc2 | 0xc3) => Value::Boolean(marker == 0xc3),
            0xca => Value::Number(f64::from(f32::from_bits(self.number(4)? as u32))),
            0xcb => Value::Number(f64::from_bits(self.number(8)?)),
            // cmsgpack reads unsigned 64-bit integers as signed.
            marker @ 0xcc..0xd0 => Value::Number(self.number(1 << (marker - 0xcc))? as i64 as f64),
            0xd0 => Value::Number(f64::from(self.number(1)? as i8)),
            0xd1 => Value::Number(f64::from(self.number(2)? as i16)),
            0xd2 => Value::Number(f64::from(self.number(4)? as i32)),
            0xd3 => Value::Number(self.number(8)? as i64 as f64),
            marker @ 0xd9..0xdc => {
                let length = self.number(1 << (marker - 0xd9))?;
                self.text(length as usize)?
            }
            marker @ (0xdc | 0xdd) => {
                let count = self.number(2 << (marker - 0xdc))?;
                self.array(count as usize, depth)?
            }
            marker @ (0xde | 0xdf) => {
                let count = self.number(2 << (marker - 0xde))?;
                self.map(count as usize, depth)?
            }
            _ => return Err(mlua::Error::runtime("Bad data format in input.")),
        })
    }

    fn text(&mut self, length: usize) -> mlua::Result<Value> {
        let text = self.take(length)?;
        self.meter.spend_bytes(length)?;
        self.lua.create_string(text).map(Value::String)
    }

    fn array(&mut self, count: usize, depth: usize) -> mlua::Result<Value> {
        let depth = descend(depth)?;
        let table = self.lua.create_table()?;
        for index in 1..=count {
            table.raw_set(index, self.value(depth)?)?;
        }
        Ok(Value::Table(table))
    }

    fn map(&mut self, count: usize, depth: usize) -> mlua::Result<Value> {
        let depth = descend(depth)?;
        let table = self.lua.create_table()?;
        for _ in 0..count {
            let (name, value) = (self.value(depth)?, self.value(depth)?);
            table.raw_set(name, value)?;
        }
        Ok(Value::Table(table))
    }
}

fn descend(depth: usize) -> mlua::Result<usize> {
    depth.checked_sub(1).ok_or_else(|| mlua::Error::runtime("Bad data format in input: nested too deeply"))
}
