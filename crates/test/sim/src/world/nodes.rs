//! Handles node events: message delivery, the outputs of batches, and process starts and crashes.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use consort_causal as causal;
use consort_cluster::contract::{Input, Output, wire};
use consort_cluster::model::shard_layout::{ShardLayout, Spread};
use consort_raft as raft;
use consort_raft::group::{Reconfiguration, ReconfigurationRequest};
use consort_types::NodeId;

use super::{Event, WorkerId, World};
use crate::clock::MILLISECOND;
use crate::node::StartOptions;
use crate::node::store::StoreError;
use crate::oracle::Violation;
use crate::program::Program;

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
        let mut options = consort_cluster::contract::options::Options::new(self.nodes[node].id, 0, 0);
        options.raft = self.scenario.raft();
        #[cfg(feature = "planted-bugs")]
        {
            options.planted = self.scenario.planted_merged;
        }
        options.snapshot_log_bytes = self.scenario.snapshot_log_bytes;
        options.replay_from = if self.scenario.consensus.quick_start { 1 } else { u64::MAX };
        options.awaits_checkpoints = self.scenario.resources.is_some();
        options.announce_applied = true;
        options.rebuild_pending = self.procedures.rolling.asked.contains_key(&node);
        options.commit_delay = Duration::from_nanos(self.scenario.consensus.commit_delay);
        options.ship_interval = Duration::from_nanos(self.scenario.consensus.ship_interval);
        options.read_replica_threshold = self.scenario.hot_reads;
        if let Some(resources) = self.scenario.resources {
            let spread = Spread { founded: self.scenario.partitions, separated: Default::default() };
            (options.shard_count, options.shard_layout) =
                (resources.workers, ShardLayout::Spread(spread.into()));
        }
        if !self.scenario.consensus.shared_runs {
            options.shared_run_commands = 0;
        }
        if self.scenario.slow_splits {
            options.split_step_keys = 1 + node % 3;
        }
        if self.scenario.load.as_ref().is_some_and(|load| !load.is_judged) {
            options.min_window_bytes = 1;
        }
        if self.scenario.program == Some(crate::program::Program::Contention) {
            options.max_payload_bytes = crate::program::contention::MAX_PAYLOAD_BYTES;
        }
        if self.scenario.age == Some(crate::scenario::Age::Measured) {
            options.token_retention_ms = super::age::TOKEN_RETENTION.as_millis() as u64;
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
        self.scenario.vary_settings(&mut options, &mut self.nodes[node].random);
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
            raises_ack_levels: !matches!(
                self.scenario.program,
                Some(Program::Renewals | Program::LightClients | Program::HeavyClients)
            ),
            orders_pipelines: self.scenario.grows,
            joins_runs: self.scenario.deployed
                || matches!(
                    self.scenario.program,
                    Some(Program::Runs | Program::MergedRuns | Program::SharedRuns | Program::HeavyClients)
                ),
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
        self.record_start(node);
        if self.scenario.relaxed {
            self.oracles.copies.on_start(id, &summary.groups, self.operator.newest());
        }
        for &partition in &self.nodes[node].partitions.clone() {
            self.oracles.digests.on_loaded(id, partition, self.oracles.logs.highest(partition));
        }
        self.nodes[node].corrupted = false;
        if self.scenario.resources.is_some() {
            self.queue.push(self.at, Event::CheckWorkers { node, generation });
        }
        if let Some(process) = self.nodes[node].process.as_mut().filter(|_| self.scenario.deployed) {
            process.frontend.limit_default_user();
            self.enqueue(node, generation, Input::Memory(self.usual_memory()));
        }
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
        self.check_room_report(from, &message)?;
        self.enqueue(to, generation, Input::Message { from, incarnation, message });
        Ok(())
    }

    pub(super) fn on_outputs(&mut self, worker: WorkerId, outputs: Vec<Output>) -> Result<(), Violation> {
        let WorkerId { node, generation, .. } = worker;
        self.observe_for_program(node, &outputs);
        let mut touched = Vec::new();
        for output in outputs {
            if self.process(node, generation).is_none() {
                return Ok(());
            }
            match output {
                Output::Send { to, message }
                    if to == self.nodes[node].id && self.scenario.resources.is_some() =>
                {
                    self.send_locally(worker, message)
                }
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
                        && is_checked
                    {
                        self.check_sent_mutations(node, *partition, message)?;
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
                Output::Persist(batch) => self.on_persist(worker, batch),
                Output::Fetch { partition, from, to, max_bytes } => {
                    self.counters.add("raft.fetch");
                    let Some(process) = self.process(node, generation) else { return Ok(()) };
                    match process.store.fetch(partition, from, to, max_bytes) {
                        Ok(entries) => {
                            let usual = self.random.between(50_000, 3 * MILLISECOND);
                            let disk = &mut self.nodes[node].disk_queue;
                            disk.transfer(entries.iter().map(|entry| entry.payload.len()).sum(), self.at);
                            let at = self.at + disk.until_empty(self.at) + self.slowed(node, usual);
                            self.queue.push(
                                at,
                                Event::Transferred(worker, Input::Fetched { partition, from, entries }),
                            );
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
                            self.queue.push(at, Event::Transferred(worker, input));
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
                Output::Snapshot(write) => self.on_snapshot_write(worker, write),
                Output::Restore { partition, segment, entries } => {
                    self.restore_entries(node, partition, segment, entries)
                }
                Output::Reclaim { on_demand, .. } => self.reclaim_journal(node, Some(on_demand)),
                Output::Reply { id, reply, position } => {
                    self.on_probe_reply(node, id, &reply);
                    self.check_status_after(node, id, &reply)?;
                    self.on_printed_reply((node, generation, id), &reply)?;
                    self.on_export_reply((node, generation, id), &reply)?;
                    self.on_backup_reply((node, generation, id), &reply);
                    self.on_load_reply((node, generation, id), &reply)?;
                    self.on_feed_reply((node, generation, id), &reply);
                    self.on_mover_reply((node, generation, id), &reply);
                    self.on_moving_client_reply((node, generation, id), &reply)?;
                    let (at, now) = (self.at, self.nodes[node].now(self.at));
                    let Some(process) = self.process(node, generation) else { return Ok(()) };
                    let shard = process.is_free(worker.index).then_some(&mut process.shard.0[worker.index]);
                    let effects = process.frontend.on_reply(id, (reply, position), (shard, now))?;
                    process.note_clock_reading(worker.index, now, at);
                    self.on_frontend_effects(node, generation, effects);
                }
                Output::Event(event) => self.on_event(node, event, &mut touched)?,
            }
        }
        self.observe_applied(node);
        self.compare_digests(node, &touched)
    }

    fn check_sent_mutations(
        &mut self,
        node: usize,
        group: consort_types::PartitionId,
        message: &causal::Message,
    ) -> Result<(), Violation> {
        match message {
            causal::Message::Mutations(all) | causal::Message::Relay { mutations: all, .. } => {
                all.iter().try_for_each(|one| self.oracles.merged.on_sent(group, one))
            }
            causal::Message::Abridged(abridged) => {
                self.counters.add("departed.abridged");
                let sender =
                    self.nodes[node].process.as_ref().and_then(|process| process.shard.causal(group));
                let whole = sender.and_then(|sender| sender.restore(abridged));
                whole.map_or(Ok(()), |whole| self.check_sent_mutations(node, group, &whole))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn send(&mut self, node: usize, to: NodeId, message: &wire::Message) {
        let from = self.nodes[node].id;
        let Some(&target) = self.index_of.get(&to) else { return };
        self.crash_donor_after(node, message);
        if let Some(parts) = self.divide((node, target), message) {
            return parts.iter().for_each(|part| self.send(node, to, part));
        }
        let Some(process) = &self.nodes[node].process else { return };
        let incarnation = process.incarnation;
        let mut bytes = BytesMut::new();
        wire::encode(message, &mut bytes);
        let frame = bytes.freeze();
        self.procedures.aging.on_sent(message, frame.len());
        if let wire::Message::Forward { partition, .. } = message {
            self.counters.add("message.forwarded");
            let mut read_replicas = self.operator.newest().read_replicas.get(partition).into_iter().flatten();
            if read_replicas.any(|reader| reader.node == self.nodes[target].id && reader.ready) {
                self.counters.add("readers.asked");
            }
        }
        let mut delivery = self.carry((node, target), message, frame.len());
        if let Some(sites) = &self.scenario.sites {
            self.network.cross(sites, (node, target), &mut delivery, message.is_control());
        }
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
        let event =
            || Event::Deliver { to: target, identity: to, from, incarnation, frame: frame.clone(), mark };
        if let Some(arrival) = delivery.arrival {
            let deliveries = [arrival].into_iter().chain(delivery.copy).map(|at| (at, event()));
            self.transmit((node, target), message, frame.len(), deliveries);
        }
    }
}
