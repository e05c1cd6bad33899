//! What scripts find that is not Lua's own: `redis`, `bit`, `cjson`, `cmsgpack`, `struct`, and those functions of strings whose time nothing would bound.

use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;

use mlua::{Either, FromLuaMulti, IntoLua, IntoLuaMulti, Lua, LuaString, MultiValue, Table, Value};
use sha1::{Digest, Sha1};

use super::json::{Invalid, Settings};
use super::meter::Meter;
use super::pattern::{Capture, Matcher};
use super::{MOST_BYTES, convert, functions, json, msgpack, packed, random, watch_closely_if_large};

/// As [`Sha1`] names a script.
pub fn sha1_hex(text: &[u8]) -> String {
    hexadecimal(&Sha1::digest(text))
}

fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// What `prelude.lua` is given. `settings` are those of `cjson`.
pub fn host(lua: &Lua, meter: &Rc<Meter>, settings: &Rc<Cell<Settings>>) -> mlua::Result<Table> {
    let host = lua.create_table()?;
    host.set("most_bytes", MOST_BYTES)?;
    host.set("string", strings(lua, meter)?)?;
    // That of Lua appends one byte after the other.
    let repeated = |lua: &Lua, (text, count): (LuaString, f64)| {
        lua.create_string(text.as_bytes().repeat(count as usize))
    };
    host.set("repeated", lua.create_function(repeated)?)?;
    host.set("redis", redis(lua, meter)?)?;
    host.set("bit", bits(lua, meter)?)?;
    host.set("cjson", json_of(lua, meter, settings)?)?;
    host.set("cmsgpack", cmsgpack(lua, meter)?)?;
    host.set("struct", structs(lua, meter)?)?;
    let is_name = |_: &Lua, name: LuaString| Ok(functions::is_name(&name.as_bytes()));
    host.set("is_name", lua.create_function(is_name)?)?;
    host.set("text_of", lua.create_function(|_, error: Value| Ok(convert::text_of(&error)))?)?;
    let spent = meter.clone();
    let go_on = move |_: &Lua, ()| spent.spend(1).map_err(mlua::Error::runtime);
    host.set("go_on", lua.create_function(go_on)?)?;
    let own = meter.clone();
    let spend = move |lua: &Lua, steps: f64| {
        watch_closely_if_large(lua, &own)?;
        own.spend(steps as u64).map_err(mlua::Error::runtime)
    };
    host.set("spend", lua.create_function(spend)?)?;
    let own = meter.clone();
    let next = move |lua: &Lua, (text, pattern, place): (LuaString, LuaString, Option<usize>)| {
        next_match(lua, &own, &text, &pattern, place)
    };
    host.set("next_match", lua.create_function(next)?)?;
    let own = meter.clone();
    let draw = move |lua: &Lua, arguments: MultiValue| random::draw(lua, &own, &arguments);
    host.set("random", lua.create_function(draw)?)?;
    let own = meter.clone();
    let seed = move |lua: &Lua, arguments: MultiValue| random::seed(lua, &own, &arguments);
    host.set("randomseed", lua.create_function(seed)?)?;
    Ok(host)
}

/// An argument of the function `name` as a number. Converting a long string counts as work.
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

/// `redis.error_reply` and `redis.status_reply`: a table with the one field `name`.
fn single_field_reply(lua: &Lua, name: &str, arguments: &MultiValue) -> mlua::Result<Table> {
    let (Some(Value::String(text)), 1) = (arguments.front(), arguments.len()) else {
        return lua.create_table_from([("err", "ERR wrong number or type of arguments")]);
    };
    if name != "err" {
        return lua.create_table_from([(name, text)]);
    }
    // An error begins with its code; a single word is the message.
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
    // The version that clients are told.
    redis.set("REDIS_VERSION", "7.4.0")?;
    redis.set("REDIS_VERSION_NUM", 0x07_04_00)?;
    // As in Redis outside its debugger.
    redis.set("breakpoint", lua.create_function(|_, ()| Ok(false))?)?;
    redis.set("debug", lua.create_function(|_, ()| Ok(()))?)?;
    let single = |name: &'static str| {
        lua.create_function(move |lua, arguments: MultiValue| single_field_reply(lua, name, &arguments))
    };
    redis.set("error_reply", single("err")?)?;
    redis.set("status_reply", single("ok")?)?;
    let own = meter.clone();
    let hash = move |_: &Lua, text: LuaString| {
        let mut hash = Sha1::new();
        for chunk in text.as_bytes().chunks(64 << 10) {
            own.spend(chunk.len() as u64).map_err(mlua::Error::runtime)?;
            hash.update(chunk);
        }
        Ok(hexadecimal(&hash.finalize()))
    };
    redis.set("sha1hex", lua.create_function(hash)?)?;
    redis.set("log", lua.create_function(|_, ()| Ok(()))?)?;
    // What a script changes goes to other replicas, and not the script: nothing is to be chosen.
    redis.set("replicate_commands", lua.create_function(|_, ()| Ok(true))?)?;
    redis.set("set_repl", lua.create_function(|_, _: Value| Ok(()))?)?;
    let own = meter.clone();
    let protocol = move |_: &Lua, version: f64| match version {
        2.0 | 3.0 => {
            own.speaks_resp3.set(version == 3.0);
            Ok(())
        }
        _ => Err(mlua::Error::runtime("RESP version must be 2 or 3.")),
    };
    redis.set("setresp", lua.create_function(protocol)?)?;
    Ok(redis)
}

/// Numbers of 32 bits with a sign, as those of LuaJIT's module.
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
    let moved = |shift: fn(u32, u32) -> u32| {
        lua.create_function(move |_, (number, by): (f64, f64)| {
            Ok(shift(bits_of(number), bits_of(by) & 31) as i32)
        })
    };
    bit.set("band", all("band", |one, other| one & other)?)?;
    bit.set("bor", all("bor", |one, other| one | other)?)?;
    bit.set("bxor", all("bxor", |one, other| one ^ other)?)?;
    bit.set("lshift", moved(|bits, by| bits << by)?)?;
    bit.set("rshift", moved(|bits, by| bits >> by)?)?;
    bit.set("arshift", moved(|bits, by| ((bits as i32) >> by) as u32)?)?;
    bit.set("rol", moved(u32::rotate_left)?)?;
    bit.set("ror", moved(u32::rotate_right)?)?;
    bit.set("tobit", lua.create_function(|_, number: f64| Ok(bits_of(number) as i32))?)?;
    bit.set("bnot", lua.create_function(|_, number: f64| Ok(!bits_of(number) as i32))?)?;
    bit.set("bswap", lua.create_function(|_, number: f64| Ok(bits_of(number).swap_bytes() as i32))?)?;
    let hexadecimal = |_: &Lua, (number, digits): (f64, Option<f64>)| {
        let digits = digits.unwrap_or(8.0).clamp(-8.0, 8.0);
        let text = format!("{:08x}", bits_of(number));
        let text = &text[8 - digits.abs() as usize..];
        Ok(if digits < 0.0 { text.to_uppercase() } else { text.to_owned() })
    };
    bit.set("tohex", lua.create_function(hexadecimal)?)?;
    Ok(bit)
}

/// Each has settings of its own.
fn json_of(lua: &Lua, meter: &Rc<Meter>, settings: &Rc<Cell<Settings>>) -> mlua::Result<Table> {
    let cjson = lua.create_table()?;
    cjson.set("_NAME", "cjson")?;
    cjson.set("_VERSION", "2.1.0")?;
    cjson.set("null", Value::NULL)?;
    let (own, chosen) = (meter.clone(), settings.clone());
    let decode = move |lua: &Lua, text: LuaString| json::decode(lua, &own, chosen.get(), &text.as_bytes());
    cjson.set("decode", lua.create_function(decode)?)?;
    let (own, chosen) = (meter.clone(), settings.clone());
    let encode = move |lua: &Lua, value: Value| lua.create_string(json::encode(&value, &own, chosen.get())?);
    cjson.set("encode", lua.create_function(encode)?)?;
    let own = meter.clone();
    let new = move |lua: &Lua, ()| json_of(lua, &own, &Rc::default());
    cjson.set("new", lua.create_function(new)?)?;

    let sparse = |now: &mut Settings, given: (Option<bool>, Option<i64>, Option<i64>)| {
        now.converts = given.0.unwrap_or(now.converts);
        now.ratio = chosen_of(given.1, now.ratio, 0, i32::MAX as usize)?;
        now.safe = chosen_of(given.2, now.safe, 0, i32::MAX as usize)?;
        Ok((now.converts, now.ratio, now.safe))
    };
    add_choice(lua, &cjson, settings, "encode_sparse_array", sparse)?;
    add_choice(lua, &cjson, settings, "encode_max_depth", |now, given: Option<i64>| {
        now.most_written = chosen_of(given, now.most_written, 1, i32::MAX as usize)?;
        Ok(now.most_written)
    })?;
    add_choice(lua, &cjson, settings, "decode_max_depth", |now, given: Option<i64>| {
        now.most_read = chosen_of(given, now.most_read, 1, i32::MAX as usize)?;
        Ok(now.most_read)
    })?;
    add_choice(lua, &cjson, settings, "encode_number_precision", |now, given: Option<i64>| {
        now.digits = chosen_of(given, now.digits, 1, 14)?;
        Ok(now.digits)
    })?;
    // There is no buffer to be kept.
    add_choice(lua, &cjson, settings, "encode_keep_buffer", |_, given: Option<bool>| {
        Ok(given.unwrap_or(true))
    })?;
    add_choice(lua, &cjson, settings, "decode_invalid_numbers", |now, given: Option<bool>| {
        now.reads_invalid = given.unwrap_or(now.reads_invalid);
        Ok(now.reads_invalid)
    })?;
    add_choice(lua, &cjson, settings, "encode_invalid_numbers", |now, given: Value| {
        now.written = match &given {
            Value::Nil => now.written,
            Value::Boolean(false) => Invalid::Refused,
            Value::Boolean(true) => Invalid::AsItIs,
            Value::String(word) if &*word.as_bytes() == b"null" => Invalid::Null,
            _ => return Err(mlua::Error::runtime("bad argument #1 to '?' (invalid option)")),
        };
        Ok(match now.written {
            Invalid::Refused => Either::Left(false),
            Invalid::AsItIs => Either::Left(true),
            Invalid::Null => Either::Right("null"),
        })
    })?;
    Ok(cjson)
}

/// A function of `cjson` that changes a setting, if it is given something, and says what it is.
fn add_choice<A: FromLuaMulti, R: IntoLuaMulti>(
    lua: &Lua,
    cjson: &Table,
    settings: &Rc<Cell<Settings>>,
    name: &str,
    choose: impl Fn(&mut Settings, A) -> mlua::Result<R> + 'static,
) -> mlua::Result<()> {
    let settings = settings.clone();
    let function = lua.create_function(move |_, given: A| {
        let mut now = settings.get();
        let answer = choose(&mut now, given)?;
        settings.set(now);
        Ok(answer)
    })?;
    cjson.set(name, function)
}

fn chosen_of(given: Option<i64>, now: usize, least: usize, most: usize) -> mlua::Result<usize> {
    let Some(given) = given else { return Ok(now) };
    usize::try_from(given).ok().filter(|given| (least..=most).contains(given)).ok_or_else(|| {
        mlua::Error::runtime(format!("bad argument to '?' (expected integer between {least} and {most})"))
    })
}

fn cmsgpack(lua: &Lua, meter: &Rc<Meter>) -> mlua::Result<Table> {
    let cmsgpack = lua.create_table()?;
    let own = meter.clone();
    let pack = move |lua: &Lua, values: MultiValue| lua.create_string(msgpack::pack(&values, &own)?);
    cmsgpack.set("pack", lua.create_function(pack)?)?;
    let own = meter.clone();
    let all = move |lua: &Lua, bytes: LuaString| msgpack::unpack(lua, &own, &bytes.as_bytes(), 0, 0);
    cmsgpack.set("unpack", lua.create_function(all)?)?;
    let own = meter.clone();
    let one = move |lua: &Lua, (bytes, from): (LuaString, Option<i64>)| {
        msgpack::unpack(lua, &own, &bytes.as_bytes(), from.unwrap_or(0), 1)
    };
    cmsgpack.set("unpack_one", lua.create_function(one)?)?;
    let own = meter.clone();
    let some = move |lua: &Lua, (bytes, limit, from): (LuaString, i64, Option<i64>)| {
        msgpack::unpack(lua, &own, &bytes.as_bytes(), from.unwrap_or(0), limit)
    };
    cmsgpack.set("unpack_limit", lua.create_function(some)?)?;
    Ok(cmsgpack)
}

fn structs(lua: &Lua, meter: &Rc<Meter>) -> mlua::Result<Table> {
    let structs = lua.create_table()?;
    let own = meter.clone();
    let pack = move |lua: &Lua, (format, values): (LuaString, MultiValue)| {
        lua.create_string(packed::pack(lua, &own, &format.as_bytes(), values)?)
    };
    structs.set("pack", lua.create_function(pack)?)?;
    let own = meter.clone();
    let unpack = move |lua: &Lua, (format, bytes, from): (LuaString, LuaString, Option<i64>)| {
        packed::unpack(lua, &own, &format.as_bytes(), &bytes.as_bytes(), from)
    };
    structs.set("unpack", lua.create_function(unpack)?)?;
    let own = meter.clone();
    let size = move |_: &Lua, format: LuaString| packed::size(&own, &format.as_bytes());
    structs.set("size", lua.create_function(size)?)?;
    Ok(structs)
}

/// Those that look for something.
fn strings(lua: &Lua, meter: &Rc<Meter>) -> mlua::Result<Table> {
    let string = lua.create_table()?;
    let own = meter.clone();
    let find = move |lua: &Lua, (text, pattern, from, plain): Looked| {
        look(
            lua,
            &own,
            &text,
            &pattern,
            from,
            plain.is_some_and(|plain| plain != Value::Boolean(false)),
            true,
        )
    };
    string.set("find", lua.create_function(find)?)?;
    let own = meter.clone();
    let first = move |lua: &Lua, (text, pattern, from, _): Looked| {
        look(lua, &own, &text, &pattern, from, false, false)
    };
    string.set("match", lua.create_function(first)?)?;
    let own = meter.clone();
    let replace = move |lua: &Lua, (text, pattern, by, most): (LuaString, LuaString, Value, Option<f64>)| {
        substitute(lua, &own, &text, &pattern, &by, most)
    };
    string.set("gsub", lua.create_function(replace)?)?;
    Ok(string)
}

type Looked = (LuaString, LuaString, Option<f64>, Option<Value>);

/// `string.find` and `string.match`
fn look(
    lua: &Lua,
    meter: &Meter,
    text: &LuaString,
    pattern: &LuaString,
    from: Option<f64>,
    is_plain: bool,
    gives_places: bool,
) -> mlua::Result<MultiValue> {
    let (text, pattern) = (&*text.as_bytes(), &*pattern.as_bytes());
    let from = match from.map_or(1.0, f64::trunc) {
        from if from < 0.0 => (text.len() as f64 + from).max(0.0),
        from => (from - 1.0).clamp(0.0, text.len() as f64),
    } as usize;
    meter.spend_bytes(pattern.len())?;
    let is_special =
        |byte: &u8| matches!(byte, b'^' | b'$' | b'*' | b'+' | b'?' | b'.' | b'(' | b'[' | b'%' | b'-');
    if gives_places && (is_plain || !pattern.iter().any(is_special)) {
        let found = memchr::memmem::find(&text[from..], pattern).map(|at| from + at);
        let looked_at = found.unwrap_or(text.len()) - from;
        meter.spend(looked_at as u64 / 64).map_err(mlua::Error::runtime)?;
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
    if gives_places {
        values.extend([found.start + 1, found.end].map(number));
    }
    let whole = (!gives_places).then_some(found);
    values.extend(captured(lua, meter, text, &matcher, whole)?);
    Ok(values.into())
}

fn number(place: usize) -> Value {
    Value::Integer(place as i64)
}

/// What the last match has remembered; if that is nothing, the `whole`.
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
        Capture::Place(place) | Capture::Open(place) => Ok(number(place + 1)),
    };
    captures.iter().map(value).collect()
}

/// `string.gmatch`: where to go on, and what was found; nothing, if there is no more.
fn next_match(
    lua: &Lua,
    meter: &Meter,
    text: &LuaString,
    pattern: &LuaString,
    place: Option<usize>,
) -> mlua::Result<MultiValue> {
    let (text, pattern) = (&*text.as_bytes(), &*pattern.as_bytes());
    let mut matcher = Matcher::new(text, pattern, meter);
    let Some(place) = place.filter(|place| *place <= text.len()) else { return Ok(MultiValue::new()) };
    let Some(found) = matcher.find(place, false).map_err(mlua::Error::runtime)? else {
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
    by: &Value,
    most: Option<f64>,
) -> mlua::Result<(LuaString, usize)> {
    if !matches!(
        by,
        Value::String(_) | Value::Integer(_) | Value::Number(_) | Value::Table(_) | Value::Function(_)
    ) {
        return Err(mlua::Error::runtime("bad argument #3 to 'gsub' (string/function/table expected)"));
    }
    let (text, pattern) = (&*text.as_bytes(), &*pattern.as_bytes());
    let most = most.map_or(usize::MAX, |most| most.max(0.0) as usize);
    let rest = pattern.strip_prefix(b"^");
    let mut matcher = Matcher::new(text, rest.unwrap_or(pattern), meter);
    let (mut out, mut place, mut count) = (Vec::new(), 0, 0);
    while count < most {
        let end = matcher.at(place).map_err(mlua::Error::runtime)?;
        if let Some(end) = end {
            count += 1;
            let found = Match { text, whole: place..end, matcher: &matcher };
            replacement(lua, meter, by, &found, &mut out)?;
        }
        match end.filter(|end| *end > place) {
            Some(end) => place = end,
            None if place < text.len() => {
                out.push(text[place]);
                place += 1;
            }
            None => break,
        }
        if out.len() > MOST_BYTES {
            return Err(mlua::Error::runtime("resulting string too large"));
        }
        if rest.is_some() {
            break;
        }
    }
    out.extend_from_slice(&text[place..]);
    Ok((lua.create_string(&out)?, count))
}

/// One match of `string.gsub`.
struct Match<'m> {
    text: &'m [u8],
    whole: Range<usize>,
    matcher: &'m Matcher<'m>,
}

/// Appends to the result of `string.gsub`, if the limits on time and memory allow it.
fn append(meter: &Meter, out: &mut Vec<u8>, bytes: &[u8]) -> mlua::Result<()> {
    if out.len() + bytes.len() > MOST_BYTES {
        return Err(mlua::Error::runtime("resulting string too large"));
    }
    meter.spend_bytes(bytes.len())?;
    out.extend_from_slice(bytes);
    Ok(())
}

fn replacement(
    lua: &Lua,
    meter: &Meter,
    by: &Value,
    found: &Match<'_>,
    out: &mut Vec<u8>,
) -> mlua::Result<()> {
    let captures = || captured(lua, meter, found.text, found.matcher, Some(found.whole.clone()));
    let value = match by {
        Value::Table(table) => table.get(captures()?[0].clone())?,
        Value::Function(function) => function.call::<Value>(MultiValue::from(captures()?))?,
        other => {
            let by = lua.coerce_string(other.clone())?.ok_or_else(|| mlua::Error::runtime("no string"))?;
            return fill_in(meter, &by.as_bytes(), found, out);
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

/// `%1` is what was remembered first, `%0` is all.
fn fill_in(meter: &Meter, mut by: &[u8], found: &Match<'_>, out: &mut Vec<u8>) -> mlua::Result<()> {
    let whole = &found.text[found.whole.clone()];
    while let Some(at) = memchr::memchr(b'%', by) {
        append(meter, out, &by[..at])?;
        // Lua reads the zero that ends its strings.
        match by.get(at + 1).copied().unwrap_or(0) {
            b'0' => append(meter, out, whole)?,
            digit @ b'1'..=b'9' => {
                let captures = found.matcher.captures().map_err(mlua::Error::runtime)?;
                match captures.get(usize::from(digit - b'1')) {
                    Some(Capture::Text(start, end)) => append(meter, out, &found.text[*start..*end])?,
                    Some(Capture::Place(place) | Capture::Open(place)) => {
                        append(meter, out, (place + 1).to_string().as_bytes())?;
                    }
                    None if digit == b'1' => append(meter, out, whole)?,
                    None => return Err(mlua::Error::runtime("invalid capture index")),
                }
            }
            other => append(meter, out, &[other])?,
        }
        by = by.get(at + 2..).unwrap_or_default();
    }
    append(meter, out, by)
}
