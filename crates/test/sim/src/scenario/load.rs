//! Scenarios of [`Focus::Load`]: more requests than the links, the disks or the processors can serve.

use consort_cluster::model::replica_set::{Conflict, Leaderless, Level};
use consort_raft::group::Acknowledgement;
use serde::{Deserialize, Serialize};

use super::{Focus, Resources, Scenario, milliseconds};
use crate::clock::{MILLISECOND, SECOND, TrueTime};
use crate::network::Profile;
use crate::program::Program;
use crate::random::Random;

/// Bytes per millisecond.
const WIDE_LINK: u64 = 100_000;

/// Clients that send on a schedule, whatever became of their earlier requests, and try each three times.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Load {
    #[serde(default)]
    pub limit: Limit,
    #[serde(default)]
    pub requests: Requests,
    /// The rate of a narrow link.
    pub bytes_per_ms: u64,
    pub value_bytes: u64,
    /// The offered load in percent of what the limit allows, outside the burst and during it.
    pub usual_percent: u64,
    pub burst_percent: u64,
    pub narrow: Narrow,
    /// The clients use this many nodes.
    pub entries: usize,
    /// When a client gives up an attempt.
    #[serde(with = "milliseconds")]
    pub patience: TrueTime,
    /// Whether it then closes its connection, as a client that shares none does.
    #[serde(default)]
    pub closes: bool,
    /// Among faults only safety is judged, and windows are tiny, so that all kinds of requests wait.
    pub is_judged: bool,
    /// Whether every node has a quota of processor time, so that the load throttles whichever leads.
    #[serde(default, skip_serializing_if = "super::is_zero")]
    pub has_quotas: bool,
}

/// The resource that runs out first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Limit {
    #[default]
    Link,
    Disk,
    Processor,
}

/// If the processor is the limit, each kind looks up [`Load::COSTLY_LOOKUPS`] keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Requests {
    #[default]
    Writes,
    Reads,
    /// Each reads and writes.
    Transactions,
}

/// Whose links or disks are narrow, or whose processor is throttled. Clients avoid a single such node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Narrow {
    All,
    ToFollower,
    FromLeader,
}

impl Load {
    pub const COSTLY_LOOKUPS: u64 = 50;
    /// By this time leaderships have moved to where they stay.
    pub const BEGINS_AT: TrueTime = 6 * SECOND;
    pub const BURST: std::ops::Range<TrueTime> = 8 * SECOND..16 * SECOND;
    /// No request is refused sooner: 30 s on a clock that runs fast.
    pub const MIN_WAIT: TrueTime = 29 * SECOND;
    pub const TRIES: u64 = 3;

    /// No node can tell the retries of clients that leave their connections open from new requests, so their
    /// excess lasts until the last retry.
    pub(crate) fn recovered_at(&self) -> TrueTime {
        let retries = if self.closes || self.narrow != Narrow::All { 0 } else { Load::TRIES - 1 };
        Load::BURST.end + retries * self.patience + 5 * SECOND
    }
}

impl Scenario {
    pub(super) fn draw_with_load(random: &mut Random) -> Scenario {
        use Focus::{Leaderless as Quorums, Merged, Pipelines, Primary, Reads, Splits, Transactions};
        let mut load = Load {
            limit: Limit::Link,
            closes: false,
            requests: Requests::Writes,
            bytes_per_ms: 1000,
            value_bytes: *random.pick(&[5_000, 20_000]),
            usual_percent: 58,
            burst_percent: *random.pick(&[210, 400, 1000]),
            narrow: Narrow::All,
            entries: random.between(1, 3) as usize,
            patience: *random.pick(&[1, 2, 10]) * SECOND,
            has_quotas: false,
            is_judged: random.chance(650),
        };
        if !load.is_judged {
            let base = *random.pick(&[Merged, Pipelines, Primary, Quorums, Reads, Splits, Transactions]);
            (load.bytes_per_ms, load.value_bytes, load.burst_percent) = (300, 40_000, 120);
            let mut scenario = Scenario::draw_focused(base, random);
            if random.chance(500) {
                scenario.draw_limit(&mut load, random);
            }
            return Scenario { load: Some(load), ..scenario };
        }
        let mut scenario = Scenario::draw(random);
        (scenario.nodes, scenario.replication_factor, scenario.partitions, scenario.clients) = (3, 3, 1, 2);
        (scenario.network, scenario.faults) = (Profile::reliable(), Vec::new());
        scenario.sync_time = vec![(200_000, 4 * MILLISECOND); scenario.nodes];
        scenario.workload.think = scenario.workload.think.max(100 * MILLISECOND);
        // The server's defaults.
        (scenario.snapshot_log_bytes, scenario.segment_bytes) = (64 << 20, 1 << 20);
        let (settings, defaults) = (&mut scenario.consensus, consort_raft::Options::default());
        settings.max_append_bytes = defaults.max_append_bytes;
        settings.max_inflight_bytes = defaults.max_inflight_bytes;
        settings.memory_tail_bytes = defaults.memory_tail_bytes;
        settings.max_apply_entries = defaults.max_apply_entries;
        settings.commit_delay = settings.commit_delay.min(8 * MILLISECOND);
        scenario.breaks_until = Load::BURST.end + 10 * SECOND;
        match random.below(6) {
            0 | 1 => {}
            2 => scenario.acknowledgement = Some(Acknowledgement::Sync),
            3 => scenario.acknowledgement = Some(Acknowledgement::SemiSync(1)),
            4 => {
                let (read, write, conflict) = (Level::Quorum, Level::Quorum, Conflict::Lww);
                let options = Leaderless { replicas: 0, read, write, conflict, sloppy: false, groups: 0 };
                (scenario.merged, scenario.leaderless) = (true, Some(options));
            }
            // It accepts every write, and the links must have carried them by the end.
            _ => (scenario.merged, load.usual_percent, load.burst_percent) = (true, 20, 180),
        }
        if random.chance(250) {
            // Each value takes longer than an election timeout.
            (load.value_bytes, load.usual_percent, load.burst_percent) = (900_000, 40, 40);
            load.patience = 10 * SECOND;
        } else if !scenario.merged && random.chance(400) {
            load.narrow = *random.pick(&[Narrow::ToFollower, Narrow::FromLeader]);
            (load.burst_percent, load.patience) = (160, 3 * SECOND);
        }
        scenario.draw_limit(&mut load, random);
        if load.narrow == Narrow::All && load.burst_percent > 100 {
            scenario.program = Some(Program::LightClients);
            if load.patience <= 2 * SECOND {
                scenario.breaks_until = load.recovered_at() + 5 * SECOND;
            }
        }
        scenario.links.buffer_bytes = *random.pick(&[0, 10_000, 50_000]);
        Scenario { load: Some(load), ..scenario }
    }

    /// Turns a load of writes on narrow links into any other.
    fn draw_limit(&mut self, load: &mut Load, random: &mut Random) {
        use Requests::{Reads, Transactions, Writes};
        let mut resources = Resources::ample(random.between(1, 3) as u8);
        let has_burst = load.burst_percent > 100;
        let limits = [Limit::Link, Limit::Disk, Limit::Processor];
        load.limit = *random.pick(&limits[..if has_burst { 3 } else { 2 }]);
        load.requests = *random.pick(&[Writes, Writes, Transactions, Reads]);
        if load.requests == Reads && (load.limit == Limit::Disk || load.narrow != Narrow::All || !has_burst) {
            load.requests = Transactions;
        }
        if load.limit != Limit::Link && load.is_judged && self.merged && has_burst {
            // Only its links let `multi-primary` accept more than it can finish.
            (load.usual_percent, load.burst_percent) = (58, *random.pick(&[210, 400, 1000]));
        }
        match load.limit {
            Limit::Link => {}
            Limit::Disk => resources.disk_bytes_per_ms = std::mem::replace(&mut load.bytes_per_ms, WIDE_LINK),
            Limit::Processor => {
                resources.key_cost = *random.pick(&[100_000, 300_000]);
                (load.bytes_per_ms, load.value_bytes) = (WIDE_LINK, 100);
                if load.narrow != Narrow::All {
                    load.burst_percent = load.usual_percent;
                }
            }
        }
        load.closes = random.chance(500);
        self.resources = Some(resources);
    }

    /// The time for which one request occupies the resource that is the limit.
    pub(crate) fn service_time(&self, load: &Load) -> TrueTime {
        let resources = self.resources.unwrap_or(Resources::ample(1));
        match load.limit {
            Limit::Link => load.value_bytes * MILLISECOND / load.bytes_per_ms.max(1),
            Limit::Disk => load.value_bytes * MILLISECOND / resources.disk_bytes_per_ms.max(1),
            Limit::Processor => resources.key_cost * (Load::COSTLY_LOOKUPS + 1),
        }
    }
}
