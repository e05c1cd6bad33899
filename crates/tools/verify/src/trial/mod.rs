//! The stages of a run: discover the cluster, start the clients, inject faults, collect the evidence, check.

mod evidence;
mod load;
mod schedule;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail};
use consort_client::status::Status;
use tokio::sync::watch;

use self::evidence::FinalReads;
use self::load::RunningLoad;
use crate::backup::{self, Backup};
use crate::checker::{self, Verdict};
use crate::client::Target;
use crate::cluster::Cluster;
use crate::faults::{FaultInjector, FaultRecord};
use crate::feed::Feeds;
use crate::keyspace_moves::{self, MovingKeyspace};
use crate::keyspaces::{self, Keyspace, LostWrite};
use crate::plan::{Fault, Planned};
use crate::report::Run;
use crate::screen::Screen;
use crate::summary::repro_command;
use crate::transactions::Transactions;
use crate::{
    Options, alarms, availability, convergence, is_wanted, local, members, rehearsal, residency, upgrade,
};

const TICK: Duration = Duration::from_millis(50);
/// The minimum time that the workload continues after an upgrade step has begun.
const UPGRADE_MARGIN: Duration = Duration::from_secs(10);
/// How long the workload continues after a fault that ends late.
const FAULT_MARGIN: Duration = Duration::from_secs(1);

pub struct Trial<'a> {
    pub options: &'a Options,
    pub seed: u64,
    /// `None` for an external cluster.
    pub cluster: Option<&'a mut Cluster>,
    /// The faults and checks that did not run, with reasons.
    pub skipped: Vec<String>,
    pub screen: &'a Screen,
    pub interrupted: watch::Receiver<bool>,
}

/// What there is to test.
struct Subject {
    target: Arc<Target>,
    keyspaces: Vec<Keyspace>,
    is_consort: bool,
    has_backup: bool,
    has_moves: bool,
}

/// The clients and watchers that run beside the keyspaces' workloads.
struct Background {
    backup: Option<Backup>,
    moving: Option<MovingKeyspace>,
    feeds: Option<Feeds>,
    transactions: Option<Transactions>,
    alarms: Option<alarms::Watcher>,
}

struct Injected {
    plan: Vec<Planned>,
    length_us: u64,
    records: Vec<FaultRecord>,
    saved_lost_writes: BTreeSet<(String, LostWrite)>,
    /// Of the faults that check something themselves.
    verdicts: Vec<Verdict>,
}

struct Collected {
    /// `None` if the server is not Consort.
    recovered: Option<Result<Vec<Status>>>,
    version: String,
    recovery_time_ms: u64,
    reads: Vec<FinalReads>,
    restored: Option<backup::Outcome>,
    /// Of the background clients and watchers.
    verdicts: Vec<Verdict>,
}

impl Trial<'_> {
    /// If interrupted, undoes its faults and writes and then fails.
    pub async fn run(mut self) -> Result<Run> {
        let (options, seed, is_local) = (self.options, self.seed, self.cluster.is_some());
        let residency = match self.cluster.as_deref() {
            Some(cluster) => {
                local::choose_local_reads(seed, cluster).await?;
                local::place_keyspaces(options, seed, cluster, &mut self.skipped).await?
            }
            None => None,
        };
        let subject = self.discover().await?;
        let Subject { target, keyspaces, is_consort, .. } = &subject;
        let length = Duration::from_secs_f64(options.minutes.max(0.05) * 60.0);
        let plan = schedule::load_plan(options, seed, length, self.cluster.as_deref())?;
        let (faults, seconds) = (plan.len(), length.as_secs_f64());
        self.screen
            .print(&format!("seed {seed}: {faults} faults in {seconds:.0} s, {} keyspaces", keyspaces.len()));

        // This changes the catalogue, which could take the whole run once the load saturates a slow machine.
        let background = self.start_background(&subject, &plan, length).await?;
        let mut loads = load::start_load(options, seed, target, keyspaces, is_local, *is_consort);
        let injected = self.inject(&subject, &loads, plan, length).await;
        for task in loads.iter_mut().flat_map(|load| load.tasks.drain(..)) {
            let _ = task.await;
        }
        let collected =
            unless(self.interrupted.clone(), self.collect(&subject, &loads, background, &injected)).await;
        if !is_local {
            load::clean_up(target, &loads, seed, self.screen).await;
        }
        let mut collected = collected?;
        collected.verdicts.extend(residency.and_then(residency::Watcher::verdict));
        unless(self.interrupted.clone(), self.check(loads, injected, collected)).await?
    }

    async fn discover(&self) -> Result<Subject> {
        let (options, cluster) = (self.options, self.cluster.as_deref());
        let mut addresses = cluster.map_or_else(|| options.cluster.clone(), Cluster::clients);
        let discovered = keyspaces::fetch(&addresses[0], &options.login).await?;
        let is_consort = discovered.is_some();
        if is_consort && cluster.is_none() {
            addresses = members::addresses(&addresses, &options.login).await?;
        }
        let mut keyspaces = discovered.unwrap_or_else(|| vec![Keyspace::foreign()]);
        keyspaces
            .iter_mut()
            .for_each(|keyspace| keyspace.on_every_node = keyspace.replicas >= addresses.len());
        keyspaces.retain(|keyspace| is_wanted(&options.keyspaces, &keyspace.prefix));
        // A backup of an external cluster would copy its users' data, and a forced recovery ends one.
        let has_backup = cluster.is_some() && !options.disaster;
        // The check of moves needs a second copy of each write.
        let has_moves = has_backup
            && options.topology.nodes() >= 3
            && is_wanted(&options.keyspaces, keyspace_moves::PREFIX);
        if keyspaces.is_empty() && !has_moves {
            bail!("no such keyspace; --keyspaces accepts prefixes and 'default'");
        }
        let target = Target::new(addresses, options.login.clone()).with_user(cluster.map(|_| local::user()));
        Ok(Subject { target, keyspaces, is_consort, has_backup, has_moves })
    }

    async fn start_background(
        &self,
        subject: &Subject,
        plan: &[Planned],
        length: Duration,
    ) -> Result<Background> {
        let (cluster, target) = (self.cluster.as_deref(), &subject.target);
        let backup = cluster.filter(|_| subject.has_backup);
        let backup = backup.map(|cluster| Backup::schedule(cluster, target, plan, length));
        let moving = match backup.as_ref().filter(|_| subject.has_moves) {
            Some(backup) => Some(MovingKeyspace::start(target, self.seed, backup.is_running.clone()).await?),
            None => None,
        };
        let prefixes = Vec::from_iter(subject.keyspaces.iter().map(|keyspace| keyspace.prefix.as_str()));
        Ok(Background {
            backup,
            moving,
            feeds: Feeds::start(cluster.filter(|_| subject.has_moves), target, &prefixes).await?,
            transactions: Transactions::start(cluster, target, self.options, self.seed).await,
            alarms: cluster.map(|cluster| alarms::Watcher::start(cluster, target.started)),
        })
    }

    /// Runs the plan, then ends the workloads and heals the cluster.
    async fn inject(
        &mut self,
        subject: &Subject,
        loads: &[RunningLoad],
        plan: Vec<Planned>,
        length: Duration,
    ) -> Injected {
        let (target, screen) = (&subject.target, self.screen);
        let round_trip = self.options.topology.rtt.unwrap_or_default();
        let rehearsed = match self.cluster.as_deref_mut().filter(|_| self.options.disaster) {
            Some(cluster) => Some(rehearsal::run(cluster, target, &loads[0].recorder, screen).await),
            None => None,
        };
        let (steps, rehearsed) = rehearsed.unzip();
        let mut injector =
            FaultInjector::new(self.cluster.as_deref_mut(), target, &subject.keyspaces, round_trip);
        let (mut pending, mut until) = (plan.clone(), target.now().max(length.as_micros() as u64));
        let mut last_progress = Instant::now();
        while !*self.interrupted.borrow() {
            // Every planned fault runs for its full length and under load, however late it is.
            let has_faults = !pending.is_empty() || injector.is_active();
            if !has_faults && target.now() >= until {
                break;
            }
            if upgrade::is_pending(&pending) {
                until = until.max(target.now() + UPGRADE_MARGIN.as_micros() as u64);
            }
            injector.step(&mut pending, &mut |line| screen.print(&line)).await;
            if has_faults {
                until = until.max(target.now() + FAULT_MARGIN.as_micros() as u64);
            }
            if last_progress.elapsed() > Duration::from_millis(500) {
                last_progress = Instant::now();
                let done: u64 = loads.iter().map(|load| load.recorder.done()).sum();
                let (now, end) = (target.now() as f64 / 1e6, until as f64 / 1e6);
                screen.progress(&format!(
                    "{now:>7.1} of {end:.0} s  {done} operations  {}",
                    injector.describe_active()
                ));
            }
            tokio::time::sleep(TICK).await;
        }
        target.end();
        screen.print(&format!("{:>7.1} s  healing all faults", target.now() as f64 / 1e6));
        injector.heal(&mut |line| screen.print(&line)).await;
        let FaultInjector { mut records, saved_lost_writes, transient_violations, skipped, rot, .. } =
            injector;
        self.skipped.extend(skipped);
        records.extend(steps.into_iter().flatten());
        records.sort_by_key(|fault| fault.from);
        let transient = records.iter().filter(|fault| fault.kind == Fault::Keyspaces.kind()).count();
        let is_chosen = self.cluster.is_some() && !self.options.faults.is_empty();
        let verdicts = [
            (transient > 0).then(|| checker::transient_verdict(&transient_violations, transient)),
            rot.verdict(),
            rehearsed,
            availability::vacuous_verdict(&records).filter(|_| is_chosen),
        ];
        let verdicts = verdicts.into_iter().flatten().collect();
        Injected { plan, length_us: until, records, saved_lost_writes, verdicts }
    }

    /// Waits for the recovery and reads the final state, while the backup is restored.
    async fn collect(
        &mut self,
        subject: &Subject,
        loads: &[RunningLoad],
        background: Background,
        injected: &Injected,
    ) -> Collected {
        let Background { backup, moving, feeds, transactions, alarms } = background;
        let (cluster, target) = (self.cluster.as_deref(), &subject.target);
        let read = async {
            let (healed_at, mut verdicts) = (Instant::now(), Vec::new());
            if let Some(moving) = moving {
                verdicts.push(moving.verdict(&mut self.skipped).await);
            }
            if let Some(feeds) = feeds {
                verdicts.push(feeds.verdict().await);
            }
            if let Some(transactions) = transactions {
                verdicts.push(transactions.verdict().await);
            }
            let idle = verdicts.iter().filter(|verdict| verdict.operations == 0);
            self.skipped.extend(idle.map(|verdict| format!("{}: no operation succeeded", verdict.workload)));
            let (recovered, version) = evidence::end_state(cluster, target, subject.is_consort).await;
            let recovery_time_ms = healed_at.elapsed().as_millis() as u64;
            self.screen.print("reading the final state");
            let alarms_end = async {
                match (&alarms, &recovered) {
                    (Some(alarms), Some(Ok(_))) => alarms.recovery_verdict(target.now()).await,
                    _ => Ok(None),
                }
            };
            let listed = &injected.saved_lost_writes;
            let reads = evidence::read_final_state(target, loads, self.seed, cluster.is_some(), listed);
            let (reads, alarms_end) = tokio::join!(reads, alarms_end);
            if let Some(alarms) = alarms {
                let skip = |reason| self.skipped.push(reason);
                verdicts.extend(alarms.verdicts(alarms_end, &load::failures(loads), skip));
            }
            Collected { recovered, version, recovery_time_ms, reads, restored: None, verdicts }
        };
        let restore = async {
            let keyspaces = loads.iter().map(|load| (load.keyspace.prefix.clone(), load.histories.clone()));
            Some(backup?.restore(cluster?, keyspaces.collect()).await)
        };
        let (collected, restored) = tokio::join!(read, restore);
        Collected { restored, ..collected }
    }

    async fn check(
        mut self,
        loads: Vec<RunningLoad>,
        injected: Injected,
        collected: Collected,
    ) -> Result<Run> {
        let (cluster, faults) = (self.cluster.as_deref(), injected.records);
        self.screen.print("checking");
        let started = Instant::now();
        let settled: Vec<_> =
            collected.reads.iter().map(|(settled, _)| settled.as_ref().ok().cloned()).collect();
        let mut keyspaces = evidence::check_all(loads, collected.reads, faults.clone()).await?;
        let check_time_ms = started.elapsed().as_millis() as u64;
        let (replicas, mismatches) = match &collected.recovered {
            Some(Ok(statuses)) => (
                convergence::states(statuses, cluster.is_some()),
                statuses.iter().map(|status| status.counter("digest_mismatches")).sum(),
            ),
            _ => (Vec::new(), 0),
        };
        let panics = cluster.map(Cluster::panics).unwrap_or_default();
        let mut verdicts = collected.recovered.map_or_else(Vec::new, |recovered| {
            checker::cluster(&recovered.map(|_| replicas.clone()), mismatches, &panics)
        });
        verdicts.extend(injected.verdicts.into_iter().chain(collected.verdicts));
        match collected.restored {
            Some(backup::Outcome::Skipped(reason)) => self.skipped.push(format!("the backup: {reason}")),
            Some(outcome) => verdicts.extend(backup::check(&outcome, &mut keyspaces, &settled, &faults)),
            None => {}
        }
        if let Some(cluster) = cluster.filter(|_| self.options.upgrade_from.is_some()) {
            verdicts.push(upgrade::verdict(&faults, cluster.unreadable_messages(), &keyspaces));
        }
        Ok(Run {
            command: repro_command(self.options, self.seed),
            seed: self.seed,
            version: collected.version,
            length_us: injected.length_us,
            plan: injected.plan,
            faults,
            skipped: self.skipped,
            keyspaces,
            cluster: verdicts,
            check_time_ms,
            recovery_time_ms: collected.recovery_time_ms,
            replicas,
        })
    }
}

async fn unless<T>(mut interrupted: watch::Receiver<bool>, stage: impl Future<Output = T>) -> Result<T> {
    tokio::select! {
        result = stage => Ok(result),
        _ = interrupted.wait_for(|is_interrupted| *is_interrupted) => Err(anyhow!("interrupted")),
    }
}
