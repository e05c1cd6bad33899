//! Collects the effects of a batch of inputs, so that it ends in one frame per peer and one log batch for all
//! partitions.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use consort_data::{Command, Counts};
use consort_raft as raft;
use consort_raft::group::ReconfigurationRequest;
use consort_resp::{ErrorCode, Value};
use consort_types::{Batch, CATALOGUE, Lost, NodeId, PartitionId, Time, Urgency, Write};

use crate::admission::LONG_WAIT;
use crate::catalogue::Report;
use crate::contract::Output;
use crate::contract::event::Event;
use crate::contract::wire::{Message, POSTPONED, POSTPONEMENT};
use crate::failure::FitnessView;
use crate::model::consistency::{Consistency, SessionPosition};
use crate::model::memory::MemoryPressure;
use crate::model::memory_limit::Headroom;
use crate::model::placement::Placement;
use crate::model::refusal::Refusal;
use crate::model::request::{Admin, Call, Reply, RequestId, RequestOptions};
use crate::model::run::KeptReads;
use crate::model::split::ChildState;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requester {
    /// If `position_group` is set, the reply carries the session position for that group.
    Local { id: RequestId, position_group: Option<PartitionId> },
    /// Another node, which forwarded the request of one of its connections.
    Remote {
        node: NodeId,
        incarnation: u64,
        sequence: u64,
        generation: u64,
        position_group: Option<PartitionId>,
    },
    /// The shard itself, which needs no reply and observes the effect instead.
    Internal,
}

impl Requester {
    /// Connection ids are unique only per node, so those of other nodes are XORed with this.
    pub fn connection_mask(&self) -> u64 {
        if let Requester::Remote { node, .. } = self { Self::mask_of(*node) } else { 0 }
    }

    pub fn mask_of(node: NodeId) -> u64 {
        node.0.rotate_left(32)
    }

    /// Changes the group whose session position the reply carries, if it carries one.
    pub fn retarget(&mut self, partition: PartitionId) {
        if let Requester::Local { position_group, .. } | Requester::Remote { position_group, .. } = self
            && position_group.is_some()
        {
            *position_group = Some(partition);
        }
    }
}

#[derive(Clone, Debug)]
pub struct Work {
    pub requester: Requester,
    /// The client connection: [`Request::connection`](crate::contract::Request::connection).
    pub connection: u64,
    pub call: Call,
    pub options: RequestOptions,
    pub deadline: Time,
    /// Whether it must take effect in its connection's order, and therefore at the leader.
    pub keeps_order: bool,
    /// The partition count at the time it was routed.
    pub partition_count: u32,
    /// The number of keyspaces with their own groups that were known when it was routed.
    pub keyspace_count: u16,
    /// Its sequence number among this shard's requests.
    pub arrival: u64,
}

// It is moved many times, and `memcpy` takes a slower path above this size.
const _: () = assert!(size_of::<Work>() <= 256);

impl Work {
    /// Such a read's deadline is never postponed.
    pub fn is_bounded_read(&self) -> bool {
        is_read(&self.call) && matches!(self.options.consistency, Some(Consistency::Bounded(_)))
    }

    /// The consistency level, if this is a weak read. `WATCH` never is one, because its fingerprints are
    /// compared where the transaction runs.
    #[inline]
    pub fn weak_level(&self) -> Option<Consistency> {
        let level = self.options.consistency.filter(|_| !self.options.strict)?;
        let is_eligible = is_read(&self.call) && !matches!(self.call, Call::Fingerprint { .. });
        (level != Consistency::Strong && is_eligible).then_some(level)
    }

    /// Whether any replica may answer it: a weak read, or a session's read at a merged keyspace's default.
    #[inline]
    pub fn suits_any_replica(&self, partition: PartitionId, placement: &Placement) -> bool {
        self.weak_level().is_some()
            || (self.options.wants_position
                && matches!(self.call, Call::Command { command, .. } if command.is_read())
                && placement.is_merged(partition))
    }

    /// Whether it must keep its place in its pipeline through a split.
    pub fn keeps_order(&self) -> bool {
        (self.keeps_order || matches!(self.requester, Requester::Remote { .. }))
            && self.weak_level().is_none()
    }

    /// The number of client commands that the request stands for.
    #[inline]
    pub fn commands(&self) -> u32 {
        match &self.call {
            Call::Command { arguments, .. } if self.options.is_coalesced => arguments.len() as u32 / 2,
            Call::Transaction { commands, .. } if self.options.is_coalesced => commands.len() as u32,
            _ => 1,
        }
    }

    /// Whether it is a [run](crate::model::run).
    #[inline]
    pub fn is_run(&self) -> bool {
        self.options.is_coalesced && matches!(self.call, Call::Transaction { .. })
    }

    /// Its own connection, or those of a shared run.
    pub fn connections(&self) -> impl Iterator<Item = u64> {
        let (shared, mask) = (self.options.connections.as_deref(), self.requester.connection_mask());
        let own = shared.is_none().then_some(self.connection);
        shared.into_iter().flat_map(|it| &it.0).map(move |connection| connection ^ mask).chain(own)
    }

    pub fn is_run_with_scripts(&self) -> bool {
        self.is_run() && self.call.has_script()
    }

    #[must_use]
    pub fn into_strong(mut self) -> Work {
        self.options.strict = true;
        self
    }

    pub fn timeout_reply(&self, default: Refusal) -> Reply {
        match self.options.consistency.filter(|_| is_read(&self.call)) {
            Some(Consistency::Bounded(bound)) => Reply::Refused(Refusal::new(
                ErrorCode::Stale,
                format!("no reachable replica is known to be at most {bound} ms old, nothing was done"),
            )),
            _ => Reply::Refused(default),
        }
    }
}

#[inline]
pub fn is_read(call: &Call) -> bool {
    match call {
        Call::Command { command, .. } => command.is_read(),
        Call::Fingerprint { .. } | Call::Admin(Admin::Reads(_) | Admin::UnchangedReads(_)) => true,
        _ => false,
    }
}

#[inline]
pub fn is_read_only(call: &Call) -> bool {
    let only_reads = |command: &Command| command.is_read() || command.name == "eval_ro";
    match call {
        Call::Transaction { commands, .. } => commands.iter().all(|(command, _)| only_reads(command)),
        Call::Command { command, .. } => only_reads(command),
        Call::Admin(Admin::Reads(_) | Admin::UnchangedReads(_)) => true,
        _ => false,
    }
}

pub fn has_reads(call: &Call) -> bool {
    match call {
        Call::Transaction { commands, .. } => commands.iter().any(|(command, _)| command.is_read()),
        _ => is_read(call),
    }
}

/// An applied entry that may decide requests which this shard has forwarded.
#[derive(Debug)]
pub enum LogOutcome {
    /// The entry holds this forward, with its [logged reply](crate::model::payload::LoggedReply).
    Applied { sequence: u64, reply: Bytes, position: SessionPosition },
    /// The replica has answered the reads that the leader left to it, in the form of [`READ_VALUES`]. `None`
    /// if it could not.
    ///
    /// [`READ_VALUES`]: crate::contract::wire::READ_VALUES
    Read { sequence: u64, values: Option<Value> },
    /// The entry is the first of `term`. The replica has reported on all entries after `skipped_to`.
    NewTerm { partition: PartitionId, term: u64, skipped_to: u64 },
}

#[derive(Debug, Default)]
pub struct Outbox {
    /// Key locations, needed to prepare scripts, which can compute key names.
    pub locations: Arc<Placement>,
    /// The nodes that are short of memory, which replicas consult before they write.
    pub memory: MemoryPressure,
    pub fitness: FitnessView,
    pub congestion: crate::model::congestion::Congestion,
    /// See [`Window`](consort_raft::window::Window).
    pub window_span: std::time::Duration,
    /// How long acknowledgements wait for saturated disks.
    pub disk_queue: std::time::Duration,
    pub quota: crate::admission::Quota,
    pub headroom: Headroom,
    /// Whether `CLIENT PAUSE` is in force, during which expired keys are not deleted.
    pub is_paused: bool,
    /// How far cluster time here may be ahead of the slowest member's wall clock.
    pub clock_lead_ms: u64,
    /// The true time, while a batch that took long is being finished.
    pub late_at: Option<Time>,
    /// Set during a forced recovery, when any [former copy](crate::model::former_copies) may be the last.
    pub keeps_all_copies: bool,
    /// The statistics since the worker last took them.
    counts: Counts,
    pub answers: Vec<(Requester, Reply)>,
    /// The connections whose writes were proposed ([`Work::connection`]).
    pub writers: Vec<u64>,
    /// Session positions from the replies of other nodes.
    pub positions: BTreeMap<RequestId, SessionPosition>,
    /// Requests that timed out without effect.
    pub timed_out: Vec<(PartitionId, Work)>,
    /// The local requests that have got more time, so that those behind them get it too.
    pub postponed: Vec<RequestId>,
    /// Requests that the local replica cannot serve and that had no effect. They are retried at the given
    /// node, or later.
    pub redirected: Vec<(PartitionId, Work, Option<NodeId>)>,
    pub log_outcomes: Vec<LogOutcome>,
    /// The reads of the forwarded runs that [keep their values](RequestOptions::keeps_values), by sequence.
    pub kept_reads: BTreeMap<u64, KeptReads>,
    pub reports: Vec<Report>,
    pub reconfigurations: Vec<ReconfigurationRequest>,
    pub lost_writes: Vec<(PartitionId, Vec<Lost>)>,
    /// Groups whose local replica must be reset to empty.
    pub to_reset: Vec<PartitionId>,
    pub children: Vec<ChildState>,
    /// All other outputs, in order.
    pub outputs: Vec<Output>,
    consensus: BTreeMap<NodeId, Vec<(PartitionId, raft::Message)>>,
    writes: Vec<Write>,
    /// The highest urgency among the writes.
    urgency: Option<Urgency>,
    notify_written: bool,
    tokens: Vec<(PartitionId, consort_types::PersistToken)>,
    deferred: Vec<DeferredMessage>,
}

/// A message that must wait for the writes that its partition has issued so far.
#[derive(Debug)]
struct DeferredMessage {
    partition: PartitionId,
    to: NodeId,
    message: raft::Message,
    /// Whether the writes must be durable, or only written.
    durable: bool,
}

impl Outbox {
    #[inline]
    pub fn count(&mut self, partition: PartitionId, counts: Counts) {
        if partition != CATALOGUE {
            self.counts += counts;
        }
    }

    pub fn take_counts(&mut self) -> Counts {
        std::mem::take(&mut self.counts)
    }

    pub fn new(locations: Arc<Placement>) -> Outbox {
        Outbox { locations, ..Outbox::default() }
    }

    /// Raft messages for the same node are coalesced.
    pub fn send_consensus(&mut self, partition: PartitionId, to: NodeId, message: raft::Message) {
        self.consensus.entry(to).or_default().push((partition, message));
    }

    pub fn send(&mut self, to: NodeId, message: Message) {
        self.outputs.push(Output::Send { to, message });
    }

    /// Whether work waits for a link, a disk or a processor on some node.
    pub fn has_long_queues(&self) -> bool {
        !self.congestion.0.is_empty() || self.fitness.longest_delay() >= LONG_WAIT
    }

    /// Keeps a request from timing out while its queue makes progress. Call it several times a second.
    pub fn keep_waiting(&mut self, requester: Requester, deadline: &mut Time, now: Time) {
        if *deadline <= now + POSTPONEMENT * 3 / 4 {
            self.postpone(requester, deadline, now);
        }
    }

    /// Gives a request at least [`POSTPONEMENT`] more, also on the node that has forwarded it.
    pub fn postpone(&mut self, requester: Requester, deadline: &mut Time, now: Time) {
        *deadline = (now + POSTPONEMENT).max(*deadline);
        match requester {
            Requester::Local { id, .. } => {
                self.postponed.push(id);
                self.event(Event::DeadlinePostponed(id, *deadline));
            }
            Requester::Remote { node, incarnation: sender_incarnation, sequence, .. } => {
                let (outcome, (value, position)) = (POSTPONED, Default::default());
                self.send(
                    node,
                    Message::Forwarded { sequence, sender_incarnation, outcome, value, position },
                );
            }
            Requester::Internal => {}
        }
    }

    pub fn event(&mut self, event: Event) {
        self.outputs.push(Output::Event(event));
    }

    /// Queues a partition's log records, with the token to return once they are durable.
    pub fn persist(
        &mut self,
        partition: PartitionId,
        writes: &mut Vec<Write>,
        token: Option<consort_types::PersistToken>,
    ) {
        self.persist_as((Urgency::Immediate, false), partition, writes, token);
    }

    /// Whether no keyspace has a limit of its own, and no node is known to be nine tenths full. A cache
    /// normally stays below that.
    #[inline]
    pub fn may_evict_late(&self) -> bool {
        self.memory.own.limit_bytes > 0
            && self.memory.is_empty()
            && self.locations.memory_limits.values().all(|limit| limit.max_bytes == 0)
    }

    /// `notify_written` requests a notification once the records are written.
    pub fn persist_as(
        &mut self,
        (urgency, notify_written): (Urgency, bool),
        partition: PartitionId,
        writes: &mut Vec<Write>,
        token: Option<consort_types::PersistToken>,
    ) {
        if !writes.is_empty() || token.is_some() {
            self.urgency = Some(self.urgency.map_or(urgency, |current| current.min(urgency)));
        }
        self.notify_written |= notify_written;
        if self.writes.is_empty() && !writes.is_empty() {
            // Most batches have one group, whose records then need no copy.
            std::mem::swap(&mut self.writes, writes);
            writes.reserve(self.writes.len().next_power_of_two());
        } else {
            self.writes.append(writes);
        }
        self.tokens.extend(token.map(|token| (partition, token)));
    }

    /// Records entries that a deposed primary truncates. They are persisted separately before the truncation.
    pub fn record_lost(&mut self, partition: PartitionId, entries: Vec<Lost>) {
        self.lost_writes.push((partition, entries));
    }

    /// Discards the queued messages and tokens of a dropped replica.
    pub fn forget(&mut self, partition: PartitionId) {
        self.tokens.retain(|(owner, _)| *owner != partition);
        self.deferred.retain(|deferred| deferred.partition != partition);
        self.consensus.values_mut().for_each(|messages| messages.retain(|(owner, _)| *owner != partition));
    }

    /// Sends a message once the writes that `partition` has issued so far are durable.
    pub fn send_when_durable(&mut self, partition: PartitionId, to: NodeId, message: raft::Message) {
        self.deferred.push(DeferredMessage { partition, to, message, durable: true });
    }

    /// Sends a message once the writes that `partition` has issued so far would survive a process crash.
    pub fn send_when_written(&mut self, partition: PartitionId, to: NodeId, message: raft::Message) {
        self.deferred.push(DeferredMessage { partition, to, message, durable: false });
    }
}

/// Tracks log batches in flight and holds back the tokens and messages that depend on them.
#[derive(Debug, Default)]
pub struct DurabilityBarrier {
    last_number: u64,
    persisted: u64,
    written: u64,
    /// The last batch with records of each partition.
    last_batch: BTreeMap<PartitionId, u64>,
    waiting: VecDeque<PendingBatch>,
}

#[derive(Debug)]
struct PendingBatch {
    number: u64,
    tokens: Vec<(PartitionId, consort_types::PersistToken)>,
    messages: Vec<(PartitionId, NodeId, raft::Message)>,
    /// Messages that need the batch only to be written, not synced.
    once_written: Vec<(PartitionId, NodeId, raft::Message)>,
}

#[derive(Debug, Default)]
pub struct Released {
    pub tokens: Vec<(PartitionId, consort_types::PersistToken)>,
    pub messages: Vec<(PartitionId, NodeId, raft::Message)>,
}

impl DurabilityBarrier {
    pub fn written(&mut self, number: u64) -> Released {
        assert!(number <= self.last_number, "written batch was never issued");
        let mut released = Released::default();
        let from = self.waiting.partition_point(|waiting| waiting.number <= self.written);
        for waiting in self.waiting.range_mut(from..).take_while(|waiting| waiting.number <= number) {
            released.tokens.extend_from_slice(&waiting.tokens);
            released.messages.append(&mut waiting.once_written);
        }
        self.written = self.written.max(number);
        released
    }

    pub fn persisted(&mut self, number: u64) -> Released {
        assert!(number <= self.last_number, "durable batch was never issued");
        self.persisted = self.persisted.max(number);
        self.written = self.written.max(number);
        let mut released = Released::default();
        while self.waiting.front().is_some_and(|waiting| waiting.number <= self.persisted) {
            if let Some(waiting) = self.waiting.pop_front() {
                released.tokens.extend(waiting.tokens);
                released.messages.extend(waiting.messages);
                released.messages.extend(waiting.once_written);
            }
        }
        released
    }

    pub fn last_number(&self) -> u64 {
        self.last_number
    }

    pub fn persisted_number(&self) -> u64 {
        self.persisted
    }

    /// Discards everything that waits for a dropped replica, so that a later replica of the partition does
    /// not take those completions for its own.
    pub fn forget(&mut self, partition: PartitionId) {
        for waiting in &mut self.waiting {
            waiting.tokens.retain(|(owner, _)| *owner != partition);
            waiting.messages.retain(|(owner, ..)| *owner != partition);
            waiting.once_written.retain(|(owner, ..)| *owner != partition);
        }
    }

    /// Drains the outbox into outputs: messages first, since a leader's appends need not wait for its own
    /// disk, then one log batch.
    pub fn flush(&mut self, outbox: &mut Outbox, outputs: &mut Vec<Output>) {
        let number = self.last_number + 1;
        for (partition, _) in &outbox.tokens {
            self.last_batch.insert(*partition, number);
        }
        let mut waits: Vec<(u64, DeferredMessage)> = Vec::new();
        for deferred in outbox.deferred.drain(..) {
            let reached = if deferred.durable { self.persisted } else { self.written };
            match self.last_batch.get(&deferred.partition) {
                Some(&batch) if batch > reached => waits.push((batch, deferred)),
                _ => outbox
                    .consensus
                    .entry(deferred.to)
                    .or_default()
                    .push((deferred.partition, deferred.message)),
            }
        }
        outputs.append(&mut outbox.outputs);
        while let Some((to, messages)) = outbox.consensus.pop_first() {
            send_coalesced(to, messages, outputs);
        }
        if !outbox.writes.is_empty() || !outbox.tokens.is_empty() {
            self.last_number = number;
            let tokens = std::mem::take(&mut outbox.tokens);
            self.waiting.push_back(PendingBatch {
                number,
                tokens,
                messages: Vec::new(),
                once_written: Vec::new(),
            });
            // The next batch is likely to be of similar size.
            let next_writes = Vec::with_capacity(outbox.writes.len().next_power_of_two().min(1024));
            let writes = std::mem::replace(&mut outbox.writes, next_writes);
            let urgency = outbox.urgency.take().unwrap_or_default();
            let notify_written = std::mem::take(&mut outbox.notify_written);
            outputs.push(Output::Persist(Batch { number, writes, urgency, notify_written }));
        }
        for (batch, DeferredMessage { partition, to, message, durable }) in waits {
            let index = self.waiting.partition_point(|waiting| waiting.number < batch);
            let waiting = &mut self.waiting[index];
            let queue = if durable { &mut waiting.messages } else { &mut waiting.once_written };
            queue.push((partition, to, message));
        }
    }
}

/// Coalesces the small messages of many partitions into one frame. Messages with entries go alone, which
/// bounds the frame size.
fn send_coalesced(to: NodeId, messages: Vec<(PartitionId, raft::Message)>, outputs: &mut Vec<Output>) {
    let mut small = Vec::new();
    for (partition, message) in messages {
        if message.carries_entries() {
            outputs.push(Output::Send { to, message: Message::Raft { partition, message } });
        } else {
            small.push((partition, message));
        }
    }
    match small.len() {
        0 => {}
        1 => {
            let (partition, message) = small.remove(0);
            outputs.push(Output::Send { to, message: Message::Raft { partition, message } });
        }
        _ => outputs.push(Output::Send { to, message: Message::Many(small) }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::memory::MemoryUsage;

    #[test]
    fn cache_at_its_usual_level_estimates_no_growth() {
        let (mut outbox, usage) =
            (Outbox::default(), |used_bytes| MemoryUsage { used_bytes, limit_bytes: 100 });
        outbox.memory.own = usage(85);
        assert!(outbox.may_evict_late());
        outbox.memory.record(NodeId(2), usage(91), Time(0), Time::NEVER);
        assert!(!outbox.may_evict_late());
    }
}
