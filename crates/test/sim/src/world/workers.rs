//! Schedules the batches and timers of each node's workers, and passes inputs between them.

use consort_cluster::contract::{Input, Output, wire};
use consort_types::CATALOGUE;

use super::{Event, World};
use crate::clock::TrueTime;
use crate::node::Thread;
use crate::oracle::Violation;

/// Keeps a shard that always requests an immediate wake-up from stopping virtual time.
const WAKE_GAP: TrueTime = 20_000;
/// More consecutive immediate wake-ups than this, with nothing applied, count as a busy loop.
const MAX_IMMEDIATE_WAKES: u64 = 1_000;

/// One worker of one process of a node.
#[derive(Clone, Copy, Debug)]
pub(super) struct WorkerId {
    pub node: usize,
    pub generation: u64,
    pub index: usize,
}

impl World {
    fn thread(&mut self, worker: WorkerId) -> Option<&mut Thread> {
        Some(&mut self.process(worker.node, worker.generation)?.threads[worker.index])
    }

    pub(super) fn workers_of(&self, node: usize) -> impl Iterator<Item = WorkerId> + use<> {
        let count = self.nodes[node].process.as_ref().map_or(0, |process| process.threads.len());
        let generation = self.nodes[node].generation;
        (0..count).map(move |index| WorkerId { node, generation, index })
    }

    pub(super) fn enqueue(&mut self, node: usize, generation: u64, input: Input) {
        let Some(process) = self.process(node, generation) else { return };
        if let Input::Request(request) = &input {
            process.experience.on_request(request);
        }
        if process.threads.len() == 1 {
            self.enqueue_for(WorkerId { node, generation, index: 0 }, input);
        } else if matches!(input, Input::Message { .. }) && !process.is_free(0) {
            process.received.push(input);
        } else {
            for (index, input) in process.route(input) {
                self.enqueue_for(WorkerId { node, generation, index }, input);
            }
        }
    }

    pub(super) fn enqueue_for(&mut self, worker: WorkerId, input: Input) {
        let at = self.at;
        if let Some(thread) = self.thread(worker) {
            thread.enqueue(input, at);
            self.schedule_step(worker);
        }
    }

    /// Delivers a message that a shard has addressed to its own node.
    pub(super) fn send_locally(&mut self, sender: WorkerId, message: wire::Message) {
        let from = self.nodes[sender.node].id;
        let Some(process) = self.process(sender.node, sender.generation) else { return };
        let parts = process.route(Input::Message { from, incarnation: process.incarnation, message });
        let is_for_all = parts.len() > 1;
        for (index, input) in parts.into_iter().filter(|(index, _)| !is_for_all || *index != sender.index) {
            self.counters.add("workers.local_messages");
            self.enqueue_for(WorkerId { index, ..sender }, input);
        }
    }

    /// Passes on the placement that the catalogue's worker has read.
    pub(super) fn share_placement(&mut self, node: usize) {
        let Some(process) = &self.nodes[node].process else { return };
        let (reader, placement) = (process.owner(CATALOGUE), process.placement.clone());
        for worker in self.workers_of(node).filter(|worker| worker.index != reader) {
            self.enqueue_for(worker, Input::Placement(placement.clone()));
        }
    }

    pub(super) fn schedule_step(&mut self, worker: WorkerId) {
        let node = &mut self.nodes[worker.node];
        let at = (self.at + node.random.between(2_000, 80_000)).max(node.paused_until);
        if self.thread(worker).is_some_and(|thread| !std::mem::replace(&mut thread.step_scheduled, true)) {
            self.queue.push(at, Event::Step(worker));
        }
    }

    /// Begins a batch, or ends one that takes time.
    pub(super) fn on_step(&mut self, worker: WorkerId) -> Result<(), Violation> {
        let (at, node) = (self.at, &self.nodes[worker.node]);
        let runs_at = node.throttle.next_run(at.max(node.paused_until)).start;
        let Some(process) = self.process(worker.node, worker.generation) else { return Ok(()) };
        if runs_at > at {
            self.queue.push(runs_at, Event::Step(worker));
            return Ok(());
        }
        if let Some(outputs) = process.threads[worker.index].unsent.take() {
            return self.end_batch(worker, outputs);
        }
        if process.is_in_long_batch(worker.index) {
            return Ok(());
        }
        let mut outputs = self.nodes[worker.node].run_batch(worker.index, self.scenario.resources, at);
        let Some(thread) = self.thread(worker).filter(|thread| thread.batch.end > at) else {
            return self.end_batch(worker, outputs);
        };
        // The oracles compare events and writes with the shard's state, so they get those at once.
        let leaves = |output: &mut Output| matches!(output, Output::Send { .. } | Output::Reply { .. });
        thread.unsent = Some(outputs.extract_if(.., leaves).collect());
        let ends_at = thread.batch.end;
        self.queue.push(ends_at, Event::Step(worker));
        self.on_outputs(worker, outputs)
    }

    pub(super) fn end_long_batch(&mut self, node: usize, generation: u64) -> Result<(), Violation> {
        let (now, at) = (self.nodes[node].now(self.at), self.at);
        let Some(process) = self.process(node, generation) else { return Ok(()) };
        let Some((index, outputs)) = process.end_long_batch(now, at) else { return Ok(()) };
        self.end_batch(WorkerId { node, generation, index }, outputs)
    }

    fn end_batch(&mut self, worker: WorkerId, outputs: Vec<Output>) -> Result<(), Violation> {
        let WorkerId { node, generation, index } = worker;
        let Some(process) = self.process(node, generation) else { return Ok(()) };
        let thread = &mut process.threads[index];
        thread.step_scheduled = false;
        // A backlog of reads is progress too, although it applies nothing.
        if outputs
            .iter()
            .any(|output| matches!(output, Output::Reply { reply: consort_cluster::Reply::Done(_), .. }))
        {
            thread.immediate_wakes = 0;
        }
        let more =
            thread.waits_since().is_some() || thread.busy.is_some() || process.shard.0[index].has_turns();
        let applied =
            thread.applied_epoch.take().map(|epoch| Input::AppliedEpoch { shard: index as u8, epoch });
        let received = if index == 0 { std::mem::take(&mut process.received) } else { Vec::new() };
        if process.shard.0[index].delays_writes() {
            self.counters.add("client.anticipated");
        }
        self.on_outputs(worker, outputs)?;
        received.into_iter().chain(applied).for_each(|input| self.enqueue(node, generation, input));
        self.follow_frontend(node, Vec::new());
        if self.process(node, generation).is_some() {
            if more {
                self.schedule_step(worker);
            }
            self.start_sync(node, generation);
            self.schedule_wake(worker);
        }
        Ok(())
    }

    fn schedule_wake(&mut self, worker: WorkerId) {
        let (from, node) = (self.at + WAKE_GAP, &mut self.nodes[worker.node]);
        let Some(process) = &mut node.process else { return };
        let (thread, shard) = (&mut process.threads[worker.index], &process.shard.0[worker.index]);
        let at = node.clock.true_at(shard.wake_at(), from);
        if at == thread.wake_at {
            return;
        }
        thread.immediate_wakes = if at == from { thread.immediate_wakes + 1 } else { 0 };
        if thread.immediate_wakes > MAX_IMMEDIATE_WAKES {
            let text =
                format!("node {} keeps waking without making progress: {:?}", node.id.0, shard.wakes_first());
            self.oracles.pending_violation.get_or_insert(Violation::new("spin", text));
            return;
        }
        thread.wake_at = at;
        thread.wake_number += 1;
        if at != TrueTime::MAX {
            self.queue.push(at, Event::Wake { worker, number: thread.wake_number });
        }
    }

    /// Needed after a change of the clock's rate.
    pub(super) fn reschedule_wake(&mut self, node: usize) {
        for worker in self.workers_of(node) {
            self.thread(worker).expect("it runs").wake_at = 0;
            self.schedule_wake(worker);
        }
    }

    pub(super) fn on_wake(&mut self, worker: WorkerId, number: u64) {
        if let Some(thread) = self.thread(worker).filter(|thread| thread.wake_number == number) {
            thread.wake_at = 0;
            self.enqueue_for(worker, Input::Wake);
        }
    }
}
