//! Lua scripts (`EVAL`), which run a sequence of dependent commands atomically.
//!
//! A script runs once, where the write is [prepared](crate::prepare()), and the changes of its commands form
//! one mutation. Other replicas never run it, so it may depend on time and randomness. Unlike in Redis, a
//! failed script has no effect, so a script that exceeds its time or memory limit can be stopped at any
//! point.
//!
//! Scripts are sandboxed: nothing outlives a run, and a script can reach only its keys. It gets its own
//! tables and 64 MB of memory, and has no access to files, the clock, bytecode or the tables of other
//! scripts. Its keys are the declared ones and others in the same location.
//!
//! Functions (`FCALL`) are scripts too: the library's source is sent with each call.
//!
//! See `prelude.lua` (the global environment), `call` (`redis.call`), [`ScriptEnvelope`] (the metadata sent
//! with a script), `functions`, `meter` (resource limits) and [`Host`] (time).

mod call;
pub mod clock;
mod convert;
mod declared;
mod envelope;
pub mod functions;
mod host;
mod json;
mod library;
mod meter;
mod msgpack;
mod packed;
mod pattern;
mod permissions;
mod random;
mod report;

use std::borrow::Cow;
use std::cell::{Cell, LazyCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use call::{Caller, ScriptEnvironment};
use consort_resp::Value;
pub use declared::{may_compute_keys, may_use_other_keys};
pub use envelope::ScriptEnvelope;
use functions::Shebang;
pub use host::{Abort, Host, RunningScript, set_host};
pub use library::sha1_hex;
use meter::Meter;
use mlua::chunk::ChunkMode;
use mlua::{Function, HookTriggers, Lua, LuaOptions, StdLib, Table, VmState};
pub use permissions::{Denial, KeyRule, Selector, UserPermissions};
use report::ReportBuilder;
pub use report::{CallCounts, ReportRequest, ScriptReport};
use xxhash_rust::xxh3::xxh3_128;

use crate::database::{self, Selection};
use crate::errors;
use crate::number::parse_integer;
use crate::registry::Command;
pub use crate::registry::is_script_command;
use crate::stamp::Stamp;
use crate::transaction::Transaction;
use crate::view::View;

/// Includes state cached between scripts, and also bounds the length of a string.
const MAX_MEMORY_BYTES: usize = 64 << 20;
/// If more memory than this is in use after a script, garbage is collected immediately.
const GC_THRESHOLD_BYTES: usize = 4 << 20;
/// Compilation cannot be interrupted and can take quadratic time.
pub const MAX_SCRIPT_BYTES: usize = 1 << 20;
/// The Lua compiler links jumps in lists and walks a whole list for each one.
const MAX_JUMPS: usize = 20_000;
/// The keywords that produce a jump.
const JUMPS: [&[u8]; 4] = [b"and", b"or", b"elseif", b"break"];
const MAX_CACHED_SCRIPTS: usize = 512;
const HOOK_INSTRUCTIONS: u32 = 200;
/// Above this, an instruction on long strings can take 100 ms, so the meter is checked more often.
const CLOSE_WATCH_BYTES: usize = 4 << 20;
const CLOSE_WATCH_INSTRUCTIONS: u32 = 10;

thread_local! {
    /// Created when the thread runs its first script.
    static ENGINE: RefCell<Option<Engine>> = const { RefCell::new(None) };
}

struct Engine {
    lua: Lua,
    new_environment: Function,
    run: Function,
    /// Runs a library and returns the functions that it registers.
    load_library: Function,
    /// Calls a function of a library.
    call_function: Function,
    meter: Rc<Meter>,
    settings: Rc<Cell<json::Settings>>,
    compiled: BTreeMap<u128, Function>,
}

/// Strings crafted to collide are slow for Lua to intern.
struct MeteredString<'a>(&'a [u8], &'a Meter);

impl mlua::IntoLua for MeteredString<'_> {
    fn into_lua(self, lua: &Lua) -> mlua::Result<mlua::Value> {
        self.1.spend(10).map_err(mlua::Error::runtime)?;
        lua.create_string(self.0).map(mlua::Value::String)
    }
}

enum Failure {
    Error(Value),
    /// The interpreter is in an unknown state and must be discarded.
    Broken(Value),
}

/// Whether a script or function has the flag `no-writes`. `argument` is the first argument of `EVAL`.
pub fn declares_no_writes(argument: &Bytes) -> bool {
    let envelope = ScriptEnvelope::decode(argument);
    let may_write = || with_engine(|engine| Ok(engine.compile(&envelope.text)?.1.may_write));
    envelope.read_only || (envelope.function.is_none() && may_write() == Ok(Some(false)))
}

/// Whether the script might publish, in which case its reply carries the messages (see [`split_messages`]).
/// The arguments are searched too, because they can supply the command name.
#[inline]
pub fn may_publish(command: &Command, arguments: &[Bytes]) -> bool {
    is_script_command(command)
        && (mentions_publish(&ScriptEnvelope::decode(&arguments[1]).text)
            || arguments[2..].iter().any(|text| mentions_publish(text)))
}

fn mentions_publish(mut text: &[u8]) -> bool {
    const NAME: &[u8] = b"publish";
    const STEP: usize = 64;
    let is_name = |word: &[u8]| word[6] | 0x20 == b'h' && word.eq_ignore_ascii_case(NAME);
    let has_name = |part: &[u8]| part.windows(NAME.len()).any(is_name);
    // Every call searches its whole source. Comparing two letters without branches compiles to vector code.
    while let Some(part) = text.first_chunk::<{ STEP + NAME.len() - 1 }>() {
        let may_begin =
            |at: usize| u8::from(part[at + 2] | 0x20 == b'b') & u8::from(part[at + 6] | 0x20 == b'h');
        if (0..STEP).map(may_begin).sum::<u8>() > 0 && has_name(part) {
            return true;
        }
        text = &text[STEP..];
    }
    has_name(text)
}

/// Splits a script's result into its reply and the messages to publish (is sharded, channel, payload). They
/// are packed in a map with null keys, which no other reply uses.
pub fn split_messages(reply: Value) -> (Value, Vec<(bool, Bytes, Bytes)>) {
    let (reply, messages) = match reply {
        Value::Map(pairs) if matches!(pairs[..], [(Value::Null, _), (Value::Null, _)]) => {
            let mut values = pairs.into_iter().map(|(_, value)| value);
            (values.next().unwrap_or(Value::Null), values.next())
        }
        other => return (other, Vec::new()),
    };
    let Some(Value::Array(messages)) = messages else { return (reply, Vec::new()) };
    let messages = messages.into_iter().filter_map(|messages| match messages {
        Value::Array(parts) => match <[Value; 3]>::try_from(parts) {
            Ok([Value::Integer(is_sharded), Value::Bulk(channel), Value::Bulk(text)]) => {
                Some((is_sharded == 1, channel, text))
            }
            _ => None,
        },
        _ => None,
    });
    (reply, messages.collect())
}

/// A script that fails changes nothing.
pub(crate) fn run(transaction: &mut Transaction<'_>, command: &Command, arguments: &[Bytes]) -> Value {
    let mut report = None;
    let reply = transaction
        .run_script(|transaction| run_with_mode(transaction, command, arguments, &mut report, false));
    match report {
        Some(report) => report.attach_to(reply),
        None => reply,
    }
}

fn run_with_mode(
    transaction: &mut Transaction<'_>,
    command: &Command,
    arguments: &[Bytes],
    report: &mut Option<ReportBuilder>,
    is_dry_run: bool,
) -> Result<Value, Value> {
    let (publishes, selection) =
        (LazyCell::new(|| may_publish(command, arguments)), Selection::of(arguments));
    let [_, text, count, rest @ ..] = arguments else { return Err(errors::wrong_arity(command.name)) };
    let count = parse_integer(count).ok_or(errors::NOT_INTEGER)?;
    let count = usize::try_from(count).map_err(|_| Value::error("ERR Number of keys can't be negative"))?;
    let (keys, arguments) = rest.split_at_checked(count).ok_or(errors::TOO_MANY_KEYS)?;
    let envelope = ScriptEnvelope::decode(text);
    *report = envelope.report.map(ReportBuilder::new);
    let location = keys.first().map(|key| transaction.location_of(key));
    let location = location.or(transaction.remote.map(|_| Default::default()));
    let names: Vec<Bytes> = keys.iter().map(database::shared_name_of).collect();
    let keys = if envelope.is_keyless { &[] } else { &names[..] };
    let read_only = command.name == "eval_ro" || envelope.read_only;
    let environment = ScriptEnvironment {
        envelope,
        keys,
        arguments,
        location,
        selection,
        read_only,
        is_ro_command: command.name == "eval_ro",
        may_publish: &|| *publishes,
        is_dry_run,
    };
    with_engine(|engine| engine.run(transaction, environment, report.as_mut()))
}

/// Dry-runs a script that declares no keys and declares the first key that it accesses, so that it can be
/// routed. Other commands, and scripts that access no key, are left unchanged. Fails if the dry run is
/// aborted, because the script must not start again then.
pub fn infer_key(
    command: &Command,
    arguments: &mut Vec<Bytes>,
    time_ms: u64,
    seed: impl FnOnce() -> u64,
) -> Result<(), Value> {
    let is_zero = |count: &Bytes| parse_integer(count) == Some(0);
    if !is_script_command(command) || !arguments.get(2).is_some_and(is_zero) {
        return Ok(());
    }
    // The dry run stops before it would read this table.
    let (table, stamp) = (crate::table::Table::new(), Stamp { time_ms, seed: seed(), ..Stamp::default() });
    let view = View::new(&table, None, time_ms);
    let mut transaction = Transaction::new(&view, &stamp);
    let result = run_with_mode(&mut transaction, command, arguments, &mut None, true);
    if let Err(Value::Bulk(key)) = result {
        let used_random = with_engine(|engine| Ok(engine.meter.random.has_drawn())) == Ok(true);
        let seed = used_random.then(|| transaction.script_seed());
        arguments[1] =
            ScriptEnvelope { is_keyless: true, seed, ..ScriptEnvelope::decode(&arguments[1]) }.encode();
        arguments[2] = Bytes::from_static(b"1");
        arguments.insert(3, key);
    } else if result.is_err() && was_aborted() {
        return result.map(drop);
    }
    Ok(())
}

/// Whether this thread's last script was killed, or took too long.
pub(crate) fn was_aborted() -> bool {
    with_engine(|engine| Ok(engine.meter.abort_error())).is_ok_and(|abort| abort.is_some())
}

/// The clock of the [`Host`]. Without one it stands still.
pub(crate) fn now() -> Duration {
    host::current().map_or(Duration::ZERO, |host| host.now())
}

pub(crate) fn was_killed() -> bool {
    with_engine(|engine| Ok(engine.meter.is_killed())) == Ok(true)
}

fn is_function(arguments: &[Bytes]) -> bool {
    ScriptEnvelope::decode(&arguments[1]).function.is_some()
}

/// See [`Host::kill_flag`].
pub(crate) fn kill_flag(arguments: &[Bytes]) -> Option<Arc<AtomicBool>> {
    Some(host::current()?.kill_flag(is_function(arguments)))
}

pub(crate) fn killed_reply(arguments: &[Bytes]) -> Value {
    Value::error(meter::killed_error(is_function(arguments)))
}

/// This thread's script no longer keeps it busy.
pub(crate) fn on_suspended() {
    host::current().iter().for_each(|host| host.on_end());
}

pub fn check(text: &[u8]) -> Result<(), Value> {
    with_engine(|engine| {
        let (_, shebang) = engine.compile(text)?;
        shebang.check_script().map_err(Failure::Error)
    })
}

fn with_engine<T>(work: impl FnOnce(&mut Engine) -> Result<T, Failure>) -> Result<T, Value> {
    let unusable =
        |error: mlua::Error| Value::error(format!("ERR scripts cannot be run: {}", error_message(&error)));
    let mut engine = match ENGINE.take() {
        Some(engine) => engine,
        None => Engine::new().map_err(unusable)?,
    };
    let result = work(&mut engine);
    engine.meter.end();
    match result {
        Err(Failure::Broken(reason)) => Err(reason),
        other => {
            engine.clean_up();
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
        let (new_environment, run, load_library, call_function) =
            prelude.call(library::host(&lua, &meter, &settings)?)?;
        install_hook(&lua, &meter, HOOK_INSTRUCTIONS)?;
        lua.set_memory_limit(MAX_MEMORY_BYTES)?;
        let compiled = BTreeMap::new();
        Ok(Engine { lua, new_environment, run, load_library, call_function, meter, settings, compiled })
    }

    fn run(
        &mut self,
        transaction: &mut Transaction<'_>,
        mut environment: ScriptEnvironment<'_>,
        report: Option<&mut ReportBuilder>,
    ) -> Result<Value, Failure> {
        // The scripts of a transaction share one time budget.
        match transaction.is_first_script() {
            _ if transaction.scripts_may_call.is_some() => self.meter.begin_in_run(),
            true if transaction.is_batch() => self.meter.begin_batch(),
            true => self.meter.begin(),
            false => self.meter.begin_next(),
        }
        let (script, shebang) = self.compile(&environment.envelope.text)?;
        if environment.envelope.function.is_none() {
            shebang.check_script().map_err(Failure::Error)?;
            if environment.read_only && shebang.may_write == Some(true) {
                let text = "ERR Can not execute a script with write flag using *_ro command.";
                return Err(Failure::Error(Value::error(text)));
            }
            environment.read_only |= shebang.may_write == Some(false);
        }
        let function = &environment.envelope.function;
        if shebang.allows_oom || environment.envelope.allows_oom {
            transaction.allow_oom();
        } else if !environment.read_only && (function.is_some() || shebang.may_write.is_some()) {
            transaction.deny_oom();
        }
        self.meter.is_dry_run.set(environment.is_dry_run);
        self.meter.follow(transaction.remote);
        self.meter.function_call.replace(function.as_ref().map(|name| {
            let command = if environment.is_ro_command { "fcall_ro" } else { "fcall" };
            let start = [command.into(), name.clone(), environment.keys.len().to_string().into()];
            [&start, environment.keys, environment.arguments].concat()
        }));
        self.settings.take();
        self.meter.random.reset(environment.envelope.seed.unwrap_or_else(|| transaction.script_seed()));
        self.meter.uses_resp3.set(false);
        let lua = &self.lua;
        let mut caller = Caller::new(transaction, &environment, &self.meter, report);
        let fatal = caller.fatal();
        let result = lua.scope(|scope| {
            let call =
                converting(lua, 0, || scope.create_function_mut(|lua, words| caller.call(lua, words)))?;
            let list = |words: &[Bytes]| {
                let bytes = words.iter().map(|word| size_of::<Bytes>() + word.len()).sum();
                converting(lua, bytes, || {
                    lua.create_sequence_from(words.iter().map(|word| MeteredString(word, &self.meter)))
                })
            };
            let (keys, arguments) = (list(environment.keys)?, list(environment.arguments)?);
            let (succeeded, value, line): (bool, mlua::Value, Option<String>) =
                match &environment.envelope.function {
                    None => self.run.call((&script, call, keys, arguments))?,
                    Some(name) => {
                        script.set_environment(self.new_environment.call::<Table>(())?)?;
                        let name = lua.create_string(name)?;
                        self.call_function.call((&script, name, call, keys, arguments))?
                    }
                };
            let reply = self.reply_of(succeeded, &value);
            Ok(reply.map_err(|error| match succeeded || error == OUT_OF_MEMORY {
                true => error,
                false => with_location(error, &environment.envelope, line),
            }))
        });
        if let Some(reason) = fatal.take() {
            return Err(Failure::Error(reason));
        }
        self.meter_failure()?;
        match result {
            Ok(result) => result.map(|reply| caller.finish(reply)).map_err(Failure::Error),
            Err(error) => Err(failure_of(&error)),
        }
    }

    fn reply_of(&self, succeeded: bool, value: &mlua::Value) -> Result<Value, Value> {
        match converting(&self.lua, 0, || convert::to_reply(value, &self.meter)) {
            Ok(reply) if succeeded => Ok(reply),
            Ok(Value::Error(text)) => Err(Value::Error(text)),
            Ok(_) => Err(error_of(&convert::text_of(value))),
            Err(reason) => Err(reason),
        }
    }

    fn meter_failure(&self) -> Result<(), Failure> {
        self.meter.abort_error().map_or(Ok(()), |error| Err(Failure::Error(error)))
    }

    fn compile(&mut self, text: &[u8]) -> Result<(Function, Shebang), Failure> {
        let (text, shebang) = Shebang::strip(text).map_err(Failure::Error)?;
        let hash = xxh3_128(text);
        if let Some(compiled) = self.compiled.get(&hash) {
            return Ok((compiled.clone(), shebang));
        }
        check_size(text).map_err(|reason| Failure::Error(Value::error(format!("ERR {reason}"))))?;
        let name = if shebang.name.is_some() { "@user_function" } else { "@user_script" };
        let script = parse(&self.lua, text, name);
        let script = script.map_err(|error| match failure_of(&error) {
            Failure::Error(Value::Error(text)) => {
                let text = text.trim_start_matches("ERR ");
                let subject = if shebang.name.is_some() { "function" } else { "script (new function)" };
                Failure::Error(Value::error(format!("ERR Error compiling {subject}: {text}")))
            }
            other => other,
        })?;
        if self.compiled.len() >= MAX_CACHED_SCRIPTS {
            self.compiled.clear();
        }
        self.compiled.insert(hash, script.clone());
        Ok((script, shebang))
    }

    fn clean_up(&mut self) {
        if self.meter.watches_closely.take() {
            // Cannot fail: the same call succeeded at startup.
            let _ = install_hook(&self.lua, &self.meter, HOOK_INSTRUCTIONS);
        }
        if self.lua.used_memory() > GC_THRESHOLD_BYTES {
            let collected = self.lua.gc_collect();
            if collected.is_err() || self.lua.used_memory() > GC_THRESHOLD_BYTES {
                self.compiled.clear();
            }
        }
    }
}

/// Runs a conversion of values that take `bytes`, which must not run Lua code. Under a memory limit each of
/// its steps would be a protected call, so the limit is lifted if the conversion cannot reach it.
fn converting<T>(lua: &Lua, bytes: usize, convert: impl FnOnce() -> T) -> T {
    const MAX_GROWTH_FACTOR: usize = 16;
    if lua.used_memory() + bytes.saturating_mul(MAX_GROWTH_FACTOR) > MAX_MEMORY_BYTES / 2 {
        return convert();
    }
    // Cannot fail: the same call succeeded at startup.
    let _ = lua.set_memory_limit(0);
    let converted = convert();
    let _ = lua.set_memory_limit(MAX_MEMORY_BYTES);
    converted
}

/// The error says why the source could take too long to compile.
fn check_size(text: &[u8]) -> Result<(), &'static str> {
    if text.len() > MAX_SCRIPT_BYTES {
        return Err("a script is limited to 1 MB");
    }
    let words = text.split(|byte| !byte.is_ascii_alphabetic());
    match words.filter(|word| JUMPS.contains(word)).count() > MAX_JUMPS {
        true => Err("a script is limited to 20000 occurrences of 'and', 'or', 'elseif' and 'break'"),
        false => Ok(()),
    }
}

/// Refuses bytecode.
fn parse(lua: &Lua, text: &[u8], name: &str) -> mlua::Result<Function> {
    // This Lua version can collect the chunk name during parsing (CVE-2025-49844).
    lua.gc_stop();
    let function = lua.load(text).set_name(name).set_mode(ChunkMode::Text).into_function();
    lua.gc_restart();
    function
}

/// Appends the script's name and the position of its error, as Redis does.
fn with_location(error: Value, envelope: &ScriptEnvelope, line: Option<String>) -> Value {
    let Value::Error(text) = error else { return error };
    let name = match &envelope.function {
        Some(name) => String::from_utf8_lossy(name).into_owned(),
        None => sha1_hex(&envelope.text),
    };
    let line = line.map(|line| format!(", on @{line}")).unwrap_or_default();
    Value::error(format!("{text} script: {name}{line}."))
}

fn install_hook(lua: &Lua, meter: &Rc<Meter>, instructions: u32) -> mlua::Result<()> {
    let meter = meter.clone();
    // A global hook also runs in coroutines.
    lua.set_global_hook(HookTriggers::new().every_nth_instruction(instructions), move |lua, _| {
        meter.spend(instructions.into()).map_err(mlua::Error::runtime)?;
        meter.check_clock();
        watch_closely_if_large(lua, &meter)?;
        Ok(VmState::Continue)
    })
}

fn watch_closely_if_large(lua: &Lua, meter: &Rc<Meter>) -> mlua::Result<()> {
    if !meter.watches_closely.get() && lua.used_memory() > CLOSE_WATCH_BYTES {
        meter.watches_closely.set(true);
        install_hook(lua, meter, CLOSE_WATCH_INSTRUCTIONS)?;
    }
    Ok(())
}

/// Converts a Lua error message into a reply, rewording obscure ones.
fn error_of(text: &str) -> Value {
    // Line numbers in the prelude are meaningless to a script's author.
    let text = text.strip_prefix("prelude:").and_then(|rest| Some(rest.split_once(": ")?.1)).unwrap_or(text);
    match text {
        "not enough memory" => OUT_OF_MEMORY,
        _ => Value::error(format!("ERR {text}")),
    }
}

const OUT_OF_MEMORY: Value =
    Value::Error(Cow::Borrowed("ERR the script exceeded its memory limit of 64 MB, nothing was done"));

fn failure_of(error: &mlua::Error) -> Failure {
    let text = error_message(error);
    let reply = Value::error(format!("ERR {text}"));
    match cause(error) {
        mlua::Error::MemoryError(_) => Failure::Broken(OUT_OF_MEMORY),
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

/// Omits the traceback.
fn error_message(error: &mlua::Error) -> String {
    match cause(error) {
        mlua::Error::RuntimeError(text) => text.clone(),
        mlua::Error::SyntaxError { message, .. } => message.clone(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests;
