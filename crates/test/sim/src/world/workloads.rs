//! The clients that some scenarios run beside the ordinary ones.

use std::collections::BTreeSet;

use super::{Event, World, backup, cache, export, feeds, load, moving_clients, program};
use crate::clock::{MILLISECOND, TrueTime};
use crate::scenario::Scenario;

#[derive(Debug)]
pub(super) struct Workloads {
    pub load: load::LoadClients,
    pub follower: export::Follower,
    pub cache: cache::Cache,
    pub backup: backup::Backup,
    pub feeds: feeds::Feeds,
    pub moving_clients: moving_clients::MovingClients,
    pub program: Option<program::RunningProgram>,
    /// The pending timers of the program (`None`) and of the frontends.
    pub timers: BTreeSet<(TrueTime, Option<usize>)>,
}

impl Workloads {
    pub fn new(scenario: &Scenario) -> Workloads {
        Workloads {
            load: Default::default(),
            follower: Default::default(),
            cache: cache::Cache::new(scenario.chance),
            backup: backup::Backup::new(scenario.chance),
            feeds: Default::default(),
            moving_clients: moving_clients::MovingClients::new(scenario.chance),
            program: program::RunningProgram::of(scenario),
            timers: BTreeSet::new(),
        }
    }
}

impl World {
    pub(super) fn start_workloads(&mut self) {
        if self.scenario.load.is_some() {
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
    }
}
