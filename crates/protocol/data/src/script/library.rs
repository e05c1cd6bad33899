//! The host libraries for scripts: `redis`, `bit`, `cjson`, `cmsgpack`, `struct`, and metered replacements
//! for string functions whose running time is otherwise unbounded.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;

use mlua::{Either, FromLuaMulti, IntoLua, IntoLuaMulti, Lua, LuaString, MultiValue, Table, Value};
use sha1::{Digest, Sha1};

use super::json::{InvalidNumbers, Settings};
use super::meter::Meter;
use super::pattern::{Capture, Matcher};
use super::{MAX_MEMORY_BYTES, convert, functions, json, msgpack, packed, random, watch_closely_if_large};

pub fn sha1_hex(text: &[u8]) -> String {
    encode_hex(&Sha1::digest(text))
}

fn encode_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The host functions passed to `prelude.lua`. `settings` are the `cjson` options.
pub fn host(lua: &Lua, meter: &Rc<Meter>, settings: &Rc<Cell<Settings>>) -> mlua::Result<Table> {
    let host = lua.create_table()?;
    host.set("most_bytes", MAX_MEMORY_BYTES)?;
    host.set("string", strings(lua, meter)?)?;
    // Lua's own `string.rep` appends one byte at a time.
    let repeated = |lua: &Lua, (text, count): (LuaString, f64)| {
        lua.create_string(text.as_bytes().repeat(count as usize))
    };
    host.set("repeated", lua.create_function(repeated)?)?;
    host.set("redis", redis(lua, meter)?)?;
    host.set("bit", bits(lua, meter)?)?;
    host.set("cjson", cjson_module(lua, meter, settings)?)?;
    host.set("cmsgpack", cmsgpack(lua, meter)?)?;
    host.set("struct", structs(lua, meter)?)?;
    let is_name = |_: &Lua, name: LuaString| Ok(functions::is_valid_name(&name.as_bytes()));
    host.set("is_name", lua.create_function(is_name)?)?;
    host.set("text_of", lua.create_function(|_, error: Value| Ok(convert::text_of(&error)))?)?;
    let check_meter = meter.clone();
    let checkpoint = move |_: &Lua, ()| check_meter.spend(1).map_err(mlua::Error::runtime);
    host.set("go_on", lua.create_function(checkpoint)?)?;
    let shared_meter = meter.clone();
    let spend = move |lua: &Lua, steps: f64| {
        watch_closely_if_large(lua, &shared_meter)?;
        shared_meter.spend(steps as u64).map_err(mlua::Error::runtime)
    };
    host.set("spend", lua.create_function(spend)?)?;
    let shared_meter = meter.clone();
    let next = move |lua: &Lua, (text, pattern, position): (LuaString, LuaString, Option<usize>)| {
        next_match(lua, &shared_meter, &text, &pattern, position)
    };
    host.set("next_match", lua.create_function(next)?)?;
    let shared_meter = meter.clone();
    let draw = move |lua: &Lua, arguments: MultiValue| random::draw(lua, &shared_meter, &arguments);
    host.set("random", lua.create_function(draw)?)?;
    let shared_meter = meter.clone();
    let seed = move |lua: &Lua, arguments: MultiValue| random::seed(lua, &shared_meter, &arguments);
    host.set("randomseed", lua.create_function(seed)?)?;
    let shared_meter = meter.clone();
    host.set("clock", lua.create_function(move |_, ()| Ok(shared_meter.seconds()))?)?;
    let shared_meter = meter.clone();
    let compile = move |lua: &Lua, text: LuaString| {
        let text = text.as_bytes();
        shared_meter.spend(text.len() as u64).map_err(mlua::Error::runtime)?;
        let checked = super::check_size(&text).map_err(mlua::Error::runtime);
        Ok(match checked.and_then(|()| super::parse(lua, &text, "=loadstring")) {
            Ok(function) => (Some(function), None),
            Err(error) => (None, Some(super::error_message(&error))),
        })
    };
    host.set("compile", lua.create_function(compile)?)?;
    Ok(host)
}

/// `redis.log(level, message, ...)`
fn log(lua: &Lua, meter: &Meter, arguments: MultiValue) -> mlua::Result<()> {
    const MAX_LINE_BYTES: usize = 1024;
    let refuse = |text| Err(mlua::Error::runtime(text));
    let mut arguments = arguments.into_iter();
    let (Some(level), 1..) = (arguments.next(), arguments.len()) else {
        return refuse("redis.log() requires two arguments or more.");
    };
    let level = match lua.coerce_number(level)? {
        Some(level) if (0.0..4.0).contains(&level) => level as u8,
        Some(_) => return refuse("Invalid debug level."),
        None => return refuse("First argument must be a number (log level)."),
    };
    let mut line = Vec::new();
    for word in arguments {
        let Some(word) = lua.coerce_string(word)? else { continue };
        let separator = (!line.is_empty()).then_some(b' ');
        let room = MAX_LINE_BYTES - line.len();
        line.extend(separator.iter().chain(word.as_bytes().iter()).take(room));
    }
    meter.log(level, &line);
    Ok(())
}

/// Parsing a long string is metered.
pub fn number_argument(
    lua: &Lua,
    meter: &Meter,
    arguments: &MultiValue,
    index: usize,
    name: &str,
) -> mlua::Result<f64> {
    let number = match arguments.get(index) {
        Some(Value::Integer(number)) => Some(*number as f64),
        Some(Value::Number(number)) => Some(*number),
        Some(Value::String(text)) => {
            meter.spend_bytes(text.as_bytes().len())?;
            lua.coerce_number(Value::String(text.clone()))?
        }
        _ => None,
    };
    number.ok_or_else(|| {
        let (position, found) = (index + 1, arguments.get(index).map_or("no value", Value::type_name));
        mlua::Error::runtime(format!("bad argument #{position} to '{name}' (number expected, got {found})"))
    })
}

/// For `redis.error_reply` and `redis.status_reply`.
fn single_field_reply(lua: &Lua, name: &str, arguments: &MultiValue) -> mlua::Result<Table> {
    let (Some(Value::String(text)), 1) = (arguments.front(), arguments.len()) else {
        return lua.create_table_from([("err", "ERR wrong number or type of arguments")]);
    };
    if name != "err" {
        return lua.create_table_from([(name, text)]);
    }
    // An error starts with its code; a single word is taken as the message.
    let text = text.as_bytes();
    let text = text.strip_prefix(b"-").unwrap_or(&text);
    let (code, mut message) = match memchr::memchr(b' ', text) {
        Some(space) => (&text[..space], &text[space + 1..]),
        None => (&b"ERR"[..], text),
    };
    while let [b'\r' | b'\n', rest @ ..] | [rest @ .., b'\r' | b'\n'] = message {
        message = rest;
    }
    lua.create_table_from([(name, lua.create_string([code, b" ", message].concat())?)])
}

fn redis(lua: &Lua, meter: &Rc<Meter>) -> mlua::Result<Table> {
    let redis = lua.create_table()?;
    for (level, name) in ["LOG_DEBUG", "LOG_VERBOSE", "LOG_NOTICE", "LOG_WARNING"].into_iter().enumerate() {
        redis.set(name, level)?;
    }
    for (name, value) in
        [("REPL_NONE", 0), ("REPL_AOF", 1), ("REPL_SLAVE", 2), ("REPL_REPLICA", 2), ("REPL_ALL", 3)]
    {
        redis.set(name, value)?;
    }
    redis.set("REDIS_VERSION", "7.4.0")?;
    redis.set("REDIS_VERSION_NUM", 0x07_04_00)?;
    redis.set("SERVER_NAME", "consort")?;
    redis.set("VALKEY_VERSION", "8.0.0")?;
    redis.set("VALKEY_VERSION_NUM", 0x08_00_00)?;
    // As in Redis outside its debugger.
    redis.set("breakpoint", lua.create_function(|_, ()| Ok(false))?)?;
    redis.set("debug", lua.create_function(|_, ()| Ok(()))?)?;
    let single = |name: &'static str| {
        lua.create_function(move |lua, arguments: MultiValue| single_field_reply(lua, name, &arguments))
    };
    redis.set("error_reply", single("err")?)?;
    redis.set("status_reply", single("ok")?)?;
    let shared_meter = meter.clone();
    let hash = move |_: &Lua, text: Option<LuaString>| {
        let text = text.ok_or_else(|| mlua::Error::runtime("wrong number of arguments"))?;
        let mut hash = Sha1::new();
        for chunk in text.as_bytes().chunks(64 << 10) {
            shared_meter.spend(chunk.len() as u64).map_err(mlua::Error::runtime)?;
            hash.update(chunk);
        }
        Ok(encode_hex(&hash.finalize()))
    };
    redis.set("sha1hex", lua.create_function(hash)?)?;
    let shared_meter = meter.clone();
    redis.set("log", lua.create_function(move |lua, arguments| log(lua, &shared_meter, arguments))?)?;
    // Only effects are replicated, never the script, so these do nothing.
    redis.set("replicate_commands", lua.create_function(|_, ()| Ok(true))?)?;
    let set_repl = |_: &Lua, flags: Option<f64>| match flags {
        Some(flags) if (0.0..4.0).contains(&flags) => Ok(()),
        Some(_) => Err(mlua::Error::runtime(
            "Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.",
        )),
        None => Err(mlua::Error::runtime("redis.set_repl() requires one argument.")),
    };
    redis.set("set_repl", lua.create_function(set_repl)?)?;
    let shared_meter = meter.clone();
    let protocol = move |_: &Lua, version: f64| match version {
        2.0 | 3.0 => {
            shared_meter.uses_resp3.set(version == 3.0);
            Ok(())
        }
        _ => Err(mlua::Error::runtime("RESP version must be 2 or 3.")),
    };
    redis.set("setresp", lua.create_function(protocol)?)?;
    Ok(redis)
}

/// The `bit` module: signed 32-bit operations, as in LuaJIT.
fn bits(lua: &Lua, meter: &Rc<Meter>) -> mlua::Result<Table> {
    fn bits_of(number: f64) -> u32 {
        number.round_ties_even().rem_euclid(4_294_967_296.0) as u32
    }
    let bit = lua.create_table()?;
    let all = |name: &'static str, join: fn(u32, u32) -> u32| {
        let meter = meter.clone();
        lua.create_function(move |lua, arguments: MultiValue| {
            let bits = |index| number_argument(lua, &meter, &arguments, index, name).map(bits_of);
            let joined =
                (1..arguments.len()).try_fold(bits(0)?, |all, index| bits(index).map(|one| join(all, one)));
            Ok(joined? as i32)
        })
    };
    let shift_function = |shift: fn(u32, u32) -> u32| {
        lua.create_function(move |_, (number, by): (f64, f64)| {
            Ok(shift(bits_of(number), bits_of(by) & 31) as i32)
        })
    };
    bit.set("band", all("band", |one, other| one & other)?)?;
    bit.set("bor", all("bor", |one, other| one | other)?)?;
    bit.set("bxor", all("bxor", |one, other| one ^ other)?)?;
    bit.set("lshift", shift_function(|bits, by| bits << by)?)?;
    bit.set("rshift", shift_function(|bits, by| bits >> by)?)?;
    bit.set("arshift", shift_function(|bits, by| ((bits as i32) >> by) as u32)?)?;
    bit.set("rol", shift_function(u32::rotate_left)?)?;
    bit.set("ror", shift_function(u32::rotate_right)?)?;
    bit.set("tobit", lua.create_function(|_, number: f64| Ok(bits_of(number) as i32))?)?;
    bit.set("bnot", lua.create_function(|_, number: f64| Ok(!bits_of(number) as i32))?)?;
    bit.set("bswap", lua.create_function(|_, number: f64| Ok(bits_of(number).swap_bytes() as i32))?)?;
    let to_hex = |_: &Lua, (number, digits): (f64, Option<f64>)| {
        let digits = digits.unwrap_or(8.0).clamp(-8.0, 8.0);
        let text = format!("{:08x}", bits_of(number));
        let text = &text[8 - digits.abs() as usize..];
        Ok(if digits < 0.0 { text.to_uppercase() } else { text.to_owned() })
    };
    bit.set("tohex", lua.create_function(to_hex)?)?;
    Ok(bit)
}

/// Each instance has its own settings.
fn cjson_module(lua: &Lua, meter: &Rc<Meter>, settings: &Rc<Cell<Settings>>) -> mlua::Result<Table> {
    let cjson = lua.create_table()?;
    cjson.set("_NAME", "cjson")?;
    cjson.set("_VERSION", "2.1.0")?;
    cjson.set("null", Value::NULL)?;
    let (shared_meter, shared_settings) = (meter.clone(), settings.clone());
    let decode = move |lua: &Lua, text: LuaString| {
        json::decode(lua, &shared_meter, shared_settings.get(), &text.as_bytes())
    };
    cjson.set("decode", lua.create_function(decode)?)?;
    let (shared_meter, shared_settings) = (meter.clone(), settings.clone());
    let encode = move |lua: &Lua, value: Value| {
        lua.create_string(json::encode(&value, &shared_meter, shared_settings.get())?)
    };
    cjson.set("encode", lua.create_function(encode)?)?;
    let shared_meter = meter.clone();
    let new = move |lua: &Lua, ()| cjson_module(lua, &shared_meter, &Rc::default());
    cjson.set("new", lua.create_function(new)?)?;

    let sparse = |current: &mut Settings, supplied: (Option<bool>, Option<i64>, Option<i64>)| {
        current.convert_sparse = supplied.0.unwrap_or(current.convert_sparse);
        current.ratio = bounded_option(supplied.1, current.ratio, 0, i32::MAX as usize)?;
        current.safe = bounded_option(supplied.2, current.safe, 0, i32::MAX as usize)?;
        Ok((current.convert_sparse, current.ratio, current.safe))
    };
    add_setting(lua, &cjson, settings, "encode_sparse_array", sparse)?;
    add_setting(lua, &cjson, settings, "encode_max_depth", |current, supplied: Option<i64>| {
        current.encode_max_depth = bounded_option(supplied, current.encode_max_depth, 1, i32::MAX as usize)?;
        Ok(current.encode_max_depth)
    })?;
    add_setting(lua, &cjson, settings, "decode_max_depth", |current, supplied: Option<i64>| {
        current.decode_max_depth = bounded_option(supplied, current.decode_max_depth, 1, i32::MAX as usize)?;
        Ok(current.decode_max_depth)
    })?;
    add_setting(lua, &cjson, settings, "encode_number_precision", |current, supplied: Option<i64>| {
        current.digits = bounded_option(supplied, current.digits, 1, 14)?;
        Ok(current.digits)
    })?;
    // Accepted and ignored: there is no reusable buffer.
    add_setting(lua, &cjson, settings, "encode_keep_buffer", |_, supplied: Option<bool>| {
        Ok(supplied.unwrap_or(true))
    })?;
    add_setting(lua, &cjson, settings, "decode_invalid_numbers", |current, supplied: Option<bool>| {
        current.decode_invalid = supplied.unwrap_or(current.decode_invalid);
        Ok(current.decode_invalid)
    })?;
    add_setting(lua, &cjson, settings, "encode_invalid_numbers", |current, supplied: Value| {
        current.encode_invalid = match &supplied {
            Value::Nil => current.encode_invalid,
            Value::Boolean(false) => InvalidNumbers::Refused,
            Value::Boolean(true) => InvalidNumbers::Literal,
            Value::String(word) if &*word.as_bytes() == b"null" => InvalidNumbers::Null,
            _ => return Err(mlua::Error::runtime("bad argument #1 to '?' (invalid option)")),
        };
        Ok(match current.encode_invalid {
            InvalidNumbers::Refused => Either::Left(false),
            InvalidNumbers::Literal => Either::Left(true),
            InvalidNumbers::Null => Either::Right("null"),
        })
    })?;
    Ok(cjson)
}

/// Adds a `cjson` function that updates a setting if given arguments, and returns its value.
fn add_setting<A: FromLuaMulti, R: IntoLuaMulti>(
    lua: &Lua,
    cjson: &Table,
    settings: &Rc<Cell<Settings>>,
    name: &str,
    update: impl Fn(&mut Settings, A) -> mlua::Result<R> + 'static,
) -> mlua::Result<()> {
    let settings = settings.clone();
    let function = lua.create_function(move |_, supplied: A| {
        let mut current = settings.get();
        let answer = update(&mut current, supplied)?;
        settings.set(current);
        Ok(answer)
    })?;
    cjson.set(name, function)
}

fn bounded_option(supplied: Option<i64>, current: usize, min: usize, max: usize) -> mlua::Result<usize> {
    let Some(supplied) = supplied else { return Ok(current) };
    usize::try_from(supplied).ok().filter(|supplied| (min..=max).contains(supplied)).ok_or_else(|| {
        mlua::Error::runtime(format!("bad argument to '?' (expected integer between {min} and {max})"))
    })
}

fn cmsgpack(lua: &Lua, meter: &Rc<Meter>) -> mlua::Result<Table> {
    let cmsgpack = lua.create_table()?;
    let shared_meter = meter.clone();
    let pack = move |lua: &Lua, values: MultiValue| lua.create_string(msgpack::pack(&values, &shared_meter)?);
    cmsgpack.set("pack", lua.create_function(pack)?)?;
    let shared_meter = meter.clone();
    let all = move |lua: &Lua, bytes: LuaString| msgpack::unpack(lua, &shared_meter, &bytes.as_bytes(), 0, 0);
    cmsgpack.set("unpack", lua.create_function(all)?)?;
    let shared_meter = meter.clone();
    let one = move |lua: &Lua, (bytes, from): (LuaString, Option<i64>)| {
        msgpack::unpack(lua, &shared_meter, &bytes.as_bytes(), from.unwrap_or(0), 1)
    };
    cmsgpack.set("unpack_one", lua.create_function(one)?)?;
    let shared_meter = meter.clone();
    let some = move |lua: &Lua, (bytes, limit, from): (LuaString, i64, Option<i64>)| {
        msgpack::unpack(lua, &shared_meter, &bytes.as_bytes(), from.unwrap_or(0), limit)
    };
    cmsgpack.set("unpack_limit", lua.create_function(some)?)?;
    Ok(cmsgpack)
}

fn structs(lua: &Lua, meter: &Rc<Meter>) -> mlua::Result<Table> {
    let structs = lua.create_table()?;
    let shared_meter = meter.clone();
    let pack = move |lua: &Lua, (format, values): (LuaString, MultiValue)| {
        lua.create_string(packed::pack(lua, &shared_meter, &format.as_bytes(), values)?)
    };
    structs.set("pack", lua.create_function(pack)?)?;
    let shared_meter = meter.clone();
    let unpack = move |lua: &Lua, (format, bytes, from): (LuaString, LuaString, Option<i64>)| {
        packed::unpack(lua, &shared_meter, &format.as_bytes(), &bytes.as_bytes(), from)
    };
    structs.set("unpack", lua.create_function(unpack)?)?;
    let shared_meter = meter.clone();
    let size = move |_: &Lua, format: LuaString| packed::size(&shared_meter, &format.as_bytes());
    structs.set("size", lua.create_function(size)?)?;
    Ok(structs)
}

fn strings(lua: &Lua, meter: &Rc<Meter>) -> mlua::Result<Table> {
    let string = lua.create_table()?;
    let shared_meter = meter.clone();
    let find = move |lua: &Lua, (text, pattern, from, plain): FindArguments| {
        find_or_match(
            lua,
            &shared_meter,
            &text,
            &pattern,
            from,
            plain.is_some_and(|plain| plain != Value::Boolean(false)),
            true,
        )
    };
    string.set("find", lua.create_function(find)?)?;
    let shared_meter = meter.clone();
    let first = move |lua: &Lua, (text, pattern, from, _): FindArguments| {
        find_or_match(lua, &shared_meter, &text, &pattern, from, false, false)
    };
    string.set("match", lua.create_function(first)?)?;
    let shared_meter = meter.clone();
    let replace = move |lua: &Lua, (text, pattern, by, max): (LuaString, LuaString, Value, Option<f64>)| {
        substitute(lua, &shared_meter, &text, &pattern, &by, max)
    };
    string.set("gsub", lua.create_function(replace)?)?;
    Ok(string)
}

type FindArguments = (LuaString, LuaString, Option<f64>, Option<Value>);

fn find_or_match(
    lua: &Lua,
    meter: &Meter,
    text: &LuaString,
    pattern: &LuaString,
    from: Option<f64>,
    is_plain: bool,
    is_find: bool,
) -> mlua::Result<MultiValue> {
    let (text, pattern) = (&*text.as_bytes(), &*pattern.as_bytes());
    let from = match from.map_or(1.0, f64::trunc) {
        from if from < 0.0 => (text.len() as f64 + from).max(0.0),
        from => (from - 1.0).clamp(0.0, text.len() as f64),
    } as usize;
    meter.spend_bytes(pattern.len())?;
    let is_special =
        |byte: &u8| matches!(byte, b'^' | b'$' | b'*' | b'+' | b'?' | b'.' | b'(' | b'[' | b'%' | b'-');
    if is_find && (is_plain || !pattern.iter().any(is_special)) {
        let found = memchr::memmem::find(&text[from..], pattern).map(|at| from + at);
        let scanned = found.unwrap_or(text.len()) - from;
        meter.spend(scanned as u64 / 64).map_err(mlua::Error::runtime)?;
        return Ok(match found {
            Some(at) => MultiValue::from_iter([at + 1, at + pattern.len()].map(number)),
            None => MultiValue::from_iter([Value::Nil]),
        });
    }
    let rest = pattern.strip_prefix(b"^");
    let mut matcher = Matcher::new(text, rest.unwrap_or(pattern), meter);
    let Some(found) = matcher.find(from, rest.is_some()).map_err(mlua::Error::runtime)? else {
        return Ok(MultiValue::from_iter([Value::Nil]));
    };
    let mut values = Vec::new();
    if is_find {
        values.extend([found.start + 1, found.end].map(number));
    }
    let whole = (!is_find).then_some(found);
    values.extend(captured(lua, meter, text, &matcher, whole)?);
    Ok(values.into())
}

fn number(position: usize) -> Value {
    Value::Integer(position as i64)
}

/// The captures of the last match, or `whole` if the pattern has none.
fn captured(
    lua: &Lua,
    meter: &Meter,
    text: &[u8],
    matcher: &Matcher<'_>,
    whole: Option<Range<usize>>,
) -> mlua::Result<Vec<Value>> {
    let captures = matcher.captures().map_err(mlua::Error::runtime)?;
    if let ([], Some(whole)) = (captures, whole) {
        return Ok(vec![lua.create_string(&text[whole])?.into_lua(lua)?]);
    }
    let value = |capture: &Capture| match capture {
        Capture::Text(start, end) => {
            meter.spend_bytes(end - start)?;
            lua.create_string(&text[*start..*end])?.into_lua(lua)
        }
        Capture::Position(position) | Capture::Open(position) => Ok(number(position + 1)),
    };
    captures.iter().map(value).collect()
}

/// One step of `string.gmatch`: the next position and the captures, or nothing at the end.
fn next_match(
    lua: &Lua,
    meter: &Meter,
    text: &LuaString,
    pattern: &LuaString,
    position: Option<usize>,
) -> mlua::Result<MultiValue> {
    let (text, pattern) = (&*text.as_bytes(), &*pattern.as_bytes());
    let mut matcher = Matcher::new(text, pattern, meter);
    let Some(position) = position.filter(|position| *position <= text.len()) else {
        return Ok(MultiValue::new());
    };
    let Some(found) = matcher.find(position, false).map_err(mlua::Error::runtime)? else {
        return Ok(MultiValue::new());
    };
    let next = found.end + usize::from(found.is_empty());
    let captured = captured(lua, meter, text, &matcher, Some(found))?;
    Ok([number(next)].into_iter().chain(captured).collect())
}

/// `string.gsub`
fn substitute(
    lua: &Lua,
    meter: &Meter,
    text: &LuaString,
    pattern: &LuaString,
    replace_with: &Value,
    max: Option<f64>,
) -> mlua::Result<(LuaString, usize)> {
    if !matches!(
        replace_with,
        Value::String(_) | Value::Integer(_) | Value::Number(_) | Value::Table(_) | Value::Function(_)
    ) {
        return Err(mlua::Error::runtime("bad argument #3 to 'gsub' (string/function/table expected)"));
    }
    let (text, pattern) = (&*text.as_bytes(), &*pattern.as_bytes());
    let max = max.map_or(usize::MAX, |max| max.max(0.0) as usize);
    let rest = pattern.strip_prefix(b"^");
    let mut matcher = Matcher::new(text, rest.unwrap_or(pattern), meter);
    let (mut out, mut position, mut count) = (Vec::new(), 0, 0);
    while count < max {
        let end = matcher.match_at(position).map_err(mlua::Error::runtime)?;
        if let Some(end) = end {
            count += 1;
            let found = Match { text, whole: position..end, matcher: &matcher };
            replacement(lua, meter, replace_with, &found, &mut out)?;
        }
        match end.filter(|end| *end > position) {
            Some(end) => position = end,
            None if position < text.len() => {
                out.push(text[position]);
                position += 1;
            }
            None => break,
        }
        if out.len() > MAX_MEMORY_BYTES {
            return Err(mlua::Error::runtime("resulting string too large"));
        }
        if rest.is_some() {
            break;
        }
    }
    out.extend_from_slice(&text[position..]);
    Ok((lua.create_string(&out)?, count))
}

struct Match<'m> {
    text: &'m [u8],
    whole: Range<usize>,
    matcher: &'m Matcher<'m>,
}

fn append(meter: &Meter, out: &mut Vec<u8>, bytes: &[u8]) -> mlua::Result<()> {
    if out.len() + bytes.len() > MAX_MEMORY_BYTES {
        return Err(mlua::Error::runtime("resulting string too large"));
    }
    meter.spend_bytes(bytes.len())?;
    out.extend_from_slice(bytes);
    Ok(())
}

fn replacement(
    lua: &Lua,
    meter: &Meter,
    replace_with: &Value,
    found: &Match<'_>,
    out: &mut Vec<u8>,
) -> mlua::Result<()> {
    let captures = || captured(lua, meter, found.text, found.matcher, Some(found.whole.clone()));
    let value = match replace_with {
        Value::Table(table) => table.get(captures()?[0].clone())?,
        Value::Function(function) => function.call::<Value>(MultiValue::from(captures()?))?,
        other => {
            let replace_with =
                lua.coerce_string(other.clone())?.ok_or_else(|| mlua::Error::runtime("string expected"))?;
            return expand_template(meter, &replace_with.as_bytes(), found, out);
        }
    };
    match value {
        Value::Nil | Value::Boolean(false) => append(meter, out, &found.text[found.whole.clone()]),
        value => match lua.coerce_string(value.clone())? {
            Some(text) => append(meter, out, &text.as_bytes()),
            None => Err(mlua::Error::runtime(format!("invalid replacement value (a {})", value.type_name()))),
        },
    }
}

/// `%1` is the first capture and `%0` the whole match.
fn expand_template(
    meter: &Meter,
    mut template: &[u8],
    found: &Match<'_>,
    out: &mut Vec<u8>,
) -> mlua::Result<()> {
    let whole = &found.text[found.whole.clone()];
    while let Some(at) = memchr::memchr(b'%', template) {
        append(meter, out, &template[..at])?;
        // After a trailing `%`, Lua reads the string's NUL terminator.
        match template.get(at + 1).copied().unwrap_or(0) {
            b'0' => append(meter, out, whole)?,
            digit @ b'1'..=b'9' => {
                let captures = found.matcher.captures().map_err(mlua::Error::runtime)?;
                match captures.get(usize::from(digit - b'1')) {
                    Some(Capture::Text(start, end)) => append(meter, out, &found.text[*start..*end])?,
                    Some(Capture::Position(position) | Capture::Open(position)) => {
                        append(meter, out, (position + 1).to_string().as_bytes())?;
                    }
                    None if digit == b'1' => append(meter, out, whole)?,
                    None => return Err(mlua::Error::runtime("invalid capture index")),
                }
            }
            other => append(meter, out, &[other])?,
        }
        template = template.get(at + 2..).unwrap_or_default();
    }
    append(meter, out, template)
}
