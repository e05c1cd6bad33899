//! Divides a command into steps.
//!
//! Commands that move or take single elements become simpler ones, so that their cost does not depend on the
//! size of a collection. The others run on [copies](super::copies).

use std::cell::{Cell, RefCell};

use bytes::Bytes;
use consort_resp::Value;

use super::Groups;
use super::share::{Step, outcome_of};
use super::trace::Trace;
use crate::commands::{is_word, listing, scan, sort};
use crate::database::Selection;
use crate::errors;
use crate::location::KeyLocation;
use crate::registry::{Command, Spread};
use crate::route::{self, Route};
use crate::view::View;

/// Whether a step's reply ends the whole transaction.
pub fn is_fatal(reply: &Value) -> bool {
    [
        errors::BEING_RESTORED,
        errors::REPLY_TOO_LARGE,
        errors::COPY_TOO_LARGE,
        errors::CHANGES_TOO_LARGE,
        errors::UNDECODABLE_MUTATION,
    ]
    .contains(reply)
}

/// A command's own errors are replies. `Err` ends the run.
pub(super) type Reply = Result<Value, Value>;

#[derive(Clone, Copy)]
pub(super) struct Divider<'a> {
    pub groups: &'a dyn Groups,
    pub trace: &'a RefCell<Trace>,
    pub empty: &'a View<'a>,
    /// [`View::valid_until_ms`] of the commands that run on copies.
    pub valid_until_ms: &'a Cell<u64>,
    pub seed: u64,
    pub is_script: bool,
}

fn words(name: &'static str, arguments: &[&Bytes]) -> Vec<Bytes> {
    std::iter::once(name.into()).chain(arguments.iter().copied().cloned()).collect()
}

/// For a write whose failure would leave half a command behind.
fn required(reply: Value) -> Reply {
    if reply.is_error() { Err(reply) } else { Ok(reply) }
}

impl Divider<'_> {
    pub fn step(&self, key: &[u8], step: Step) -> Reply {
        self.step_in(self.groups.owner_of(key), step)
    }

    pub fn step_in(&self, group: u32, step: Step) -> Reply {
        self.step_with(group, step, true)
    }

    /// Unless `needs_guess`, no later step depends on the reply.
    fn step_with(&self, group: u32, step: Step, needs_guess: bool) -> Reply {
        let if_absent = |step: &Step| {
            step.arguments().filter(|_| needs_guess).map_or(Value::Null, |words| self.without_keys(words))
        };
        let is_copy = step.arguments().is_none() && !matches!(step, Step::Store(_));
        let reply = self.trace.borrow_mut().step((group, step), if_absent)?;
        if reply.is_error() && (is_copy || is_fatal(&reply)) { Err(reply) } else { Ok(reply) }
    }

    /// Runs a command whose first argument is its key.
    fn call(&self, name: &'static str, arguments: &[&Bytes]) -> Reply {
        self.step(arguments[0], Step::Run(words(name, arguments)))
    }

    /// The reply if no key exists.
    fn without_keys(&self, arguments: &[Bytes]) -> Value {
        outcome_of(arguments, self.empty, None, 0).reply
    }

    pub fn run(&self, command: &Command, arguments: &[Bytes]) -> Reply {
        if let Some(prefix) = listing::listed_prefix(command.name, arguments) {
            return self.list(command, arguments, prefix);
        }
        let keys = route::keys_of(command, arguments).unwrap_or_default();
        let mut owners = keys.iter().map(|index| self.groups.owner_of(&arguments[*index]));
        let Some(first) = owners.next() else { return Ok(self.without_keys(arguments)) };
        if owners.all(|other| other == first) && sort::key_prefixes(command.name, arguments).is_empty() {
            return self.step_with(first, Step::Run(arguments.to_vec()), self.is_script);
        }
        if matches!(command.spread, Spread::Parts(_))
            && let Route::Scatter { parts, gather } =
                route::route(command, arguments, self.groups.exact(), 0)?
        {
            let replies = parts.into_iter().map(|part| {
                required(self.step_with(part.group, Step::Run(part.arguments), self.is_script)?)
            });
            return Ok(gather.join(replies.collect::<Result<_, _>>()?));
        }
        match command.name {
            "blpop" | "brpop" | "bzpopmin" | "bzpopmax" | "lmpop" | "blmpop" | "zmpop" | "bzmpop" => {
                self.pop_first(command, arguments, &keys)
            }
            "lmove" | "blmove" | "rpoplpush" | "brpoplpush" => self.move_element(command, arguments),
            "smove" => self.move_member(&arguments[1], &arguments[2], &arguments[3]),
            "xread" | "xreadgroup" => self.read_streams(command, arguments, &keys),
            "xlast" => {
                let replies = arguments[1..].iter().map(|key| self.call("XLAST", &[key]));
                Ok(route::Gather::Concatenate.join(replies.collect::<Result<_, _>>()?))
            }
            _ => self.run_on_copies(command, arguments, &keys),
        }
    }

    fn list(&self, command: &Command, arguments: &[Bytes], prefix: &[u8]) -> Reply {
        let mut trace = self.trace.borrow_mut();
        // A wrong guess must neither lock whole groups nor read all their keys.
        if !trace.has_listed || !matches!(command.name, "randomkey" | "dbsize") {
            trace.await_predictions()?;
        }
        trace.has_listed = true;
        trace.has_flushed |= !command.is_read();
        let seed = self.seed ^ ((trace.next_number() as u64) << 32);
        drop(trace);
        let (exact, starts) = (self.groups.exact(), self.groups.starts_under(prefix));
        let run =
            |start: &KeyLocation, words: Vec<Bytes>| self.step_in(exact.group_of(*start), Step::Run(words));
        let (generation, mut arguments) = (self.groups.scan_generation(), arguments.to_vec());
        if command.name == "scan" {
            arguments[1] = generation.resume(&arguments[1]);
        }
        let cursor = match route::route(command, &arguments, exact, seed) {
            Ok(Route::Location(cursor)) => cursor,
            Ok(Route::Every { gather }) => {
                // The groups' sizes make all keys equally likely.
                let size =
                    (command.name == "randomkey").then(|| vec![Selection::of(&arguments).attach(b"DBSIZE")]);
                let calls = [&arguments].into_iter().chain(&size);
                let replies = calls.flat_map(|words| starts.iter().map(|start| run(start, words.clone())));
                return Ok(gather.join(replies.collect::<Result<_, _>>()?));
            }
            _ => return Ok(self.without_keys(&arguments)),
        };
        let cursor_of = |start: &KeyLocation| Bytes::from(scan::cursor_of_location(*start).to_string());
        let begun =
            starts.partition_point(|start| (start.keyspace, start.slot) <= (cursor.keyspace, cursor.slot));
        let Some(start) = starts.get(begun.saturating_sub(1)) else {
            return Ok(self.without_keys(&arguments));
        };
        if begun == 0 {
            arguments[1] = cursor_of(start);
        }
        let mut page = run(start, arguments)?;
        if let Value::Array(parts) = &mut page
            && let Some(Value::Bulk(end)) = parts.first_mut()
            && let Ok((location, _)) = scan::parse_cursor(end)
        {
            if *end == "0" || exact.group_of(location) != exact.group_of(*start) {
                *end = starts.get(begun.max(1)).map_or("0".into(), cursor_of);
            }
            *end = generation.mark(end.clone());
        }
        Ok(page)
    }

    fn pop_first(&self, command: &Command, arguments: &[Bytes], keys: &[usize]) -> Reply {
        let mut single = [&arguments[..=keys[0]], &arguments[keys[0] + keys.len()..]].concat();
        if command.numkeys > 0 {
            single[command.numkeys as usize] = "1".into();
        }
        let mut reply = Value::NullArray;
        for key in keys.iter().map(|index| &arguments[*index]) {
            single[keys[0]] = key.clone();
            reply = self.step(key, Step::Run(single.clone()))?;
            if !matches!(reply, Value::Null | Value::NullArray) {
                break;
            }
        }
        Ok(reply)
    }

    fn move_element(&self, command: &Command, arguments: &[Bytes]) -> Reply {
        let (source, target, nothing) = (&arguments[1], &arguments[2], self.without_keys(arguments));
        if nothing.is_error() {
            return Ok(nothing);
        }
        let [from_left, to_left] = match command.name.ends_with("lmove") {
            true => [3, 4].map(|index| is_word(&arguments[index], "left")),
            false => [false, true],
        };
        let (pop, length) = (if from_left { "LPOP" } else { "RPOP" }, self.call("LLEN", &[target])?);
        let step = if length.is_error() { Step::Try } else { Step::Run };
        Ok(match self.step(source, step(words(pop, &[source])))? {
            Value::Bulk(_) if length.is_error() => length,
            Value::Bulk(element) => {
                required(self.call(if to_left { "LPUSH" } else { "RPUSH" }, &[target, &element])?)?;
                Value::Bulk(element)
            }
            error @ Value::Error(_) => error,
            _ => nothing,
        })
    }

    fn move_member(&self, source: &Bytes, target: &Bytes, member: &Bytes) -> Reply {
        let size = self.call("SCARD", &[target])?;
        if size.is_error() {
            let exists = self.call("EXISTS", &[source])?;
            return Ok(if exists == Value::Integer(0) { exists } else { size });
        }
        let removed = self.call("SREM", &[source, member])?;
        if removed == Value::Integer(1) {
            required(self.call("SADD", &[target, member])?)?;
        }
        Ok(removed)
    }

    fn read_streams(&self, command: &Command, arguments: &[Bytes], keys: &[usize]) -> Reply {
        let read_all = |step: fn(Vec<Bytes>) -> Step| -> Result<Vec<Value>, Value> {
            let read = |at: &usize| {
                let stream = [arguments[*at].clone(), arguments[at + keys.len()].clone()];
                self.step(&stream[0], step([&arguments[..keys[0]], &stream].concat()))
            };
            keys.iter().map(read).collect()
        };
        // An error for one stream must leave the others' entries undelivered.
        if !command.is_read()
            && let Some(error) = read_all(Step::Try)?.into_iter().find(Value::is_error)
        {
            return Ok(error);
        }
        let mut streams = Vec::new();
        for reply in read_all(Step::Run)? {
            match reply {
                Value::Keyed(read) => streams.extend(read),
                error @ Value::Error(_) => return Ok(error),
                _ => {}
            }
        }
        Ok(if streams.is_empty() { Value::NullArray } else { Value::Keyed(streams) })
    }
}
