//! Divides a command into steps.
//!
//! Commands that move or take single elements become simpler ones, so that their cost does not depend on the
//! size of a collection. The others run here, on copies of their keys.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consort_resp::Value;

use super::Groups;
use super::share::{Step, outcome_of};
use super::trace::Trace;
use crate::commands::{is_word, listing, scan, sort};
use crate::errors;
use crate::location::KeyLocation;
use crate::mutation::{Mutation, MutationBuilder};
use crate::registry::{Command, Spread};
use crate::route::{self, Route};
use crate::table::Table;
use crate::view::View;

/// These end the whole transaction.
const FATAL: [Value; 5] = [
    errors::REPLY_TOO_LARGE,
    errors::COPY_TOO_LARGE,
    errors::CHANGES_TOO_LARGE,
    errors::TOO_LARGE_TO_SEND,
    errors::UNDECODABLE_MUTATION,
];

/// A command's own errors are replies. `Err` ends the run.
type Reply = Result<Value, Value>;

#[derive(Clone, Copy)]
pub(super) struct Divider<'a> {
    pub groups: &'a dyn Groups,
    pub trace: &'a RefCell<Trace>,
    pub empty: &'a View<'a>,
    /// [`View::valid_until_ms`] of the commands that run on copies.
    pub valid_until_ms: &'a Cell<u64>,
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

    fn step_in(&self, group: u32, step: Step) -> Reply {
        let if_absent = |step: &Step| step.arguments().map_or(Value::Null, |words| self.without_keys(words));
        let reply = self.trace.borrow_mut().step((group, step), if_absent)?;
        if reply.is_error() && FATAL.contains(&reply) { Err(reply) } else { Ok(reply) }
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
            return self.step_in(first, Step::Run(arguments.to_vec()));
        }
        if matches!(command.spread, Spread::Parts(_))
            && let Route::Scatter { parts, gather } =
                route::route(command, arguments, self.groups.exact(), 0)?
        {
            let replies =
                parts.into_iter().map(|part| required(self.step_in(part.group, Step::Run(part.arguments))?));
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
        self.trace.borrow().await_replies()?;
        let (exact, starts) = (self.groups.exact(), self.groups.starts_under(prefix));
        let run =
            |start: &KeyLocation, words: Vec<Bytes>| self.step_in(exact.group_of(*start), Step::Run(words));
        let (generation, mut arguments) = (self.groups.scan_generation(), arguments.to_vec());
        if command.name == "scan" {
            arguments[1] = generation.resume(&arguments[1]);
        }
        let cursor = match route::route(command, &arguments, exact, self.empty.now_ms) {
            Ok(Route::Location(cursor)) => cursor,
            Ok(Route::Every { gather }) => {
                let replies = starts.iter().map(|start| run(start, arguments.clone()));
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

    fn run_on_copies(&self, command: &Command, arguments: &[Bytes], keys: &[usize]) -> Reply {
        let (mut table, mut copied) = (Table::new(), BTreeSet::new());
        let mut missing = Vec::from_iter(keys.iter().map(|index| arguments[*index].clone()));
        // `SORT` and `COPY` also use keys that they do not name.
        let outcome = loop {
            for key in missing.into_iter().filter(|key| copied.insert(key.clone())) {
                if let Value::Bulk(copy) = self.step(&key, Step::Copy(key.clone()))? {
                    table.apply(&Mutation(copy)).map_err(|_| errors::UNDECODABLE_MUTATION)?;
                }
            }
            self.trace.borrow().await_replies()?;
            let misses = RefCell::default();
            let mut view = View::new(&table, None, self.empty.now_ms);
            view.valid_until_ms = Some(self.valid_until_ms);
            // The owners have decided what has expired.
            (view.misses, view.keeps_expired) = (Some(&misses), true);
            let outcome = outcome_of(arguments, &view, None, 0);
            missing = misses.take();
            if missing.iter().all(|key| copied.contains(key)) {
                break outcome;
            }
        };
        let mut writes: BTreeMap<u32, MutationBuilder> = BTreeMap::new();
        for operation in outcome.mutation.iter().flat_map(Mutation::operations).flatten() {
            let key = operation.key().expect("a command that names keys flushes none");
            writes.entry(self.groups.owner_of(key)).or_default().push(&operation);
        }
        // A group stores the command, which must not carry values out of their regions.
        let mut arguments = arguments.to_vec();
        if command.name.starts_with("mset") {
            keys.iter().for_each(|index| arguments[index + 1] = Bytes::new());
        }
        for (group, mutation) in writes.into_iter().filter_map(|(group, out)| Some((group, out.finish()?))) {
            self.step_in(group, Step::Write(arguments.clone(), mutation.0))?;
        }
        Ok(outcome.reply)
    }
}
