//! Completed against offered load, and the recovery from a burst.
//!
//! Narrow links are the limit. Every system then has the same capacity, and ten times as much takes little
//! enough processor time for a few cases to run side by side.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::client::{Acknowledged, LARGE_VALUE_BYTES, TIMEOUT, Writer, offer};
use super::cluster::{Cluster, Product};
use super::machines::{self, Direction, NODES};
use super::{Case, Options, oversleeps_before, run_all};
use crate::bench::children::wait_until;
use crate::bench::page::chart::{Plot, draw_plots};
use crate::bench::report::markdown_table;

const PRODUCTS: [Product; 3] = [Product::Consort, Product::Etcd, Product::Valkey];
const TITLES: [&str; 3] = ["Consort `raft`", "etcd", "Valkey with `WAIT 1`"];
const MAX_SIDE_BY_SIDE: u32 = 5;
const LINK_MBIT: u32 = 8;
/// The values per second that such a link carries to each of two followers, with the packets' headers.
const CAPACITY: u32 = 30;
const PERCENTAGES: [u32; 6] = [50, 90, 150, 300, 600, 1_000];
const STEADY_SECONDS: usize = 20;
/// Queues fill during the first seconds of a steady load, so those are not counted.
const RAMP_SECONDS: usize = 5;
/// The percentage of the capacity and the seconds before, during and after a burst.
const BURST: [(u32, usize); 3] = [(60, 4), (300, 6), (60, 45)];
const BURST_END: usize = BURST[0].1 + BURST[1].1;
const BURST_TRIES: [(u32, &str); 2] = [(1, "without retries"), (3, "with three tries")];
/// Service is normal once every write succeeds within this time.
const PROMPT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Load {
    Steady { percent: u32 },
    Burst { tries: u32 },
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Served {
    /// The writes that were acknowledged in each second.
    completed: Vec<u32>,
    /// The second from which on every new write succeeded promptly.
    normal_from: usize,
    is_disturbed: bool,
}

impl Load {
    fn rates(self) -> Vec<u32> {
        let phase = |(percent, seconds): (u32, usize)| vec![CAPACITY * percent / 100; seconds];
        match self {
            Load::Steady { percent } => phase((percent, STEADY_SECONDS)),
            Load::Burst { .. } => BURST.map(phase).concat(),
        }
    }

    pub(super) fn run(self, cluster: &mut Cluster, product: Product) -> Result<Served, String> {
        let (leader, is_valkey) = (cluster.settled_leader()?, product == Product::Valkey);
        let writers = Vec::from_iter((0..NODES).filter(|node| !is_valkey || *node == leader).map(|node| {
            let mut writer = Writer::new(product, node, LARGE_VALUE_BYTES);
            writer.waits_for_replica = is_valkey;
            writer
        }));
        wait_until("the cluster", &mut cluster.servers, || {
            writers.iter().try_for_each(|writer| writer.write(0))
        })?;
        (0..NODES).try_for_each(|node| machines::narrow(node, Direction::Outbound, Some(LINK_MBIT)))?;
        let tries = if let Load::Burst { tries } = self { tries } else { 1 };
        let attempt = |number: u32| {
            let started = Instant::now();
            writers[number as usize % writers.len()].write(number).is_ok() && started.elapsed() <= TIMEOUT
        };
        let write = |number| (0..tries).any(|_| attempt(number));
        let (from, rates, mut is_disturbed) = (Instant::now(), self.rates(), false);
        let acknowledged = thread::scope(|scope| {
            scope.spawn(|| is_disturbed = oversleeps_before(from + Duration::from_secs(rates.len() as u64)));
            offer(from, &rates, write)
        });
        Ok(Served { is_disturbed, ..Served::count(from, &rates, &acknowledged) })
    }
}

impl Served {
    fn count(from: Instant, rates: &[u32], acknowledged: &[Acknowledged]) -> Served {
        let second = |time: Instant| (time - from).as_secs() as usize;
        let (mut completed, mut not_prompt) = (vec![0; rates.len()], rates.to_vec());
        for write in acknowledged {
            if let Some(count) = completed.get_mut(second(write.at)) {
                *count += 1;
            }
            not_prompt[second(write.due)] -= u32::from(write.at - write.due <= PROMPT);
        }
        let normal_from = not_prompt.iter().rposition(|count| *count > 0).map_or(0, |last| last + 1);
        Served { completed, normal_from, is_disturbed: false }
    }

    fn steady_rate(&self) -> f64 {
        let counted = &self.completed[RAMP_SECONDS..];
        f64::from(counted.iter().sum::<u32>()) / counted.len() as f64
    }

    fn recovery(&self) -> String {
        let over = if self.normal_from == self.completed.len() { "over " } else { "" };
        format!("{over}{} s", self.normal_from.saturating_sub(BURST_END))
    }
}

/// Returns a Markdown table and a chart.
pub fn measure(options: &Options, program: &Path, folder: &Path) -> Result<(String, String), String> {
    machines::run("unshare --net --mount tc qdisc")
        .map_err(|error| format!("narrow links need root and tc: {error}"))?;
    let bursts = BURST_TRIES.map(|(tries, _)| Load::Burst { tries });
    let loads = bursts.into_iter().chain(PERCENTAGES.map(|percent| Load::Steady { percent }));
    let (cases, at_once) =
        (Vec::from_iter(loads.map(Case::Load)), options.side_by_side.min(MAX_SIDE_BY_SIDE));
    let all = run_all(&cases, &PRODUCTS, at_once, program, folder, |served: &Served| format!("{served:?}"));
    let all: Vec<Served> =
        all.into_iter().collect::<Option<_>>().ok_or("some loads could not be measured")?;
    let by_load = Vec::from_iter(all.chunks(PRODUCTS.len()));
    let (bursts, steady) = by_load.split_at(BURST_TRIES.len());
    Ok((table(steady, bursts), chart(steady, bursts)))
}

fn table(steady: &[&[Served]], bursts: &[&[Served]]) -> String {
    let row = |title: String, products: &[Served], figure: fn(&Served) -> String| {
        let cell =
            |served: &Served| figure(served) + if served.is_disturbed { ", machine overloaded" } else { "" };
        [title].into_iter().chain(products.iter().map(cell)).collect()
    };
    let rates = PERCENTAGES.iter().zip(steady).map(|(percent, products)| {
        row(format!("{}/s", CAPACITY * percent / 100), products, |served| {
            format!("{:.0}/s", served.steady_rate())
        })
    });
    let recoveries = BURST_TRIES
        .iter()
        .zip(bursts)
        .map(|((_, how), products)| row(format!("Recovery {how}"), products, Served::recovery));
    markdown_table(&[&["Offered"], &TITLES[..]].concat(), rates.chain(recoveries))
}

fn chart(steady: &[&[Served]], bursts: &[&[Served]]) -> String {
    let offered = PERCENTAGES.map(|percent| f64::from(CAPACITY * percent / 100));
    let curve = |product: usize| {
        offered.into_iter().zip(steady.iter().map(|all| all[product].steady_rate())).collect()
    };
    let capacity = f64::from(CAPACITY);
    let mut plots = vec![Plot {
        title: "Completed writes per second under a steady load".into(),
        x_label: "Offered writes per second",
        reference: ("Ideal", vec![(0.0, 0.0), (capacity, capacity), (offered[offered.len() - 1], capacity)]),
        lines: (0..PRODUCTS.len()).map(curve).collect(),
    }];
    let by_second = |counts: &[u32]| {
        (0..).zip(counts).map(|(at, count)| (f64::from(at) + 0.5, f64::from(*count))).collect()
    };
    plots.extend(BURST_TRIES.iter().zip(bursts).map(|(&(tries, how), products)| Plot {
        title: format!("Completed writes per second around a burst, {how}"),
        x_label: "Seconds",
        reference: ("Offered", by_second(&Load::Burst { tries }.rates())),
        lines: products.iter().map(|served| by_second(&served.completed)).collect(),
    }));
    draw_plots("Consort, etcd and Valkey under overload", &TITLES, &plots)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovery_ends_with_the_last_slow_or_failed_write() {
        let from = Instant::now();
        let recovery = |latency: fn(u32) -> Option<u32>| {
            let writes = (0..20).filter_map(|number| {
                let due = from + PROMPT * number;
                Some(Acknowledged { number, due, at: due + PROMPT * latency(number)? })
            });
            Served::count(from, &[1; 20], &Vec::from_iter(writes)).recovery()
        };
        assert_eq!(recovery(|_| Some(0)), "0 s");
        assert_eq!(recovery(|second| (second != 12).then_some(0)), "3 s");
        assert_eq!(recovery(|_| Some(2)), "over 10 s");
    }
}
