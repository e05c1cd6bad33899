//! Handles node events: message delivery, input batches, disk completions, and process starts and crashes.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use consort_core::{Batch, NodeId, SnapshotWrite, Urgency};
use consort_raft as raft;
use consort_raft::group::{Reconfiguration, ReconfigurationRequest};
use consort_replication::causal;
use consort_replication::contract::{Input, Output, wire};

use super::{Event, World};
use crate::clock::{MILLISECOND, TrueTime};
use crate::node::store::StoreError;
use crate::node::{Node, StartOptions};
use crate::oracle::Violation;

/// Keeps a shard that always requests an immediate wake-up from stopping virtual time.
const WAKE_GAP: TrueTime = 20_000;
/// More consecutive immediate wake-ups than this, with nothing applied, count as a busy loop.
const MAX_IMMEDIATE_WAKES: u64 = 1_000;

impl World {
    pub(super) fn process(&mut self, node: usize, generation: u64) -> Option<&mut crate::node::Process> {
        let node = &mut self.nodes[node];
        if node.generation == generation { node.process.as_mut() } else { None }
    }

    pub(super) fn start_node(&mut self, node: usize) -> Result<(), Violation> {
        if self.nodes[node].outside && !self.procedures.disaster.has_returned(self.nodes[node].id) {
            return Ok(());
        }
        self.start_if_restored(node)?;
        if self.nodes[node].disk_lost {
            self.lose_disk(node);
        }
        let mut options = consort_replication::contract::options::Options::new(self.nodes[node].id, 0, 0);
        options.raft = self.scenario.raft();
        #[cfg(feature = "planted-bugs")]
        {
            options.planted = self.scenario.planted_merged;
        }
        options.snapshot_log_bytes = self.scenario.snapshot_log_bytes;
        options.replay_from = if self.scenario.consensus.quick_start { 1 } else { u64::MAX };
        options.announce_applied = true;
        options.rebuild_pending = self.procedures.rolling.asked.contains_key(&node);
        options.commit_delay = Duration::from_nanos(self.scenario.consensus.commit_delay);
        options.ship_interval = Duration::from_nanos(self.scenario.consensus.ship_interval);
        options.hot_reads = self.scenario.hot_reads;
        options.split_after = Duration::from_millis(self.scenario.split_after_ms.unwrap_or(0));
        options.orders_pipelines = self.scenario.program.is_some_and(crate::program::Program::spans_groups);
        if self.scenario.slow_splits {
            options.split_step_keys = 1 + node % 3;
        }
        if self.scenario.load.as_ref().is_some_and(|load| !load.is_judged) {
            options.min_window_bytes = 1;
        }
        if self.scenario.renames {
            options.max_payload_bytes = super::renames::MAX_PAYLOAD_BYTES;
        }
        if self.scenario.collections {
            options.max_payload_bytes = super::collections::MAX_PAYLOAD_BYTES;
            options.fragment_bytes = super::collections::FRAGMENT_BYTES;
        }
        if self.scenario.is_sloppy() && self.scenario.promises.is_none() {
            let seed = self.scenario.chance;
            options.hint_bytes = [64 << 20, 64 << 20, 4 << 10][(seed / 5 % 3) as usize];
            options.hint_window = Duration::from_secs([3600, 3600, 4][(seed / 15 % 3) as usize]);
        }
        let journal = consort_storage::journal::Options {
            segment_bytes: self.scenario.segment_bytes,
            min_segment_bytes: if self.scenario.reclaims { 4 << 10 } else { self.scenario.segment_bytes },
            maintain_bytes: self.scenario.segment_bytes / 4,
            repairs: self.scenario.scrubs(),
            ..consort_storage::journal::Options::default()
        };
        if self.operator.is_founder(options.node) {
            options.founding = Some(self.operator.founding.clone());
        }
        let start = StartOptions {
            options,
            placement: self.placement.clone(),
            journal,
            planted_session: self.scenario.planted_session,
        };
        let started = self.nodes[node].start(self.at, start);
        let summary = match started {
            Ok(summary) => summary,
            // A process may fail to start on a full disk, so retry later.
            Err(_) if self.nodes[node].full_faults > 0 => {
                self.counters.add("disk.too_full_to_start");
                self.schedule_restart(node, 300 * MILLISECOND);
                return Ok(());
            }
            Err(StoreError(text)) if self.has_rot(node) => {
                self.on_damage_at_start(node, &text);
                return Ok(());
            }
            Err(StoreError(text)) if self.nodes[node].corrupted => {
                let id = self.nodes[node].id.0;
                self.log(|| format!("node {id} fails to start: {text}"));
                self.counters.add("disk.rot_found");
                self.lose_disk(node);
                return self.start_node(node);
            }
            Err(StoreError(text)) => {
                let id = self.nodes[node].id.0;
                return Err(Violation::new("recovery", format!("node {id} fails to start: {text}")));
            }
        };
        let (id, generation) = (self.nodes[node].id, self.nodes[node].generation);
        self.counters.add_many("log.recovered_entries", summary.entries);
        self.counters.add_many("log.recovered_snapshots", summary.snapshots);
        self.story.mark(self.at, 1, id.0);
        self.log(|| {
            format!("node {} starts (generation {generation}, {} entries recovered)", id.0, summary.entries)
        });
        self.oracles.logs.on_start(id);
        self.begin_run(node);
        if self.scenario.relaxed {
            self.oracles.copies.on_start(id, &summary.groups, self.operator.newest());
        }
        for &partition in &self.nodes[node].partitions.clone() {
            self.oracles.digests.on_loaded(id, partition, self.oracles.logs.highest(partition));
        }
        self.nodes[node].corrupted = false;
        self.restore_fence(node);
        Ok(())
    }

    /// With `power_lost` the machine crashes too, losing unsynced data.
    pub(super) fn kill_node(&mut self, node: usize, power_lost: bool) {
        self.record_unreplicated(node);
        let victim = &mut self.nodes[node];
        let seed = victim.random.next();
        let Some(process) = victim.process.take() else { return };
        victim.generation += 1;
        victim.paused_until = 0;
        match power_lost {
            true => victim.disk.crash(seed),
            false => victim.disk.kill(),
        }
        victim.disk_lost |= power_lost && victim.lying;
        victim.losses += u64::from(power_lost);
        let id = victim.id;
        self.oracles.leases.on_crash(id);
        self.story.mark(self.at, 2, id.0);
        self.log(|| {
            format!("node {} crashes ({})", id.0, if power_lost { "power lost" } else { "process only" })
        });
        self.break_connections(process.frontend.open_connections());
        for other in 0..self.nodes.len() {
            if other != node && self.nodes[other].random.chance(600) {
                let at = self.at + self.nodes[other].random.between(50_000, 5 * MILLISECOND);
                let (generation, input) = (self.nodes[other].generation, Input::PeerLost { node: id });
                self.queue.push(at, Event::Completed { node: other, generation, input });
            }
        }
    }

    pub(super) fn on_deliver(
        &mut self,
        to: usize,
        identity: NodeId,
        from: NodeId,
        incarnation: u64,
        frame: Bytes,
    ) -> Result<(), Violation> {
        let generation = self.nodes[to].generation;
        if self.nodes[to].id != identity || self.nodes[to].process.is_none() {
            return Ok(());
        }
        self.counters.add("message.delivered");
        self.story.mark(self.at, from.0 << 32 | identity.0, xxhash_rust::xxh3::xxh3_64(&frame));
        let message = wire::decode(frame)
            .map_err(|error| Violation::new("wire", format!("cannot decode a message: {}", error.0)))?;
        self.log(|| format!("{} -> {}  {}", from.0, identity.0, super::effects::summarize(&message)));
        if let wire::Message::Memory(usage) = message {
            self.on_memory_report(to, from, usage);
        }
        self.enqueue(to, generation, Input::Message { from, incarnation, message });
        Ok(())
    }

    pub(super) fn enqueue(&mut self, node: usize, generation: u64, input: Input) {
        if let Some(process) = self.process(node, generation) {
            if let Input::Request(request) = &input {
                process.experience.on_request(request);
            }
            process.enqueue(input);
            self.schedule_step(node, generation);
        }
    }

    fn schedule_step(&mut self, node: usize, generation: u64) {
        let after = self.nodes[node].random.between(2_000, 80_000);
        let at = (self.at + after).max(self.nodes[node].paused_until);
        if let Some(process) = self.process(node, generation)
            && !process.step_scheduled
        {
            process.step_scheduled = true;
            self.queue.push(at, Event::Step { node, generation });
        }
    }

    pub(super) fn on_step(&mut self, node: usize, generation: u64) -> Result<(), Violation> {
        let (now, paused_until) = (self.nodes[node].now(self.at), self.nodes[node].paused_until);
        let at = self.at;
        let Some(process) = self.process(node, generation) else { return Ok(()) };
        if paused_until > at {
            self.queue.push(paused_until, Event::Step { node, generation });
            return Ok(());
        }
        if process.long_batch.is_some() {
            return Ok(());
        }
        let outputs = process.step(now, at);
        self.end_step(node, generation, outputs)
    }

    pub(super) fn end_long_batch(&mut self, node: usize, generation: u64) -> Result<(), Violation> {
        let (now, at) = (self.nodes[node].now(self.at), self.at);
        let Some(process) = self.process(node, generation) else { return Ok(()) };
        let outputs = process.end_long_batch(now, at);
        self.end_step(node, generation, outputs)
    }

    fn end_step(&mut self, node: usize, generation: u64, outputs: Vec<Output>) -> Result<(), Violation> {
        let Some(process) = self.process(node, generation) else { return Ok(()) };
        process.step_scheduled = false;
        let more = !process.is_idle();
        if process.shard.delays_writes() {
            self.counters.add("client.anticipated");
        }
        self.observe_for_program(node, &outputs);
        self.on_outputs(node, generation, outputs)?;
        self.follow_frontend(node, Vec::new());
        if self.process(node, generation).is_some() {
            if more {
                self.schedule_step(node, generation);
            }
            self.start_sync(node, generation);
            self.schedule_wake(node, generation);
        }
        Ok(())
    }

    fn schedule_wake(&mut self, node: usize, generation: u64) {
        let from = self.at + WAKE_GAP;
        let (id, clock) = (self.nodes[node].id.0, self.nodes[node].clock.clone());
        let Some(process) = self.process(node, generation) else { return };
        let at = clock.true_at(process.shard.wake_at(), from);
        if at == process.wake_at {
            return;
        }
        process.immediate_wakes = if at == from { process.immediate_wakes + 1 } else { 0 };
        if process.immediate_wakes > MAX_IMMEDIATE_WAKES {
            let partition = process.shard.wakes_first();
            let text = format!("node {id} keeps waking without making progress: {partition:?}");
            self.oracles.pending_violation.get_or_insert(Violation::new("spin", text));
            return;
        }
        process.wake_at = at;
        process.wake_number += 1;
        let number = process.wake_number;
        if at != TrueTime::MAX {
            self.queue.push(at, Event::Wake { node, generation, number });
        }
    }

    /// Needed after a change of the clock's rate.
    pub(super) fn reschedule_wake(&mut self, node: usize) {
        let generation = self.nodes[node].generation;
        if let Some(process) = self.process(node, generation) {
            process.wake_at = 0;
            self.schedule_wake(node, generation);
        }
    }

    pub(super) fn on_wake(&mut self, node: usize, generation: u64, number: u64) {
        let Some(process) = self.process(node, generation) else { return };
        if process.wake_number == number {
            process.wake_at = 0;
            self.enqueue(node, generation, Input::Wake);
        }
    }

    fn on_outputs(&mut self, node: usize, generation: u64, outputs: Vec<Output>) -> Result<(), Violation> {
        let mut touched = Vec::new();
        for output in outputs {
            if self.process(node, generation).is_none() {
                return Ok(());
            }
            match output {
                Output::Send { to, message } => {
                    if let wire::Message::Reconfigure(ReconfigurationRequest {
                        reconfiguration: Reconfiguration::Remove(_) | Reconfiguration::Suspect,
                        ..
                    }) = &message
                    {
                        self.topology.removal_requested_at = self.at;
                    }
                    let is_checked =
                        !self.procedures.disaster.is_of_lost_group(self.nodes[node].id, &message);
                    if let wire::Message::Causal { partition, message } = &message
                        && let causal::Message::Mutations(all) = &**message
                        && is_checked
                    {
                        for payload in all {
                            self.oracles.merged.on_sent(*partition, payload)?;
                        }
                    }
                    self.procedures.disaster.check_sent(self.nodes[node].id, to)?;
                    if is_checked {
                        self.on_hint_sent(&message)?;
                    }
                    self.check_message_version(node, &message)?;
                    if let wire::Message::Causal { message, .. } = &message
                        && matches!(**message, causal::Message::EscrowRequest { .. })
                    {
                        self.counters.add("bounded.rights_asked");
                    }
                    if !self.is_withheld_for_purge(to, &message) {
                        self.send(node, to, &message);
                    }
                }
                Output::Persist(batch) => self.on_persist(node, generation, batch),
                Output::Fetch { partition, from, to, max_bytes } => {
                    self.counters.add("raft.fetch");
                    let Some(process) = self.process(node, generation) else { return Ok(()) };
                    match process.store.fetch(partition, from, to, max_bytes) {
                        Ok(entries) => {
                            let usual = self.random.between(50_000, 3 * MILLISECOND);
                            let at = self.at + self.slowed(node, usual);
                            let input = Input::Fetched { partition, from, entries };
                            self.queue.push(at, Event::Completed { node, generation, input });
                        }
                        Err(error) => self.on_disk_result(node, Err(error)),
                    }
                }
                Output::ReadSnapshot { partition, snapshot, offset } => {
                    self.counters.add("memory.chunks_read_back");
                    let Some(process) = self.process(node, generation) else { return Ok(()) };
                    match process.store.read_snapshot(partition, snapshot, offset) {
                        Ok(Some(input)) => {
                            let at = self.at + self.sync_time(node);
                            self.queue.push(at, Event::Completed { node, generation, input });
                        }
                        // The table is dropped by now, so the file is the node's only copy, as at a start.
                        Err(StoreError(text)) if self.names_rotten_file(node, &text) => {
                            self.counters.add("scrub.found_while_loading");
                            self.kill_node(node, false);
                            self.schedule_restart(node, 100 * MILLISECOND);
                        }
                        result => self.on_disk_result(node, result.map(drop)),
                    }
                }
                Output::Snapshot(write) => self.on_snapshot_write(node, generation, write),
                Output::Restore { partition, segment, entries } => {
                    self.restore_entries(node, partition, segment, entries)
                }
                Output::Reclaim { on_demand, .. } => self.reclaim_journal(node, Some(on_demand)),
                Output::Reply { id, reply, position } => {
                    self.on_probe_reply(node, id, &reply);
                    self.check_status_after(node, id, &reply)?;
                    self.on_printed_reply((node, generation, id), &reply)?;
                    self.on_export_reply((node, generation, id), &reply)?;
                    self.on_cross_slot_reply((node, generation, id), &reply);
                    self.on_backup_reply((node, generation, id), &reply);
                    self.on_load_reply((node, generation, id), &reply)?;
                    self.on_feed_reply((node, generation, id), &reply);
                    self.on_mover_reply((node, generation, id), &reply);
                    self.on_moving_client_reply((node, generation, id), &reply)?;
                    let now = self.nodes[node].now(self.at);
                    let Some(process) = self.process(node, generation) else { return Ok(()) };
                    let shard = process.long_batch.is_none().then_some(&mut process.shard);
                    let effects = process.frontend.on_reply(id, (reply, position), (shard, now))?;
                    self.on_frontend_effects(node, generation, effects);
                }
                Output::Event(event) => self.on_event(node, event, &mut touched)?,
            }
        }
        self.observe_applied(node);
        self.compare_digests(node, &touched)
    }

    pub(super) fn send(&mut self, node: usize, to: NodeId, message: &wire::Message) {
        if let Some(parts) = self.separate_lanes(message) {
            return parts.iter().for_each(|part| self.send(node, to, part));
        }
        let from = self.nodes[node].id;
        let Some(&target) = self.index_of.get(&to) else { return };
        let Some(process) = &self.nodes[node].process else { return };
        let incarnation = process.incarnation;
        let mut bytes = BytesMut::new();
        wire::encode(message, &mut bytes);
        let frame = bytes.freeze();
        if let wire::Message::Forward { partition, .. } = message {
            self.counters.add("message.forwarded");
            let mut read_replicas = self.operator.newest().read_replicas.get(partition).into_iter().flatten();
            if read_replicas.any(|reader| reader.node == self.nodes[target].id && reader.ready) {
                self.counters.add("readers.asked");
            }
        }
        let mut delivery = self.carry((node, target), message, frame.len());
        if let Some(sites) = &self.scenario.sites {
            self.network.cross(sites, (node, target), &mut delivery, frame.len(), message.is_control());
        }
        self.transmit((node, target), &mut delivery, frame.len(), message.is_control());
        if delivery.cut {
            self.counters.add("message.cut");
        } else if delivery.arrival.is_none() {
            self.counters.add("message.lost");
            self.log(|| format!("{} -x {}  {}", from.0, to.0, super::effects::summarize(message)));
        }
        if delivery.overtakes {
            self.counters.add("message.overtook");
        }
        if delivery.copy.is_some() {
            self.counters.add("message.duplicated");
        }
        if let wire::Message::Raft { message: raft::Message::GrantedInDoubt { .. }, .. } = message {
            self.counters.add("primary.granted_in_doubt");
        }
        let mark = self.mark(node);
        for at in delivery.arrival.into_iter().chain(delivery.copy) {
            let frame = frame.clone();
            self.queue.push(at, Event::Deliver { to: target, identity: to, from, incarnation, frame, mark });
        }
    }

    fn on_persist(&mut self, node: usize, generation: u64, batch: Batch) {
        self.observe_writes(node, &batch);
        // The worker syncs non-urgent writes after an unspecified delay.
        let mut later = |from, to| if batch.notify_written { self.random.between(from, to) } else { 0 };
        let relaxed_by = self.at + later(1, 900) * MILLISECOND;
        let written_at = self.at + later(20_000, 500_000);
        let by = match batch.urgency {
            Urgency::Immediate => None,
            Urgency::Soon => Some(self.at + self.random.between(0, 50) * MILLISECOND),
            Urgency::Relaxed => Some(relaxed_by),
        };
        let (number, notify_written) = (batch.number, batch.notify_written);
        let Some(process) = self.process(node, generation) else { return };
        process.sync_by = process.sync_by.zip(by).map(|(before, by)| before.min(by));
        let result = process.store.write(batch);
        let is_written = process.store.written >= number;
        let (is_direct, refused) =
            (process.store.has_direct_write(), std::mem::take(&mut process.store.direct_write_refused));
        if is_direct {
            self.counters.add("log.written_past_the_journal");
        }
        if refused {
            self.counters.add("log.refused_past_the_journal");
        }
        if notify_written && is_written && result.is_ok() {
            self.counters.add("log.written_before_durable");
            let input = Input::Written { number };
            self.queue.push(written_at, Event::Completed { node, generation, input });
        }
        self.on_disk_result(node, result);
        self.report_disk_space(node, generation);
    }

    fn on_snapshot_write(&mut self, node: usize, generation: u64, write: SnapshotWrite) {
        let Some(process) = self.process(node, generation) else { return };
        match process.store.snapshot(write) {
            Ok(None) => {}
            Ok(Some(input)) => {
                let at = self.at + self.sync_time(node);
                self.queue.push(at, Event::Completed { node, generation, input });
            }
            Err(error) => self.on_disk_result(node, Err(error)),
        }
        self.report_disk_space(node, generation);
    }

    pub(super) fn report_disk_space(&mut self, node: usize, generation: u64) {
        let Some(process) = self.process(node, generation) else { return };
        let full = process.store.is_full();
        if full == process.reported_full {
            return;
        }
        process.reported_full = full;
        let id = self.nodes[node].id.0;
        self.log(|| format!("node {id}: the disk {}", if full { "is full" } else { "has space again" }));
        if full {
            self.counters.add("disk.full");
        }
        self.enqueue(node, generation, Input::Disk { full });
    }

    pub(super) fn retry_full_disk(&mut self, node: usize) {
        let generation = self.nodes[node].generation;
        let Some(process) = self.process(node, generation) else { return };
        if !process.reported_full {
            return;
        }
        let result = process.store.retry_held_back();
        self.on_disk_result(node, result);
        self.report_disk_space(node, generation);
        self.start_sync(node, generation);
    }

    fn sync_time(&mut self, node: usize) -> TrueTime {
        let (low, high) = self.scenario.sync_time[node];
        let Node { random, slow_faults: slow, .. } = &mut self.nodes[node];
        let usual = random.between(low, high);
        let slow = if *slow > 0 { random.between(20, 400) * MILLISECOND } else { 0 };
        self.slowed(node, usual) + slow
    }

    /// Data may become durable at the start or the end of a sync; a node cannot tell, so both occur.
    fn start_sync(&mut self, node: usize, generation: u64) {
        let duration = self.sync_time(node);
        let early = self.nodes[node].random.chance(500);
        let at = self.at + duration;
        let Some(process) = self.process(node, generation) else { return };
        if process.syncing || process.store.written == process.synced {
            return;
        }
        if process.sync_by.is_some_and(|by| at < by) {
            return;
        }
        process.syncing = true;
        process.sync_by = Some(TrueTime::MAX);
        let number = process.store.written;
        let result = if early { process.store.sync() } else { Ok(()) };
        self.queue.push(at, Event::Synced { node, generation, number, done: early });
        self.on_disk_result(node, result)
    }

    pub(super) fn on_synced(&mut self, node: usize, generation: u64, number: u64, done: bool) {
        let Some(process) = self.process(node, generation) else { return };
        let result = if done { Ok(()) } else { process.store.sync() };
        if result.is_ok() {
            process.syncing = false;
            process.synced = number;
            self.enqueue(node, generation, Input::Persisted { number });
            self.start_sync(node, generation);
        }
        self.on_disk_result(node, result);
    }

    pub(super) fn on_disk_result(&mut self, node: usize, result: Result<(), StoreError>) {
        if let Err(StoreError(text)) = result {
            let id = self.nodes[node].id.0;
            self.log(|| format!("node {id}: {text}"));
            if self.nodes[node].sync_fails.is_none() && !self.nodes[node].corrupted {
                let text = format!("node {id} stops although no disk fault was injected: {text}");
                self.oracles.pending_violation.get_or_insert(Violation::new("storage", text));
            }
            self.kill_node(node, false);
            self.nodes[node].losses += 1;
            self.on_sync_failed(node);
        }
    }
}
