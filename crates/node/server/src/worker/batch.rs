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

use consort_cluster::admission::MAX_BATCH_TIME;
use consort_cluster::contract::Input;
use consort_cluster::model::request::Reply;
use consort_data::{Table, effort};
use consort_process::allocator::{self, DeferredCounts};
use consort_process::charge::TransitCharge;
use consort_resp::Value;
use consort_shard::Shard;
use consort_state::clients::memory::NEGLIGIBLE_BYTES;
use consort_types::{CATALOGUE, Now, PartitionId, Time};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::slab::worker_of;
use super::{Engine, State, Worker, account};
use crate::worker::inbox::{Delivery, KeysInSlot};
use crate::worker::log_writer::LogHandle;
use crate::worker::replies::SendReplies;

/// The minimum interval between updates of the cluster view, unless roles change.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(100);

/// A burst of messages for subscribers must not enlarge the inbox for good.
const RETAINED_DELIVERIES: usize = 4096;

impl Engine {
    /// Queues the shard's next turn if nothing else is left.
    fn has_input(&mut self) -> bool {
        if self.inputs.is_empty() {
            self.inputs.extend(self.shard.next_turn());
        }
        !self.inputs.is_empty()
    }

    fn wake_at(&self) -> Time {
        let is_due = !self.inputs.is_empty() || self.shard.has_turns();
        if is_due { Time(0) } else { self.shard.wake_at() }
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
                if self.engine.borrow().shard.has_turns() {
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
        let engine = &mut **self.engine.borrow_mut();
        {
            let state = &mut *self.state.borrow_mut();
            // The other workers begin before this one's batch, which may be long.
            self.flush_to_workers(state);
            self.inbox.take(&mut state.deliveries);
            self.queues_in_inbox.set(false);
            self.take_deliveries(engine, state);
        }

        let now = self.node.clock.now();
        self.begin_batch(engine, now.time);
        self.check_logs(engine, now.time);
        let time = self.step_inputs(engine, &counts, now);
        if engine.shard.has_traces() {
            self.publish_timings(engine, time);
        }
        self.pass_on_replies(&mut self.state.borrow_mut());
        self.publish(engine, now.time);
        if engine.handing_over {
            self.bus.handed_over[self.index].store(engine.shard.leads_none(), Ordering::Release);
        }
        let next_publish = if engine.dirty { engine.published + PUBLISH_INTERVAL } else { Time::NEVER };
        engine.wake_at().min(next_publish)
    }

    #[inline]
    pub(super) fn pass_on_replies(&self, state: &mut State) {
        self.flush_to_workers(state);
        for pipeline in state.answered.drain(..) {
            let mut pipeline = pipeline.borrow_mut();
            pipeline.send(&self.node.context.stats);
            account::update(&mut pipeline);
        }
    }

    fn take_deliveries(self: &Rc<Self>, engine: &mut Engine, state: &mut State) {
        if !state.deliveries.is_empty() {
            let mut deliveries = std::mem::take(&mut state.deliveries);
            deliveries.drain(..).for_each(|delivery| self.on_delivery(engine, state, delivery));
            deliveries.shrink_to(RETAINED_DELIVERIES);
            state.deliveries = deliveries;
        }
    }

    /// Returns the time at the end of the batch.
    fn step_inputs(self: &Rc<Self>, engine: &mut Engine, counts: &DeferredCounts, now: Now) -> Time {
        if engine.shard.wake_at() <= now.time {
            engine.inputs.push_back(Input::Wake);
        }
        engine.shard.set_paused(self.node.context.clients.pause().is_active());
        let mut time = now.time;
        let late_at = time + MAX_BATCH_TIME;
        engine.shard.trace_one_in(self.node.context.diagnostics.load().max_stride());
        engine.shard.begin_batch(time);
        engine.replies.renew_shares(&self.bus.peers);
        let long_command = self.long_command_effort();
        while time <= late_at && engine.has_input() {
            std::mem::swap(&mut engine.inputs, &mut self.later_inputs.borrow_mut());
            for turn in (0..Table::PREFETCH_BATCH).cycle() {
                let mut inputs = self.later_inputs.borrow_mut();
                if turn == 0 && inputs.len() > 1 {
                    engine.shard.prefetch(inputs.iter());
                }
                let Some(input) = inputs.pop_front().or_else(|| engine.shard.next_turn()) else { break };
                drop(inputs);
                counts.publish();
                self.report_memory(engine, now);
                engine.replies.before_step(&input, &self.node.context);
                effort::notify_after(long_command);
                engine.shard.step(now, input, &mut engine.outputs);
                time = self.node.clock.time();
                engine.shard.end_step(time);
                if engine.replies.after_step(counts.pending_bytes().max(0) as usize) || time > late_at {
                    break;
                }
            }
            std::mem::swap(&mut engine.inputs, &mut self.later_inputs.borrow_mut());
            engine.replies.set_limits(None, &self.node.context);
            effort::notify_after(long_command);
            match time > late_at {
                true => engine.shard.finish_late(now, time, &mut engine.outputs),
                false => engine.shard.finish(now, &mut engine.outputs),
            }
            effort::notify_after(usize::MAX);
            self.node.context.stats.add_counts(engine.shard.take_counts());
            engine.dirty = true;
            engine.replies.on_dispatch();
            self.dispatch_outputs(engine, &mut self.state.borrow_mut());
            time = self.node.clock.time();
            engine.shard.end_step(time);
        }
        engine.replies.renew_shares(&self.bus.peers);
        time
    }

    fn on_delivery(self: &Rc<Self>, engine: &mut Engine, state: &mut State, delivery: Delivery) {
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
                if let Input::Distances(distances) = &input {
                    let me = consort_session::node::Node::id(&**self);
                    self.has_distant_peers.set(!distances.farthest(me, |_| true).is_zero());
                }
                engine.inputs.push_back(input);
            }
            Delivery::Requests(requests) => engine.inputs.extend(requests.into_iter().map(Input::Request)),
            Delivery::Replies(..) | Delivery::Published(..) | Delivery::Connection(_) => {
                self.pass_to_connections(state, delivery)
            }
            Delivery::Reads { worker, client, mut reads } => {
                reads.answer(&mut engine.shard, self.node.clock.now());
                self.node.context.stats.add_counts(engine.shard.take_counts());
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
            Delivery::KeysInSlot { id, query } => {
                let partition = self.placement().partition_of(query.slot);
                let answer = keys_in_slot(&engine.shard, partition, query);
                state.for_workers[worker_of(id)].replies.push((id, Reply::Done(answer), None));
            }
            Delivery::Recover(orders, reply) => {
                let now = self.node.clock.now();
                orders.iter().for_each(|order| engine.shard.recover(order, now));
                let _ = reply.send(engine.shard.survey(now));
                engine.inputs.push_back(Input::Wake);
            }
            Delivery::HandOver => {
                engine.handing_over = true;
                engine.shard.hand_over(self.node.clock.now());
                engine.inputs.push_back(Input::Wake);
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

    /// These keep their order: a message needs its connection, and no invalidation may fall behind a reply.
    #[inline]
    pub(super) fn pass_to_connections(self: &Rc<Self>, state: &mut State, delivery: Delivery) {
        match delivery {
            Delivery::Replies(replies, charge) => {
                // A reply that counted twice could get its own connection closed.
                drop(charge);
                replies.into_iter().for_each(|(id, reply, position)| self.reply(state, id, reply, position))
            }
            Delivery::Published(push, _charge) => {
                push.subscriber.deliveries.lock().pending -= 1;
                self.deliver(state, push);
            }
            Delivery::Connection(accepted) => (self.start_connection)(self, accepted),
            _ => unreachable!("not for a connection"),
        }
    }

    fn publish(&self, engine: &mut Engine, now: Time) {
        let due = engine.roles_changed || now.since(engine.published) >= PUBLISH_INTERVAL;
        if engine.dirty && due {
            self.publish_status(engine, now);
            engine.published = now;
        }
    }

    /// Publishes the status immediately, so that `INFO` is current.
    pub fn publish_now(&self) {
        let mut engine = self.engine.borrow_mut();
        if engine.dirty {
            self.publish_status(&mut engine, self.node.clock.now().time);
        }
    }

    fn publish_status(&self, engine: &mut Engine, now: Time) {
        self.publish_timings(engine, now);
        self.node.context.cluster.set_status(engine.shard.changed_status(), now);
        self.node.context.cluster.set_hints(self.index, engine.shard.hints());
        self.node.context.cluster.set_clock(self.index, engine.shard.clock_status());
        self.node.context.cluster.set_silent(self.index, engine.shard.silent(now));
        self.node.context.cluster.set_unfit(self.index, engine.shard.unfit(now));
        self.node.context.cluster.set_overloaded(self.index, engine.shard.overloaded());
        if self.index == 0 {
            // Every shard knows the totals.
            self.node.context.cluster.set_keyspace_usage(engine.shard.keyspace_usage());
            self.node.context.cluster.set_unheard_by(engine.shard.unheard_by(now));
        }
        engine.dirty = false;
        engine.roles_changed = false;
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
