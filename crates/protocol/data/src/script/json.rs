//! The `cjson` module, compatible with Lua CJSON.

use mlua::{Lua, Value};

use super::meter::Meter;

/// Applies regardless of a script's settings.
const MAX_DEPTH: usize = 100;
const MAX_OUTPUT_BYTES: usize = 32 << 20;

/// Parsing a number cannot be interrupted.
const MAX_NUMBER_BYTES: usize = 64 << 10;

#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// An array is excessively sparse if it is longer than `safe` and less than one in `ratio` slots is used.
    /// A ratio of 0 disables the check.
    pub ratio: usize,
    pub safe: usize,
    /// Encode excessively sparse arrays as objects instead of failing.
    pub convert_sparse: bool,
    pub encode_max_depth: usize,
    pub decode_max_depth: usize,
    /// Significant digits of numbers.
    pub digits: usize,
    pub encode_invalid: InvalidNumbers,
    /// Whether infinity, NaN and hexadecimal numbers are accepted when decoding.
    pub decode_invalid: bool,
}

/// The encoding of numbers that JSON cannot represent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InvalidNumbers {
    Refused,
    /// Write them as C does.
    Literal,
    Null,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            ratio: 2,
            safe: 10,
            convert_sparse: false,
            encode_max_depth: 1000,
            decode_max_depth: 1000,
            digits: 14,
            encode_invalid: InvalidNumbers::Refused,
            decode_invalid: true,
        }
    }
}

pub fn decode(lua: &Lua, meter: &Meter, settings: Settings, text: &[u8]) -> mlua::Result<Value> {
    let mut reader = Reader { lua, meter, settings, text, at: 0 };
    let value = reader.value(settings.decode_max_depth.min(MAX_DEPTH))?;
    match reader.peek_token() {
        None => Ok(value),
        Some(_) => reader.fail("the end"),
    }
}

struct Reader<'r> {
    lua: &'r Lua,
    meter: &'r Meter,
    settings: Settings,
    text: &'r [u8],
    at: usize,
}

impl<'r> Reader<'r> {
    fn fail<T>(&self, expected: &str) -> mlua::Result<T> {
        let text = format!("Expected {expected} but found invalid token at character {}", self.at + 1);
        Err(mlua::Error::runtime(text))
    }

    /// Skips whitespace and peeks at the next byte.
    fn peek_token(&mut self) -> Option<u8> {
        let is_whitespace = |byte: &u8| matches!(byte, b' ' | b'\t' | b'\n' | b'\r');
        self.at += self.text[self.at..].iter().take_while(|byte| is_whitespace(byte)).count();
        self.text.get(self.at).copied()
    }

    fn word(&mut self, word: &str, value: Value) -> mlua::Result<Value> {
        match self.text[self.at..].starts_with(word.as_bytes()) {
            true => self.at += word.len(),
            false => return self.fail("value"),
        }
        Ok(value)
    }

    fn value(&mut self, depth: usize) -> mlua::Result<Value> {
        self.meter.spend(10).map_err(mlua::Error::runtime)?;
        match self.peek_token() {
            Some(b'{') => self.object(depth),
            Some(b'[') => self.array(depth),
            Some(b'"') => self.string(),
            Some(b't') => self.word("true", Value::Boolean(true)),
            Some(b'f') => self.word("false", Value::Boolean(false)),
            Some(b'n') if self.text[self.at..].starts_with(b"null") => self.word("null", Value::NULL),
            _ => self.number(),
        }
    }

    fn descend(&self, depth: usize) -> mlua::Result<usize> {
        let text = || mlua::Error::runtime("Found too many nested data structures");
        depth.checked_sub(1).ok_or_else(text)
    }

    fn array(&mut self, depth: usize) -> mlua::Result<Value> {
        let (depth, table) = (self.descend(depth)?, self.lua.create_table()?);
        self.at += 1;
        if self.peek_token() == Some(b']') {
            self.at += 1;
            return Ok(Value::Table(table));
        }
        for index in 1.. {
            table.raw_set(index, self.value(depth)?)?;
            match self.peek_token() {
                Some(b',') => self.at += 1,
                Some(b']') => break,
                _ => return self.fail("comma or array end"),
            }
        }
        self.at += 1;
        Ok(Value::Table(table))
    }

    fn object(&mut self, depth: usize) -> mlua::Result<Value> {
        let (depth, table) = (self.descend(depth)?, self.lua.create_table()?);
        self.at += 1;
        if self.peek_token() == Some(b'}') {
            self.at += 1;
            return Ok(Value::Table(table));
        }
        loop {
            if self.peek_token() != Some(b'"') {
                return self.fail("object key string");
            }
            let name = self.string()?;
            if self.peek_token() != Some(b':') {
                return self.fail("colon");
            }
            self.at += 1;
            let value = self.value(depth)?;
            table.raw_set(name, value)?;
            match self.peek_token() {
                Some(b',') => self.at += 1,
                Some(b'}') => break,
                _ => return self.fail("comma or object end"),
            }
        }
        self.at += 1;
        Ok(Value::Table(table))
    }

    /// The string need not be valid UTF-8.
    fn string(&mut self) -> mlua::Result<Value> {
        self.at += 1;
        let mut unescaped = Vec::new();
        loop {
            let rest = &self.text[self.at..];
            let Some(end) = memchr::memchr2(b'"', b'\\', rest) else {
                self.at = self.text.len();
                return self.fail("string end");
            };
            self.meter.spend_bytes(end)?;
            self.at += end + 1;
            let is_end = rest[end] == b'"';
            if is_end && unescaped.is_empty() {
                return self.lua.create_string(&rest[..end]).map(Value::String);
            }
            unescaped.extend_from_slice(&rest[..end]);
            if is_end {
                return self.lua.create_string(&unescaped).map(Value::String);
            }
            self.escaped(&mut unescaped)?;
        }
    }

    fn escaped(&mut self, out: &mut Vec<u8>) -> mlua::Result<()> {
        let Some(&byte) = self.text.get(self.at) else { return self.fail("string end") };
        self.at += 1;
        out.push(match byte {
            b'"' | b'\\' | b'/' => byte,
            b'b' => 8,
            b'f' => 12,
            b'n' => b'\n',
            b'r' => b'\r',
            b't' => b'\t',
            b'u' => {
                let Some(character) = self.unicode_escape() else { return self.fail("escape code") };
                out.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
                return Ok(());
            }
            _ => return self.fail("escape code"),
        });
        Ok(())
    }

    fn unicode_escape(&mut self) -> Option<char> {
        let first = self.unit()?;
        if !(0xd800..0xdc00).contains(&first) {
            return char::from_u32(first);
        }
        if !self.text[self.at..].starts_with(b"\\u") {
            return None;
        }
        self.at += 2;
        let second = self.unit().filter(|second| (0xdc00..0xe000).contains(second))?;
        char::from_u32(0x1_0000 + ((first - 0xd800) << 10) + (second - 0xdc00))
    }

    fn unit(&mut self) -> Option<u32> {
        let digits = self.text.get(self.at..self.at + 4)?;
        self.at += 4;
        digits.iter().try_fold(0, |unit, digit| Some(unit << 4 | char::from(*digit).to_digit(16)?))
    }

    fn number(&mut self) -> mlua::Result<Value> {
        let is_part = |byte: &&u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-' | b'.');
        let length = self.text[self.at..].iter().take(MAX_NUMBER_BYTES).take_while(is_part).count();
        self.meter.spend_bytes(length)?;
        let text = std::str::from_utf8(&self.text[self.at..self.at + length]).unwrap_or_default();
        match number_of(text, self.settings.decode_invalid) {
            Some(number) => {
                self.at += length;
                Ok(Value::Number(number))
            }
            None => self.fail("value"),
        }
    }
}

fn number_of(text: &str, decode_invalid: bool) -> Option<f64> {
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    let is_plain = !text.starts_with('+') && digits.starts_with(|first: char| first.is_ascii_digit());
    let has_zeros =
        digits.len() > 1 && digits.starts_with('0') && digits.as_bytes()[1].is_ascii_alphanumeric();
    let is_exponent = digits.len() > 1 && matches!(digits.as_bytes()[1], b'e' | b'E');
    if !decode_invalid && (!is_plain || has_zeros && !is_exponent) || digits.starts_with(['+', '-', '.']) {
        return None;
    }
    if let Some(digits) = digits.strip_prefix("0x").or_else(|| digits.strip_prefix("0X")) {
        let number = u64::from_str_radix(digits, 16).ok()? as f64;
        return Some(if text.starts_with('-') { -number } else { number });
    }
    text.parse().ok()
}

pub fn encode(value: &Value, meter: &Meter, settings: Settings) -> mlua::Result<Vec<u8>> {
    let mut writer = Writer { meter, settings, out: Vec::new() };
    writer.write(value, settings.encode_max_depth.min(MAX_DEPTH))?;
    Ok(writer.out)
}

struct Writer<'w> {
    meter: &'w Meter,
    settings: Settings,
    out: Vec<u8>,
}

fn fail<T>(reason: &str) -> mlua::Result<T> {
    Err(mlua::Error::runtime(format!("Cannot serialise {reason}")))
}

impl Writer<'_> {
    fn write(&mut self, value: &Value, depth: usize) -> mlua::Result<()> {
        // A table can be referenced many times.
        self.meter.spend(4).map_err(mlua::Error::runtime)?;
        if self.out.len() > MAX_OUTPUT_BYTES {
            return fail("value: the output would be longer than 32 MB");
        }
        match value {
            Value::Nil => self.out.extend_from_slice(b"null"),
            Value::LightUserData(_) if *value == Value::NULL => self.out.extend_from_slice(b"null"),
            Value::Boolean(flag) => self.out.extend_from_slice(if *flag { b"true" } else { b"false" }),
            Value::Integer(number) => self.write_number(*number as f64),
            Value::Number(number) if number.is_finite() => self.write_number(*number),
            Value::Number(number) => match self.settings.encode_invalid {
                InvalidNumbers::Refused => return fail("number: must not be NaN or Infinity"),
                InvalidNumbers::Literal => {
                    self.out.extend_from_slice(number.to_string().to_ascii_lowercase().as_bytes());
                }
                InvalidNumbers::Null => self.out.extend_from_slice(b"null"),
            },
            Value::String(text) => self.write_text(&text.as_bytes())?,
            Value::Table(table) => {
                let Some(depth) = depth.checked_sub(1) else { return fail("table: nested too deeply") };
                return match self.length_of(table)? {
                    Some(length) => self.write_list(table, length, depth),
                    None => self.write_object(table, depth),
                };
            }
            other => return fail(&format!("{}: type not supported", other.type_name())),
        }
        Ok(())
    }

    fn write_text(&mut self, text: &[u8]) -> mlua::Result<()> {
        let mut remaining = text.len();
        self.out.push(b'"');
        for chunk in text.chunks(4096) {
            if self.out.len() + remaining > MAX_OUTPUT_BYTES {
                return fail("value: the output would be longer than 32 MB");
            }
            self.meter.spend(chunk.len() as u64 / 4).map_err(mlua::Error::runtime)?;
            escape(chunk, &mut self.out);
            remaining -= chunk.len();
        }
        self.out.push(b'"');
        Ok(())
    }

    fn write_number(&mut self, number: f64) {
        self.out.extend_from_slice(format_number(number, self.settings.digits).as_bytes());
    }

    /// `None` if the table is an object. An excessively sparse array is an error, as in CJSON.
    fn length_of(&self, table: &mlua::Table) -> mlua::Result<Option<usize>> {
        let (mut max_index, mut count) = (0, 0usize);
        // Iterating over a table takes time even if all its entries were removed.
        self.meter.check_clock();
        for pair in table.pairs::<Value, Value>() {
            self.meter.spend(1).map_err(mlua::Error::runtime)?;
            let index = match pair?.0 {
                Value::Integer(index) if index > 0 => index as usize,
                _ => return Ok(None),
            };
            max_index = max_index.max(index);
            count += 1;
        }
        let (ratio, safe) = (self.settings.ratio, self.settings.safe);
        if ratio > 0 && max_index > safe && max_index > count.saturating_mul(ratio) {
            return match self.settings.convert_sparse {
                true => Ok(None),
                false => fail("table: excessively sparse array"),
            };
        }
        Ok((count > 0).then_some(max_index))
    }

    fn write_list(&mut self, table: &mlua::Table, length: usize, depth: usize) -> mlua::Result<()> {
        for index in 1..=length {
            self.out.push(if index == 1 { b'[' } else { b',' });
            self.write(&table.raw_get(index)?, depth)?;
        }
        self.out.push(b']');
        Ok(())
    }

    fn write_object(&mut self, table: &mlua::Table, depth: usize) -> mlua::Result<()> {
        self.out.push(b'{');
        let mut is_first = true;
        for pair in table.pairs::<Value, Value>() {
            let (name, value) = pair?;
            if !std::mem::take(&mut is_first) {
                self.out.push(b',');
            }
            match &name {
                Value::String(text) => self.write_text(&text.as_bytes())?,
                Value::Integer(_) | Value::Number(_) => {
                    self.out.push(b'"');
                    self.write(&name, depth)?;
                    self.out.push(b'"');
                }
                _ => return fail("table: table key must be a number or string"),
            }
            self.out.push(b':');
            self.write(&value, depth)?;
        }
        self.out.push(b'}');
        Ok(())
    }
}

/// Formats with at most `digits` significant digits, like `%g` in C.
fn format_number(number: f64, digits: usize) -> String {
    let scientific = format!("{number:.*e}", digits.saturating_sub(1));
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or_default();
    let without_zeros = |text: &str| match text.contains('.') {
        true => text.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => text.to_owned(),
    };
    if exponent >= -4 && exponent < digits as i32 {
        return without_zeros(&format!("{number:.*}", (digits as i32 - 1 - exponent) as usize));
    }
    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{}e{sign}{:02}", without_zeros(mantissa), exponent.abs())
}

fn escape(text: &[u8], out: &mut Vec<u8>) {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    for byte in text {
        match byte {
            b'"' | b'\\' | b'/' => out.extend_from_slice(&[b'\\', *byte]),
            0x08 => out.extend_from_slice(b"\\b"),
            b'\t' => out.extend_from_slice(b"\\t"),
            b'\n' => out.extend_from_slice(b"\\n"),
            0x0c => out.extend_from_slice(b"\\f"),
            b'\r' => out.extend_from_slice(b"\\r"),
            0..0x20 | 0x7f => {
                out.extend_from_slice(b"\\u00");
                out.extend([byte >> 4, byte & 15].map(|digit| DIGITS[usize::from(digit)]));
            }
            _ => out.push(*byte),
        }
    }
}
