//! Turns a command into its reply and its mutation.
//!
//! Invariant: the same command, view and stamp produce the same reply and mutation, and the mutation no
//! longer depends on time, randomness or prior state. A command that changes nothing produces no mutation and
//! needs no log entry.
//!
//! See `context` for the interface that handlers use, and `commands` for the handlers.

use bytes::Bytes;
use consort_core::Watch;
use consort_resp::Value;

use crate::commands::listing;
use crate::commands::scan::splitmix64;
use crate::context::{
    Context, Handler, MAX_BYTES, Outcome, UNMEASURED_BYTES, bytes_in, delete_all, memory_of,
};
use crate::crdt::{Dot, MergedTable};
use crate::events::{self, KeyspaceEvent, NotificationFilter};
use crate::mutation::MutationBuilder;
use crate::registry::Spread;
use crate::route::{self, KeyLocation, KeyLocator, Route};
use crate::view::Pending;
use crate::{Command, Counts, Mutation, Stamp, Table, View, crdt, errors, script, watch};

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
            grows: false,
            declares_growth: false,
            counts: Counts::default(),
        }
    }

    /// A committed mutation that cannot be decoded would crash the leader and each of its successors.
    fn checked(self) -> Prepared {
        match &self.mutation {
            Some(mutation) if mutation.check().is_err() => Prepared::reply_only(errors::UNDECODABLE_MUTATION),
            _ => self,
        }
    }
}

#[derive(Clone, Debug)]
pub struct Answer {
    /// Expired keys count as absent.
    pub reply: Value,
    /// Keys in the table that have expired or have expired fields. The reply is valid only once their removal
    /// is committed, so that all replicas agree on when they disappeared. [`remove_expired`] prepares it.
    pub expired: Vec<Bytes>,
    /// Only the lookups.
    pub counts: Counts,
}

/// Deletes the expired ones of `keys` and some expired fields of the others. The reply is null.
pub fn remove_expired(
    keys: &[Bytes],
    table: &Table,
    now_ms: u64,
    notify: NotificationFilter,
) -> Option<Prepared> {
    let view = View::new(table, None, now_ms);
    let find_all: Handler =
        |context, keys| Ok(Value::Integer(keys.iter().filter_map(|key| context.find(key)).count() as i64));
    let is_expired = |key: &Bytes| view.find(None, key).is_some_and(|found| found.is_expired(now_ms));
    let (expired, hashes): (Vec<_>, Vec<_>) = keys.iter().cloned().partition(is_expired);
    let Outcome { mutation: fields, counts, .. } =
        Context::new(&view, None, now_ms, 0, "").run(find_all, &hashes);
    let mut removals = delete_all(&expired);
    fields.iter().for_each(|fields| removals.append(fields));
    let mutation = removals.finish()?;
    let events = events::for_expiry(&mutation, &view, notify);
    let counts = Counts { hits: 0, misses: 0, expired_keys: expired.len() as u32, ..counts };
    Some(Prepared { mutation: Some(mutation), events, counts, ..Prepared::reply_only(Value::Null) })
}

/// Prepares a write command. `arguments[0]` is the command name, and the caller has checked the arity
/// ([`Command::check_arity`]). The mutation also deletes the expired keys that the command encountered.
///
/// The time comes from the stamp; [`View::now_ms`] is ignored.
pub fn prepare(command: &Command, arguments: &[Bytes], view: &View<'_>, stamp: &Stamp) -> Prepared {
    let Some(handler) = command.handler else {
        return Transaction::new(view, stamp).finish(|transaction| transaction.run(command, arguments));
    };
    let context = Context::new(view, None, stamp.time_ms, stamp.seed, command.name);
    let Outcome { reply, mutation, counts, .. } = context.run(handler, arguments);
    let counts = counts.for_command(command, mutation.is_some());
    let emitted = events::for_command((command, arguments), mutation.as_ref(), (view, None), stamp);
    let grows = mutation.is_some() && command.may_grow(arguments);
    Prepared { reply, mutation, events: emitted, grows, declares_growth: false, counts }.checked()
}

/// Prepares `MULTI ... EXEC`. Every command, including reads, sees the effects of the previous ones, and the
/// mutation is atomic. If a watched key changed, the reply is `NullArray` and there is no mutation.
///
/// A failing command contributes its error to the reply and the others continue. Server commands, and
/// commands such as `DBSIZE` if their keys span groups, fail in this way. If the combined replies or
/// changes are too large, nothing is done.
pub fn prepare_transaction(
    commands: &[(&'static Command, Vec<Bytes>)],
    watches: &[Watch],
    view: &View<'_>,
    stamp: &Stamp,
) -> Prepared {
    let unchanged = |watched| watch::is_unchanged(watched, 0, view, stamp.time_ms);
    if !watches.iter().all(unchanged) {
        return Prepared::reply_only(Value::NullArray);
    }
    Transaction::new(view, stamp).finish(|transaction| {
        let mut replies = run_all(transaction, commands, UNMEASURED_BYTES)?;
        if replies.len() < commands.len() {
            *transaction = Transaction::new(view, stamp);
            replies = run_all(transaction, commands, usize::MAX)?;
        }
        Ok(Value::Array(replies))
    })
}

/// Once the replies exceed `retained_bytes`, further large ones are only measured and then dropped.
fn run_all(
    transaction: &mut Transaction<'_>,
    commands: &[(&'static Command, Vec<Bytes>)],
    retained_bytes: usize,
) -> Result<Vec<Value>, Value> {
    const SMALL_BYTES: usize = 256;
    let (mut replies, mut total) = (Vec::with_capacity(commands.len()), 0);
    for (command, arguments) in commands {
        let reply = transaction.run(command, arguments)?;
        let bytes = memory_of(&reply);
        if total <= retained_bytes || bytes <= SMALL_BYTES {
            replies.push(reply);
        }
        total += bytes;
        if total > 2 * MAX_BYTES {
            return Err(errors::REPLY_TOO_LARGE);
        }
    }
    Ok(replies)
}

/// Runs several commands that form one mutation. Each sees the effects of the previous ones.
pub(crate) struct Transaction<'a> {
    view: &'a View<'a>,
    stamp: &'a Stamp,
    changes: Vec<Mutation>,
    events: Vec<KeyspaceEvent>,
    /// `changes`, indexed for later commands to read.
    pending: Pending,
    changed_bytes: usize,
    reply_bytes: usize,
    /// The limit on `changed_bytes`; lower while a script runs, since a short script can write a lot.
    max_changed_bytes: usize,
    count: u64,
    scripts: u64,
    counts: Counts,
    grows: bool,
    declares_growth: bool,
    /// Whether the running script has the flag `allow-oom`.
    allows_oom: bool,
    /// The report of the running script, if one was requested.
    pub report: Option<script::ReportBuilder>,
    is_in_script: bool,
}

impl<'a> Transaction<'a> {
    pub fn new(view: &'a View<'a>, stamp: &'a Stamp) -> Transaction<'a> {
        let (changes, pending) = (Vec::new(), Pending::default());
        Transaction {
            view,
            stamp,
            changes,
            events: Vec::new(),
            pending,
            changed_bytes: 0,
            reply_bytes: 0,
            max_changed_bytes: MAX_MUTATION_BYTES,
            count: 0,
            scripts: 0,
            counts: Counts::default(),
            grows: false,
            declares_growth: false,
            allows_oom: false,
            report: None,
            is_in_script: false,
        }
    }

    /// If `work` exceeds a size limit, nothing changes.
    fn finish(mut self, work: impl FnOnce(&mut Self) -> Result<Value, Value>) -> Prepared {
        match work(&mut self) {
            Err(reply) => Prepared::reply_only(reply),
            Ok(reply) => {
                let mut combined = MutationBuilder::new();
                self.changes.iter().for_each(|change| combined.append(change));
                let Transaction { events, grows, declares_growth, counts, .. } = self;
                Prepared { reply, mutation: combined.finish(), events, grows, declares_growth, counts }
                    .checked()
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

    pub fn is_first_script(&self) -> bool {
        self.scripts <= 1
    }

    pub fn location_of(&self, key: &[u8]) -> KeyLocation {
        self.view.locator.location_of(key)
    }

    /// A number that is unique to each write of a replica.
    pub fn sequence(&self) -> u64 {
        self.stamp.sequence
    }

    /// The seed for `math.random`; distinct per stamp and per script.
    pub fn script_seed(&self) -> u64 {
        splitmix64(self.stamp.seed ^ self.scripts << 32)
    }

    /// The wall-clock time shared by all commands, in milliseconds.
    pub fn time_ms(&self) -> u64 {
        self.stamp.time_ms.saturating_sub(self.view.ahead_ms)
    }

    /// A command's own errors are replies; `Err` means that the combined replies or changes are too large.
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
        let Some(handler) = command.handler else { return self.run_script(command, arguments) };
        self.run_with(handler, command, arguments)
    }

    pub fn run_with(
        &mut self,
        handler: Handler,
        command: &Command,
        arguments: &[Bytes],
    ) -> Result<Value, Value> {
        // Each command gets its own seed but the same time.
        let seed = self.stamp.seed.wrapping_add(self.count);
        let context = Context::new(self.view, Some(&self.pending), self.stamp.time_ms, seed, command.name);
        let Outcome { reply, mutation, counts, .. } = context.run(handler, arguments);
        self.counts += counts.for_command(command, mutation.is_some());
        let reply_bytes = self.reply_bytes + bytes_in(&reply);
        if reply_bytes > MAX_BYTES || reply == errors::REPLY_TOO_LARGE {
            return Err(errors::REPLY_TOO_LARGE);
        }
        if reply == errors::COPY_TOO_LARGE {
            return Err(reply);
        }
        // The replies that a script keeps count towards its own memory limit.
        if !self.is_in_script {
            self.reply_bytes = reply_bytes;
        }
        if let Some(mutation) = mutation {
            let emitted = events::for_command(
                (command, arguments),
                Some(&mutation),
                (self.view, Some(&self.pending)),
                self.stamp,
            );
            self.events.extend(emitted);
            self.grows |= !self.allows_oom && command.may_grow(arguments);
            self.pending.record(self.count, &mutation);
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

    /// Rolls back the script's changes if it fails.
    fn run_script(&mut self, command: &Command, arguments: &[Bytes]) -> Result<Value, Value> {
        if !script::is_script_command(command) {
            return Ok(Value::error(format!("ERR '{}' is not a command on keys", command.name)));
        }
        self.scripts += 1;
        let (before, event_count, grew) = (self.changes.len(), self.events.len(), self.grows);
        self.max_changed_bytes = self.changed_bytes.saturating_add(MAX_BYTES).min(MAX_MUTATION_BYTES);
        let earlier_counts = std::mem::take(&mut self.counts);
        self.is_in_script = true;
        let reply = script::run(self, command, arguments);
        self.is_in_script = false;
        (self.max_changed_bytes, self.allows_oom) = (MAX_MUTATION_BYTES, false);
        if reply.is_err() && self.changes.len() > before {
            self.changes.truncate(before);
            self.events.truncate(event_count);
            (self.grows, self.counts) = (grew, self.counts.lookups());
            self.pending = Pending::default();
            for (at, change) in self.changes.iter().enumerate() {
                self.pending.record(at as u64, change);
            }
            self.changed_bytes = self.changes.iter().map(|change| change.0.len()).sum();
        }
        self.counts += earlier_counts;
        let reply = reply.unwrap_or_else(|error| error);
        Ok(match self.report.take() {
            Some(report) => report.attach_to(reply),
            None => reply,
        })
    }
}

/// Expired keys are removed only if the command recreates them.
pub fn prepare_merged(
    command: &Command,
    arguments: &[Bytes],
    table: &MergedTable,
    dot: Dot,
    stamp: &Stamp,
) -> crdt::Prepared {
    let view = View::from_merged(table, dot, stamp.time_ms);
    let prepared = prepare(command, arguments, &view, stamp);
    crdt::Prepared::new(prepared, table, dot, stamp.time_ms)
}

/// The mutation replicates atomically.
pub fn prepare_merged_transaction(
    commands: &[(&'static Command, Vec<Bytes>)],
    watches: &[Watch],
    table: &MergedTable,
    dot: Dot,
    stamp: &Stamp,
) -> crdt::Prepared {
    let view = View::from_merged(table, dot, stamp.time_ms);
    let prepared = prepare_transaction(commands, watches, &view, stamp);
    crdt::Prepared::new(prepared, table, dot, stamp.time_ms)
}

pub fn answer(command: &Command, arguments: &[Bytes], view: &View<'_>, seed: u64) -> Answer {
    let context = Context::new(view, None, view.now_ms, seed, command.name);
    let Outcome { reply, expired, counts, .. } = context.run(handler_of(command), arguments);
    Answer { reply, expired, counts: counts.lookups() }
}

/// Server commands have no handler and get one that fails.
fn handler_of(command: &Command) -> Handler {
    command
        .handler
        .unwrap_or(|context, _| Err(Value::error(format!("ERR '{}' is not a command on keys", context.name))))
}

/// Puts all keys in one location: the router has already checked that a transaction's keys belong together.
pub struct SingleLocation;

impl KeyLocator for SingleLocation {
    fn keyspace_of(&self, _: &[u8]) -> u16 {
        0
    }

    fn group_of(&self, _: KeyLocation) -> u32 {
        0
    }

    fn location_of(&self, _: &[u8]) -> KeyLocation {
        KeyLocation::default()
    }

    fn location_of_prefix(&self, _: &[u8]) -> Option<KeyLocation> {
        Some(KeyLocation::default())
    }
}

fn check_allowed_in_transaction(command: &Command, arguments: &[Bytes]) -> Result<(), Value> {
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
