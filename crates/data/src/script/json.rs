//! `cjson`: JSON as the module of that name reads and writes it.

use mlua::{Lua, Value};

use super::meter::Meter;

/// How deep arrays and objects may lie in each other, whatever a script asks for.
const DEEPEST: usize = 100;
/// The longest text that is written.
const MOST_BYTES: usize = 32 << 20;

/// The longest number that is read, since converting one cannot be interrupted.
const LONGEST_NUMBER: usize = 64 << 10;

/// What a script may choose.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// An array with holes is one of more than `safe` places, of which fewer than one in `ratio` is taken. (0: there is no such thing.)
    pub ratio: usize,
    pub safe: usize,
    /// Such an array is written as an object, and is no error.
    pub converts: bool,
    pub most_written: usize,
    pub most_read: usize,
    /// Significant digits of numbers.
    pub digits: usize,
    /// What becomes of infinity and NaN.
    pub written: Invalid,
    /// They may be read, as hexadecimal numbers may.
    pub reads_invalid: bool,
}

/// How a number is written that JSON has none for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invalid {
    /// That is an error.
    Refused,
    /// As C writes it.
    AsItIs,
    /// As null.
    Null,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            ratio: 2,
            safe: 10,
            converts: false,
            most_written: 1000,
            most_read: 1000,
            digits: 14,
            written: Invalid::Refused,
            reads_invalid: true,
        }
    }
}

/// `cjson.decode`
///
/// # Errors
/// It is no JSON.
pub fn decode(lua: &Lua, meter: &Meter, settings: Settings, text: &[u8]) -> mlua::Result<Value> {
    let mut reader = Reader { lua, meter, settings, text, at: 0 };
    let value = reader.value(settings.most_read.min(DEEPEST))?;
    match reader.next() {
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

    /// What comes behind white space.
    fn next(&mut self) -> Option<u8> {
        let white = |byte: &u8| matches!(byte, b' ' | b'\t' | b'\n' | b'\r');
        self.at += self.text[self.at..].iter().take_while(|byte| white(byte)).count();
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
        match self.next() {
            Some(b'{') => self.object(depth),
            Some(b'[') => self.array(depth),
            Some(b'"') => self.string(),
            Some(b't') => self.word("true", Value::Boolean(true)),
            Some(b'f') => self.word("false", Value::Boolean(false)),
            Some(b'n') if self.text[self.at..].starts_with(b"null") => self.word("null", Value::NULL),
            _ => self.number(),
        }
    }

    fn deeper(&self, depth: usize) -> mlua::Result<usize> {
        let text = || mlua::Error::runtime("Found too many nested data structures");
        depth.checked_sub(1).ok_or_else(text)
    }

    fn array(&mut self, depth: usize) -> mlua::Result<Value> {
        let (depth, table) = (self.deeper(depth)?, self.lua.create_table()?);
        self.at += 1;
        if self.next() == Some(b']') {
            self.at += 1;
            return Ok(Value::Table(table));
        }
        for place in 1.. {
            table.raw_set(place, self.value(depth)?)?;
            match self.next() {
                Some(b',') => self.at += 1,
                Some(b']') => break,
                _ => return self.fail("comma or array end"),
            }
        }
        self.at += 1;
        Ok(Value::Table(table))
    }

    fn object(&mut self, depth: usize) -> mlua::Result<Value> {
        let (depth, table) = (self.deeper(depth)?, self.lua.create_table()?);
        self.at += 1;
        if self.next() == Some(b'}') {
            self.at += 1;
            return Ok(Value::Table(table));
        }
        loop {
            if self.next() != Some(b'"') {
                return self.fail("object key string");
            }
            let name = self.string()?;
            if self.next() != Some(b':') {
                return self.fail("colon");
            }
            self.at += 1;
            let value = self.value(depth)?;
            table.raw_set(name, value)?;
            match self.next() {
                Some(b',') => self.at += 1,
                Some(b'}') => break,
                _ => return self.fail("comma or object end"),
            }
        }
        self.at += 1;
        Ok(Value::Table(table))
    }

    /// Whatever bytes it has: they need not be UTF-8.
    fn string(&mut self) -> mlua::Result<Value> {
        self.at += 1;
        let mut made = Vec::new();
        loop {
            let rest = &self.text[self.at..];
            let Some(end) = memchr::memchr2(b'"', b'\\', rest) else {
                self.at = self.text.len();
                return self.fail("string end");
            };
            self.meter.spend_bytes(end)?;
            self.at += end + 1;
            let is_end = rest[end] == b'"';
            if is_end && made.is_empty() {
                return self.lua.create_string(&rest[..end]).map(Value::String);
            }
            made.extend_from_slice(&rest[..end]);
            if is_end {
                return self.lua.create_string(&made).map(Value::String);
            }
            self.escaped(&mut made)?;
        }
    }

    /// What stands behind a backslash.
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
                let Some(letter) = self.letter() else { return self.fail("escape code") };
                out.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes());
                return Ok(());
            }
            _ => return self.fail("escape code"),
        });
        Ok(())
    }

    /// That of four hexadecimal digits, or of two times four.
    fn letter(&mut self) -> Option<char> {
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
        let length = self.text[self.at..].iter().take(LONGEST_NUMBER).take_while(is_part).count();
        self.meter.spend_bytes(length)?;
        let text = std::str::from_utf8(&self.text[self.at..self.at + length]).unwrap_or_default();
        match number_of(text, self.settings.reads_invalid) {
            Some(number) => {
                self.at += length;
                Ok(Value::Number(number))
            }
            None => self.fail("value"),
        }
    }
}

fn number_of(text: &str, reads_invalid: bool) -> Option<f64> {
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    let is_plain = !text.starts_with('+') && digits.starts_with(|first: char| first.is_ascii_digit());
    let has_zeros =
        digits.len() > 1 && digits.starts_with('0') && digits.as_bytes()[1].is_ascii_alphanumeric();
    let is_exponent = digits.len() > 1 && matches!(digits.as_bytes()[1], b'e' | b'E');
    if !reads_invalid && (!is_plain || has_zeros && !is_exponent) || digits.starts_with(['+', '-', '.']) {
        return None;
    }
    if let Some(digits) = digits.strip_prefix("0x").or_else(|| digits.strip_prefix("0X")) {
        let number = u64::from_str_radix(digits, 16).ok()? as f64;
        return Some(if text.starts_with('-') { -number } else { number });
    }
    text.parse().ok()
}

/// `cjson.encode`
///
/// # Errors
/// It cannot be said in JSON.
pub fn encode(value: &Value, meter: &Meter, settings: Settings) -> mlua::Result<Vec<u8>> {
    let mut writer = Writer { meter, settings, out: Vec::new() };
    writer.write(value, settings.most_written.min(DEEPEST))?;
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
        // A table may stand in many places of another one.
        self.meter.spend(4).map_err(mlua::Error::runtime)?;
        if self.out.len() > MOST_BYTES {
            return fail("so much: it would be longer than 32 MB");
        }
        match value {
            Value::Nil => self.out.extend_from_slice(b"null"),
            Value::LightUserData(_) if *value == Value::NULL => self.out.extend_from_slice(b"null"),
            Value::Boolean(is_so) => self.out.extend_from_slice(if *is_so { b"true" } else { b"false" }),
            Value::Integer(number) => self.write_number(*number as f64),
            Value::Number(number) if number.is_finite() => self.write_number(*number),
            Value::Number(number) => match self.settings.written {
                Invalid::Refused => return fail("number: must not be NaN or Infinity"),
                Invalid::AsItIs => {
                    self.out.extend_from_slice(number.to_string().to_ascii_lowercase().as_bytes());
                }
                Invalid::Null => self.out.extend_from_slice(b"null"),
            },
            Value::String(text) => self.write_text(&text.as_bytes())?,
            Value::Table(table) => {
                let Some(depth) = depth.checked_sub(1) else { return fail("tables that lie so deep") };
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
        let mut left = text.len();
        self.out.push(b'"');
        for chunk in text.chunks(4096) {
            if self.out.len() + left > MOST_BYTES {
                return fail("so much: it would be longer than 32 MB");
            }
            self.meter.spend(chunk.len() as u64 / 4).map_err(mlua::Error::runtime)?;
            escape(chunk, &mut self.out);
            left -= chunk.len();
        }
        self.out.push(b'"');
        Ok(())
    }

    fn write_number(&mut self, number: f64) {
        self.out.extend_from_slice(written(number, self.settings.digits).as_bytes());
    }

    /// How long a list it is; `None`: it is none. One that is full of holes is an error, as with the module.
    fn length_of(&self, table: &mlua::Table) -> mlua::Result<Option<usize>> {
        let (mut longest, mut count) = (0, 0usize);
        // Going through a table takes time even if all its entries were removed.
        self.meter.look();
        for pair in table.pairs::<Value, Value>() {
            self.meter.spend(1).map_err(mlua::Error::runtime)?;
            let place = match pair?.0 {
                Value::Integer(place) if place > 0 => place as usize,
                _ => return Ok(None),
            };
            longest = longest.max(place);
            count += 1;
        }
        let (ratio, safe) = (self.settings.ratio, self.settings.safe);
        if ratio > 0 && longest > safe && longest > count.saturating_mul(ratio) {
            return match self.settings.converts {
                true => Ok(None),
                false => fail("table: excessively sparse array"),
            };
        }
        Ok((count > 0).then_some(longest))
    }

    fn write_list(&mut self, table: &mlua::Table, length: usize, depth: usize) -> mlua::Result<()> {
        for place in 1..=length {
            self.out.push(if place == 1 { b'[' } else { b',' });
            self.write(&table.raw_get(place)?, depth)?;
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

/// With so many significant digits at the most, as `%g` writes it in C.
fn written(number: f64, digits: usize) -> String {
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
