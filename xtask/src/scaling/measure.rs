//! Runs the cases of one strategy in a child process under valgrind, and collects their costs.
//!
//! The child prints the counter before and after each measurement, and then a line that names the case.

use std::collections::BTreeMap;
use std::env;
use std::time::Duration;

use bytes::Bytes;
use consort_cluster::Reply;
use consort_cluster::model::policy::StrategyKind;
use consort_cluster::model::request::Call;
use consort_resp::Value;
use consort_types::Watch;

use super::baseline::Quantity;
use super::case::{Case, Order, Values};
use super::cluster::{Cluster, PREFIX};
use super::{Arguments, counter, groups, pending};

/// Parts of the errors with which a strategy refuses commands by design.
const UNSUPPORTED: [&str; 4] = [
    "not allowed in a transaction",
    "does not support compare-and-set",
    "only multi-primary",
    "streams are not supported",
];

#[derive(Clone, Copy, Debug)]
pub struct Cost {
    pub blocks: u64,
    pub logged_bytes: u64,
}

/// By index. What the strategy does not support is missing.
#[derive(Default)]
pub struct Costs {
    /// The costs at both sizes, and then those over the table and over pending writes.
    pub cases: BTreeMap<usize, [Cost; 2]>,
    pub workloads: BTreeMap<usize, [(Quantity, u64); 4]>,
}

pub fn count(strategy: StrategyKind, arguments: &Arguments) -> Result<Costs, String> {
    let program =
        env::current_exe().map_err(|error| format!("cannot find the current executable: {error}"))?;
    let output = counter::under_valgrind(&program)
        .args(["scaling", "--counted", "--strategy", strategy.name()])
        .args([format!("--size={}", arguments.size), format!("--nodes={}", arguments.nodes)])
        .args(["--", &arguments.filter])
        .output()
        .map_err(|error| format!("valgrind (apt install valgrind): {error}"))?;
    if !output.status.success() {
        return Err(format!("{}: {}", strategy.name(), String::from_utf8_lossy(&output.stderr)));
    }
    let (mut costs, mut before, mut after) = (Costs::default(), 0, 0);
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        if let Some(total) = counter::parse(line) {
            (before, after) = (after, total);
        }
        let Some((kind @ ("case" | "workload"), line)) = line.split_once(' ') else { continue };
        if after <= before {
            return Err("cannot find the counts in valgrind's output".into());
        }
        let numbers: Vec<usize> = line.split(' ').filter_map(|word| word.parse().ok()).collect();
        if let ("workload", &[index, logged_bytes, memory_bytes, rounds]) = (kind, &numbers[..]) {
            let figures = [
                (Quantity::Work, after - before),
                (Quantity::LogBytes, logged_bytes as u64),
                (Quantity::MemoryBytes, memory_bytes as u64),
                (Quantity::Rounds, rounds as u64),
            ];
            costs.workloads.insert(index, figures);
        }
        let [index, scale, logged_bytes] = numbers[..] else { continue };
        let unmeasured = Cost { blocks: u64::MAX, logged_bytes: 0 };
        let cost = &mut costs.cases.entry(index).or_insert([unmeasured; 2])[scale];
        cost.blocks = cost.blocks.min(after - before);
        cost.logged_bytes = cost.logged_bytes.max(logged_bytes as u64);
    }
    Ok(costs)
}

pub fn run_cases(cases: &[Case], strategy: StrategyKind, arguments: &Arguments) -> Result<(), String> {
    let mut errors = Vec::new();
    for (scale, size) in [arguments.size as usize, 10 * arguments.size as usize].into_iter().enumerate() {
        let values = Values { size, number: 0, reply: Bytes::new() };
        let mut runner = Runner { cluster: Cluster::new(strategy, arguments.nodes, 1), values, loaded: None };
        if strategy == StrategyKind::Raft {
            errors.extend(groups::run_cases(cases, (scale, size)).err());
        }
        for (index, case) in cases.iter().enumerate().filter(|(_, case)| !case.spans_groups()) {
            match runner.run(case, &format!("case {index} {scale}")) {
                Err(error) if !is_unsupported(&error) => {
                    errors.push(format!("{}: {error}", case.name()));
                }
                _ => {}
            }
        }
    }
    errors.extend(pending::run_cases(cases, strategy, 10 * arguments.size as usize).err());
    if errors.is_empty() { Ok(()) } else { Err(errors.join("\n")) }
}

struct Runner {
    cluster: Cluster,
    values: Values,
    /// The section whose data the cluster holds, and the result of creating it.
    loaded: Option<(&'static str, Result<(), String>)>,
}

impl Runner {
    fn run(&mut self, case: &Case, label: &str) -> Result<(), String> {
        let loaded = match self.loaded.take() {
            Some((section, result)) if section == case.section => result,
            _ => {
                self.values.number = self.values.size / 5;
                self.prepare("FLUSHALL").and_then(|()| self.prepare(case.fixture))
            }
        };
        self.loaded = (!case.is_destructive || loaded.is_err()).then(|| (case.section, loaded.clone()));
        loaded?;
        // The cheaper of two runs counts, because one may pay for a split or a lazy initialization.
        let repeats = matches!(case.work, Order::Constant) && !case.is_destructive;
        let (preparation, step) = case.split();
        for _ in 0..=usize::from(repeats) {
            self.values.number += usize::from(case.steps.contains('$'));
            self.prepare(preparation)?;
            let (idle, must_log) = self.submit(step);
            self.cluster.logged_bytes = 0;
            counter::print();
            self.cluster.idle(idle);
            let replies = self.cluster.replies();
            counter::print();
            check(&replies, &mut self.values)?;
            println!("{label} {}", self.cluster.logged_bytes);
            if must_log && self.cluster.logged_bytes == 0 {
                return Err("the write changed nothing".into());
            }
        }
        Ok(())
    }

    fn prepare(&mut self, steps: &'static str) -> Result<(), String> {
        for step in steps.split(" | ").map(str::trim).filter(|step| !step.is_empty()) {
            let (idle, _) = self.submit(step);
            self.cluster.idle(idle);
            let replies = self.cluster.replies();
            check(&replies, &mut self.values)?;
        }
        Ok(())
    }

    /// Returns the time that must pass, and whether the step is a write.
    fn submit(&mut self, step: &'static str) -> (Duration, bool) {
        let Runner { cluster, values, .. } = self;
        let (mode, template) = match step.split_once(' ').unwrap_or((step, "")) {
            (mode, template) if mode.starts_with(char::is_lowercase) => (mode, template),
            _ => ("pipeline", step),
        };
        let commands = values.commands(template);
        let must_log =
            commands.iter().any(|(command, arguments)| command.resolve(arguments).has_flag("write"));
        let call = |(command, arguments)| Call::Command { command, arguments, token: None };
        let key = Bytes::from(format!("{PREFIX}a"));
        match mode {
            "pipeline" => commands.into_iter().for_each(|one| cluster.submit(0, call(one))),
            "clients" => (1..).zip(commands).for_each(|(client, one)| cluster.submit(client, call(one))),
            "nodes" => (0..).zip(commands).for_each(|(node, one)| cluster.submit_at(node, call(one))),
            "multi" => cluster.submit(0, Call::Transaction { commands, watches: Vec::new() }),
            "watch" => cluster.submit(0, Call::Fingerprint { keys: vec![key] }),
            "exec" => {
                let fingerprint =
                    u128::from_le_bytes(values.reply[..].try_into().expect("exec follows watch"));
                cluster.submit(0, Call::Transaction { commands, watches: vec![Watch { key, fingerprint }] });
            }
            "keyspace" => cluster.create_keyspace("new".into()),
            "keyspaces" => (0..values.size / 25).for_each(|number| {
                cluster.replies();
                cluster.create_keyspace(number.to_string());
            }),
            "idle" => return (Duration::from_secs(2), false),
            _ => panic!("unknown step {step:?}"),
        }
        (Duration::ZERO, must_log)
    }
}

/// Fails on any error, which would be cheap at every size. Remembers the reply's first string.
pub fn check(replies: &[Reply], values: &mut Values) -> Result<(), String> {
    for reply in replies {
        let mut value = match reply {
            Reply::Done(value) => value,
            Reply::Refused(refusal) => return Err(refusal.to_string()),
            Reply::Unknown(reason) => return Err(reason.to_string()),
        };
        loop {
            value = match value {
                Value::Error(text) => return Err(text.to_string()),
                Value::Array(all) if !all.is_empty() => {
                    all.iter().find(|value| matches!(value, Value::Error(_))).unwrap_or(&all[0])
                }
                Value::Map(pairs) if !pairs.is_empty() => &pairs[0].1,
                Value::Bulk(bytes) => break values.reply = bytes.clone(),
                _ => break,
            };
        }
    }
    Ok(())
}

pub fn is_unsupported(error: &str) -> bool {
    UNSUPPORTED.iter().any(|text| error.contains(text))
}
