//! The worker's loop, which drives its shard in batches.
//!
//! Connections, peers, the log writer and other workers queue inputs and wake the worker's loop. It runs
//! after all tasks that were already ready, so one batch holds the input of many connections. A batch
//! ([`Worker::batch`]) is synchronous: take the inputs, read the clock, step each input, finish once and
//! dispatch the outputs. That makes one handover to the log, one write per peer, one write per connection and
//! one wakeup per other worker.
//!
//! The clock is read *after* the inputs are taken. A read served under a lease therefore arrived before that
//! time, so checking the lease against it is safe.

use std::io;
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use consort_cluster::contract::event::Event;
use consort_cluster::contract::wire::Message;
use consort_cluster::contract::{Input, Output};
use consort_cluster::model::admission::MAX_BATCH_TIME;
use consort_cluster::model::consistency::SessionPosition;
use consort_cluster::model::request::{Reply, RequestId};
use consort_data::Table;
use consort_data::reply_memory::memory_of;
use consort_process::allocator;
use consort_process::charge::TransitCharge;
use consort_resp::Value;
use consort_session::coordinator::finish_orphan;
use consort_session::pubsub::Push;
use consort_session::replies::Outcome;
use consort_shard::Shard;
use consort_state::clients::Client;
use consort_state::clients::memory::NEGLIGIBLE_BYTES;
use consort_types::{CATALOGUE, PartitionId, Time, Urgency};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::{ReplyTo, State, Worker, account, events};
use crate::worker::inbox::{Delivery, KeysInSlot, RemoteRequest};
use crate::worker::log_writer::{Job, LogHandle};
use crate::worker::replies::SendReplies;

/// The minimum interval between updates of the cluster view, unless roles change.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(100);

/// The maximum number of connections that the worker sends replies for at the end of a batch. The rest send
/// in their own turns, interleaved with peers.
const SENDS_PER_BATCH: usize = 256;

/// The output buffer limit for subscribers, as in Redis. It is lower because other clients control the volume
/// and the fan-out.
const MAX_SUBSCRIBER_BYTES: usize = 32 << 20;

/// A burst of messages for subscribers must not enlarge the inbox for good.
const RETAINED_DELIVERIES: usize = 4096;

impl State {
    /// Queues the shard's next turn if nothing else is left.
    fn has_input(&mut self) -> bool {
        if self.inputs.is_empty() {
            self.inputs.extend(self.shard.next_turn());
        }
        !self.inputs.is_empty()
    }
}

impl Worker {
    /// Runs until the node stops. Must be awaited on the worker's own `LocalSet`.
    pub async fn drive(self: Rc<Self>) {
        // The timer is only moved earlier: resetting it costs a system call, and most deadlines are obsolete
        // by the next batch.
        let mut alarm = pin!(tokio::time::sleep(Duration::ZERO));
        let mut alarm_at = Time::default();
        loop {
            self.scheduled.set(false);
            let wake_at = self.batch();
            if self.state.borrow().finished {
                return allocator::reset_block_cache(false);
            }
            let now = self.node.clock.time();
            self.bus.pulses[self.index].set_due_at(wake_at.max(now));
            if wake_at <= now {
                // Let this batch's output be sent before the next batch, which may be long.
                tokio::task::yield_now().await;
                // That has polled the sockets. Their input should not wait for another turn.
                if self.state.borrow().shard.has_turns() {
                    tokio::task::yield_now().await;
                }
                continue;
            }
            if alarm.is_elapsed() || wake_at < alarm_at {
                let Some(instant) = self.node.clock.instant_of(wake_at) else {
                    self.inbox.notified().await;
                    continue;
                };
                alarm.as_mut().reset(tokio::time::Instant::from_std(instant));
                alarm_at = wake_at;
            }
            tokio::select! {
                biased;
                () = self.inbox.notified() => {}
                () = &mut alarm => {}
            }
        }
    }

    /// Forwards completions of the kernel's log writes to the inbox.
    pub async fn watch_log(self: Rc<Self>, log: LogHandle) {
        let event = log.completion_fd().and_then(|event| event.map(readable).transpose());
        let event =
            event.unwrap_or_else(|error| panic!("cannot wait for the log's completion event: {error}"));
        let Some(event) = event else { return };
        while let Ok(mut ready) = event.readable().await {
            ready.clear_ready();
            if let Some(number) = log.take_written() {
                self.inbox.push(Delivery::Input(Input::Persisted { number }));
            }
        }
    }

    /// Runs one batch and returns when the next is due if nothing wakes the worker.
    fn batch(self: &Rc<Self>) -> Time {
        let counts = allocator::defer_counts();
        let mut guard = self.state.borrow_mut();
        let state = &mut *guard;
        let mut deliveries = std::mem::take(&mut state.deliveries);
        self.inbox.take(&mut deliveries);
        self.queues_in_inbox.set(false);
        for delivery in deliveries.drain(..) {
            self.on_delivery(state, delivery);
        }
        deliveries.shrink_to(RETAINED_DELIVERIES);
        state.deliveries = deliveries;

        let now = self.node.clock.now();
        self.begin_batch(state, now.time);
        let due = state.shard.wake_at() <= now.time;
        if due {
            state.inputs.push_back(Input::Wake);
        }
        self.check_logs(state, now.time);
        state.shard.set_paused(self.node.context.clients.pause().is_active());
        let mut time = now.time;
        let late_at = time + MAX_BATCH_TIME;
        state.shard.trace_one_in(self.node.context.diagnostics.load().max_stride());
        state.shard.begin_batch(time);
        state.replies.renew_shares(&self.bus.peers);
        while time <= late_at && state.has_input() {
            for turn in (0..Table::PREFETCH_BATCH).cycle() {
                if turn == 0 && state.inputs.len() > 1 {
                    state.shard.prefetch(state.inputs.iter());
                }
                let Some(input) = state.inputs.pop_front().or_else(|| state.shard.next_turn()) else { break };
                counts.publish();
                self.report_memory(state, now);
                state.replies.before_step(&input, &self.node.context);
                state.shard.step(now, input, &mut state.outputs);
                time = self.node.clock.time();
                state.shard.end_step(time);
                if state.replies.after_step(counts.pending_bytes().max(0) as usize) || time > late_at {
                    break;
                }
            }
            state.replies.set_limits(None, &self.node.context);
            match time > late_at {
                true => state.shard.finish_late(now, time, &mut state.outputs),
                false => state.shard.finish(now, &mut state.outputs),
            }
            self.node.context.stats.add_counts(state.shard.take_counts());
            state.dirty = true;
            state.replies.on_dispatch();
            self.dispatch_outputs(state);
            state.inputs.extend(state.written.take().map(|number| Input::Written { number }));
            time = self.node.clock.time();
            state.shard.end_step(time);
        }
        state.replies.renew_shares(&self.bus.peers);
        if state.shard.has_traces() {
            self.publish_timings(state, time);
        }
        self.flush_to_workers(state);
        for pipeline in state.answered.drain(..) {
            let mut pipeline = pipeline.borrow_mut();
            pipeline.send(&self.node.context.stats);
            account::update(&mut pipeline);
        }
        self.publish(state, now.time);
        if state.handing_over {
            self.bus.handed_over[self.index].store(state.shard.leads_none(), Ordering::Release);
        }
        if !state.inputs.is_empty() || state.shard.has_turns() {
            return now.time;
        }
        let next_publish = if state.dirty { state.published + PUBLISH_INTERVAL } else { Time::NEVER };
        state.shard.wake_at().min(next_publish)
    }

    fn on_delivery(self: &Rc<Self>, state: &mut State, delivery: Delivery) {
        match delivery {
            Delivery::Input(input) => {
                if let Input::Placement(placement) = &input {
                    self.set_placement(placement);
                    // Reported at the end of this batch, after the earlier requests have been routed by the
                    // old placement.
                    let applied = Input::AppliedEpoch { shard: self.index as u8, epoch: placement.epoch };
                    let catalogue_worker = self.node.owner(CATALOGUE);
                    state.for_workers[catalogue_worker].other.push(Delivery::Input(applied));
                }
                state.inputs.push_back(input);
            }
            Delivery::Requests(requests) => {
                for RemoteRequest { worker, mut request } in requests {
                    let reply_to = ReplyTo::Worker { worker, id: request.id.0 };
                    request.id = RequestId(state.reply_targets.insert(reply_to));
                    state.inputs.push_back(Input::Request(request));
                }
            }
            Delivery::Replies(replies, _charge) => {
                for (id, reply, position) in replies {
                    self.reply(state, id, reply, position);
                }
            }
            Delivery::Reads { worker, client, mut reads } => {
                reads.answer(&mut *state.shard, self.node.clock.now());
                self.node.context.stats.add_counts(state.shard.take_counts());
                let charge = TransitCharge::new(reads.reply_bytes() / NEGLIGIBLE_BYTES * NEGLIGIBLE_BYTES);
                state.for_workers[worker].other.push(Delivery::ReadsAnswered { client, reads, charge });
            }
            Delivery::ReadsAnswered { client, reads, charge } => {
                drop(charge);
                if let Some(pipeline) = self.connections.borrow().get(&client) {
                    let mut pipeline = pipeline.borrow_mut();
                    pipeline.answered_reads.push(reads);
                    account::update(&mut pipeline);
                    pipeline.wake();
                }
            }
            Delivery::KeysInSlot { worker, id, query } => {
                let partition = self.placement().partition_of(query.slot);
                let answer = keys_in_slot(&state.shard, partition, query);
                state.for_workers[worker].replies.push((id, Reply::Done(answer), None));
            }
            Delivery::Published(push, _charge) => {
                push.subscriber.deliveries.lock().pending -= 1;
                self.deliver(state, push);
            }
            Delivery::Connection(accepted) => (self.start_connection)(self, accepted),
            Delivery::Recover(orders, reply) => {
                let now = self.node.clock.now();
                orders.iter().for_each(|order| state.shard.recover(order, now));
                let _ = reply.send(state.shard.survey(now));
                state.inputs.push_back(Input::Wake);
            }
            Delivery::HandOver => {
                state.handing_over = true;
                state.shard.hand_over(self.node.clock.now());
                state.inputs.push_back(Input::Wake);
            }
            Delivery::Drain => {
                self.draining.set(true);
                for pipeline in self.connections.borrow().values() {
                    pipeline.borrow().wake();
                }
            }
            Delivery::Finish => state.finished = true,
        }
    }

    /// Delivers a message to a subscriber, and disconnects it if its output buffer is over the limit.
    fn deliver(&self, state: &mut State, push: Push<Client>) {
        if push.subscriber.is_killed() || !self.node.context.clients.channels().is_expected(&push) {
            return;
        }
        let Push { subscriber: client, topic, message } = push;
        let is_invalidation = topic.is_none();
        let Some(pipeline) = self.connections.borrow().get(&client.id).cloned() else { return };
        let mut pipeline_ref = pipeline.borrow_mut();
        if pipeline_ref.push_message(
            client.protocol(),
            message,
            is_invalidation,
            state.answered.len() < SENDS_PER_BATCH,
        ) {
            state.answered.push(pipeline.clone());
        }
        let limit = self.node.context.settings.output_buffer_bytes.get() as usize;
        // A tracking client may also be reading a large reply, so it gets the normal limit.
        let limit = if is_invalidation { limit } else { limit.min(MAX_SUBSCRIBER_BYTES) };
        if pipeline_ref.reply_bytes() > limit {
            self.node.context.stats.output_buffer_disconnections.add(1);
            client.kill();
        }
        account::update(&mut pipeline_ref);
    }

    /// This worker's connections get their invalidations in the same batch as the reply to the write.
    fn invalidate(&self, state: &mut State, mut pushes: Vec<Push<Client>>) {
        let is_local = |push: &mut Push<Client>| self.connections.borrow().contains_key(&push.subscriber.id);
        pushes.extract_if(.., is_local).for_each(|push| self.deliver(state, push));
        self.bus.send_to_subscribers(pushes);
    }

    /// Dispatches the shard's outputs. Peer messages take longest, so they are sent before the local sync
    /// starts; client replies follow it.
    fn dispatch_outputs(self: &Rc<Self>, state: &mut State) {
        let mut outputs = std::mem::take(&mut state.outputs);
        state.outbox.refresh(&self.bus.peers, &self.node.context.stats);
        state.outbox.mark = self.node.runs.mark(self.index);
        for output in outputs.drain(..) {
            match output {
                Output::Send { to, message: message @ (Message::Usage(_) | Message::Fitness { .. }) }
                    if to == self.node.identity.node() =>
                {
                    let incarnation = self.node.context.incarnation;
                    for (_, batch) in
                        state.for_workers.iter_mut().enumerate().filter(|(worker, _)| *worker != self.index)
                    {
                        let input = Input::Message { from: to, incarnation, message: message.clone() };
                        batch.other.push(Delivery::Input(input));
                    }
                }
                Output::Send { to, message } if to == self.node.identity.node() => {
                    // A message for another worker of this node: a leader's report to the catalogue, or hints
                    // for a replica that has since moved here.
                    let owner = self.node.owner(match &message {
                        Message::Causal { partition, .. } => *partition,
                        _ => CATALOGUE,
                    });
                    let incarnation = self.node.context.incarnation;
                    let input = Input::Message { from: to, incarnation, message };
                    state.for_workers[owner].other.push(Delivery::Input(input));
                }
                Output::Send { to, message } => {
                    state.outbox.send(to, &message, &self.node.context.stats);
                }
                Output::Persist(batch)
                    if batch.urgency == Urgency::Relaxed && state.log.write_now(&batch) =>
                {
                    state.written = batch.notify_written.then_some(batch.number);
                }
                Output::Persist(batch) => state.jobs.push(Job::Persist(batch)),
                Output::Fetch { partition, from, to, max_bytes } => {
                    state.jobs.push(Job::Fetch { partition, from, to, max_bytes });
                }
                Output::ReadSnapshot { partition, snapshot, offset } => {
                    state.jobs.push(Job::ReadSnapshot { partition, snapshot, offset });
                }
                Output::Snapshot(write) => state.jobs.push(Job::Snapshot(write)),
                Output::Restore { partition, segment, entries } => {
                    state.jobs.push(Job::Restore { partition, segment, entries });
                }
                Output::Reclaim { on_demand, is_complete } => {
                    state.jobs.push(Job::Reclaim { on_demand, is_complete, has_begun: false });
                }
                Output::Reply { id, reply, position } => self.reply(state, id.0, reply, position),
                Output::Event(event) => {
                    let catalogue = state.shard.catalogue().map(|catalogue| &**catalogue);
                    state.roles_changed |= events::record(&event, &self.node.context, catalogue);
                    let context = &self.node.context;
                    match &event {
                        Event::Catalogue(catalogue, read_at) => {
                            if let Some(placement) = self.node.apply_catalogue(catalogue, *read_at) {
                                let before = self.placement();
                                self.bus.share_placement(self.index, &placement);
                                self.set_placement(&placement);
                                self.invalidate(
                                    state,
                                    context.clients.tracking().on_placement(&before, &placement),
                                );
                            }
                        }
                        Event::CheckpointNeeded(catalogue, read_at) => {
                            tokio::task::spawn_local(
                                self.clone().store_checkpoint(catalogue.clone(), *read_at),
                            );
                        }
                        Event::Dropped { partition } => self.node.context.cluster.clear_status(*partition),
                        Event::Orphan(orphan) => {
                            tokio::task::spawn_local(finish_orphan(self.clone(), (**orphan).clone()));
                        }
                        Event::KeyspaceEvents(events) => self.bus.publish_keyspace_events(events),
                        _ => {}
                    }
                    let invalidations =
                        context.clients.tracking().on_event(&event, |author| context.client_of(author));
                    if !invalidations.is_empty() {
                        self.invalidate(state, invalidations);
                    }
                }
            }
        }
        state.outputs = outputs;
        state.outbox.flush(&self.node.context.stats);
        state.log.push(&mut state.jobs);
    }

    fn flush_to_workers(&self, state: &mut State) {
        for (worker, batch) in state.for_workers.iter_mut().enumerate() {
            if !batch.requests.is_empty() {
                batch.other.push(Delivery::Requests(std::mem::take(&mut batch.requests)));
            }
            if !batch.replies.is_empty() {
                batch.other.push(Delivery::Replies(
                    std::mem::take(&mut batch.replies),
                    std::mem::take(&mut batch.replies_charge),
                ));
            }
            self.bus.inboxes[worker].append(&mut batch.other);
        }
    }

    fn reply(
        &self,
        state: &mut State,
        id: u64,
        reply: Reply,
        position: Option<(PartitionId, SessionPosition)>,
    ) {
        match state.reply_targets.remove(id) {
            Some(ReplyTo::Connection(target)) => {
                state.in_flight.requests -= 1;
                state.in_flight.bytes -= target.bytes;
                let has_room = state.answered.len() < SENDS_PER_BATCH;
                let mut pipeline = target.pipeline.borrow_mut();
                pipeline.session_positions.extend(position);
                let (outcome, sends) = pipeline.complete_in_batch(target.slot, target.part, reply, has_room);
                match outcome {
                    Outcome::Done => {}
                    Outcome::Refused => self.node.context.stats.replies_refused.add(1),
                    Outcome::Unknown => self.node.context.stats.replies_unknown.add(1),
                }
                account::update(&mut pipeline);
                drop(pipeline);
                if sends {
                    state.answered.push(target.pipeline);
                }
            }
            Some(ReplyTo::Task(sender)) => {
                let bytes = if let Reply::Done(value) = &reply { memory_of(value) } else { 0 };
                let _ = sender.send((reply, TransitCharge::new(bytes / NEGLIGIBLE_BYTES * NEGLIGIBLE_BYTES)));
            }
            Some(ReplyTo::Worker { worker, id }) => {
                if let Reply::Done(value) = &reply
                    && let bytes @ NEGLIGIBLE_BYTES.. = memory_of(value)
                {
                    state.for_workers[worker].replies_charge.add(bytes);
                }
                state.for_workers[worker].replies.push((id, reply, position))
            }
            None => tracing::error!(id, "reply to an unknown request"),
        }
    }

    fn publish(&self, state: &mut State, now: Time) {
        let due = state.roles_changed || now.since(state.published) >= PUBLISH_INTERVAL;
        if state.dirty && due {
            self.publish_status(state, now);
            state.published = now;
        }
    }

    /// Publishes the status immediately, so that `INFO` is current.
    pub fn publish_now(&self) {
        let mut state = self.state.borrow_mut();
        if state.dirty {
            self.publish_status(&mut state, self.node.clock.now().time);
        }
    }

    fn publish_status(&self, state: &mut State, now: Time) {
        self.publish_timings(state, now);
        self.node.context.cluster.set_status(state.shard.changed_status(), now);
        self.node.context.cluster.set_hints(self.index, state.shard.hints());
        self.node.context.cluster.set_clock(self.index, state.shard.clock_status());
        self.node.context.cluster.set_silent(self.index, state.shard.silent(now));
        self.node.context.cluster.set_unfit(self.index, state.shard.unfit(now));
        self.node.context.cluster.set_overloaded(self.index, state.shard.overloaded());
        let is_memory_short = self.node.context.clients.memory().is_short();
        state.shard.set_client_memory_short(is_memory_short);
        self.transaction_gate.set_client_memory_short(is_memory_short);
        if self.index == 0 {
            // Every shard knows the totals.
            self.node.context.cluster.set_keyspace_usage(state.shard.keyspace_usage());
            self.node.context.cluster.set_unheard_by(state.shard.unheard_by(now));
        }
        state.dirty = false;
        state.roles_changed = false;
    }
}

fn readable(event: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: the descriptor stays open while the `OwnedFd` is owned, and the `OwnedFd` is never replaced.
    #[allow(unsafe_code)]
    unsafe { AsyncFd::register_with_interest(event, Interest::READABLE) }.map_err(io::Error::from)
}

pub(super) fn keys_in_slot(shard: &Shard, partition: PartitionId, query: KeysInSlot) -> Value {
    let table = shard.table(partition);
    match query.limit {
        None => {
            Value::Integer(table.map_or(0, |table| table.count_in_slot(query.database, query.slot) as i64))
        }
        Some(limit) => {
            let keys = table.into_iter().flat_map(|table| table.keys_in_slot(query.database, query.slot));
            let names = keys.take(limit).map(consort_data::database::name_of);
            Value::Array(names.map(|name| Value::Bulk(name.to_vec().into())).collect())
        }
    }
}
