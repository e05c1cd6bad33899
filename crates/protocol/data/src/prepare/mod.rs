//! Turns a command into its reply and its mutation.
//!
//! Invariant: the same command, view and stamp produce the same reply and mutation, and the mutation no
//! longer depends on time, randomness or prior state. A command that changes nothing produces no mutation and
//! needs no log entry.
//!
//! See `context` for the interface that handlers use, and `commands` for the handlers.

pub mod merged;

use bytes::Bytes;
use consort_resp::Value;
use consort_types::Watch;

use crate::context::{Context, Handler, Outcome, UNMEASURED_BYTES, delete_all};
use crate::counts::Counts;
use crate::crdt::{Dot, MergedTable};
use crate::events::{self, NotificationFilter};
use crate::eviction::is_access;
use crate::feed::Entries;
use crate::mutation::MAX_BYTES;
use crate::mutation::Mutation;
use crate::registry::{Command, returns_values};
use crate::reply_memory::{self, memory_of};
use crate::route::keys_of;
use crate::stamp::Stamp;
use crate::table::{Position, Table, position_of};
pub use crate::transaction::Prepared;
use crate::transaction::{Transaction, check_allowed_in_transaction, counts_of};
use crate::view::View;
use crate::{errors, script, watch};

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
    let find_all: Handler = |context, keys| {
        Ok(Value::Integer(keys.iter().filter_map(|key| context.find_even_partial(key)).count() as i64))
    };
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
        return Transaction::new(view, stamp).finish(|transaction| run(transaction, command, arguments));
    };
    let context = Context::new(view, None, stamp.time_ms, stamp.seed, command.name);
    let Outcome { reply, mutation, counts, .. } = context.run(handler, arguments);
    let counts = counts_of(command, counts, mutation.is_some());
    let mut feed_entries = Entries::default();
    if let Some(mutation) = mutation.as_ref().filter(|_| !view.feeds.is_empty())
        && let Err(error) =
            feed_entries.add_command((command, arguments), mutation, (view, None), stamp.time_ms)
    {
        return Prepared::reply_only(error);
    }
    let emitted = events::for_command(
        (command, arguments),
        mutation.as_ref(),
        (view, None),
        stamp.notify,
        stamp.time_ms,
    );
    let grows = mutation.is_some() && command.may_grow(arguments);
    Prepared { reply, mutation, events: emitted, feed_entries, grows, declares_growth: false, counts }
        .checked()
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
    let unchanged = |watched| watch::mark_of(watched, view, stamp.time_ms) == 0;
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

/// Prepares independent commands and scripts as one mutation. If the table counts reads,
/// adds the keys that are accessed but not written to `accessed`. `parts` receives each command's own
/// mutation.
///
/// With `scripts_may_call`, each script must be short, call only such commands, and use only its declared
/// keys. Otherwise nothing changes, and the reply is [`errors::UNFIT_FOR_RUN`].
pub fn prepare_run(
    commands: &[(&'static Command, Vec<Bytes>)],
    (view, stamp): (&View<'_>, &Stamp),
    scripts_may_call: Option<fn(&Command) -> bool>,
    accessed: &mut Vec<Position>,
    mut parts: Option<&mut Vec<Mutation>>,
) -> Prepared {
    /// For the reply and the changes of one script.
    const MAX_SCRIPT_BYTES: usize = 32 << 10;
    let keys = |first: usize| {
        commands[first..]
            .iter()
            .filter_map(|(command, arguments)| arguments.get(1 + command.numkeys as usize))
    };
    view.table.prefetch(keys(0).map(|key| &key[..]));
    let (mut replies, mut total) = (Vec::with_capacity(commands.len()), 0);
    let counts_reads = view.table.counts_reads();
    let has_other_keys =
        commands.iter().any(|(command, arguments)| arguments.len() > 2 && !command.has_one_key());
    let mut prepared = Transaction::new(view, stamp).finish(|transaction| {
        transaction.scripts_may_call = scripts_may_call;
        for (next, (command, arguments)) in (1..).zip(commands) {
            command.check_arity(arguments)?;
            // All replies must fit in one message to a peer.
            if total > MAX_BYTES && returns_values(command, arguments) {
                replies.push(errors::NO_ROOM_FOR_REPLY);
                continue;
            }
            // A read rarely changes anything, so the search would cost more than it saves.
            let is_read_later =
                has_other_keys || command.is_read() || keys(next).any(|key| Some(key) == arguments.get(1));
            let (mut reply, changes) = transaction.run_apart(is_read_later, |it| match command.handler {
                Some(handler) => it.run_with(handler, command, arguments),
                None => run(it, command, arguments),
            })?;
            let bytes = || memory_of(&reply) + changes.iter().map(|it| it.0.len()).sum::<usize>();
            if command.handler.is_none()
                && scripts_may_call.is_some()
                && (script::was_aborted() || bytes() > MAX_SCRIPT_BYTES)
            {
                return Err(errors::UNFIT_FOR_RUN);
            }
            let has_changed = !changes.is_empty();
            parts.iter_mut().for_each(|parts| parts.extend(Mutation::concat(changes)));
            if (!has_changed || command.handler.is_none()) && counts_reads && is_access(command.name) {
                accessed
                    .extend(keys_of(command, arguments)?.into_iter().map(|at| position_of(&arguments[at])));
            }
            reply_memory::admit(&mut reply, has_changed);
            total += memory_of(&reply);
            replies.push(reply);
        }
        Ok(Value::Null)
    });
    if !prepared.reply.is_error() {
        prepared.reply = Value::Array(replies);
    }
    prepared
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
        let reply = run(transaction, command, arguments)?;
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

/// Like [`Transaction::run`], including scripts.
pub(crate) fn run(
    transaction: &mut Transaction<'_>,
    command: &Command,
    arguments: &[Bytes],
) -> Result<Value, Value> {
    if command.handler.is_some() || !script::is_script_command(command) {
        return transaction.run(command, arguments);
    }
    Ok(match check_allowed_in_transaction(command, arguments) {
        Ok(()) => script::run(transaction, command, arguments),
        Err(error) => error,
    })
}

/// Expired keys are removed only if the command recreates them.
pub fn prepare_merged(
    command: &Command,
    arguments: &[Bytes],
    table: &MergedTable,
    dot: Dot,
    stamp: &Stamp,
) -> merged::Prepared {
    let view = View::from_merged(table, dot, stamp.time_ms);
    let prepared = prepare(command, arguments, &view, stamp);
    merged::Prepared::new(prepared, table, dot, stamp.time_ms)
}

/// The mutation replicates atomically.
pub fn prepare_merged_transaction(
    commands: &[(&'static Command, Vec<Bytes>)],
    watches: &[Watch],
    table: &MergedTable,
    dot: Dot,
    stamp: &Stamp,
) -> merged::Prepared {
    let view = View::from_merged(table, dot, stamp.time_ms);
    let prepared = prepare_transaction(commands, watches, &view, stamp);
    merged::Prepared::new(prepared, table, dot, stamp.time_ms)
}

pub fn answer(command: &Command, arguments: &[Bytes], view: &View<'_>, seed: u64) -> Answer {
    let context = Context::new(view, None, view.now_ms, seed, command.name);
    let Outcome { mut reply, expired, counts, .. } = context.run(handler_of(command), arguments);
    reply_memory::admit(&mut reply, false);
    Answer { reply, expired, counts: counts.lookups() }
}

/// Server commands have no handler and get one that fails.
fn handler_of(command: &Command) -> Handler {
    command
        .handler
        .unwrap_or(|context, _| Err(Value::error(format!("ERR '{}' is not a command on keys", context.name))))
}
