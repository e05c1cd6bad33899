//! `cargo xtask outages`: the seconds without writes that each fault costs Consort, etcd, and Valkey with
//! Sentinel, all with their default settings. It needs root.
//!
//! A case is one fault or one load in a fresh cluster. It runs as a child process in network and mount
//! namespaces of its own, which vanish with it. The load is light, so many cases run side by side.

mod client;
mod cluster;
mod fault;
mod machines;
pub mod overload;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};
use std::{env, thread};

use clap::ValueEnum;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use self::client::{Writer, offer};
use self::cluster::{Cluster, Product};
use self::fault::Fault;
use self::machines::NODES;
use super::children::{Supervisor, wait_until};

/// Starting a cluster takes much processor time, which would disturb the others if all did so at once.
const START_INTERVAL: Duration = Duration::from_millis(700);
const WARM_UP: Duration = Duration::from_secs(1);
/// Shorter gaps between two acknowledgements count as none.
const MIN_GAP: Duration = Duration::from_millis(300);
/// A gap of this length at the end means that the system has not recovered.
const FINAL_GAP: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub struct Options {
    /// How long each fault stays in place. Sentinel reacts after 30 s
    #[arg(long, default_value_t = 40)]
    fault_seconds: u64,
    /// The faults to measure [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// The systems to put under faults [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    systems: Vec<Product>,
    /// How many clusters run at once
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u32).range(1..))]
    side_by_side: u32,
}

#[derive(Debug, clap::Args)]
pub struct CaseArguments {
    /// The product and the case, as JSON.
    case: String,
    program: PathBuf,
    folder: PathBuf,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Case {
    Fault { fault: Fault, seconds: u64 },
    Load(overload::Load),
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Outage {
    /// The sum of the gaps between acknowledgements, for the client that fared worse.
    seconds: f64,
    is_lasting: bool,
    /// The percentage of failed writes and the median latency of the others, if the fault degrades service.
    failed_and_median: Option<(usize, Duration)>,
    /// Acknowledged writes that are missing afterwards. `None` if they could not be read.
    lost: Option<usize>,
    /// The disk was full, but the server never ran out of space.
    is_unnoticed: bool,
    /// The real machine was so overloaded that it may have caused a gap.
    is_disturbed: bool,
}

impl Outage {
    fn between(from: Instant, to: Instant, acknowledged: impl Iterator<Item = Instant>) -> Outage {
        let mut times: Vec<Instant> =
            acknowledged.filter(|at| (from..to).contains(at)).chain([from, to]).collect();
        times.sort();
        let gaps: Vec<Duration> = times.windows(2).map(|pair| pair[1] - pair[0]).collect();
        let seconds = gaps.iter().filter(|gap| **gap >= MIN_GAP).sum::<Duration>().as_secs_f64();
        Outage { seconds, is_lasting: gaps.last() >= Some(&FINAL_GAP), ..Outage::default() }
    }

    fn cell(&self) -> String {
        let mut text = format!("{:.1}", self.seconds);
        if let Some((failed, median)) = self.failed_and_median {
            text += &format!(" ({failed} %, {:.0} ms)", median.as_secs_f64() * 1e3);
        }
        if self.is_lasting {
            text += ", no recovery";
        }
        if self.is_unnoticed {
            text += ", needed no space";
        }
        if self.is_disturbed {
            text += ", machine overloaded";
        }
        match self.lost {
            Some(0) => text,
            Some(lost) => format!("{text}, {lost} lost"),
            None => format!("{text}, unreadable afterwards"),
        }
    }
}

/// Returns a Markdown table, and an error beside it if some cases could not be measured.
pub fn measure(
    options: &Options,
    program: &Path,
    folder: &Path,
) -> Result<(String, Result<(), String>), String> {
    machines::run("unshare --net --mount nft list ruleset")
        .map_err(|error| format!("faults need root and nft: {error}"))?;
    let (faults, products) = (or_all(&options.faults), or_all(&options.systems));
    let cases =
        Vec::from_iter(faults.iter().map(|&fault| Case::Fault { fault, seconds: options.fault_seconds }));
    let cells = run_all(&cases, products, options.side_by_side, program, folder, Outage::cell);
    let rows = faults.iter().zip(cells.chunks(products.len())).map(|(fault, cells)| {
        let cells = cells.iter().map(|outage| outage.as_ref().map_or("not measured".into(), Outage::cell));
        [fault.title().to_owned()].into_iter().chain(cells).collect()
    });
    let corner = format!("Fault, for {} s", options.fault_seconds);
    let head: Vec<&str> =
        [corner.as_str()].into_iter().chain(products.iter().map(|product| product.title())).collect();
    let complete = match cells.iter().filter(|cell| cell.is_none()).count() {
        0 => Ok(()),
        failed => Err(format!("{failed} cases could not be measured")),
    };
    Ok((super::report::markdown_table(&head, rows), complete))
}

pub fn or_all<T: ValueEnum>(chosen: &[T]) -> &[T] {
    if chosen.is_empty() { T::value_variants() } else { chosen }
}

/// The result of each product in the first case, then in the second, and so on. A failure gives `None`.
fn run_all<T: DeserializeOwned + Send>(
    cases: &[Case],
    products: &[Product],
    side_by_side: u32,
    program: &Path,
    folder: &Path,
    show: fn(&T) -> String,
) -> Vec<Option<T>> {
    // Each wave has every case once, with the products in turn, so that the heavy ones do not run together.
    let wave = |wave: usize| {
        cases.iter().enumerate().map(move |(row, case)| {
            let column = (row + wave) % products.len();
            (row * products.len() + column, (products[column], *case))
        })
    };
    let pending = Mutex::new((0..products.len()).flat_map(wave));
    let next = || pending.lock().ok()?.next().inspect(|_| thread::sleep(START_INTERVAL));
    let run = |(index, (product, case))| {
        let result = spawn_case(product, case, program, folder);
        println!("  {case:?}, {product:?}: {}", result.as_ref().map_or_else(String::clone, show));
        (index, result.ok())
    };
    let mut results: Vec<(usize, Option<T>)> = thread::scope(|scope| {
        let work = || std::iter::from_fn(next).map(run).collect::<Vec<_>>();
        let workers: Vec<_> = (0..side_by_side).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("a case does not panic")).collect()
    });
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

fn spawn_case<T: DeserializeOwned>(
    product: Product,
    case: Case,
    program: &Path,
    folder: &Path,
) -> Result<T, String> {
    let mut command = Command::new("unshare");
    command.args(["--net", "--mount"]).arg(env::current_exe().map_err(|error| error.to_string())?);
    command.args(["outage-case", &json!((product, case)).to_string()]).args([program, folder]);
    let output = command.stdin(Stdio::null()).output().map_err(|error| format!("unshare: {error}"))?;
    serde_json::from_slice(&output.stdout).map_err(|_| String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Runs one case and prints its result as JSON.
pub fn run_case(arguments: &CaseArguments) -> Result<(), String> {
    let (product, case) = serde_json::from_str(&arguments.case).map_err(|error| error.to_string())?;
    // Each waiting write has a connection.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).map_err(|error| error.to_string())?;
    let supervisor = Supervisor::new(&arguments.folder)?;
    machines::create()?;
    let has_disks = matches!(case, Case::Fault { fault, .. } if fault.is_of_disk());
    let folders = (0..NODES).map(|node| machines::create_folder(node, has_disks));
    let mut cluster =
        Cluster::start(&supervisor, product, &arguments.program, folders.collect::<Result<_, _>>()?)?;
    let result = match case {
        Case::Fault { fault, seconds } => json!(run_fault(&mut cluster, product, fault, seconds)?),
        Case::Load(load) => json!(load.run(&mut cluster, product)?),
    };
    println!("{result}");
    Ok(())
}

fn run_fault(cluster: &mut Cluster, product: Product, fault: Fault, seconds: u64) -> Result<Outage, String> {
    let leader = cluster.settled_leader()?;
    let (faulty, (rate, value_bytes)) = ((leader + usize::from(fault.hits_follower())) % NODES, fault.load());
    let writers = [1, 2].map(|step| Writer::new(product, (faulty + step) % NODES, value_bytes));
    wait_until("the cluster", &mut cluster.servers, || {
        writers.iter().try_for_each(|writer| writer.write(0))
    })?;

    let from = Instant::now() + WARM_UP;
    let to = from + Duration::from_secs(seconds);
    let rates = vec![rate; (WARM_UP.as_secs() + seconds) as usize];
    let write = |writer: &Writer| offer(from - WARM_UP, &rates, |number| writer.write(number).is_ok());
    let mut is_disturbed = false;
    let acknowledged = thread::scope(|scope| {
        scope.spawn(|| is_disturbed = oversleeps_before(to));
        let writing = writers.each_ref().map(|writer| scope.spawn(move || write(writer)));
        thread::sleep(WARM_UP);
        if product.leader()? != leader {
            return Err("the leader changed before the fault".to_owned());
        }
        fault.hold(cluster, faulty, to)?;
        Ok(writing.map(|writing| writing.join().expect("a writer does not panic")))
    })?;
    let [one, other] =
        acknowledged.each_ref().map(|writes| Outage::between(from, to, writes.iter().map(|write| write.at)));
    let during = acknowledged.iter().flatten().filter(|write| write.due >= from);
    let mut latencies = Vec::from_iter(during.map(|write| write.at - write.due));
    latencies.sort();
    let offered = writers.len() * rate as usize * seconds as usize;
    let median = latencies.get(latencies.len() / 2).filter(|_| fault.degrades());
    Ok(Outage {
        failed_and_median: median.map(|median| (100 - 100 * latencies.len() / offered, *median)),
        lost: writers.iter().zip(&acknowledged).map(|(writer, writes)| writer.count_missing(writes)).sum(),
        is_unnoticed: fault == Fault::FullDisk && !cluster.ran_out_of_space(leader),
        is_disturbed,
        ..if one.seconds > other.seconds { one } else { other }
    })
}

fn oversleeps_before(end: Instant) -> bool {
    std::iter::repeat_with(Instant::now).take_while(|now| *now < end).any(|start| {
        thread::sleep(MIN_GAP / 6);
        start.elapsed() > MIN_GAP * 2 / 3
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_gaps_during_the_fault_add_up() {
        let start = Instant::now();
        let at = |tenths: u64| start + Duration::from_millis(100 * tenths);
        let cell = |is_served: fn(&u64) -> bool, lost| {
            Outage { lost, ..Outage::between(at(10), at(110), (0..120).rev().filter(is_served).map(at)) }
                .cell()
        };
        assert_eq!(cell(|time| time % 2 == 0, Some(0)), "0.0");
        assert_eq!(cell(|time| !matches!(time, 0..20 | 51..55), Some(3)), "1.5, 3 lost");
        assert_eq!(cell(|time| !matches!(time, 31..115), Some(0)), "8.0, no recovery");
    }
}
