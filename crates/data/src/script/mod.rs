//! Scripts in Lua (`EVAL`): commands whose next one depends on what the last one said, done as one.
//!
//! Where a write is [prepared](crate::prepare()) the script runs once, and what its commands change becomes one mutation. So other replicas run nothing, and neither
//! chance nor time matters. A script that fails has done nothing, which Redis cannot say; so one that takes too long or too much can be ended at any moment.
//!
//! Nothing that a script does may outlast it or reach anything but its keys: it gets tables of its own, none of Lua's ways to files, to the clock, to byte code and to
//! other scripts' tables, and 64 MB of memory. Its keys are those that it was given, and those that live with them.
//!
//! Functions (`FCALL`) are scripts, too: the text is that of their library, and goes with the call.
//!
//! Where to read next: `prelude.lua` (what a script finds), `call` (`redis.call`), `sent` (what goes with a text), `functions`, `meter` (how much it may do).

mod call;
mod convert;
mod envelope;
pub mod functions;
mod json;
mod library;
mod meter;
mod msgpack;
mod packed;
mod pattern;
mod random;

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use call::{Caller, Given};
use consort_resp::Value;
pub use envelope::{KeyRule, Sent};
use functions::FirstLine;
pub use library::sha1_hex;
use meter::Meter;
pub use meter::lend;
use mlua::chunk::ChunkMode;
use mlua::{Function, HookTriggers, Lua, LuaOptions, StdLib, Table, VmState};
use xxhash_rust::xxh3::xxh3_128;

use crate::number::parse_integer;
use crate::prepare::Together;
use crate::{Command, Stamp, View, errors};

/// The most memory that scripts may take, with all that is kept from one to the next, and so the longest string.
const MOST_BYTES: usize = 64 << 20;
/// What a script leaves behind is taken away at once if it is more.
const MOST_LEFT: usize = 4 << 20;
/// The longest text of one. While it is read nothing can stop it, and that may take as long as the square of its length.
pub const LONGEST: usize = 64 << 10;
/// So many places where it goes on elsewhere: Lua ties them together in chains, and looks through a whole chain for each.
const MOST_JUMPS: usize = 5000;
/// What makes one. (Other words that have these in them count, too.)
const JUMPS: [&str; 4] = ["and", "or", "elseif", "break"];
/// So many scripts are kept as Lua has read them.
const MOST_KNOWN: usize = 512;
/// So many instructions from one look at the meter to the next.
const INSTRUCTIONS: u32 = 25;
/// Who has more than that may have long strings, with which a single instruction can take a tenth of a second: then it is looked after each.
const LONG_BYTES: usize = 4 << 20;

thread_local! {
    /// Made for the first script of a thread.
    static ENGINE: RefCell<Option<Engine>> = const { RefCell::new(None) };
}

/// Lua, and what it was told before the first script.
struct Engine {
    lua: Lua,
    /// Makes what a script finds.
    surroundings: Function,
    /// Runs it.
    run: Function,
    /// Reads a library, and says what it registers.
    read_library: Function,
    /// Calls a function of one.
    call_function: Function,
    meter: Rc<Meter>,
    /// What the present script has chosen of `cjson`.
    settings: Rc<Cell<json::Settings>>,
    known: BTreeMap<u128, Function>,
}

/// Why a script was not run to its end.
enum Failure {
    /// It is wrong, or has said so.
    Error(Value),
    /// Lua is in a state that nobody knows.
    Broken(Value),
}

/// Is it `EVAL` or `EVAL_RO`?
pub fn is_run_by(command: &Command) -> bool {
    matches!(command.name, "eval" | "eval_ro")
}

/// Might it say something in a channel? Then its reply tells what ([`said`]). A script may be told the name of the command.
pub fn may_say(command: &Command, arguments: &[Bytes]) -> bool {
    const NAME: &[u8] = b"publish";
    // Few letters of a script are the third one of this word.
    let is_there = |text: &[u8], at: usize| {
        let part = at.checked_sub(2).and_then(|from| text.get(from..from + NAME.len()));
        part.is_some_and(|part| part.eq_ignore_ascii_case(NAME))
    };
    let has = |text: &Bytes| memchr::memchr2_iter(b'b', b'B', text).any(|at| is_there(text, at));
    is_run_by(command) && arguments[1..].iter().any(has)
}

/// The reply of a script, and what it wants said: in a shard channel or not, the channel, the text. Those come as a map without names, which nothing else answers.
pub fn said(reply: Value) -> (Value, Vec<(bool, Bytes, Bytes)>) {
    let (reply, said) = match reply {
        Value::Map(pairs) if matches!(pairs[..], [(Value::Null, _), (Value::Null, _)]) => {
            let mut values = pairs.into_iter().map(|(_, value)| value);
            (values.next().unwrap_or(Value::Null), values.next())
        }
        other => return (other, Vec::new()),
    };
    let Some(Value::Array(said)) = said else { return (reply, Vec::new()) };
    let said = said.into_iter().filter_map(|said| match said {
        Value::Array(parts) => match <[Value; 3]>::try_from(parts) {
            Ok([Value::Integer(in_shard), Value::Bulk(channel), Value::Bulk(text)]) => {
                Some((in_shard == 1, channel, text))
            }
            _ => None,
        },
        _ => None,
    });
    (reply, said.collect())
}

/// Runs `EVAL` or `EVAL_RO` among the commands that come to one mutation.
///
/// # Errors
/// What the client is told. What the script has done up to there has to be undone.
pub(crate) fn run(
    together: &mut Together<'_>,
    command: &Command,
    arguments: &[Bytes],
) -> Result<Value, Value> {
    run_as(together, command, arguments, false)
}

fn run_as(
    together: &mut Together<'_>,
    command: &Command,
    arguments: &[Bytes],
    seeks: bool,
) -> Result<Value, Value> {
    let may_say = may_say(command, arguments);
    let [_, text, count, rest @ ..] = arguments else { return Err(errors::wrong_arity(command.name)) };
    let count = parse_integer(count).ok_or(errors::NOT_INTEGER)?;
    let count = usize::try_from(count).map_err(|_| Value::error("ERR Number of keys can't be negative"))?;
    let (keys, arguments) = rest.split_at_checked(count).ok_or(errors::TOO_MANY_KEYS)?;
    let sent = Sent::of(text);
    let home = keys.first().map(|key| together.home_of(key));
    let keys = if sent.is_keyless { &[] } else { keys };
    let only_reads = command.name == "eval_ro" || sent.only_reads;
    let given = Given { sent, keys, arguments, home, only_reads, may_say, seeks };
    with_engine(|engine| engine.run(together, given))
}

/// Names the first key that a script asks for which was given none: it has to run where that one lives. `time_ms` is what it is told if it asks for the time before that.
/// Other commands stay as they are, and so does a script that asks for no key. `seed` gives a random number.
pub fn name_a_key(command: &Command, arguments: &mut Vec<Bytes>, time_ms: u64, seed: impl FnOnce() -> u64) {
    let names_none = |count: &Bytes| parse_integer(count) == Some(0);
    if !is_run_by(command) || !arguments.get(2).is_some_and(names_none) {
        return;
    }
    // It ends before it would see anything of this.
    let (table, stamp) = (crate::Table::new(), Stamp { time_ms, seed: seed(), ..Stamp::default() });
    let view = View::new(&table, None, time_ms);
    let mut together = Together::new(&view, &stamp);
    if let Err(Value::Bulk(key)) = run_as(&mut together, command, arguments, true) {
        let has_drawn = with_engine(|engine| Ok(engine.meter.random.has_drawn())) == Ok(true);
        let seed = has_drawn.then(|| together.script_seed());
        arguments[1] = Sent { is_keyless: true, seed, ..Sent::of(&arguments[1]) }.bytes();
        arguments[2] = Bytes::from_static(b"1");
        arguments.insert(3, key);
    }
}

/// Is it a script?
///
/// # Errors
/// What is wrong with it.
pub fn check(text: &[u8]) -> Result<(), Value> {
    with_engine(|engine| {
        let (_, line) = engine.read(text)?;
        line.check_script().map_err(Failure::Error)
    })
}

fn with_engine<T>(work: impl FnOnce(&mut Engine) -> Result<T, Failure>) -> Result<T, Value> {
    let unusable = |error: mlua::Error| Value::error(format!("ERR scripts cannot be run: {}", told(&error)));
    let mut engine = match ENGINE.take() {
        Some(engine) => engine,
        None => Engine::new().map_err(unusable)?,
    };
    match work(&mut engine) {
        Err(Failure::Broken(reason)) => Err(reason),
        other => {
            engine.tidy();
            ENGINE.set(Some(engine));
            other.map_err(|failure| match failure {
                Failure::Error(reason) | Failure::Broken(reason) => reason,
            })
        }
    }
}

impl Engine {
    fn new() -> mlua::Result<Engine> {
        let lua = Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::default())?;
        let (meter, settings) = (Rc::new(Meter::default()), Rc::default());
        let prelude = lua.load(include_str!("prelude.lua")).set_name("=prelude");
        let (surroundings, run, read_library, call_function) =
            prelude.call(library::host(&lua, &meter, &settings)?)?;
        watch(&lua, &meter, INSTRUCTIONS)?;
        lua.set_memory_limit(MOST_BYTES)?;
        let known = BTreeMap::new();
        Ok(Engine { lua, surroundings, run, read_library, call_function, meter, settings, known })
    }

    fn run(&mut self, together: &mut Together<'_>, mut given: Given<'_>) -> Result<Value, Failure> {
        // Several of one transaction have the time of one.
        match together.is_first_script() {
            true => self.meter.begin(),
            false => self.meter.begin_next(),
        }
        let (script, line) = self.read(&given.sent.text)?;
        if given.sent.function.is_none() {
            line.check_script().map_err(Failure::Error)?;
            if given.only_reads && line.may_write == Some(true) {
                let text = "ERR Can not execute a script with write flag using *_ro command.";
                return Err(Failure::Error(Value::error(text)));
            }
            given.only_reads |= line.may_write == Some(false);
        }
        // What one script has chosen is nothing to the next.
        self.settings.take();
        self.meter.random.reset(given.sent.seed.unwrap_or_else(|| together.script_seed()));
        self.meter.speaks_resp3.set(false);
        let lua = &self.lua;
        let mut caller = Caller::new(together, &given, &self.meter);
        let fatal = caller.fatal();
        let result = lua.scope(|scope| {
            let call = scope.create_function_mut(|lua, words| caller.call(lua, words))?;
            let list = |words: &[Bytes]| {
                let list = lua.create_table_with_capacity(words.len(), 0)?;
                for word in words {
                    self.meter.spend(10).map_err(mlua::Error::runtime)?;
                    list.raw_push(lua.create_string(word)?)?;
                }
                Ok::<_, mlua::Error>(list)
            };
            let (keys, arguments) = (list(given.keys)?, list(given.arguments)?);
            let (is_done, value): (bool, mlua::Value) = match &given.sent.function {
                None => {
                    let own: Table = self.surroundings.call((call, keys, arguments))?;
                    script.set_environment(own)?;
                    self.run.call(&script)?
                }
                Some(name) => {
                    script.set_environment(self.surroundings.call::<Table>(())?)?;
                    let name = lua.create_string(name)?;
                    self.call_function.call((&script, name, call, keys, arguments))?
                }
            };
            Ok(self.answer_of(is_done, &value))
        });
        if let Some(reason) = fatal.take() {
            return Err(Failure::Error(reason));
        }
        self.meter_failure()?;
        match result {
            Ok(result) => result.map(|reply| caller.answer(reply)).map_err(Failure::Error),
            Err(error) => Err(failure_of(&error)),
        }
    }

    /// What comes of a script that has ended so.
    fn answer_of(&self, is_done: bool, value: &mlua::Value) -> Result<Value, Value> {
        match convert::to_reply(value, &self.meter) {
            Ok(reply) if is_done => Ok(reply),
            Ok(Value::Error(text)) => Err(Value::Error(text)),
            Ok(_) => Err(error_of(&convert::text_of(value))),
            Err(reason) => Err(reason),
        }
    }

    fn meter_failure(&self) -> Result<(), Failure> {
        if !self.meter.is_spent() {
            return Ok(());
        }
        let text = format!("ERR {}, nothing was done: do less at once", meter::SPENT);
        Err(Failure::Error(Value::error(text)))
    }

    /// What Lua makes of a text, and what its first line says of it.
    fn read<'t>(&mut self, text: &'t [u8]) -> Result<(Function, FirstLine<'t>), Failure> {
        if text.len() > LONGEST {
            return Err(Failure::Error(Value::error("ERR a script has 64 KB at the most")));
        }
        let (text, line) = FirstLine::take(text).map_err(Failure::Error)?;
        let hash = xxh3_128(text);
        if let Some(known) = self.known.get(&hash) {
            return Ok((known.clone(), line));
        }
        if JUMPS.iter().map(|word| memchr::memmem::find_iter(text, word).count()).sum::<usize>() > MOST_JUMPS
        {
            let text = "ERR a script has 5000 times 'and', 'or', 'elseif' and 'break' at the most";
            return Err(Failure::Error(Value::error(text)));
        }
        // While it reads, this Lua may take away the name of what it reads (CVE-2025-49844).
        self.lua.gc_stop();
        let name = if line.name.is_some() { "@user_function" } else { "@user_script" };
        let chunk = self.lua.load(text).set_name(name).set_mode(ChunkMode::Text);
        let script = chunk.into_function();
        self.lua.gc_restart();
        let script = script.map_err(|error| match failure_of(&error) {
            Failure::Error(Value::Error(text)) => {
                let text = text.trim_start_matches("ERR ");
                let what = if line.name.is_some() { "function" } else { "script (new function)" };
                Failure::Error(Value::error(format!("ERR Error compiling {what}: {text}")))
            }
            other => other,
        })?;
        if self.known.len() >= MOST_KNOWN {
            self.known.clear();
        }
        self.known.insert(hash, script.clone());
        Ok((script, line))
    }

    /// Between scripts.
    fn tidy(&mut self) {
        if self.meter.is_close.take() {
            // It cannot fail: it is the same as at the beginning.
            let _ = watch(&self.lua, &self.meter, INSTRUCTIONS);
        }
        if self.lua.used_memory() > MOST_LEFT {
            let collected = self.lua.gc_collect();
            if collected.is_err() || self.lua.used_memory() > MOST_LEFT {
                self.known.clear();
            }
        }
    }
}

/// Looks at the meter each time when so many instructions were run.
fn watch(lua: &Lua, meter: &Rc<Meter>, instructions: u32) -> mlua::Result<()> {
    let meter = meter.clone();
    lua.set_hook(HookTriggers::new().every_nth_instruction(instructions), move |lua, _| {
        meter.spend(instructions.into()).map_err(mlua::Error::runtime)?;
        meter.look();
        watch_closely_if_large(lua, &meter)?;
        Ok(VmState::Continue)
    })
}

/// Looks at the meter after every instruction from now on, if the script may have long strings.
fn watch_closely_if_large(lua: &Lua, meter: &Rc<Meter>) -> mlua::Result<()> {
    if !meter.is_close.get() && lua.used_memory() > LONG_BYTES {
        meter.is_close.set(true);
        watch(lua, meter, 1)?;
    }
    Ok(())
}

/// As Lua says it, but for what nobody would understand.
fn error_of(text: &str) -> Value {
    // A line of the prelude means nothing to the author of a script.
    let text = text.strip_prefix("prelude:").and_then(|rest| Some(rest.split_once(": ")?.1)).unwrap_or(text);
    match text {
        "not enough memory" => TOO_MUCH_MEMORY,
        _ => Value::error(format!("ERR {text}")),
    }
}

const TOO_MUCH_MEMORY: Value = Value::Error(Cow::Borrowed(
    "ERR the script takes more memory than the 64 MB that it may, nothing was done",
));

fn failure_of(error: &mlua::Error) -> Failure {
    let text = told(error);
    let reply = Value::error(format!("ERR {text}"));
    match cause(error) {
        mlua::Error::MemoryError(_) => Failure::Broken(TOO_MUCH_MEMORY),
        mlua::Error::RuntimeError(_) | mlua::Error::SyntaxError { .. } => Failure::Error(reply),
        _ => Failure::Broken(reply),
    }
}

fn cause(error: &mlua::Error) -> &mlua::Error {
    match error {
        mlua::Error::CallbackError { cause: inner, .. } => cause(inner),
        mlua::Error::BadArgument { cause: inner, .. } => cause(inner),
        other => other,
    }
}

/// What an error says, without where Lua was then.
fn told(error: &mlua::Error) -> String {
    match cause(error) {
        mlua::Error::RuntimeError(text) => text.clone(),
        mlua::Error::SyntaxError { message, .. } => message.clone(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests;
