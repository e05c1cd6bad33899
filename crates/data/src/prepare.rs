//! From a command to its reply and its mutation.
//!
//! Promise: the same command, view and stamp give the same reply and the same mutation, and the mutation depends on
//! neither time, chance nor earlier state any more. A command that changes nothing gives no mutation, so it needs no
//! place in the log.
//!
//! Where to read next: `context` (what a command's code works with), `commands` (the code of the commands).

use bytes::Bytes;
use consort_core::Watch;
use consort_resp::Value;
use xxhash_rust::xxh3::xxh3_128;

use crate::collection::CollectionRef;
use crate::commands::scan::spread;
use crate::context::{Context, Handler, MOST_BYTES, UNMEASURED_BYTES, bytes_in, delete_all, memory_of};
use crate::crdt::{Dot, MergedTable};
use crate::entry::{Entry, ValueRef};
use crate::events::{self, Happened};
use crate::mutation::MutationBuilder;
use crate::registry::Spread;
use crate::route::{self, Home, Homes, Route};
use crate::view::{Found, Pending};
use crate::{Command, Mutation, Stamp, View, crdt, errors, script};

/// No log takes a change that is longer, and it is not to be put together first: a few words copy a collection, and a transaction may hold a million of them.
const NO_LOG_TAKES: usize = 4 * MOST_BYTES;

/// A write that was thought through: what to answer once it is safe, and what changes.
#[derive(Clone, Debug)]
pub struct Prepared {
    /// The answer.
    pub reply: Value,
    /// The change; `None` if the command changes nothing (`SETNX` on a present key, an error).
    pub mutation: Option<Mutation>,
    /// What [is to be told](Stamp::tells) once that is so.
    pub happened: Vec<Happened>,
}

impl Prepared {
    /// Nothing changes.
    pub fn nothing(reply: Value) -> Prepared {
        Prepared { reply, mutation: None, happened: Vec::new() }
    }

    /// A replica that cannot read what is committed ends, and so does whoever leads after it. So whatever fault a command has, this is found before it is proposed.
    fn checked(self) -> Prepared {
        match &self.mutation {
            Some(mutation) if mutation.check().is_err() => Prepared::nothing(errors::UNSOUND),
            _ => self,
        }
    }
}

/// What a read says.
#[derive(Clone, Debug)]
pub struct Answer {
    /// The answer, in which keys past their expiry count as absent.
    pub reply: Value,
    /// Keys that were found past their expiry and are still in the table: the answer holds only once a mutation that
    /// deletes them is committed, so that all replicas agree when a key went. [`Answer::expire`] makes it.
    pub expired: Vec<Bytes>,
}

impl Answer {
    /// The mutation that deletes the expired keys, if there are any.
    pub fn expire(&self) -> Option<Mutation> {
        delete_all(&self.expired).finish()
    }
}

/// Prepares a write command. `arguments[0]` is the command's name; the arity has been checked by the caller
/// ([`Command::check_arity`]). The mutation also deletes what the command found expired.
///
/// Time is that of the stamp; [`View::now_ms`] plays no part.
pub fn prepare(command: &Command, arguments: &[Bytes], view: &View<'_>, stamp: &Stamp) -> Prepared {
    let Some(handler) = command.handler else {
        return Together::new(view, stamp).finish(|together| together.run(command, arguments));
    };
    let context = Context::new(view, None, stamp.time_ms, stamp.seed, command.name);
    let (reply, mutation, _) = context.run(handler, arguments);
    let happened = events::of((command, arguments), mutation.as_ref(), (view, None), stamp);
    Prepared { reply, mutation, happened }.checked()
}

/// Prepares `MULTI ... EXEC`: all commands, reads among them, see the effects of those before them; the mutation is
/// applied as one. A watched key that changed gives `NullArray` and no mutation.
///
/// A command that fails answers with its error in its place, and the others go on. Commands that are not about keys of
/// one partition (`DBSIZE`, `SCAN`, those that the server answers) fail that way. If replies or changes are too much together, nothing is done.
pub fn prepare_transaction(
    commands: &[(&'static Command, Vec<Bytes>)],
    watches: &[Watch],
    view: &View<'_>,
    stamp: &Stamp,
) -> Prepared {
    let unchanged = |watch: &Watch| fingerprint_at(&watch.key, view, stamp.time_ms) == watch.fingerprint;
    if !watches.iter().all(unchanged) {
        return Prepared::nothing(Value::NullArray);
    }
    Together::new(view, stamp).finish(|together| {
        let mut replies = run_all(together, commands, UNMEASURED_BYTES)?;
        if replies.len() < commands.len() {
            *together = Together::new(view, stamp);
            replies = run_all(together, commands, usize::MAX)?;
        }
        Ok(Value::Array(replies))
    })
}

/// Runs the commands of a transaction. Once the replies take more than `kept_bytes`, further ones that are
/// not small are only measured and left out.
fn run_all(
    together: &mut Together<'_>,
    commands: &[(&'static Command, Vec<Bytes>)],
    kept_bytes: usize,
) -> Result<Vec<Value>, Value> {
    const SMALL_BYTES: usize = 256;
    let (mut replies, mut total) = (Vec::with_capacity(commands.len()), 0);
    for (command, arguments) in commands {
        let reply = together.run(command, arguments)?;
        let bytes = memory_of(&reply);
        if total <= kept_bytes || bytes <= SMALL_BYTES {
            replies.push(reply);
        }
        total += bytes;
        if total > 2 * MOST_BYTES {
            return Err(errors::REPLY_TOO_LARGE);
        }
    }
    Ok(replies)
}

/// Commands that come to one mutation. Each sees what those before it have done.
pub(crate) struct Together<'a> {
    view: &'a View<'a>,
    stamp: &'a Stamp,
    /// What they have changed, in order.
    changes: Vec<Mutation>,
    happened: Vec<Happened>,
    /// The same, for those that come.
    own: Pending,
    /// So many bytes they have changed, and answered.
    changed: usize,
    copied: usize,
    /// What they may change. A script can say much in few words.
    most_changed: usize,
    /// So many there were.
    count: u64,
    /// So many scripts were among them.
    scripts: u64,
}

impl<'a> Together<'a> {
    pub fn new(view: &'a View<'a>, stamp: &'a Stamp) -> Together<'a> {
        let (changes, own) = (Vec::new(), Pending::default());
        Together {
            view,
            stamp,
            changes,
            happened: Vec::new(),
            own,
            changed: 0,
            copied: 0,
            most_changed: NO_LOG_TAKES,
            count: 0,
            scripts: 0,
        }
    }

    /// What it all comes to; nothing, if it is too much.
    fn finish(mut self, work: impl FnOnce(&mut Self) -> Result<Value, Value>) -> Prepared {
        match work(&mut self) {
            Err(reply) => Prepared::nothing(reply),
            Ok(reply) => {
                let mut whole = MutationBuilder::new();
                self.changes.iter().for_each(|change| whole.append(change));
                Prepared { reply, mutation: whole.finish(), happened: self.happened }.checked()
            }
        }
    }

    /// Is the script that runs the first one?
    pub fn is_first_script(&self) -> bool {
        self.scripts <= 1
    }

    /// Where a key lives.
    pub fn home_of(&self, key: &[u8]) -> Home {
        self.view.homes.home_of(key)
    }

    /// Another number for each write of a replica.
    pub fn sequence(&self) -> u64 {
        self.stamp.sequence
    }

    /// Seeds `math.random`: another number for each stamp, and for each script under it.
    pub fn script_seed(&self) -> u64 {
        spread(self.stamp.seed ^ self.scripts << 32)
    }

    /// The wall clock for all of them, in milliseconds.
    pub fn time_ms(&self) -> u64 {
        self.stamp.time_ms.saturating_sub(self.view.ahead_ms)
    }

    /// One more. An error of its own is a reply.
    ///
    /// # Errors
    /// It is too much for all of them together.
    pub fn run(&mut self, command: &Command, arguments: &[Bytes]) -> Result<Value, Value> {
        if let Err(error) = fit_for_transaction(command, arguments) {
            return Ok(error);
        }
        let Some(handler) = command.handler else { return self.run_script(command, arguments) };
        // Chance differs from command to command, time does not.
        let seed = self.stamp.seed.wrapping_add(self.count);
        let context = Context::new(self.view, Some(&self.own), self.stamp.time_ms, seed, command.name);
        let (reply, mutation, _) = context.run(handler, arguments);
        self.copied += bytes_in(&reply);
        if self.copied > MOST_BYTES || reply == errors::REPLY_TOO_LARGE {
            return Err(errors::REPLY_TOO_LARGE);
        }
        if let Some(mutation) = mutation {
            let told =
                events::of((command, arguments), Some(&mutation), (self.view, Some(&self.own)), self.stamp);
            self.happened.extend(told);
            self.own.record(self.count, &mutation);
            self.changed += mutation.0.len();
            self.changes.push(mutation);
        }
        self.count += 1;
        match self.changed > self.most_changed {
            true if self.most_changed < NO_LOG_TAKES => Err(errors::SCRIPT_TOO_LARGE),
            true => Err(errors::CHANGES_TOO_LARGE),
            false => Ok(reply),
        }
    }

    /// One that runs others. If it fails nothing is left of them.
    fn run_script(&mut self, command: &Command, arguments: &[Bytes]) -> Result<Value, Value> {
        if !script::is_run_by(command) {
            return Ok(Value::error(format!("ERR '{}' is not a command on keys", command.name)));
        }
        self.scripts += 1;
        let (before, happened) = (self.changes.len(), self.happened.len());
        self.most_changed = self.changed.saturating_add(MOST_BYTES).min(NO_LOG_TAKES);
        let reply = script::run(self, command, arguments);
        self.most_changed = NO_LOG_TAKES;
        if reply.is_err() && self.changes.len() > before {
            self.changes.truncate(before);
            self.happened.truncate(happened);
            self.own = Pending::default();
            for (at, change) in self.changes.iter().enumerate() {
                self.own.record(at as u64, change);
            }
            self.changed = self.changes.iter().map(|change| change.0.len()).sum();
        }
        Ok(reply.unwrap_or_else(|error| error))
    }
}

/// Prepares a write command over a table whose keys are elements that merge ([`merged`](crate::merged)), as the mutation `dot`. Of what the command found expired
/// only that goes which it makes anew.
pub fn prepare_merged(
    command: &Command,
    arguments: &[Bytes],
    table: &MergedTable,
    dot: Dot,
    stamp: &Stamp,
) -> crdt::Prepared {
    let view = View::of_merged(table, dot, stamp.time_ms);
    let prepared = prepare(command, arguments, &view, stamp);
    crdt::Prepared::of(prepared, table, dot, stamp.time_ms)
}

/// The same for `MULTI ... EXEC`: its mutation comes to others as one.
pub fn prepare_merged_transaction(
    commands: &[(&'static Command, Vec<Bytes>)],
    watches: &[Watch],
    table: &MergedTable,
    dot: Dot,
    stamp: &Stamp,
) -> crdt::Prepared {
    let view = View::of_merged(table, dot, stamp.time_ms);
    let prepared = prepare_transaction(commands, watches, &view, stamp);
    crdt::Prepared::of(prepared, table, dot, stamp.time_ms)
}

/// Answers a read command.
pub fn answer(command: &Command, arguments: &[Bytes], view: &View<'_>, seed: u64) -> Answer {
    let context = Context::new(view, None, view.now_ms, seed, command.name);
    let (reply, _, expired) = context.run(handler_of(command), arguments);
    Answer { reply, expired }
}

/// The fingerprint of a key's present state, for `WATCH`; 0 if absent or expired.
pub fn fingerprint(key: &[u8], view: &View<'_>) -> u128 {
    fingerprint_at(key, view, view.now_ms)
}

fn fingerprint_at(key: &[u8], view: &View<'_>, now_ms: u64) -> u128 {
    let Some(found) = view.find(None, key).filter(|found| !found.is_expired(now_ms)) else { return 0 };
    let expire_at_ms = found.expire_at_ms();
    match found {
        Found::String(string) => {
            let value = string.bytes();
            let entry = Entry { key: b"", value: ValueRef::String(&value), expire_at_ms };
            let mut state = Vec::with_capacity(entry.encoded_bytes());
            entry.write(&mut state);
            xxh3_128(&state).max(1)
        }
        // The digest is that of the content, however it is held.
        Found::Collection(collection) => {
            let content = collection.content();
            let value = ValueRef::Collection(CollectionRef::packed(collection.kind, &content));
            Entry { key: b"", value, expire_at_ms }.digest().max(1)
        }
    }
}

/// The code of a command. Those that the server answers have none here.
fn handler_of(command: &Command) -> Handler {
    command
        .handler
        .unwrap_or(|context, _| Err(Value::error(format!("ERR '{}' is not a command on keys", context.name))))
}

/// That all keys live together was looked at by who knows where they do, before the commands came here.
struct OnePlace;

impl Homes for OnePlace {
    fn keyspace_of(&self, _: &[u8]) -> u16 {
        0
    }

    fn group_of(&self, _: Home) -> u32 {
        0
    }

    fn home_of(&self, _: &[u8]) -> Home {
        Home::default()
    }

    fn home_of_all(&self, _: &[u8]) -> Option<Home> {
        Some(Home::default())
    }
}

fn fit_for_transaction(command: &Command, arguments: &[Bytes]) -> Result<(), Value> {
    command.check_arity(arguments)?;
    match route::route(command, arguments, &OnePlace, 0)? {
        Route::Home(_) if command.spread != Spread::Cursor => Ok(()),
        _ => Err(Value::error(format!("ERR '{}' is not possible in a transaction", command.name))),
    }
}
