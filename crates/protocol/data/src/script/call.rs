//! `redis.call`: runs commands on behalf of a script.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use consort_resp::{DOUBLE_BYTES, Value, format_double};
use mlua::{Lua, Variadic};

use super::envelope::ScriptEnvelope;
use super::meter::Meter;
use super::report::ReportBuilder;
use super::{MAX_MEMORY_BYTES, clock, convert, converting, host};
use crate::commands::{listing, sort};
use crate::database::{self, Selection};
use crate::errors;
use crate::location::KeyLocation;
use crate::registry::{Command, Kind};
use crate::reply_memory::memory_of;
use crate::route;
use crate::transaction::Transaction;

const CALL_STEPS: u64 = 50;
const NOT_ALLOWED: &str = "This Redis command is not allowed from script";

/// Server commands that scripts may call, because they touch no state.
const LOCAL_COMMANDS: [&str; 5] = ["echo", "ping", "time", "wait", "waitaof"];
/// The memory of a message to publish, apart from its channel and payload.
const MESSAGE_BYTES: usize = 160;

/// The arguments of [`Caller::call`]. The first is `true` to check the command's permissions only, `false` to
/// run it, or a table that holds a long command in place of the other arguments.
type Request = (mlua::Value, Variadic<mlua::Value>);

pub struct ScriptEnvironment<'c> {
    pub envelope: ScriptEnvelope,
    pub keys: &'c [Bytes],
    pub arguments: &'c [Bytes],
    /// `None` if the script has no keys.
    pub location: Option<KeyLocation>,
    /// The database in which the script starts.
    pub selection: Selection,
    pub read_only: bool,
    /// Whether the client sent `EVAL_RO` or `FCALL_RO`.
    pub is_ro_command: bool,
    pub may_publish: &'c dyn Fn() -> bool,
    /// Stop at the first key access and return that key.
    pub is_dry_run: bool,
}

/// Why a call did not produce a reply of its command.
enum Stop {
    /// The command did not run. The script gets this error and may catch it.
    Rejected(Value),
    /// The script ends with this error.
    Fatal(Value),
}

pub struct Caller<'c, 'v> {
    transaction: &'c mut Transaction<'v>,
    environment: &'c ScriptEnvironment<'c>,
    meter: &'c Meter,
    /// Present if a report was requested.
    report: Option<&'c mut ReportBuilder>,
    selection: Selection,
    /// The messages to publish once the script has succeeded.
    messages: Vec<Value>,
    message_bytes: usize,
    /// Whether the script has called a write command. As in Redis, it then gets no `OOM` errors.
    has_written: bool,
    /// The reply to `TIME`, which stands still during a script.
    time_us: Option<u64>,
    /// An error that ends the script even if it catches errors.
    fatal: Rc<RefCell<Option<Value>>>,
}

impl<'c, 'v> Caller<'c, 'v> {
    pub(super) fn new(
        transaction: &'c mut Transaction<'v>,
        environment: &'c ScriptEnvironment<'c>,
        meter: &'c Meter,
        report: Option<&'c mut ReportBuilder>,
    ) -> Caller<'c, 'v> {
        Caller {
            transaction,
            environment,
            meter,
            report,
            selection: environment.selection.clone(),
            messages: Vec::new(),
            message_bytes: 0,
            has_written: false,
            time_us: None,
            fatal: Rc::default(),
        }
    }

    pub fn fatal(&self) -> Rc<RefCell<Option<Value>>> {
        self.fatal.clone()
    }

    /// Packs the script's reply with its messages to publish (see [`split_messages`](super::split_messages)).
    pub fn finish(self, reply: Value) -> Value {
        match self.messages.is_empty() {
            true => reply,
            false => {
                Value::Map([reply, Value::Array(self.messages)].map(|value| (Value::Null, value)).into())
            }
        }
    }

    /// The command's own errors are returned as replies.
    pub fn call(&mut self, lua: &Lua, (request, words): Request) -> mlua::Result<mlua::Value> {
        let arguments = match &request {
            mlua::Value::Table(packed) => {
                arguments_of((1..=packed.raw_get("n")?).map(|at: usize| packed.raw_get(at)))?
            }
            _ => arguments_of(words.into_iter().map(Ok))?,
        };
        if request == mlua::Value::Boolean(true) {
            let is_permitted = arguments.and_then(|arguments| self.is_permitted(&arguments));
            return is_permitted.map(mlua::Value::Boolean).map_err(mlua::Error::runtime);
        }
        let reply = match self.run_and_report(arguments) {
            Ok(reply) => reply,
            Err(reason) => {
                self.fatal.replace(Some(reason));
                self.meter.stop();
                return Err(mlua::Error::runtime("the script was aborted"));
            }
        };
        self.meter.follow(self.transaction.remote);
        self.meter.spend(CALL_STEPS).map_err(mlua::Error::runtime)?;
        self.meter.check_clock();
        converting(lua, memory_of(&reply), || convert::to_lua(lua, &reply, self.meter))
    }

    fn run_and_report(&mut self, arguments: Result<Vec<Bytes>, &str>) -> Result<Value, Value> {
        let report = self.report.as_mut().zip(arguments.as_ref().ok());
        let name = report.and_then(|(report, arguments)| report.record(arguments));
        let (reply, has_run) = match arguments.map_or_else(refused, |arguments| self.run(arguments)) {
            Ok(reply) => (reply, true),
            Err(Stop::Rejected(error)) => (error, false),
            Err(Stop::Fatal(error)) => return Err(error),
        };
        if let Some(report) = &mut self.report {
            report.count(name, &reply, has_run);
        }
        Ok(reply)
    }

    /// `redis.acl_check_cmd`
    fn is_permitted(&self, arguments: &[Bytes]) -> Result<bool, &'static str> {
        let command =
            Command::lookup(&arguments[0]).ok_or("Invalid command passed to redis.acl_check_cmd()")?;
        command.check_arity(arguments).map_err(|_| "Wrong number of args for redis.acl_check_cmd()")?;
        Ok(self.environment.envelope.check_permission(command, arguments).is_ok())
    }

    fn run(&mut self, mut arguments: Vec<Bytes>) -> Result<Value, Stop> {
        let Some(command) = Command::lookup(&arguments[0]) else {
            return refused("Unknown Redis command called from script");
        };
        if command.check_arity(&arguments).is_err() {
            return refused("Wrong number of args calling Redis command from script");
        }
        if let Err(denial) = self.environment.envelope.check_permission(command, &arguments) {
            let reason = self.environment.envelope.reason_for(&denial);
            if let Some(report) = &mut self.report {
                report.record_denial(denial);
            }
            return refused(&format!("ACL failure in script: {reason}"));
        }
        let row = command.resolve(&arguments);
        if row.kind == Kind::Server && LOCAL_COMMANDS.contains(&row.name) {
            return Ok(self.run_local(row.name, &arguments));
        }
        let publishes = matches!(row.name, "publish" | "spublish");
        self.keep_in_run(|may_call| publishes || may_call(row))?;
        if row.name == "select" {
            return Ok(self.select(&arguments[1]));
        }
        if publishes && (self.environment.may_publish)() {
            self.message_bytes += arguments[1].len() + arguments[2].len() + MESSAGE_BYTES;
            if self.message_bytes > MAX_MEMORY_BYTES {
                let text = "ERR the script publishes more than 64 MB, nothing was done";
                return Err(Stop::Fatal(Value::error(text)));
            }
            let [channel, text] = [1, 2].map(|at| Value::Bulk(arguments[at].clone()));
            self.messages.push(Value::Array(vec![
                Value::Integer((row.name == "spublish").into()),
                channel,
                text,
            ]));
            let receivers =
                host::current().map_or(0, |host| host.receivers(row.name == "spublish", &arguments[1]));
            return Ok(Value::Integer(receivers as i64));
        }
        if command.is_refused_in_scripts || row.is_refused_in_scripts {
            return refused(NOT_ALLOWED);
        }
        if row.kind == Kind::Server {
            if self.environment.is_dry_run && matches!(row.name, "slowlog|reset" | "commandlog|reset") {
                return Ok(Value::OK);
            }
            let reply = host::current().and_then(|host| host.run_command(command, &arguments));
            return reply.map_or_else(|| refused(NOT_ALLOWED), Ok);
        }
        if self.environment.read_only && row.kind == Kind::Write {
            return refused("Write commands are not allowed from read-only scripts.");
        }
        if !self.has_written && self.transaction.is_out_of_memory() && command.may_grow(&arguments) {
            return Err(Stop::Rejected(errors::OUT_OF_MEMORY));
        }
        self.has_written |= row.kind == Kind::Write;
        if let Some((handler, prefix)) = listing::handler_of(row.name, &arguments) {
            if self.environment.is_dry_run {
                return Err(Stop::Fatal(Value::Bulk(Bytes::copy_from_slice(prefix))));
            }
            if !self.holds_all_with(prefix) {
                self.hand_over(prefix, true)?;
                let name = row.name.to_uppercase();
                return refused(&format!(
                    "a script can call {name} only if one group holds all the keys that it concerns"
                ));
            }
            self.selection.qualify(command, &mut arguments);
            return self.transaction.run_with(handler, command, &arguments).map_err(Stop::Fatal);
        }
        let indexes = match route::keys_of(command, &arguments) {
            Ok(indexes) => indexes,
            Err(error) => return Ok(error),
        };
        for index in indexes {
            let key = route::key_at(command, &arguments, index);
            if self.environment.is_dry_run {
                return Err(Stop::Fatal(Value::Bulk(Bytes::copy_from_slice(key))));
            }
            self.keep_in_run(|_| self.environment.keys.iter().any(|declared| declared == key))?;
            if let Some(reason) = self.location_error(&database::stored_slice(self.selection.database, key)) {
                self.hand_over(key, false)?;
                let key: String = String::from_utf8_lossy(key).chars().take(100).collect();
                return refused(&format!("Script attempted to access the key '{key}', {reason}"));
            }
        }
        let prefixes = sort::key_prefixes(row.name, &arguments);
        if let Some(prefix) = prefixes.iter().find(|prefix| !self.holds_all_with(prefix)) {
            self.hand_over(prefix, true)?;
            return Ok(errors::SORT_CROSS_SLOT);
        }
        self.selection.qualify(command, &mut arguments);
        sort::adapt_to_script(row.name, &mut arguments);
        // A blocking command makes one attempt, as in a transaction.
        self.transaction.run(command, &arguments).map_err(Stop::Fatal)
    }

    /// Ends a script of a run unless its call is permitted there. It then runs again by itself.
    fn keep_in_run(&self, is_permitted: impl FnOnce(fn(&Command) -> bool) -> bool) -> Result<(), Stop> {
        if self.transaction.scripts_may_call.is_none_or(is_permitted) {
            return Ok(());
        }
        self.meter.end_run();
        Err(Stop::Fatal(errors::UNFIT_FOR_RUN))
    }

    /// Ends the script if it will run again, as a transaction across groups.
    fn hand_over(&self, name: &[u8], is_prefix: bool) -> Result<(), Stop> {
        match self.transaction.hands_over(&database::stored_slice(self.selection.database, name), is_prefix) {
            true => Err(Stop::Fatal(errors::CROSS_SLOT)),
            false => Ok(()),
        }
    }

    /// As in Redis, the selection ends with the script.
    fn select(&mut self, number: &[u8]) -> Value {
        match self.selection.resolve(number) {
            Ok(database) => self.selection.database = database,
            // A dry run looks only for a key's name, and does not know the databases.
            Err(_) if self.environment.is_dry_run => {}
            Err(error) => return error,
        }
        Value::OK
    }

    /// Whether all keys with this prefix are where the script runs.
    fn holds_all_with(&self, prefix: &[u8]) -> bool {
        let prefix = database::stored_slice(self.selection.database, prefix);
        let location = self.transaction.location_of_prefix(&prefix);
        location.is_some() && location == self.environment.location
    }

    /// A script can reach only the location of its declared keys.
    fn location_error(&self, key: &[u8]) -> Option<String> {
        let Some(location) = self.environment.location else {
            return Some("but declared no key that determines where it runs".into());
        };
        let other = self.transaction.location_of(key);
        if other.keyspace != location.keyspace {
            let details = self.transaction.describe_separate(other.keyspace, location.keyspace);
            Some(format!(
                "which is in a keyspace that is not replicated together with that of its other keys: {details}"
            ))
        } else if other.slot != location.slot {
            Some(
                "which is not in the slot of the others: a hash tag in them, as in '{user:7}:name', or a keyspace with GROUPS 1 keeps keys together".into(),
            )
        } else {
            None
        }
    }

    fn run_local(&mut self, name: &str, arguments: &[Bytes]) -> Value {
        match (name, arguments.get(1)) {
            ("time", _) => clock::time_reply(
                *self.time_us.get_or_insert_with(|| self.transaction.take_time_us(clock::next_us)),
            ),
            // No replica has the script's writes before it ends.
            ("wait", _) => Value::Integer(0),
            ("waitaof", _) => Value::Array(vec![Value::Integer(0); 2]),
            ("ping", _) if arguments.len() > 2 => errors::wrong_arity(name),
            (_, Some(text)) => Value::Bulk(text.clone()),
            _ => Value::Simple("PONG".into()),
        }
    }
}

fn refused(text: &str) -> Result<Value, Stop> {
    Err(Stop::Rejected(Value::error(format!("ERR {text}"))))
}

/// The inner error is the reason why the words are no command.
fn arguments_of(
    words: impl Iterator<Item = mlua::Result<mlua::Value>>,
) -> mlua::Result<Result<Vec<Bytes>, &'static str>> {
    let (mut arguments, mut bytes) = (Vec::with_capacity(words.size_hint().0), 0);
    for word in words {
        let Some(argument) = argument(&word?) else {
            return Ok(Err("Lua redis lib command arguments must be strings or integers"));
        };
        bytes += argument.len();
        if bytes > MAX_MEMORY_BYTES {
            return Ok(Err("the arguments exceed 64 MB"));
        }
        arguments.push(argument);
    }
    Ok(match arguments.is_empty() {
        true => Err("Please specify at least one argument for this redis lib call"),
        false => Ok(arguments),
    })
}

fn argument(word: &mlua::Value) -> Option<Bytes> {
    match word {
        mlua::Value::String(text) => Some(Bytes::copy_from_slice(&text.as_bytes())),
        mlua::Value::Integer(number) => Some(Bytes::from(number.to_string())),
        // Avoid "-0", which commands reject as an integer.
        mlua::Value::Number(0.0) => Some(Bytes::from_static(b"0")),
        mlua::Value::Number(number) => {
            let mut buffer = [0; DOUBLE_BYTES];
            Some(Bytes::copy_from_slice(format_double(*number, &mut buffer).as_bytes()))
        }
        _ => None,
    }
}
