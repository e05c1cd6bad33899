//! The parts of the page that compare closed-loop rates.

use std::path::Path;
use std::time::Duration;

use super::{ROUNDS, chart};
use crate::bench::children::Supervisor;
use crate::bench::report::{Figures, Load, markdown_table, spread};
use crate::bench::systems::{Keyspace, Peer, Route, System};
use crate::bench::wire::Operation::{self, Get, Set};
use crate::bench::{KEYS, fill, measure, memory, settle};

const KEYSPACES: [Keyspace; 3] = [Keyspace::Raft, Keyspace::Async, Keyspace::Relaxed];
const PEERS: [Peer; 3] = [Peer::Etcd, Peer::RedisReplicas, Peer::RedisEverysec];
/// The indexes of a keyspace and a peer. The first three pairs make similar promises.
const PAIRS: [(usize, usize, &str); 4] = [
    (0, 0, "`raft` against etcd"),
    (1, 1, "`ACK async` against Valkey with `appendfsync always`"),
    (2, 2, "`ACK async DURABILITY relaxed` against Valkey with `appendfsync everysec`"),
    (0, 2, "`raft` against Valkey with `appendfsync everysec`, which promises less"),
];
/// The operation, connections and pipeline. One connection would reach the leader or not by chance.
const LOADS: [(Operation, usize, usize); 5] =
    [(Set, 3, 1), (Set, 50, 1), (Set, 50, 16), (Get, 50, 1), (Get, 50, 16)];
const PLAIN_LOADS: [(Operation, usize, usize); 2] = [(Set, 50, 1), (Get, 50, 1)];

/// A load's name, and the figures of the keyspaces followed by those of the peers.
type Row = (String, Vec<Figures>);

pub struct Rates<'a> {
    pub program: &'a Path,
    pub folder: &'a Path,
    pub round: Duration,
}

impl Rates<'_> {
    /// Returns a table of each system's figures, and a chart of their ratios.
    pub fn throughput(&self) -> Result<(String, String), String> {
        let results = self.measure(3, &KEYSPACES, &PEERS, &LOADS)?;
        let cell = |figures: &Figures| {
            format!("{}; {:.1}; {:.1}", thousands(figures), figures.p99_us / 1e3, figures.server_cpu_us)
        };
        let rows = results.iter().map(|(load, figures)| {
            let (own, others) = figures.split_at(KEYSPACES.len());
            let cells = own.iter().zip(others).flat_map(|(own, other)| [cell(own), cell(other)]);
            [load.clone()].into_iter().chain(cells).collect()
        });
        let head =
            ["Load", "`raft`", "etcd", "`ACK async`", "Valkey, `always`", "`relaxed`", "Valkey, `everysec`"];
        let panels = PAIRS.map(|(own, peer, title)| {
            let ratio =
                |figures: &[Figures]| figures[own].throughput / figures[KEYSPACES.len() + peer].throughput;
            (title.to_owned(), results.iter().map(|(load, figures)| (load.clone(), ratio(figures))).collect())
        });
        Ok((markdown_table(&head, rows) + &self.conditions(&results), chart::draw_ratios(&panels)))
    }

    pub fn limits(&self) -> Result<String, String> {
        let row = |load: &str, other: &str, results: Vec<Row>| {
            let ratios =
                results.iter().map(|(_, both)| format!("{:.2}", both[0].throughput / both[1].throughput));
            vec![load.to_owned(), other.to_owned(), Vec::from_iter(ratios).join("; ")]
        };
        let alone = self.measure(1, &[Keyspace::Relaxed], &[Peer::RedisAlone], &PLAIN_LOADS)?;
        let three = self.measure(3, &[Keyspace::Raft], &[Peer::Limit], &[(Set, 50, 1), (Set, 50, 16)])?;
        let rows = [
            row("One node, `DURABILITY relaxed`: `SET`; `GET`", "One Valkey", alone),
            row(
                "`raft`: `SET`; with pipeline 16",
                "A bare server that only syncs batches on a majority",
                three,
            ),
        ];
        Ok(markdown_table(&["50 connections", "Compared with", "Ratio"], rows.into_iter()))
    }

    fn measure(
        &self,
        nodes: usize,
        keyspaces: &[Keyspace],
        peers: &[Peer],
        loads: &[(Operation, usize, usize)],
    ) -> Result<Vec<Row>, String> {
        let supervisor = Supervisor::new(self.folder)?;
        let own = keyspaces.iter().map(|&keyspace| {
            let name = keyspace.describe().0;
            System::consort_nodes(nodes, &supervisor, name, self.program, Route::Any, KEYS, keyspace, "")
        });
        let others = peers.iter().map(|&peer| System::peer(&supervisor, peer, Route::Any, KEYS, None));
        let mut systems = own.chain(others).collect::<Result<Vec<_>, _>>()?;
        systems.iter().try_for_each(|system| fill(system, memory::TIMEOUT))?;
        let mut results = Vec::new();
        for &(operation, connections, pipeline) in loads {
            settle(&systems)?;
            let load = Load { operation: operation.name(), connections, pipeline };
            let measurement = measure(&mut systems, operation, load, ROUNDS, self.round)?;
            print!("{}", measurement.table());
            let figures = measurement.figures();
            if let Some(idle) = figures.iter().find(|figures| figures.throughput == 0.0) {
                return Err(format!("{} completed nothing under {}", idle.system, load.name()));
            }
            results.push((load.name().trim_end_matches(", pipeline 1").to_owned(), figures));
        }
        Ok(results)
    }

    fn conditions(&self, results: &[Row]) -> String {
        let highest = |figure: fn(&Figures) -> f64| {
            results.iter().flat_map(|(_, figures)| figures).map(figure).fold(0.0, f64::max)
        };
        format!(
            "\nRounds last {} s and differ by up to {:.0} %. The load generator takes up to {:.0} % of a core.\n",
            self.round.as_secs_f64(),
            highest(|figures| spread(&figures.rounds) * 100.0),
            highest(|figures| figures.client_cpu_us * figures.throughput / 1e4),
        )
    }
}

fn thousands(figures: &Figures) -> String {
    match figures.failures {
        0 => format!("{:.1}", figures.throughput / 1e3),
        failures => format!("{:.1} ({failures} failed)", figures.throughput / 1e3),
    }
}
