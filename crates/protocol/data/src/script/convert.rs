//! Conversion between replies and Lua values, following "Data type conversion" in the Redis documentation. A
//! script receives RESP3 types only if it has selected RESP3, but may always return them.

use bytes::Bytes;
use consort_resp::{DOUBLE_BYTES, Value, format_double};
use mlua::Lua;

use super::meter::Meter;
use crate::context::UNMEASURED_BYTES;
use crate::errors;

/// Tables can be cyclic.
const MAX_DEPTH: usize = 100;
const MAX_REPLY_BYTES: usize = crate::mutation::MAX_BYTES;

pub fn to_lua(lua: &Lua, reply: &Value, meter: &Meter) -> mlua::Result<mlua::Value> {
    // Strings crafted to collide are slow for Lua to intern.
    meter.spend(10).map_err(mlua::Error::runtime)?;
    if meter.uses_resp3.get()
        && let Some(value) = resp3_to_lua(lua, reply, meter)?
    {
        return Ok(value);
    }
    let text = |bytes: &[u8]| lua.create_string(bytes).map(mlua::Value::String);
    let single_field = |name: &str, text: &str| {
        let table = lua.create_table_with_capacity(0, 1)?;
        table.raw_set(name, text)?;
        Ok(mlua::Value::Table(table))
    };
    let list = |values: &mut dyn Iterator<Item = &Value>| {
        let table = lua.create_table_with_capacity(values.size_hint().0, 0)?;
        for (index, value) in values.enumerate() {
            table.raw_set(index + 1, to_lua(lua, value, meter)?)?;
        }
        Ok(mlua::Value::Table(table))
    };
    match reply {
        Value::Simple(word) => single_field("ok", word),
        Value::Error(reason) => single_field("err", reason),
        Value::Integer(number) => Ok(mlua::Value::Number(*number as f64)),
        Value::Boolean(flag) => Ok(mlua::Value::Integer((*flag).into())),
        Value::Bulk(bytes) | Value::Verbatim(_, bytes) => text(bytes),
        Value::Double(number) => text(format_double(*number, &mut [0; DOUBLE_BYTES]).as_bytes()),
        Value::BigNumber(digits) => text(digits.as_bytes()),
        Value::Null | Value::NullArray | Value::Encoded(_) => Ok(mlua::Value::Boolean(false)),
        Value::Array(values) | Value::Set(values) | Value::Push(values) => list(&mut values.iter()),
        Value::Map(pairs) | Value::Pairs(pairs) => {
            list(&mut pairs.iter().flat_map(|(one, other)| [one, other]))
        }
        Value::Keyed(pairs) => {
            let pair = |(key, value): &(Value, Value)| Value::Array(vec![key.clone(), value.clone()]);
            to_lua(lua, &Value::Array(pairs.iter().map(pair).collect()), meter)
        }
    }
}

/// Converts RESP3-only types, mostly to a table with a single field that names the type.
fn resp3_to_lua(lua: &Lua, reply: &Value, meter: &Meter) -> mlua::Result<Option<mlua::Value>> {
    let named = |name: &str, value: mlua::Value| {
        let table = lua.create_table_with_capacity(0, 1)?;
        table.raw_set(name, value)?;
        Ok(Some(mlua::Value::Table(table)))
    };
    let text = |bytes: &[u8]| lua.create_string(bytes).map(mlua::Value::String);
    match reply {
        Value::Null | Value::NullArray => Ok(Some(mlua::Value::Nil)),
        Value::Boolean(flag) => Ok(Some(mlua::Value::Boolean(*flag))),
        Value::Double(number) => named("double", mlua::Value::Number(*number)),
        Value::BigNumber(digits) => named("big_number", text(digits.as_bytes())?),
        Value::Verbatim(format, bytes) => {
            let table = lua.create_table_with_capacity(0, 2)?;
            table.raw_set("format", text(format)?)?;
            table.raw_set("string", text(bytes)?)?;
            named("verbatim_string", mlua::Value::Table(table))
        }
        Value::Map(pairs) => {
            let table = lua.create_table()?;
            for (name, value) in pairs {
                table.raw_set(to_lua(lua, name, meter)?, to_lua(lua, value, meter)?)?;
            }
            named("map", mlua::Value::Table(table))
        }
        Value::Set(members) => {
            let table = lua.create_table()?;
            for member in members {
                table.raw_set(to_lua(lua, member, meter)?, true)?;
            }
            named("set", mlua::Value::Table(table))
        }
        Value::Pairs(pairs) => {
            let table = lua.create_table()?;
            for (index, (one, other)) in pairs.iter().enumerate() {
                let pair = [to_lua(lua, one, meter)?, to_lua(lua, other, meter)?];
                table.raw_set(index + 1, lua.create_sequence_from(pair)?)?;
            }
            Ok(Some(mlua::Value::Table(table)))
        }
        _ => Ok(None),
    }
}

pub fn to_reply(value: &mlua::Value, meter: &Meter) -> Result<Value, Value> {
    let mut strings = StringBudget { bytes: 0, copy_limit: UNMEASURED_BYTES, is_complete: true };
    let reply = reply_within(value, MAX_DEPTH, &mut strings, meter)?;
    if strings.is_complete {
        return Ok(reply);
    }
    reply_within(value, MAX_DEPTH, &mut StringBudget { bytes: 0, copy_limit: usize::MAX, ..strings }, meter)
}

/// A table can refer to one long string many times.
struct StringBudget {
    bytes: usize,
    /// Strings beyond this total are only measured.
    copy_limit: usize,
    is_complete: bool,
}

impl StringBudget {
    /// Counts a string and returns the part to copy.
    fn take<'t>(&mut self, text: &'t [u8], meter: &Meter) -> Result<&'t [u8], Value> {
        let is_copied = self.bytes <= self.copy_limit;
        self.is_complete &= is_copied;
        self.bytes += text.len();
        if self.bytes > MAX_REPLY_BYTES {
            return Err(errors::REPLY_TOO_LARGE);
        }
        let text = if is_copied { text } else { &[] };
        meter.spend(text.len() as u64 / 64).map_err(|reason| Value::error(format!("ERR {reason}")))?;
        Ok(text)
    }

    fn take_line(&mut self, text: &mlua::LuaString, meter: &Meter) -> Result<String, Value> {
        Ok(String::from_utf8_lossy(self.take(&text.as_bytes(), meter)?).replace(['\r', '\n'], " "))
    }
}

fn reply_within(
    value: &mlua::Value,
    depth: usize,
    strings: &mut StringBudget,
    meter: &Meter,
) -> Result<Value, Value> {
    // A table can be referenced many times.
    strings.bytes += size_of::<Value>();
    if strings.bytes > MAX_REPLY_BYTES {
        return Err(errors::REPLY_TOO_LARGE);
    }
    meter.spend(1).map_err(|reason| Value::error(format!("ERR {reason}")))?;
    let table = match value {
        mlua::Value::String(text) => {
            return Ok(Value::Bulk(Bytes::copy_from_slice(strings.take(&text.as_bytes(), meter)?)));
        }
        mlua::Value::Integer(number) => return Ok(Value::Integer(*number)),
        mlua::Value::Number(number) => return Ok(Value::Integer(*number as i64)),
        mlua::Value::Boolean(flag) if meter.uses_resp3.get() => return Ok(Value::Boolean(*flag)),
        mlua::Value::Boolean(true) => return Ok(Value::Integer(1)),
        mlua::Value::Table(table) => table,
        _ => return Ok(Value::Null),
    };
    let Some(depth) = depth.checked_sub(1) else {
        // As in Redis, the error takes the place of the table.
        return Ok(Value::error("ERR reached lua stack limit"));
    };
    for name in ["err", "ok"] {
        let Ok(mlua::Value::String(text)) = table.raw_get::<mlua::Value>(name) else { continue };
        let text = strings.take_line(&text, meter)?;
        return Ok(if name == "err" { Value::error(text) } else { Value::Simple(text.into()) });
    }
    let is_list = !matches!(table.raw_get::<mlua::Value>(1), Ok(mlua::Value::Nil));
    if !is_list && let Some(reply) = resp3_reply(table, depth, strings, meter)? {
        return Ok(reply);
    }
    let mut values = Vec::new();
    for index in 1.. {
        match table.raw_get::<mlua::Value>(index) {
            Ok(mlua::Value::Nil) | Err(_) => break,
            Ok(value) => values.push(reply_within(&value, depth, strings, meter)?),
        }
    }
    Ok(Value::Array(values))
}

/// Converts `{double = 1.5}` and similar tables; `None` for a plain array.
fn resp3_reply(
    table: &mlua::Table,
    depth: usize,
    strings: &mut StringBudget,
    meter: &Meter,
) -> Result<Option<Value>, Value> {
    let field = |name: &str| table.raw_get::<mlua::Value>(name).unwrap_or(mlua::Value::Nil);
    match field("double") {
        mlua::Value::Integer(number) => return Ok(Some(Value::Double(number as f64))),
        mlua::Value::Number(number) => return Ok(Some(Value::Double(number))),
        _ => {}
    }
    if let mlua::Value::Table(map) = field("map") {
        // Iterating over a table takes time even if all its entries were removed.
        meter.check_clock();
        let mut pairs = Vec::new();
        for pair in map.pairs::<mlua::Value, mlua::Value>() {
            let Ok((name, value)) = pair else { break };
            let name = reply_within(&name, depth, strings, meter)?;
            pairs.push((name, reply_within(&value, depth, strings, meter)?));
        }
        return Ok(Some(Value::Map(pairs)));
    }
    if let mlua::Value::Table(set) = field("set") {
        meter.check_clock();
        let mut members = Vec::new();
        for pair in set.pairs::<mlua::Value, mlua::Value>() {
            let Ok((member, _)) = pair else { break };
            members.push(reply_within(&member, depth, strings, meter)?);
        }
        return Ok(Some(Value::Set(members)));
    }
    if let mlua::Value::String(digits) = field("big_number") {
        let digits = strings.take_line(&digits, meter)?;
        return Ok(Some(Value::BigNumber(digits.into())));
    }
    let mlua::Value::Table(verbatim) = field("verbatim_string") else { return Ok(None) };
    let part = |name: &str| verbatim.raw_get::<Option<mlua::LuaString>>(name).ok().flatten();
    let (Some(text), Some(format)) = (part("string"), part("format")) else { return Ok(None) };
    let Ok(format) = <[u8; 3]>::try_from(&*format.as_bytes()) else { return Ok(None) };
    match reply_within(&mlua::Value::String(text), depth, strings, meter)? {
        Value::Bulk(text) => Ok(Some(Value::Verbatim(format, text))),
        _ => Ok(None),
    }
}

pub fn text_of(value: &mlua::Value) -> String {
    match value {
        mlua::Value::String(text) => text.to_string_lossy(),
        mlua::Value::Integer(number) => number.to_string(),
        mlua::Value::Number(number) => number.to_string(),
        mlua::Value::Nil => "nil".into(),
        mlua::Value::Boolean(flag) => flag.to_string(),
        mlua::Value::Error(error) => super::error_message(error),
        other => format!("the script raised an error of type {}", other.type_name()),
    }
}
