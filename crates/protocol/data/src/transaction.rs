//! Runs several commands as one write: those of `MULTI ... EXEC`, or those that a script calls.

use std::cell::Cell;

use bytes::Bytes;
use consort_resp::Value;

use crate::commands::listing;
use crate::context::{Context, Handler, Outcome, bytes_in, max_reply_bytes};
use crate::counts::Counts;
use crate::errors;
use crate::events::{self, KeyspaceEvent};
use crate::feed::Entries;
use crate::location::{KeyLocation, SingleLocation};
use crate::mutation::{MAX_BYTES, Mutation};
use crate::number::splitmix64;
use crate::registry::{Command, Spread};
use crate::reply_memory;
use crate::route::{self, Route};
use crate::stamp::Stamp;
use crate::view::{Pending, View};

/// No log accepts a larger mutation, so stop before building one: a short command can copy a collection, and
/// a transaction can hold a million such commands.
const MAX_MUTATION_BYTES: usize = 4 * MAX_BYTES;

/// The memory that one write of a script takes besides its mutation. A script can make millions.
const SCRIPT_CHANGE_BYTES: usize = 128;

/// A prepared write: its mutation, and the reply to send once that is safe.
#[derive(Clone, Debug)]
pub struct Prepared {
    pub reply: Value,
    /// `None` if the command changes nothing.
    pub mutation: Option<Mutation>,
    /// The [selected](Stamp::notify) keyspace events, to publish once the mutation has taken effect.
    pub events: Vec<KeyspaceEvent>,
    /// The caller adds them to the mutation.
    pub feed_entries: Entries,
    /// Whether a command that [may grow data](Command::may_grow) contributed to the mutation, other than from
    /// a script with the flag `allow-oom`. Also set by a script whose flags declare that it may write.
    pub grows: bool,
    /// Whether `grows` is set by such flags.
    pub declares_growth: bool,
    pub counts: Counts,
}

impl Prepared {
    pub fn reply_only(reply: Value) -> Prepared {
        Prepared {
            reply,
            mutation: None,
            events: Vec::new(),
            feed_entries: Entries::default(),
            grows: false,
            declares_growth: false,
            counts: Counts::default(),
        }
    }

    /// A committed mutation that cannot be decoded would crash the leader and each of its successors.
    #[inline]
    pub(crate) fn checked(mut self) -> Prepared {
        match &self.mutation {
            Some(mutation) if mutation.check().is_err() => Prepared::reply_only(errors::UNDECODABLE_MUTATION),
            mutation => {
                reply_memory::admit(&mut self.reply, mutation.is_some());
                self
            }
        }
    }
}

/// What the requests of a batch have done.
#[derive(Debug)]
pub(crate) struct Effects {
    changes: Vec<Mutation>,
    events: Vec<KeyspaceEvent>,
    feed_entries: Entries,
}

/// The end of a request in [`Effects`]. `grows` and `counts` describe that request alone.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Mark {
    changes: usize,
    events: usize,
    feed_entries: usize,
    grows: bool,
    counts: Counts,
}

impl Effects {
    /// Takes the write of the requests that end at `marks`. Those until `start` must have been taken.
    pub fn take(&mut self, start: Mark, marks: &[Mark]) -> Prepared {
        let end = marks.last().unwrap_or(&start);
        let mut prepared = Prepared {
            mutation: Mutation::concat(&self.changes[start.changes..end.changes]),
            events: self.events.drain(..end.events - start.events).collect(),
            feed_entries: self.feed_entries.take_first(end.feed_entries - start.feed_entries),
            grows: marks.iter().any(|mark| mark.grows),
            ..Prepared::reply_only(Value::OK)
        };
        marks.iter().for_each(|mark| prepared.counts += mark.counts);
        prepared.checked()
    }
}

/// Runs a transaction's commands in the groups that hold their keys.
pub(crate) trait Remote {
    /// Like [`Transaction::run`].
    fn run(&self, command: &Command, arguments: &[Bytes], allows_oom: bool) -> Result<Value, Value>;

    fn on_script_failed(&self);

    /// The `TIME` of the script, which is the same in each of its runs.
    fn take_time_us(&self) -> u64;

    /// Whether a reply was only a guess, so that the result will be discarded.
    fn is_guessing(&self) -> bool;

    /// Whether an earlier run has come this far.
    fn is_repeating(&self) -> bool;

    /// Whether the script was suspended since the last call.
    fn take_has_waited(&self) -> bool;
}

/// Runs several commands that form one mutation. Each sees the effects of the previous ones.
pub(crate) struct Transaction<'a> {
    view: &'a View<'a>,
    stamp: &'a Stamp,
    pub remote: Option<&'a dyn Remote>,
    /// Set in a [run](crate::prepare_run), whose scripts are aborted at any other command.
    pub scripts_may_call: Option<fn(&Command) -> bool>,
    changes: Vec<Mutation>,
    events: Vec<KeyspaceEvent>,
    feed_entries: Entries,
    /// `changes`, indexed for later commands to read.
    pending: Pending,
    changed_bytes: usize,
    reply_bytes: usize,
    /// The limit on `changed_bytes`; lower while a script runs, since a short script can write a lot.
    max_changed_bytes: usize,
    count: u64,
    scripts: u64,
    /// How many of them do not share their time budget with the later ones.
    separate_scripts: u64,
    counts: Counts,
    grows: bool,
    declares_growth: bool,
    /// Whether the running script has the flag `allow-oom`.
    allows_oom: bool,
    is_in_script: bool,
    has_rolled_back: bool,
    /// Whether a later command may read the current one's changes.
    is_read_later: bool,
    is_batch: bool,
}

impl<'a> Transaction<'a> {
    pub fn new(view: &'a View<'a>, stamp: &'a Stamp) -> Transaction<'a> {
        let (changes, pending) = (Vec::new(), Pending::default());
        Transaction {
            view,
            stamp,
            remote: None,
            scripts_may_call: None,
            changes,
            events: Vec::new(),
            feed_entries: Entries::default(),
            pending,
            changed_bytes: 0,
            reply_bytes: 0,
            max_changed_bytes: MAX_MUTATION_BYTES,
            count: 0,
            scripts: 0,
            separate_scripts: 0,
            counts: Counts::default(),
            grows: false,
            declares_growth: false,
            allows_oom: false,
            is_in_script: false,
            has_rolled_back: false,
            is_read_later: true,
            is_batch: false,
        }
    }

    /// For one command. With `follows_script`, a script shares the time budget of the previous one.
    pub fn with_remote(
        view: &'a View<'a>,
        stamp: &'a Stamp,
        remote: &'a dyn Remote,
        follows_script: bool,
    ) -> Transaction<'a> {
        Transaction { remote: Some(remote), scripts: follows_script.into(), ..Transaction::new(view, stamp) }
    }

    /// For several requests, whose scripts are aborted unless they are short.
    pub fn for_batch(view: &'a View<'a>, stamp: &'a Stamp) -> Transaction<'a> {
        Transaction { is_batch: true, ..Transaction::new(view, stamp) }
    }

    pub fn is_batch(&self) -> bool {
        self.is_batch
    }

    pub fn end_request(&mut self) -> Mark {
        let (changes, events, feed_entries) =
            (self.changes.len(), self.events.len(), self.feed_entries.len());
        let (grows, counts) = (std::mem::take(&mut self.grows), std::mem::take(&mut self.counts));
        Mark { changes, events, feed_entries, grows, counts }
    }

    pub fn changed_bytes(&self) -> usize {
        self.changed_bytes
    }

    pub fn into_effects(self) -> Effects {
        Effects { changes: self.changes, events: self.events, feed_entries: self.feed_entries }
    }

    /// If `work` exceeds a size limit, nothing changes.
    pub fn finish(mut self, work: impl FnOnce(&mut Self) -> Result<Value, Value>) -> Prepared {
        match work(&mut self) {
            Err(reply) => Prepared::reply_only(reply),
            Ok(reply) => {
                let mutation = Mutation::concat(&self.changes);
                let Transaction { events, feed_entries, grows, declares_growth, counts, .. } = self;
                Prepared { reply, mutation, events, feed_entries, grows, declares_growth, counts }.checked()
            }
        }
    }

    /// Exempts the rest of the running script from [`Prepared::grows`].
    pub fn allow_oom(&mut self) {
        self.allows_oom = true;
    }

    /// Sets [`Prepared::grows`] whatever the running script does.
    pub fn deny_oom(&mut self) {
        (self.grows, self.declares_growth) = (true, true);
    }

    /// Whether the running script may not begin to grow data.
    pub fn is_out_of_memory(&self) -> bool {
        self.view.is_out_of_memory && !self.allows_oom
    }

    pub fn location_of_prefix(&self, prefix: &[u8]) -> Option<KeyLocation> {
        self.view.locator.location_of_prefix(prefix)
    }

    pub fn hands_over(&self, key: &[u8], is_prefix: bool) -> bool {
        self.view.locator.hands_over(key, is_prefix)
    }

    pub fn describe_separate(&self, one: u16, other: u16) -> String {
        crate::location::describe_separate(one, other, self.view.locator)
    }

    pub fn is_first_script(&self) -> bool {
        self.scripts <= self.separate_scripts + 1
    }

    pub fn location_of(&self, key: &[u8]) -> KeyLocation {
        self.view.locator.location_of(key)
    }

    /// The seed for `math.random`; distinct per stamp and per script.
    pub fn script_seed(&self) -> u64 {
        splitmix64(self.stamp.seed ^ self.remote.map_or(self.scripts << 32, |_| 0))
    }

    /// The `TIME` of the running script. `next_us` derives it from the wall-clock time that all commands
    /// share and from the time of the last script.
    pub fn take_time_us(&self, next_us: fn(u64, u64) -> u64) -> u64 {
        self.view.limit_validity(self.stamp.time_ms);
        if let Some(remote) = self.remote {
            return remote.take_time_us();
        }
        let last_us = self.view.script_us;
        let time_us =
            next_us(self.stamp.time_ms.saturating_sub(self.view.ahead_ms), last_us.map_or(0, Cell::get));
        last_us.inspect(|last_us| last_us.set(time_us));
        time_us
    }

    /// A command's own errors are replies; `Err` means that the combined replies or changes are too large.
    /// Scripts go through [`Transaction::run_script`] instead.
    pub fn run(&mut self, command: &Command, arguments: &[Bytes]) -> Result<Value, Value> {
        if matches!(command.spread, Spread::Everywhere(_) | Spread::Cursor)
            && command.check_arity(arguments).is_ok()
            && let Some((handler, prefix)) = listing::handler_of(command.name, arguments)
            && self.location_of_prefix(prefix).is_some()
        {
            return self.run_with(handler, command, arguments);
        }
        if let Err(error) = check_allowed_in_transaction(command, arguments) {
            return Ok(error);
        }
        let Some(handler) = command.handler else {
            return Ok(Value::error(format!("ERR '{}' is not a command on keys", command.name)));
        };
        self.run_with(handler, command, arguments)
    }

    pub fn run_with(
        &mut self,
        handler: Handler,
        command: &Command,
        arguments: &[Bytes],
    ) -> Result<Value, Value> {
        if let Some(remote) = self.remote {
            return remote.run(command, arguments, self.allows_oom);
        }
        // Each command gets its own seed but the same time.
        let seed = self.stamp.seed.wrapping_add(self.count);
        let context = Context::new(self.view, Some(&self.pending), self.stamp.time_ms, seed, command.name);
        let Outcome { reply, mutation, counts, .. } = context.run(handler, arguments);
        self.counts += counts_of(command, counts, mutation.is_some());
        let reply_bytes = self.reply_bytes + bytes_in(&reply);
        if reply_bytes > max_reply_bytes() || reply == errors::REPLY_TOO_LARGE {
            return Err(errors::REPLY_TOO_LARGE);
        }
        if reply == errors::COPY_TOO_LARGE || reply == errors::BEING_RESTORED {
            return Err(reply);
        }
        // The replies that a script keeps count towards its own memory limit.
        if !self.is_in_script {
            self.reply_bytes = reply_bytes;
        }
        if let Some(mutation) = mutation {
            if !self.view.feeds.is_empty()
                && let views = (self.view, Some(&self.pending))
                && let Err(error) =
                    self.feed_entries.add_command((command, arguments), &mutation, views, self.stamp.time_ms)
            {
                return Ok(error);
            }
            let emitted = events::for_command(
                (command, arguments),
                Some(&mutation),
                (self.view, Some(&self.pending)),
                self.stamp.notify,
                self.stamp.time_ms,
            );
            self.events.extend(emitted);
            self.grows |= !self.allows_oom && command.may_grow(arguments);
            if self.is_read_later {
                self.pending.record(self.changes.len() as u64, &mutation);
            }
            self.changed_bytes += mutation.0.len() + if self.is_in_script { SCRIPT_CHANGE_BYTES } else { 0 };
            self.changes.push(mutation);
        }
        self.count += 1;
        match self.changed_bytes > self.max_changed_bytes {
            true if self.max_changed_bytes < MAX_MUTATION_BYTES => Err(errors::SCRIPT_TOO_LARGE),
            true => Err(errors::CHANGES_TOO_LARGE),
            false => Ok(reply),
        }
    }

    /// Runs a command or script with limits of its own. Also returns its changes.
    #[inline]
    pub fn run_apart(
        &mut self,
        is_read_later: bool,
        run: impl FnOnce(&mut Self) -> Result<Value, Value>,
    ) -> Result<(Value, &[Mutation]), Value> {
        (self.reply_bytes, self.is_read_later, self.separate_scripts) = (0, is_read_later, self.scripts);
        let before = self.changes.len();
        match (run(self), self.changes.len() > before) {
            (Err(error), true) => Err(error),
            (Ok(reply) | Err(reply), _) => Ok((reply, &self.changes[before..])),
        }
    }

    /// Rolls back the script's changes if it fails.
    pub fn run_script(&mut self, script: impl FnOnce(&mut Self) -> Result<Value, Value>) -> Value {
        self.scripts += 1;
        let (before, event_count, grew) = (self.changes.len(), self.events.len(), self.grows);
        self.max_changed_bytes = self.changed_bytes.saturating_add(MAX_BYTES).min(MAX_MUTATION_BYTES);
        let earlier_counts = std::mem::take(&mut self.counts);
        let (changed_bytes, entry_count) = (self.changed_bytes, self.feed_entries.len());
        // The first rollback indexes all earlier writes again. Later scripts get a layer of their own
        // instead.
        if self.has_rolled_back {
            self.pending.earlier = Some(Box::new(std::mem::take(&mut self.pending)));
        }
        self.is_in_script = true;
        let reply = script(self);
        self.is_in_script = false;
        (self.max_changed_bytes, self.allows_oom) = (MAX_MUTATION_BYTES, false);
        if let (Some(remote), Err(_)) = (self.remote, &reply) {
            remote.on_script_failed();
        }
        let rolls_back = reply.is_err() && self.changes.len() > before;
        if rolls_back {
            self.changes.truncate(before);
            self.events.truncate(event_count);
            self.feed_entries.truncate(entry_count);
            (self.grows, self.counts) = (grew, self.counts.lookups());
            (self.changed_bytes, self.has_rolled_back) = (changed_bytes, true);
        }
        let earlier = self.pending.earlier.take();
        if rolls_back || earlier.is_some() {
            let indexed = if earlier.is_some() { before } else { 0 };
            self.pending = earlier.map_or_else(Pending::default, |earlier| *earlier);
            for (at, change) in (indexed as u64..).zip(&self.changes[indexed..]) {
                self.pending.record(at, change);
            }
        }
        self.counts += earlier_counts;
        reply.unwrap_or_else(|error| error)
    }
}

/// As in Redis, a write's lookups count only if its purpose is also to fetch the value.
#[inline]
pub(crate) fn counts_of(command: &Command, counts: Counts, has_mutation: bool) -> Counts {
    if command.is_read() {
        return counts;
    }
    let counts = Counts { writes: has_mutation.into(), ..counts };
    match command.name {
        "getex" | "getdel" | "getset" => counts,
        _ => Counts { hits: 0, misses: 0, ..counts },
    }
}

pub(crate) fn check_allowed_in_transaction(command: &Command, arguments: &[Bytes]) -> Result<(), Value> {
    command.check_arity(arguments)?;
    match route::route(command, arguments, &SingleLocation, 0)? {
        Route::Location(_)
            if !matches!(command.resolve(arguments).spread, Spread::Cursor | Spread::Batch) =>
        {
            Ok(())
        }
        _ => Err(Value::error(format!("ERR '{}' is not allowed in a transaction", command.name))),
    }
}
