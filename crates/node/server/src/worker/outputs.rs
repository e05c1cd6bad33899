//! Passes a shard's outputs to peers, its log, connections and other workers.

use std::rc::Rc;

use consort_cluster::contract::event::Event;
use consort_cluster::contract::wire::Message;
use consort_cluster::contract::{Input, Output};
use consort_cluster::model::consistency::SessionPosition;
use consort_cluster::model::request::Reply;
use consort_data::reply_memory::memory_of;
use consort_process::charge::TransitCharge;
use consort_session::coordinator::finish_orphan;
use consort_session::pubsub::Push;
use consort_session::replies::Outcome;
use consort_state::clients::Client;
use consort_state::clients::memory::NEGLIGIBLE_BYTES;
use consort_types::{CATALOGUE, PartitionId};

use super::slab::worker_of;
use super::{Engine, ForWorker, ReplyTo, State, Worker, account, events};
use crate::worker::inbox::{Delivery, Inbox};
use crate::worker::log_writer::Job;

/// The maximum number of connections that the worker sends replies for at the end of a batch. The rest send
/// in their own turns, interleaved with peers.
const SENDS_PER_BATCH: usize = 256;

/// The output buffer limit for subscribers, as in Redis. It is lower because other clients control the volume
/// and the fan-out.
const MAX_SUBSCRIBER_BYTES: usize = 32 << 20;

impl ForWorker {
    /// Moves the deliveries to the worker's inbox without waking it. Returns whether there were any.
    #[inline]
    pub(super) fn flush(&mut self, inbox: &Inbox) -> bool {
        if !self.requests.is_empty() {
            self.other.push(Delivery::Requests(std::mem::take(&mut self.requests)));
        }
        if !self.replies.is_empty() {
            let charge = std::mem::take(&mut self.replies_charge);
            self.other.push(Delivery::Replies(std::mem::take(&mut self.replies), charge));
        }
        let has_any = !self.other.is_empty();
        if has_any {
            inbox.append(self.other.drain(..));
        }
        has_any
    }
}

impl Worker {
    /// Delivers a message to a subscriber, and disconnects it if its output buffer is over the limit.
    pub(super) fn deliver(&self, state: &mut State, push: Push<Client>) {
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
    pub(super) fn dispatch_outputs(self: &Rc<Self>, engine: &mut Engine, state: &mut State) {
        let mut outputs = std::mem::take(&mut engine.outputs);
        engine.outbox.refresh(&self.bus.peers, &self.node.context.stats);
        engine.outbox.mark = self.node.folder_history.mark(self.index);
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
                    engine.outbox.send(to, &message, &self.node.context.stats);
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
                Output::Reply { id, reply, position } if worker_of(id.0) == self.index => {
                    self.reply(state, id.0, reply, position)
                }
                Output::Reply { id, reply, position } => {
                    let batch = &mut state.for_workers[worker_of(id.0)];
                    if let Reply::Done(value) = &reply
                        && let bytes @ NEGLIGIBLE_BYTES.. = memory_of(value)
                    {
                        batch.replies_charge.add(bytes);
                    }
                    batch.replies.push((id.0, reply, position))
                }
                Output::Event(event) => {
                    let catalogue = engine.shard.catalogue().map(|catalogue| &**catalogue);
                    engine.roles_changed |= events::record(&event, &self.node.context, catalogue);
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
        engine.outputs = outputs;
        engine.outbox.flush(&self.node.context.stats);
        engine.inputs.extend(engine.log.push(&mut state.jobs).map(|number| Input::Written { number }));
    }

    #[inline]
    pub(super) fn flush_to_workers(&self, state: &mut State) {
        for (batch, inbox) in state.for_workers.iter_mut().zip(&self.bus.inboxes) {
            if batch.flush(inbox) {
                inbox.wake();
            }
        }
    }

    /// For a request of this worker.
    pub(super) fn reply(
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
            None => tracing::error!(id, "reply to an unknown request"),
        }
    }
}
