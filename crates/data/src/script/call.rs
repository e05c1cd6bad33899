//! `redis.call`: a command of a script.

use std::cell::RefCell;
use std::rc::Rc;

use bytes::Bytes;
use consort_resp::{DOUBLE_BYTES, Value, format_double};
use mlua::{Lua, Variadic};

use super::envelope::Sent;
use super::meter::Meter;
use super::{MOST_BYTES, convert};
use crate::prepare::Together;
use crate::registry::{Kind, access};
use crate::route::{self, Home};
use crate::{Command, errors};

/// What a command costs, in steps.
const STEPS: u64 = 50;

/// Commands that the server answers and a script may have, since they are about nothing else.
const LOCAL: [&str; 3] = ["echo", "ping", "time"];

/// What a script was given.
pub struct Given<'c> {
    pub sent: Sent,
    /// What it sees as `KEYS`.
    pub keys: &'c [Bytes],
    pub arguments: &'c [Bytes],
    /// Where it runs; `None`: no key says so.
    pub home: Option<Home>,
    pub only_reads: bool,
    pub may_say: bool,
    /// Nothing is to be done: the script ends with the first key that it asks for, which is its answer.
    pub seeks: bool,
}

/// Runs the commands of one script.
pub struct Caller<'c, 'v> {
    together: &'c mut Together<'v>,
    given: &'c Given<'c>,
    meter: &'c Meter,
    /// What is to be said in channels once all is done.
    said: Vec<Value>,
    said_bytes: usize,
    /// Why the script cannot go on, whatever it does about errors.
    fatal: Rc<RefCell<Option<Value>>>,
}

impl<'c, 'v> Caller<'c, 'v> {
    /// Of a script that was given this.
    pub fn new(together: &'c mut Together<'v>, given: &'c Given<'c>, meter: &'c Meter) -> Caller<'c, 'v> {
        Caller { together, given, meter, said: Vec::new(), said_bytes: 0, fatal: Rc::default() }
    }

    /// Where it will be said.
    pub fn fatal(&self) -> Rc<RefCell<Option<Value>>> {
        self.fatal.clone()
    }

    /// The answer of the script, with what is to be said beside it: see [`said`](super::said).
    pub fn answer(self, reply: Value) -> Value {
        match self.said.is_empty() {
            true => reply,
            false => Value::Map([reply, Value::Array(self.said)].map(|value| (Value::Null, value)).into()),
        }
    }

    /// One command. An error of its own is a reply.
    pub fn call(&mut self, lua: &Lua, words: Variadic<mlua::Value>) -> mlua::Result<mlua::Value> {
        let reply = match self.run(&words) {
            Ok(reply) => reply,
            Err(reason) => {
                self.fatal.replace(Some(reason));
                self.meter.stop();
                return Err(mlua::Error::runtime("the script cannot go on"));
            }
        };
        self.meter.spend(STEPS).map_err(mlua::Error::runtime)?;
        self.meter.look();
        convert::to_lua(lua, &reply, self.meter)
    }

    fn run(&mut self, words: &[mlua::Value]) -> Result<Value, Value> {
        let length = |word: &mlua::Value| word.as_string().map_or(0, |text| text.as_bytes().len());
        if words.iter().map(length).sum::<usize>() > MOST_BYTES {
            return refused("the arguments hold more than 64 MB");
        }
        let Some(arguments) = words.iter().map(argument).collect::<Option<Vec<Bytes>>>() else {
            return refused("Lua redis lib command arguments must be strings or integers");
        };
        let Some(name) = arguments.first() else {
            return refused("Please specify at least one argument for this redis lib call");
        };
        let Some(command) = Command::lookup(name) else {
            return refused("Unknown Redis command called from script");
        };
        if command.check_arity(&arguments).is_err() {
            return refused("Wrong number of args calling Redis command from script");
        }
        let row = command.resolve(&arguments);
        if row.kind == Kind::Server && LOCAL.contains(&row.name) {
            return Ok(self.answer_here(row.name, &arguments));
        }
        if let ("publish" | "spublish", true) = (row.name, self.given.may_say) {
            self.said_bytes += arguments[1].len() + arguments[2].len();
            if self.said_bytes > MOST_BYTES {
                return Err(Value::error("ERR the script publishes more than 64 MB, nothing was done"));
            }
            let [channel, text] = [1, 2].map(|at| Value::Bulk(arguments[at].clone()));
            self.said.push(Value::Array(vec![
                Value::Integer((row.name == "spublish").into()),
                channel,
                text,
            ]));
            // Nobody has heard it yet.
            return Ok(Value::Integer(0));
        }
        if row.kind == Kind::Server || command.has_flag("noscript") || row.has_flag("noscript") {
            return refused("This Redis command is not allowed from script");
        }
        if crate::blocking(command, &arguments).is_some() {
            return refused(&format!("{} command is not allowed with BLOCK option from scripts", row.name));
        }
        if self.given.only_reads && row.kind == Kind::Write {
            return refused("Write commands are not allowed from read-only scripts.");
        }
        let places = match route::keys_of(command, &arguments) {
            Ok(places) => places,
            Err(error) => return Ok(error),
        };
        for (nth, place) in places.into_iter().enumerate() {
            let key = route::key_at(command, &arguments, place);
            if self.given.seeks {
                return Err(Value::Bulk(Bytes::copy_from_slice(key)));
            }
            if !self.given.sent.permits(key, access(command, &arguments, nth)) {
                return refused(
                    "The user executing the script can't access at least one of the keys mentioned in the command arguments",
                );
            }
            if let Some(reason) = self.is_elsewhere(key) {
                let key: String = String::from_utf8_lossy(key).chars().take(100).collect();
                return refused(&format!("Script attempted to access the key '{key}', {reason}"));
            }
        }
        if !crate::beginnings(row.name, &arguments).is_empty() {
            return refused("BY and GET patterns of SORT name keys that a script was not given");
        }
        self.together.run(command, &arguments)
    }

    /// Why a key is not to be had here, if it is not: a script runs where the keys live that it was given.
    fn is_elsewhere(&self, key: &[u8]) -> Option<&'static str> {
        let Some(home) = self.given.home else { return Some("and was given none that says where it runs") };
        let other = self.together.home_of(key);
        if other.keyspace != home.keyspace {
            Some("in a keyspace that is not replicated together with that of the others")
        } else if other.slot != home.slot {
            Some(
                "which is not in the slot of the others: a hash tag in them, as in '{user:7}:name', or a keyspace with GROUPS 1 keeps keys together",
            )
        } else {
            None
        }
    }

    fn answer_here(&self, name: &str, arguments: &[Bytes]) -> Value {
        let time_ms = self.together.time_ms();
        match (name, arguments.get(1)) {
            ("time", _) => Value::Array(vec![
                Value::bulk((time_ms / 1000).to_string()),
                // Those who take it for the name of something want another one each time.
                Value::bulk((time_ms % 1000 * 1000 + self.together.sequence() % 1000).to_string()),
            ]),
            ("ping", _) if arguments.len() > 2 => errors::wrong_arity(name),
            (_, Some(text)) => Value::Bulk(text.clone()),
            _ => Value::Simple("PONG".into()),
        }
    }
}

fn refused(text: &str) -> Result<Value, Value> {
    Ok(Value::error(format!("ERR {text}")))
}

fn argument(word: &mlua::Value) -> Option<Bytes> {
    match word {
        mlua::Value::String(text) => Some(Bytes::copy_from_slice(&text.as_bytes())),
        mlua::Value::Integer(number) => Some(Bytes::from(number.to_string())),
        // Not "-0", which commands do not take for an integer.
        mlua::Value::Number(0.0) => Some(Bytes::from_static(b"0")),
        mlua::Value::Number(number) => {
            let mut room = [0; DOUBLE_BYTES];
            Some(Bytes::copy_from_slice(format_double(*number, &mut room).as_bytes()))
        }
        _ => None,
    }
}
