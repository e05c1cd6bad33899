//! Checks, prepares and logs a write on a merged replica.

use bytes::Bytes;
use consort_cluster::bug::Bug;
use consort_cluster::contract::outbox::{Outbox, Work, has_reads, is_read_only};
use consort_cluster::model::memory::{must_refuse, padding_bytes};
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::{Call, Reply};
use consort_cluster::model::run::{independent_reads, keys_in, reads_in};
use consort_data::crdt::bounded::EscrowError;
use consort_data::crdt::{Dot, HybridTime, bounded};
use consort_data::events::KeyspaceEvent;
use consort_data::prepare::merged::{Options, Prepared};
use consort_data::{Stamp, View, crdt};
use consort_resp::{ErrorCode, Value};
use consort_types::{NodeId, Now, planted};

use super::Replica;
use super::escrow::{EscrowShortfall, counter_loader, has_earlier_loads};
use super::flush::{large_flush, parts_of};
use super::serve::{DISK_FULL, Reads, has_departed, refuse};

/// A write with more changes than this does not wait for other replicas' escrow.
const MAX_CHANGES_FOR_ESCROW: usize = 64;
/// More than a log entry needs besides its key and value.
const ENTRY_OVERHEAD_BYTES: usize = 1024;

struct Executed {
    /// The log index that must be durable before the reply is sent.
    index: u64,
    reply: Value,
    written: Option<Dot>,
}

/// Why a write has had no effect so far.
enum Obstacle {
    Refused(Refusal),
    LoadedBy(NodeId),
    LacksEscrow(Bytes, i128),
    LargeFlush(u16, Vec<KeyspaceEvent>),
}

const CHANGED: Refusal =
    Refusal::constant(ErrorCode::TryAgain, "the keyspace changed meanwhile, nothing was done");

impl Replica {
    pub(super) fn write(&mut self, work: Work, now: Now, outbox: &mut Outbox) {
        if let Some(shortfall) = self.try_write(work, now, outbox) {
            self.wait_for_escrow(shortfall, now, outbox);
        }
    }

    /// Returns the write unexecuted if it exceeds this replica's escrow for a counter.
    pub(super) fn try_write(&mut self, work: Work, now: Now, outbox: &mut Outbox) -> Option<EscrowShortfall> {
        let reads = if work.is_run() { self.reads_of(&work.call) } else { Reads::default() };
        let executed = if work.is_run() {
            Ok(self.execute_run(&work, now, outbox))
        } else {
            self.execute(&work, now, outbox)
        };
        match executed {
            Ok(Executed { index, reply, written }) => {
                self.answer_at(index, (reply, reads), work, written, now, outbox)
            }
            Err(Obstacle::Refused(refusal)) => refuse(work, refusal, outbox),
            Err(Obstacle::LoadedBy(node)) => outbox.redirected.push((self.partition, work, Some(node))),
            Err(Obstacle::LacksEscrow(key, missing)) => return Some(EscrowShortfall { work, key, missing }),
            Err(Obstacle::LargeFlush(database, events)) => {
                self.replies.flushes.start(work, database, events, now)
            }
        }
        None
    }

    fn reads_of(&self, run: &Call) -> Reads {
        let is_pending =
            |key: &[u8]| self.causal.as_ref().is_none_or(|it| it.barrier_index(key) > it.persisted_index());
        Reads { all: reads_in(run), durable: independent_reads(run, is_pending) }
    }

    /// The commands share a mutation unless that is refused, or they write a key twice: only a key's net
    /// change would merge with concurrent writes.
    fn execute_run(&mut self, work: &Work, now: Now, outbox: &mut Outbox) -> Executed {
        consort_types::reached!("merged.run_with_reads", has_reads(&work.call));
        let writes = work.call.commands().filter(|(command, _)| !command.is_read());
        let keys = Vec::from_iter(writes.flat_map(|(command, arguments)| keys_in(command, arguments)));
        let refusal = self.refusal_in_run(work, now);
        if refusal.is_none()
            && (1..keys.len()).all(|next| !keys[next..].contains(&keys[next - 1]))
            && let Ok(executed) = self.execute(work, now, outbox)
            && !executed.reply.is_error()
        {
            return executed;
        }
        let (mut index, mut written) = (0, None);
        let replies = Vec::from_iter(work.call.commands().map(|(command, arguments)| {
            if let Some(refusal) = refusal.as_ref().filter(|_| !command.is_read()) {
                return Reply::Refused(refusal.clone()).into_value();
            }
            let call = Call::Command { command, arguments: arguments.to_vec(), token: None };
            match self.execute(&Work { call, options: work.options.clone(), ..*work }, now, outbox) {
                Ok(own) => {
                    (index, written) = (own.index.max(index), own.written.or(written));
                    own.reply
                }
                Err(Obstacle::Refused(refusal)) => Reply::Refused(refusal).into_value(),
                // Neither flushes nor bounded counters join a run.
                Err(_) => Reply::Refused(CHANGED).into_value(),
            }
        }));
        Executed { index, reply: Value::Array(replies), written }
    }

    fn execute(&mut self, work: &Work, now: Now, outbox: &mut Outbox) -> Result<Executed, Obstacle> {
        if let Some(refusal) = self.region_refusal(now).filter(|_| !is_read_only(&work.call)) {
            return Err(Obstacle::Refused(refusal));
        }
        let oom = self.oom_refusal(outbox);
        if let Some(refusal) = &oom
            && (work.call.may_grow() || planted!(self.options.raft, Bug::DeletesRefused))
        {
            return Err(Obstacle::Refused(refusal.clone()));
        }
        let reported = oom.as_ref().and_then(|_| self.usage_for_scripts(outbox));
        let (time_ms, seed) = (self.now_ms(now), self.next_seed());
        let causal = self.causal.as_mut().ok_or(Obstacle::Refused(CHANGED))?;
        // A write that finds a key expired must not be stamped before that expiry, even if the local clock is
        // behind the median.
        causal.advance_clock_to(time_ms);
        let dot = causal.next_dot();
        let filter = self.options.notification_filter.filter();
        let stamp = Stamp { time_ms, logical: 0, origin: dot.origin, seed, notify: filter };
        let mut view = View::from_merged(causal.table(), dot, time_ms);
        view.locator = &*outbox.locations;
        view.set_limits(self.options.max_payload_bytes);
        (view.is_out_of_memory, view.script_us) = (reported.is_some(), Some(&self.script_us));
        view.hidden = outbox.locations.hidden_in(self.partition);
        let mut prepared = match &work.call {
            Call::Command { command, arguments, .. } => {
                consort_data::prepare(command, arguments, &view, &stamp)
            }
            Call::Transaction { commands, .. } if work.is_run() => {
                consort_data::prepare_run(commands, (&view, &stamp), None, &mut Vec::new(), None)
            }
            Call::Transaction { commands, watches } => {
                consort_data::prepare_transaction(commands, watches, &view, &stamp)
            }
            _ => unreachable!("not a write"),
        };
        if planted!(self.options, consort_causal::Bug::IntentsIgnored) {
            prepared.mutation = prepared.mutation.as_ref().map(consort_data::Mutation::without_intents);
        }
        if let Some(refusal) = oom.filter(|_| must_refuse(&prepared, reported)) {
            return Err(Obstacle::Refused(refusal));
        }
        // A fallback node must not hold edits (`docs/design/multi-primary.md`).
        let is_sloppy = self.replica_set.leaderless.is_some_and(|options| options.sloppy);
        let max_string_bytes = self.options.max_payload_bytes.saturating_sub(ENTRY_OVERHEAD_BYTES);
        let edits = match &prepared.mutation {
            Some(mutation) if !is_sloppy => causal.plan_edits(mutation, time_ms, max_string_bytes),
            _ => crdt::Edits::default(),
        };
        // A string that is not edited is rewritten whole, and at once.
        if let Some(bytes) = padding_bytes(&work.call, &prepared, |key| edits.base_len(key))
            && let Some(refusal) = outbox.memory.padding_refusal(self.options.node, bytes, now.time)
        {
            return Err(Obstacle::Refused(refusal));
        }
        if let Some(refusal) = super::memory_limit::admit(&work.call, &prepared, outbox) {
            return Err(Obstacle::Refused(refusal));
        }
        outbox.locations.check_reserved(prepared.mutation.as_ref()).map_err(Obstacle::Refused)?;
        self.keyspace_move.check_loaded_keys(self.partition, prepared.mutation.as_ref());
        // Nothing may be deleted by a flush that is then refused.
        if let Some(database) = large_flush(&work.call, &prepared, causal.table())
            && !self.disk_full
            && !self.replica_set.bounded
        {
            let others = causal.peer_count();
            if work.options.ack_level.is_none_or(|ack_level| ack_level.copies(others) <= others) {
                outbox.count(self.partition, prepared.counts);
                return Err(Obstacle::LargeFlush(database, prepared.events));
            }
        }
        let has_departed = &|origin| has_departed(origin, causal, &self.replica_set, now);
        let absent_since = super::pack::absent_since(causal);
        let options = Options { edits, extends_expiries: true, absent_since, max_string_bytes, has_departed };
        let prepared = Prepared::with_options(prepared, options, causal.table(), dot, time_ms);
        if prepared.changes.is_empty() {
            outbox.count(self.partition, prepared.counts.lookups());
            return Ok(Executed {
                index: self.barrier_for(&work.call),
                reply: prepared.reply,
                written: None,
            });
        }
        // Checked only now, because a transaction may be read-only.
        if self.disk_full {
            return Err(Obstacle::Refused(DISK_FULL));
        }
        let others = causal.peer_count();
        if let Some(ack_level) = work.options.ack_level.filter(|ack_level| ack_level.copies(others) > others)
        {
            let needed = ack_level.copies(others);
            let refusal = Refusal::new(
                ErrorCode::NoReplicas,
                format!("there are {others} other replicas, and {needed} are required; nothing was written"),
            );
            return Err(Obstacle::Refused(refusal));
        }
        if self.replica_set.bounded {
            if let Some(node) = counter_loader(&self.replica_set, &work.call, &prepared.changes) {
                if node != self.options.node {
                    return Err(Obstacle::LoadedBy(node));
                }
                if !has_earlier_loads(&self.replica_set, causal, dot.origin, now) {
                    let refusal = Refusal::try_again(
                        "another replica may hold an earlier load of these counters; nothing was written",
                    );
                    return Err(Obstacle::Refused(refusal));
                }
            }
            let checked = bounded::check(&prepared.changes, causal.table(), dot.origin);
            let checked =
                if planted!(self.options, consort_causal::Bug::EscrowIgnored) { Ok(()) } else { checked };
            match checked {
                Ok(()) => {}
                Err(EscrowError::Unsupported(text)) => return Err(Obstacle::Refused(Refusal::decode(text))),
                Err(EscrowError::Insufficient { missing: bounded::ALL, .. })
                    if prepared.changes.len() > MAX_CHANGES_FOR_ESCROW =>
                {
                    let refusal = Refusal::generic(format!(
                        "more than {MAX_CHANGES_FOR_ESCROW} keys would be deleted, including counters with \
                         escrow on other replicas: DEL a few at a time, or use KEYSPACE DROP; nothing was \
                         written"
                    ));
                    return Err(Obstacle::Refused(refusal));
                }
                Err(EscrowError::Insufficient { key, missing }) => {
                    return Err(Obstacle::LacksEscrow(key, missing));
                }
            }
        }
        if absent_since.is_some() {
            self.packing.on_write(&prepared.changes, dot);
        }
        let mut parts = parts_of(&work.call, prepared.changes, self.options.max_payload_bytes / 2);
        let last = parts.pop().unwrap_or_default();
        for part in parts {
            // Each part is already within the size limit.
            let _ = causal.write(part, usize::MAX, now);
        }
        let max_bytes = self.options.max_payload_bytes;
        // Transactions and scripts stay atomic.
        let is_plain = matches!(&work.call, Call::Command { command, .. } if !consort_data::script::is_script_command(command));
        let last = if is_plain { causal.write_excess_removals(last, max_bytes, now) } else { last };
        let limit =
            self.options.entry_limit(crdt::removals::removal_bytes(&last, max_bytes), causal.table().bytes());
        let dot = causal.next_dot();
        let written = match &work.call {
            Call::Command { command, arguments, .. }
                if consort_data::load::yields(command.name, arguments) =>
            {
                causal.write_at(HybridTime::RESTORED, last, limit, now)
            }
            _ => causal.write(last, limit, now),
        };
        match written {
            Ok(index) => {
                outbox.count(self.partition, prepared.counts);
                self.replies.queue_notifications(index, prepared.events);
                Ok(Executed { index, reply: prepared.reply, written: Some(dot) })
            }
            Err(bytes) => {
                let sizes = format!("{bytes} bytes in the log, but the limit is {limit}; nothing was done");
                Err(Obstacle::Refused(Refusal::WriteTooLarge(sizes)))
            }
        }
    }
}
