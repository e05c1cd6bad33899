//! The simulated world: one event queue, the nodes, the clients, the network and the oracles.
//!
//! A run goes through stages. In `Break`, clients work while faults are injected, and no reply may prove
//! false. Then everything is healed and the cluster must make progress in bounded time: `Calm` (clients
//! work), `Drain` (they finish), `Probe` (a write and a read of every partition through every node), `Audit`
//! (a final read of every key), `Converge` (all replicas become equal) and `Rest` (they quiesce). The first
//! violation ends the run.

mod availability;
mod backup;
mod balancer;
mod busy;
mod cache;
mod clients;
mod clocks;
mod collections;
mod edits;
mod effects;
mod export;
mod faults;
mod feeds;
mod folders;
mod forced;
mod former_copies;
mod growth;
mod hints;
mod interrupted_purge;
mod keyspace_moves;
mod lasting_faults;
mod load;
mod long_moves;
mod memory;
mod moving_clients;
mod narrow_links;
mod nodes;
mod operator;
mod printed;
mod program;
mod promises;
mod reclaim;
mod recovery;
mod regions;
mod renames;
mod rolling;
mod routes;
mod scrub;
mod sites;
mod stages;
mod status;
mod upgrade;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use consort_core::{NodeId, PartitionId};
use consort_raft::group::Acknowledgement;
use consort_replication::Placement;
use consort_replication::contract::Input;
use consort_replication::model::runs::Mark;

use self::faults::FaultEnd;
use self::operator::{Members, Operator};
use self::stages::Stage;
use crate::checks::History;
use crate::client::Client;
use crate::client::intent::Intent;
use crate::clock::{Clock, MILLISECOND, SECOND, TrueTime};
use crate::counters::Counters;
use crate::network::Network;
use crate::node::Node;
use crate::oracle::Violation;
use crate::oracle::copies::Copies;
use crate::oracle::digests::Digests;
use crate::oracle::leaders::Leaders;
use crate::oracle::leases::Leases;
use crate::oracle::logs::Logs;
use crate::oracle::merged::MergedOracle;
use crate::oracle::separation::SeparationOracle;
use crate::queue::Queue;
use crate::random::Random;
use crate::scenario::{RATE_ERROR_PPM, Scenario};
use crate::story::Story;

/// An event with a `generation` applies only to that process of the node.
#[derive(Debug)]
enum Event {
    Deliver {
        to: usize,
        identity: NodeId,
        from: NodeId,
        incarnation: u64,
        frame: Bytes,
        mark: Option<Mark>,
    },
    /// A disk operation completes.
    Completed {
        node: usize,
        generation: u64,
        input: Input,
    },
    /// A sync of the batches up to `number` completes.
    Synced {
        node: usize,
        generation: u64,
        number: u64,
        done: bool,
    },
    Step {
        node: usize,
        generation: u64,
    },
    Wake {
        node: usize,
        generation: u64,
        number: u64,
    },
    /// The watchdog checks a worker that is in a long batch.
    Watchdog {
        node: usize,
        generation: u64,
    },
    ToNode {
        node: usize,
        generation: u64,
        connection: u64,
        bytes: Bytes,
    },
    ToClient {
        client: usize,
        connection: u64,
        bytes: Bytes,
    },
    ConnectionLost {
        client: usize,
        connection: u64,
    },
    /// A client starts an operation or connects to a node.
    ClientTurn {
        client: usize,
    },
    Timeout {
        client: usize,
        attempt: u64,
    },
    CrashElected {
        node: usize,
        generation: u64,
        lasts: TrueTime,
    },
    Fault {
        index: usize,
    },
    EndFault {
        number: u64,
    },
    ProbeTurn,
    /// The fault of this node's disk may spread to all others.
    SpreadDiskFault {
        node: usize,
        at_latest: TrueTime,
    },
    RoutesTurn,
    Intermittent(lasting_faults::Intermittent),
    ExportTurn,
    CacheTurn,
    LoadTurn,
    CongestionTurn,
    RenameTurn,
    EditTurn,
    CollectionTurn,
    BackupTurn,
    MoverTurn,
    FeedTurn,
    MovingClientsTurn,
    Program(program::ProgramEvent),
    /// Periodic checks and stage transitions.
    Tick,
}

#[derive(Clone, Copy, Debug)]
struct Move {
    source: NodeId,
    destination: NodeId,
    /// The number of events before it began.
    first_event: u64,
    /// The number of events at its latest step.
    last_event: u64,
}

#[derive(Debug)]
pub struct World {
    scenario: Scenario,
    /// For everything not owned by a node, link or client. A fault substitutes its own while it begins.
    random: Random,
    target: Option<usize>,
    at: TrueTime,
    events: u64,
    queue: Queue<Event>,
    nodes: Vec<Node>,
    index_of: BTreeMap<NodeId, usize>,
    next_node_id: u64,
    /// The mapping of slots to partitions, and their initial placement.
    placement: Arc<Placement>,
    narrow_links: narrow_links::NarrowLinks,
    load: load::LoadClients,
    network: Network,
    routes: routes::Routes,
    availability: availability::Availability,
    balancer: balancer::Balancer,
    printed: printed::Printed,
    clients: Vec<Client>,
    next_connection: u64,
    next_unique: u64,
    /// The replicas that have quiesced since the clients stopped.
    quiesced: BTreeSet<(NodeId, PartitionId)>,
    connection_clients: BTreeMap<u64, usize>,
    /// When the latest bytes on each connection reach the client.
    last_answer: BTreeMap<u64, TrueTime>,
    rest_until: TrueTime,
    /// If set, the next node to be elected crashes for this long.
    crash_next_leader: Option<TrueTime>,
    /// If set, the next node to send a snapshot crashes for this long.
    crash_next_sender: Option<TrueTime>,
    /// Client operations for the later stages, each optionally bound to a node.
    tasks: VecDeque<(Option<usize>, Intent)>,
    stage: Stage,
    stage_began: TrueTime,
    stage_ends: TrueTime,
    fault_ends: BTreeMap<u64, FaultEnd>,
    next_fault: u64,
    /// Each partition's latest permanently committed membership, and its index.
    members: BTreeMap<PartitionId, (u64, Members)>,
    /// The index of each partition's latest membership on any replica, committed or not.
    proposed_members: BTreeMap<PartitionId, u64>,
    operator: Operator,
    rolling: rolling::RollingRebuild,
    /// The parent of each split child, and the index of the split.
    splits: BTreeMap<PartitionId, (PartitionId, u64)>,
    /// The move that a [`Fault::Move`](crate::scenario::Fault::Move) began, or the first split.
    moved: Option<Move>,
    /// A violation found where it could not be returned.
    pending_violation: Option<Violation>,
    leaders: Leaders,
    /// The sum of the partitions' terms, once distant sites have settled.
    settled_terms: Option<u64>,
    merged: MergedOracle,
    separation: SeparationOracle,
    /// By group, index and term.
    acknowledged: BTreeMap<(PartitionId, u64, u64), Option<Acknowledgement>>,
    /// Term and index.
    last_acknowledged: BTreeMap<PartitionId, (u64, u64)>,
    /// Every write that each node has listed as lost, with its keys. A removed node's list is discarded.
    listed_lost: BTreeMap<NodeId, BTreeMap<(PartitionId, u64, u64), Vec<String>>>,
    /// The term of each group's forced failover, until a leader of that or a later term appears.
    forced: BTreeMap<PartitionId, u64>,
    /// Groups with lost writes that cannot be listed because the logs were trimmed.
    unlisted: BTreeSet<PartitionId>,
    /// When a replica last requested that another be removed from the in-sync set.
    removal_requested_at: TrueTime,
    copies: Copies,
    logs: Logs,
    leases: Leases,
    digests: Digests,
    history: History,
    follower: export::Follower,
    cache: cache::Cache,
    growth: growth::Growth,
    purge: interrupted_purge::Script,
    folders: folders::Folders,
    scrub: scrub::Scrub,
    backup: backup::Backup,
    keyspace_moves: keyspace_moves::KeyspaceMoves,
    long_moves: long_moves::LongMoves,
    feeds: feeds::Feeds,
    moving_clients: moving_clients::MovingClients,
    program: Option<program::RunningProgram>,
    /// The pending timers of the program (`None`) and of the frontends.
    timers: BTreeSet<(TrueTime, Option<usize>)>,
    upgrade: upgrade::Upgrade,
    disaster: recovery::Disaster,
    memory: memory::Memory,
    pub counters: Counters,
    pub story: Story,
}

impl World {
    pub fn new(scenario: Scenario, keep_story: bool) -> World {
        let stream = |stream: u64| Random::for_stream(scenario.chance, stream);
        let ids: Vec<NodeId> = (1..=scenario.nodes as u64).map(NodeId).collect();
        let operator = Operator::new(&scenario, &ids);
        let placement = operator.founding.placement();
        let new = |&id: &NodeId| {
            let mut node = new_node(id, &scenario, stream(NODE_STREAMS + id.0));
            operator.format(&mut node);
            node
        };
        let nodes = ids.iter().map(new).collect();
        let members = placement.raft_records().map(|(partition, place)| {
            let mut voters = place.replicas.clone();
            voters.sort_unstable();
            (partition, (0, Members { voters, learners: Vec::new() }))
        });
        let members = members.collect();
        let placement = Arc::new(placement);
        let clients =
            (0..scenario.clients as u64).map(|number| Client::new(stream(CLIENT_STREAMS + number))).collect();
        let world = World {
            narrow_links: Default::default(),
            load: Default::default(),
            network: Network::new(scenario.network.clone(), stream(NETWORK_STREAM).next()),
            routes: routes::Routes::default(),
            availability: availability::Availability::default(),
            balancer: balancer::Balancer::default(),
            printed: printed::Printed::default(),
            stage_began: 0,
            stage_ends: scenario.breaks_until,
            random: stream(WORLD_STREAM),
            target: None,
            at: 0,
            events: 0,
            queue: Queue::default(),
            nodes,
            index_of: ids.iter().enumerate().map(|(index, &id)| (id, index)).collect(),
            next_node_id: ids.len() as u64 + 1,
            placement,
            clients,
            next_connection: 1,
            next_unique: 1,
            quiesced: BTreeSet::new(),
            connection_clients: BTreeMap::new(),
            last_answer: BTreeMap::new(),
            rest_until: 0,
            crash_next_leader: None,
            crash_next_sender: None,
            tasks: VecDeque::new(),
            stage: Stage::Break,
            fault_ends: BTreeMap::new(),
            next_fault: 1,
            members,
            proposed_members: BTreeMap::new(),
            operator,
            rolling: rolling::RollingRebuild::default(),
            splits: BTreeMap::new(),
            moved: None,
            pending_violation: None,
            leaders: Leaders::default(),
            settled_terms: None,
            merged: MergedOracle::default(),
            separation: SeparationOracle::default(),
            acknowledged: BTreeMap::new(),
            last_acknowledged: BTreeMap::new(),
            listed_lost: BTreeMap::new(),
            forced: BTreeMap::new(),
            unlisted: BTreeSet::new(),
            removal_requested_at: 0,
            copies: Copies::default(),
            logs: Logs::default(),
            leases: Leases::default(),
            digests: Digests::default(),
            history: History::default(),
            follower: export::Follower::default(),
            cache: cache::Cache::new(scenario.chance),
            growth: growth::Growth::default(),
            purge: interrupted_purge::Script::default(),
            folders: folders::Folders::default(),
            scrub: scrub::Scrub::default(),
            backup: backup::Backup::new(scenario.chance),
            feeds: feeds::Feeds::default(),
            keyspace_moves: keyspace_moves::KeyspaceMoves::new(scenario.chance),
            long_moves: Default::default(),
            moving_clients: moving_clients::MovingClients::new(scenario.chance),
            program: program::RunningProgram::of(&scenario),
            timers: BTreeSet::new(),
            upgrade: upgrade::Upgrade::default(),
            disaster: recovery::Disaster::default(),
            memory: memory::Memory::default(),
            counters: Counters::default(),
            story: Story::new(keep_story),
            scenario,
        };
        if world.scenario.syncs_lie {
            world.nodes.iter().for_each(|node| node.disk.lie_about_sync(true));
        }
        world
    }

    pub fn at(&self) -> TrueTime {
        self.at
    }

    pub fn moved(&self) -> Option<std::ops::Range<u64>> {
        self.moved.map(|moved| moved.first_event..moved.last_event)
    }

    pub fn run(&mut self) -> Result<(), Violation> {
        for node in 0..self.nodes.len() {
            if !self.nodes[node].outside {
                self.start_node(node)?;
            }
        }
        for client in 0..self.clients.len() {
            let at = self.clients[client].random.between(MILLISECOND, 500 * MILLISECOND);
            self.queue.push(at, Event::ClientTurn { client });
        }
        let mut after_event = BTreeMap::new();
        for (index, planned) in self.scenario.faults.iter().enumerate() {
            match planned.after_event {
                Some(event) => drop(after_event.insert(event, index)),
                None => self.queue.push(planned.at, Event::Fault { index }),
            }
        }
        self.queue.push(50 * MILLISECOND, Event::Tick);
        self.start_probes();
        if self.scenario.relays {
            self.queue.push(MILLISECOND, Event::RoutesTurn);
        }
        if self.scenario.load.is_some() {
            self.queue.push(MILLISECOND, Event::CongestionTurn);
            self.queue.push(crate::scenario::Load::BEGINS_AT, Event::LoadTurn);
        }
        if self.scenario.renames {
            self.queue.push(MILLISECOND, Event::RenameTurn);
        }
        if self.scenario.collections {
            self.queue.push(MILLISECOND, Event::CollectionTurn);
        }
        if self.scenario.edits {
            self.queue.push(MILLISECOND, Event::EditTurn);
        }
        if self.scenario.cache.is_some() {
            self.queue.push(MILLISECOND, Event::CacheTurn);
        }
        if self.scenario.exports {
            let at = self.random.between(0, self.scenario.breaks_until / 2);
            self.queue.push(at, Event::ExportTurn);
        }
        self.schedule_feed_turn(1);
        if self.scenario.keyspace_moves {
            self.queue.push(MILLISECOND, Event::MovingClientsTurn);
        }
        if self.scenario.backups {
            self.start_backups();
        }
        while self.stage != Stage::Over {
            let Some((at, event)) = self.queue.pop() else { break };
            debug_assert!(at >= self.at);
            self.events += 1;
            let seconds = self.at / SECOND;
            if self.events > EVENT_LIMIT + seconds * EVENTS_PER_SECOND {
                let text = format!("{} events in {seconds} s: livelock", self.events);
                return Err(Violation::new("progress", text));
            }
            self.at = at;
            self.handle(event)?;
            if let Some(index) = after_event.remove(&self.events) {
                self.on_fault(index)?;
            }
            if let Some(violation) = self.pending_violation.take() {
                return Err(violation);
            }
        }
        if self.disaster.has_struck() {
            return self.check_recovery();
        }
        self.check_moved_counters()?;
        self.check_move_progress()?;
        let lost_keys = self.check_acknowledged_writes()?;
        self.history.forget(&lost_keys);
        if self.scenario.merged {
            // Merged keyspaces are not linearizable.
            self.history.check_sessions()?;
            return self.check_merged();
        }
        self.history.check(&mut self.counters)
    }

    fn handle(&mut self, event: Event) -> Result<(), Violation> {
        match event {
            Event::Deliver { to, identity, from, incarnation, frame, mark } => {
                if !self.admit_message(to, (from, incarnation), mark)? {
                    return Ok(());
                }
                self.on_deliver(to, identity, from, incarnation, frame)
            }
            Event::Completed { node, generation, input } => {
                self.enqueue(node, generation, input);
                Ok(())
            }
            Event::Synced { node, generation, number, done } => {
                self.on_synced(node, generation, number, done);
                Ok(())
            }
            Event::Step { node, generation } => self.on_step(node, generation),
            Event::Wake { node, generation, number } => {
                self.on_wake(node, generation, number);
                Ok(())
            }
            Event::ToNode { node, generation, connection, bytes } => {
                self.on_to_node(node, generation, connection, bytes)
            }
            Event::ToClient { client, connection, bytes } => self.on_to_client(client, connection, &bytes),
            Event::ConnectionLost { client, connection } => self.on_connection_lost(client, connection),
            Event::ClientTurn { client } => self.on_client_turn(client),
            Event::Timeout { client, attempt } => self.on_timeout(client, attempt),
            Event::CrashElected { node, generation, lasts } => {
                self.on_crash_elected(node, generation, lasts);
                Ok(())
            }
            Event::Watchdog { node, generation } => self.on_watchdog(node, generation),
            Event::Fault { index } => self.on_fault(index),
            Event::EndFault { number } => self.on_fault_end(number),
            Event::ProbeTurn => self.on_probe_turn(),
            Event::SpreadDiskFault { node, at_latest } => {
                self.spread_disk_fault(node, at_latest);
                Ok(())
            }
            Event::RoutesTurn => {
                self.on_routes_turn();
                Ok(())
            }
            Event::Intermittent(fault) => {
                self.on_intermittent(fault);
                Ok(())
            }
            Event::ExportTurn => self.on_export_turn(),
            Event::LoadTurn => self.on_load_turn(),
            Event::CongestionTurn => {
                self.report_congestion();
                Ok(())
            }
            Event::RenameTurn => {
                self.on_rename_turn();
                Ok(())
            }
            Event::EditTurn => {
                self.on_edit_turn();
                Ok(())
            }
            Event::CollectionTurn => {
                self.on_collection_turn();
                Ok(())
            }
            Event::CacheTurn => {
                self.on_cache_turn();
                Ok(())
            }
            Event::FeedTurn => {
                self.on_feed_turn();
                Ok(())
            }
            Event::MoverTurn => {
                self.on_mover_turn();
                Ok(())
            }
            Event::MovingClientsTurn => {
                self.on_moving_clients_turn();
                Ok(())
            }
            Event::Program(event) => self.on_program_event(event),
            Event::BackupTurn => self.on_backup_turn(),
            Event::Tick => self.check_automatic_split().and_then(|()| self.on_tick()),
        }
    }

    fn log(&mut self, line: impl FnOnce() -> String) {
        self.story.log(self.at, line);
    }
}

fn new_node(id: NodeId, scenario: &Scenario, mut random: Random) -> Node {
    let wall_trusted = scenario.wall_trusted;
    let rate = random.signed_between(-RATE_ERROR_PPM, RATE_ERROR_PPM);
    let skew = if wall_trusted { 0 } else { random.signed_between(-400, 400) };
    Node {
        id,
        partitions: Vec::new(),
        format: None,
        outside: false,
        disk: consort_storage::MemoryDisk::new(),
        checkpoint: None,
        clock: Clock::new(0, consort_core::Time(random.below(1 << 40)), rate, skew),
        random,
        generation: 0,
        process: None,
        paused_until: 0,
        thawed_at: 0,
        slow_faults: 0,
        disk_slowdown: 1,
        hung_since: None,
        full_faults: 0,
        sync_fails: None,
        lying: false,
        corrupted: false,
        disk_lost: false,
        losses: 0,
        down_faults: 0,
    }
}

const NETWORK_STREAM: u64 = 1;
const WORLD_STREAM: u64 = 2;
const NODE_STREAMS: u64 = 1 << 16;
const CLIENT_STREAMS: u64 = 1 << 17;
/// Far more events than half a minute under load needs.
const EVENT_LIMIT: u64 = 5_000_000;
/// More events per second than an idle cluster needs.
const EVENTS_PER_SECOND: u64 = 2_000;
/// The time allowed for progress after healing.
const PROGRESS_BOUND: TrueTime = 20 * SECOND;
