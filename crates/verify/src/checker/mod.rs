//! Was the promise kept? Every keyspace is judged for what it promises (`docs/guarantees.md`), from what its clients saw.
//!
//! Where to read next: `leeway` (keys that expire while clocks are wrong).

#[cfg(test)]
mod tests;
mod tolerance;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use consort_check::causal::{Guarantee, Level, causal, session};
use consort_check::convergent::{ReplicaState, convergent};
use consort_check::durable::{Ended, Report, durable};
use consort_check::expiry::{ExpiringInput, expiring};
use consort_check::fenced::fenced;
use consort_check::freshness::{Staleness, bounded};
use consort_check::model::{Counter, Model, Register, RegisterInput, RegisterOutput, Strings, Transactions};
use consort_check::picture::{Bar, Shade, timeline};
use consort_check::{Budget, Counterexample, Finding, History, Operation, Outcome, check, counters, fenced};

use crate::faults::Happened;
use crate::keyspaces::{Freshness, Keyspace, Loss, LostWrite};
use crate::record::{Recorder, Samples};
use crate::staleness::Point;
use crate::workload::{Blind, Histories, Settled, Shared, braced};
use crate::{prediction, record};

/// What one check of one workload found.
#[derive(Clone, Debug)]
pub struct Verdict {
    /// What was asked.
    pub check: String,
    /// What it was asked of.
    pub workload: &'static str,
    /// What was found.
    pub finding: Finding,
    /// How many operations it is about.
    pub operations: usize,
    /// How many were left out, since the promise does not cover them.
    pub exempt: usize,
    /// How long the check took.
    pub milliseconds: u64,
    /// The counterexample as a picture.
    pub picture: Option<String>,
    /// More to tell.
    pub note: Option<String>,
}

/// A keyspace, what happened to it, and the verdicts.
pub struct Judged {
    /// The keyspace.
    pub keyspace: Keyspace,
    /// What was sampled.
    pub recorder: Recorder,
    /// What was done.
    pub histories: Shared,
    /// The verdicts.
    pub verdicts: Vec<Verdict>,
    /// How old the values were that were read.
    pub staleness: Staleness,
    /// How stale reads are by chance: what was measured while nothing was broken, and what latencies predict.
    pub curve: Vec<Point>,
    /// What was there in the end: keys and values of single writes.
    pub held: Vec<(String, String)>,
    /// What the keyspace lists as lost.
    pub lost: Vec<LostWrite>,
    /// How many acknowledged single writes are listed as lost.
    pub listed: usize,
    /// How many went with a disk, which an asynchronous keyspace allows.
    pub with_disks: usize,
    /// What the promise does not cover.
    pub exemption: Exemption,
}

/// What is known besides the histories.
pub struct Evidence<'a> {
    /// What happened to the cluster.
    pub happened: &'a [Happened],
    /// What was read when all was quiet, or why it could not be.
    pub settled: &'a Result<Settled, String>,
    /// What the keyspace lists as lost.
    pub lost: &'a [LostWrite],
}

/// What each search may cost.
const BUDGET: Budget = Budget { steps: 20_000_000, memory_bytes: 512 << 20 };
/// What a relaxed keyspace acknowledged so long ago is on disks (a second, and what cutting all machines takes).
const RELAXED: u64 = 2_000_000;
/// Keys expire by a clock in milliseconds, and a batch of commands goes by one reading of it. On a busy machine who has read it may have to wait for a processor before it goes on: 90 ms
/// were seen beside a compiler.
pub const CLOCK_READING: u64 = 150_000;

/// Judges one keyspace.
pub fn judge(keyspace: Keyspace, recorder: Recorder, histories: Shared, evidence: &Evidence<'_>) -> Judged {
    tolerance::give(&mut histories.lock().expiring, evidence.happened);
    let mut judge = Judge {
        shades: evidence
            .happened
            .iter()
            .map(|fault| Shade { label: fault.what.clone(), from: fault.from, to: fault.to })
            .collect(),
        verdicts: Vec::new(),
        exemption: Exemption::new(&keyspace, &histories.lock(), evidence),
    };
    let all = histories.lock();
    let staleness = judge.values(&keyspace, &all);
    let (listed, with_disks) = judge.accounts(&keyspace, &all, evidence);
    judge.impossible(&all, evidence);
    judge.verdicts.extend(prediction::judge(&keyspace.prefix, evidence.happened, &recorder.lock().all));
    let Judge { mut verdicts, exemption, .. } = judge;
    if let Some(vain) = in_vain(&recorder.lock()) {
        verdicts.retain(|verdict| !verdict.finding.is_valid());
        verdicts.push(vain);
    }
    let curve = all.staleness.while_quiet(evidence.happened).curve(keyspace.replicas);
    drop(all);
    let held = evidence.settled.iter().flat_map(|settled| settled.held.clone()).collect();
    let lost = evidence.lost.to_vec();
    Judged {
        keyspace,
        recorder,
        histories,
        verdicts,
        staleness,
        curve,
        held,
        lost,
        listed,
        with_disks,
        exemption,
    }
}

/// Where nothing was written nothing can be wrong, and nothing is right.
fn in_vain(samples: &Samples) -> Option<Verdict> {
    let writes = samples.all.iter().filter(|sample| sample.writes).count();
    let done = samples.all.iter().any(|sample| sample.writes && sample.ended == record::Ended::Done);
    if writes == 0 || done {
        return None;
    }
    let reasons: Vec<String> =
        samples.refusals.iter().map(|(reason, times)| format!("{reason} {times} times")).collect();
    let text = format!("none of {writes} writes was acknowledged (refused: {})", reasons.join(", "));
    Some(plain("something can be judged", "all", Finding::Unknown(text), writes))
}

/// Keys of which writes were lost as the promise allows: it ends there.
pub struct Exemption {
    keys: BTreeSet<String>,
    /// Moments within which what was acknowledged may have gone with a disk.
    windows: Vec<(u64, u64)>,
}

impl Exemption {
    fn new(keyspace: &Keyspace, histories: &Histories, evidence: &Evidence<'_>) -> Exemption {
        let mut exemption = Exemption { keys: BTreeSet::new(), windows: Vec::new() };
        if keyspace.loss == Loss::None && !keyspace.relaxed {
            return exemption;
        }
        let before = |kind: &str, microseconds: u64| {
            let of_kind = evidence.happened.iter().filter(move |fault| fault.kind == kind);
            of_kind
                .map(move |fault| (fault.from.saturating_sub(microseconds), fault.from))
                .collect::<Vec<_>>()
        };
        if keyspace.loss != Loss::None {
            exemption.keys.extend(evidence.lost.iter().map(|write| unbraced(&write.key)));
            for kind in ["wipe", "wipe overlap"] {
                exemption.windows.extend(before(kind, keyspace.max_lag_ms * 1000));
            }
        }
        if keyspace.relaxed {
            exemption.windows.extend(before("power cut all", RELAXED));
        }
        let windows = exemption.windows.clone();
        let within = |at: u64| windows.iter().any(|(from, to)| (*from..=*to).contains(&at));
        exemption.keys.extend(written_at(&histories.registers, &within));
        exemption.keys.extend(written_at(&histories.sessions, &within));
        exemption.keys.extend(written_at(&histories.lists, &within));
        exemption.keys.extend(written_at(&histories.counters, &within));
        exemption.keys.extend(written_at(&histories.transactions, &within));
        exemption.keys.extend(written_at(&histories.expiring, &within));
        exemption
    }

    /// May what was acknowledged then have gone with a disk?
    pub fn went_with_a_disk(&self, at: u64) -> bool {
        self.windows.iter().any(|(from, to)| (*from..=*to).contains(&at))
    }

    /// A history without those keys, and how many operations on them there were.
    pub fn without<I: Clone, O: Clone>(&self, history: &History<I, O>) -> (History<I, O>, usize) {
        let mut kept = History::new();
        let mut left_out = 0;
        for operation in history.operations() {
            match self.keys.contains(&operation.key) {
                true => left_out += 1,
                false => drop(kept.push(operation.clone())),
            }
        }
        (kept, left_out)
    }
}

/// Keys that had operations under way then.
fn written_at<'a, I, O>(
    history: &'a History<I, O>,
    within: &'a impl Fn(u64) -> bool,
) -> impl Iterator<Item = String> + 'a {
    let touched = |operation: &&Operation<I, O>| {
        within(operation.invoked_at) || matches!(operation.outcome, Outcome::Done { at, .. } if within(at))
    };
    history.operations().iter().filter(touched).map(|operation| operation.key.clone())
}

/// What stands before and in braces is the key of a transaction's slot.
fn unbraced(key: &str) -> String {
    match braced(key) {
        Some((prefix, slot)) => format!("{prefix}{slot}"),
        None => key.to_owned(),
    }
}

struct Judge {
    shades: Vec<Shade>,
    verdicts: Vec<Verdict>,
    exemption: Exemption,
}

impl Judge {
    /// Everything whose answers are checked one by one.
    fn values(&mut self, keyspace: &Keyspace, all: &Histories) -> Staleness {
        if let Some(freshness) = keyspace.freshness {
            return self.fresh(freshness, all);
        }
        if keyspace.regular {
            return self.regular(all);
        }
        if keyspace.merges {
            match keyspace.leaderless {
                true => self.sessions_at_their_nodes(all),
                false => self.sessions(all),
            }
            return Staleness::default();
        }
        let (registers, exempt) = self.exemption.without(&all.registers);
        self.linearizable::<Register>("registers", &registers, exempt);
        let (sessions, exempt) = self.exemption.without(&all.sessions);
        self.linearizable::<Register>("sessions", &sessions, exempt);
        self.sessions(all);
        let mut staleness = Staleness::default();
        self.registers("no stale read (bound 0)", "sessions", &sessions, exempt, |history| {
            let (finding, ages) = bounded(history, 0);
            staleness = ages;
            finding
        });
        let (lists, exempt) = self.exemption.without(&all.lists);
        self.linearizable::<Strings>("lists", &lists, exempt);
        let (sums, exempt) = self.exemption.without(&all.counters);
        self.linearizable::<Counter>("counters", &sums, exempt);
        self.judged("sums only grow", "counters", &sums, exempt, Counter::describe, counters::monotonic);
        let (transactions, exempt) = self.exemption.without(&all.transactions);
        self.linearizable::<Transactions>("transactions", &transactions, exempt);
        let (keys, exempt) = self.exemption.without(&all.expiring);
        let asked = "keys live as long as they should";
        self.judged(asked, "expiry", &keys, exempt, describe_expiring, |history| {
            expiring(history, CLOCK_READING)
        });
        staleness
    }

    /// What sessions see that any replica answers which is fresh enough.
    fn fresh(&mut self, freshness: Freshness, all: &Histories) -> Staleness {
        let (sessions, exempt) = self.exemption.without(&all.sessions);
        let mut staleness = Staleness::default();
        let asked = match freshness {
            Freshness::Eventual | Freshness::Session => "reads are of what was written",
            Freshness::Bounded(_) => "no read is older than the bound",
        };
        self.registers(asked, "sessions", &sessions, exempt, |history| {
            let (finding, ages) = bounded(history, freshness.bound());
            staleness = ages;
            finding
        });
        if freshness == Freshness::Eventual {
            return staleness;
        }
        for guarantee in [Guarantee::ReadYourWrites, Guarantee::MonotonicReads] {
            self.registers(guarantee.name(), "sessions", &sessions, exempt, |history| {
                session(history, guarantee)
            });
        }
        staleness
    }

    /// What a read sees that asks enough replicas; whatever key it is of, nothing is said about two of them.
    fn regular(&mut self, all: &Histories) -> Staleness {
        let (registers, exempt) = self.exemption.without(&all.registers);
        let mut staleness = Staleness::default();
        self.registers("regular", "registers", &registers, exempt, |history| {
            let (finding, ages) = bounded(history, 0);
            staleness = ages;
            finding
        });
        let (sessions, exempt) = self.exemption.without(&all.sessions);
        self.registers("regular", "sessions", &sessions, exempt, |history| bounded(history, 0).0);
        self.sessions_at_their_nodes(all);
        staleness
    }

    /// What every session has seen of each key, where nothing is said about two of them. A node without a replica passes on with a request what its
    /// connection has seen, so it does not matter which replica answers.
    fn sessions_at_their_nodes(&mut self, all: &Histories) {
        let (sessions, exempt) = self.exemption.without(&all.sessions);
        for guarantee in [Guarantee::ReadYourWrites, Guarantee::MonotonicReads] {
            self.registers(guarantee.name(), "sessions", &sessions, exempt, |history| {
                session(history, guarantee)
            });
        }
    }

    /// What every session has seen.
    fn sessions(&mut self, all: &Histories) {
        let (sessions, exempt) = self.exemption.without(&all.sessions);
        for guarantee in Guarantee::ALL {
            self.registers(guarantee.name(), "sessions", &sessions, exempt, |history| {
                session(history, guarantee)
            });
        }
        let level = Level::Convergent;
        self.registers("causal, convergent", "sessions", &sessions, exempt, |history| causal(history, level));
    }

    fn linearizable<M: Model>(
        &mut self,
        workload: &'static str,
        history: &History<M::Input, M::Output>,
        exempt: usize,
    ) {
        self.judged("linearizable", workload, history, exempt, M::describe, |history| {
            check::<M>(history, BUDGET).into()
        });
    }

    fn registers(
        &mut self,
        asked: &str,
        workload: &'static str,
        history: &History<RegisterInput, RegisterOutput>,
        exempt: usize,
        run: impl FnOnce(&History<RegisterInput, RegisterOutput>) -> Finding,
    ) {
        self.judged(asked, workload, history, exempt, Register::describe, run);
    }

    fn judged<I, O>(
        &mut self,
        asked: &str,
        workload: &'static str,
        history: &History<I, O>,
        exempt: usize,
        describe: impl Fn(&I, Option<&O>) -> String,
        run: impl FnOnce(&History<I, O>) -> Finding,
    ) {
        let operations = history.operations();
        if operations.is_empty() && exempt == 0 {
            return;
        }
        let began = Instant::now();
        let finding = run(history);
        let picture = match &finding {
            Finding::Invalid(example) if !example.operations.is_empty() => {
                Some(self.picture(operations, example, describe))
            }
            _ => None,
        };
        self.verdicts.push(Verdict {
            check: asked.to_owned(),
            workload,
            finding,
            operations: operations.len(),
            exempt,
            milliseconds: began.elapsed().as_millis() as u64,
            picture,
            note: None,
        });
    }

    fn picture<I, O>(
        &self,
        operations: &[Operation<I, O>],
        example: &Counterexample,
        describe: impl Fn(&I, Option<&O>) -> String,
    ) -> String {
        let blamed = example.operations.last().copied();
        let bar = |index: &usize| {
            let operation = &operations[*index];
            let (to, output) = match &operation.outcome {
                Outcome::Done { at, output } => (Some(*at), Some(output)),
                Outcome::Refused | Outcome::Unknown => (None, None),
            };
            Bar {
                row: format!("client {}", operation.process),
                label: format!("{} {}", operation.key, describe(&operation.input, output)),
                from: operation.invoked_at,
                to,
                blamed: Some(*index) == blamed,
            }
        };
        let bars: Vec<Bar> = example.operations.iter().take(60).map(bar).collect();
        timeline(&bars, &self.shades, 1_000_000)
    }

    /// What is judged by what is there in the end. Returns how many acknowledged writes are listed as lost, and how many
    /// went with disks.
    fn accounts(&mut self, keyspace: &Keyspace, all: &Histories, evidence: &Evidence<'_>) -> (usize, usize) {
        let Ok(settled) = evidence.settled else { return (0, 0) };
        let began = Instant::now();
        let mut report = durable(
            all.blind.iter().map(|write| (write.key.as_str(), write.value.as_str(), write.ended)),
            settled.held.iter().map(|(key, value)| (key.as_str(), value.as_str())),
            evidence.lost.iter().map(|write| (write.key.as_str(), write.value.as_str())),
        );
        let moments: BTreeMap<&str, u64> =
            all.blind.iter().map(|write| (write.key.as_str(), write.at)).collect();
        let when = |key: &str| moments.get(key).copied();
        let missing = report.missing.len();
        report.missing.retain(|(key, _)| !when(key).is_some_and(|at| self.exemption.went_with_a_disk(at)));
        let with_disks = missing - report.missing.len();
        let picture = self.losses(all, &report);
        let note = match (keyspace.loss, report.listed.len(), with_disks) {
            (_, 0, 0) => None,
            (Loss::WithDisk, _, disks) => Some(format!("{disks} lost with the disk of a node that lost it")),
            (Loss::None, _, disks) => Some(format!("{disks} lost with the power of all machines")),
            (Loss::Listed, listed, 0) => Some(format!("{listed} lost, all listed")),
            (Loss::Listed, listed, disks) => {
                Some(format!("{listed} lost and listed, {disks} with the disk of a node that lost it"))
            }
        };
        if !all.blind.is_empty() {
            let finding = found(&report);
            let picture = finding.is_invalid().then_some(picture).flatten();
            let (operations, milliseconds) = (all.blind.len(), began.elapsed().as_millis() as u64);
            self.verdicts.push(Verdict {
                check: match keyspace.loss {
                    Loss::None | Loss::WithDisk => "nothing acknowledged is lost".into(),
                    Loss::Listed => "what was lost is listed".into(),
                },
                workload: "writes",
                finding,
                operations,
                exempt: 0,
                milliseconds,
                picture,
                note,
            });
        }
        if keyspace.loss == Loss::Listed {
            self.fencing(all, settled, evidence);
            self.held_by_all(all, settled);
        }
        self.sets(all, settled, evidence);
        let (sums, exempt) = self.exemption.without(&all.counters);
        self.judged(
            "everything acknowledged is counted once",
            "counters",
            &sums,
            exempt,
            Counter::describe,
            |history| counters::settled(history, &settled.sums),
        );
        if keyspace.bounded {
            let name = "no counter is ever below zero";
            self.judged(name, "counters", &all.counters, 0, Counter::describe, |history| {
                counters::never_negative(history, &settled.sums)
            });
        }
        (report.listed.len(), with_disks)
    }

    /// What may be lost and is listed must not have been acknowledged beside a successor.
    fn fencing(&mut self, all: &Histories, settled: &Settled, evidence: &Evidence<'_>) {
        let began = Instant::now();
        let held: BTreeSet<&str> = settled.held.keys().map(String::as_str).collect();
        let lost: BTreeMap<&str, &str> =
            evidence.lost.iter().map(|write| (write.key.as_str(), write.reign.as_str())).collect();
        let acknowledged = all.blind.iter().filter(|write| write.ended == Ended::Acknowledged);
        let writes: Vec<fenced::Write<'_>> = acknowledged
            .filter(|write| held.contains(write.key.as_str()) || lost.contains_key(write.key.as_str()))
            .map(|write| fenced::Write {
                log: braced(&write.key).map_or(&*write.key, |(_, tag)| tag),
                key: &write.key,
                from: write.from,
                to: write.at,
                lost: lost.get(write.key.as_str()).copied().filter(|_| !held.contains(write.key.as_str())),
            })
            .collect();
        if writes.is_empty() {
            return;
        }
        let finding = fenced(&writes);
        let picture = match &finding {
            Finding::Invalid(example) => {
                let bar = |place: &usize| {
                    let write = &writes[*place];
                    let row =
                        if write.lost.is_some() { "acknowledged, lost" } else { "acknowledged and there" };
                    Bar {
                        row: row.into(),
                        label: write.key.to_owned(),
                        from: write.from,
                        to: Some(write.to),
                        blamed: example.operations.last() == Some(place),
                    }
                };
                let bars: Vec<Bar> = example.operations.iter().map(bar).collect();
                Some(timeline(&bars, &self.shades, 1_000_000))
            }
            _ => None,
        };
        self.verdicts.push(Verdict {
            check: "no primary acknowledges beside its successor".into(),
            workload: "writes",
            finding,
            operations: writes.len(),
            exempt: 0,
            milliseconds: began.elapsed().as_millis() as u64,
            picture,
            note: None,
        });
    }

    /// Of what is on every replica there is no failover that could lose it, listed or not.
    fn held_by_all(&mut self, all: &Histories, settled: &Settled) {
        let gone = |write: &&Blind| self.exemption.went_with_a_disk(write.at);
        let (exempt, asked): (Vec<&Blind>, Vec<&Blind>) =
            all.blind.iter().filter(|write| write.is_everywhere).partition(gone);
        if asked.is_empty() {
            return;
        }
        let lost: Vec<&str> = asked
            .iter()
            .filter(|write| settled.held.get(&write.key) != Some(&write.value))
            .map(|write| write.key.as_str())
            .collect();
        let finding = match lost.as_slice() {
            [] => Finding::Valid,
            [first, ..] => {
                let text = format!(
                    "WAIT said of {} writes that all replicas hold them, and they are gone; the first: {first}",
                    lost.len()
                );
                invalid("lost with a failover", text)
            }
        };
        let verdict = plain("what all replicas hold is not lost", "writes", finding, asked.len());
        self.verdicts.push(Verdict { exempt: exempt.len(), ..verdict });
    }

    /// Sets whose writes may have been lost and listed are left out: the list tells of bytes, not of members. Of what may have gone with a disk nothing is asked.
    fn sets(&mut self, all: &Histories, settled: &Settled, evidence: &Evidence<'_>) {
        let began = Instant::now();
        let excluded = |set: &str| {
            self.exemption.keys.contains(set) || evidence.lost.iter().any(|write| write.key == set)
        };
        let names: Vec<String> = (0..1 << 16).map(|member: u32| member.to_string()).collect();
        let counted: Vec<_> = all.members.iter().filter(|(set, ..)| !excluded(set)).collect();
        let gone = |at: u64| self.exemption.went_with_a_disk(at);
        let name = |member: u32| names.get(member as usize).map_or("?", String::as_str);
        let report = durable(
            counted.iter().map(|(set, member, ended, at)| {
                let may_be_gone = *ended == Ended::Acknowledged && gone(*at);
                (set.as_str(), name(*member), if may_be_gone { Ended::Unknown } else { *ended })
            }),
            settled
                .members
                .iter()
                .filter(|(set, _)| !excluded(set))
                .flat_map(|(set, members)| members.iter().map(|member| (set.as_str(), name(*member)))),
            [],
        );
        if !all.members.is_empty() {
            self.verdicts.push(Verdict {
                check: "every member that was added is there".into(),
                workload: "sets",
                finding: found(&report),
                operations: counted.iter().filter(|(.., at)| !gone(*at)).count(),
                exempt: all.members.len() - counted.iter().filter(|(.., at)| !gone(*at)).count(),
                milliseconds: began.elapsed().as_millis() as u64,
                picture: None,
                note: None,
            });
        }
    }

    /// The missing writes on the time line: when they were acknowledged, and what happened then.
    fn losses(&self, all: &Histories, report: &Report) -> Option<String> {
        let missing: BTreeSet<&str> = report.missing.iter().map(|(key, _)| key.as_str()).collect();
        let mut lost: Vec<u64> = all
            .blind
            .iter()
            .filter(|write| missing.contains(write.key.as_str()))
            .map(|write| write.at)
            .collect();
        lost.sort_unstable();
        let (first, last) = (*lost.first()?, *lost.last()?);
        let margin = (last - first) / 2 + 500_000;
        let shown = first.saturating_sub(margin)..=last + margin;
        // Forty groups of writes by their time; a group is one bar.
        let width = (shown.end() - shown.start()) / 40 + 1;
        let mut bars = Vec::new();
        for (row, of) in [("acknowledged and there", false), ("acknowledged, lost", true)] {
            for step in 0..=40 {
                let (from, to) = (shown.start() + step * width, shown.start() + (step + 1) * width);
                let count = all
                    .blind
                    .iter()
                    .filter(|write| write.ended == Ended::Acknowledged && (from..to).contains(&write.at))
                    .filter(|write| missing.contains(write.key.as_str()) == of)
                    .count();
                if count > 0 {
                    let label = count.to_string();
                    bars.push(Bar { row: row.into(), label, from, to: Some(to - width / 10), blamed: of });
                }
            }
        }
        Some(timeline(&bars, &self.shades, 1_000_000))
    }

    fn impossible(&mut self, all: &Histories, evidence: &Evidence<'_>) {
        if let Some(first) = all.absurd.first() {
            let text = format!("{} answers of a kind that cannot be; the first: {first}", all.absurd.len());
            self.verdicts.push(plain(
                "answers make sense",
                "all",
                invalid("impossible answer", text),
                all.absurd.len(),
            ));
        }
        if let Err(reason) = evidence.settled {
            let finding = invalid("no progress", reason.clone());
            self.verdicts.push(plain("what was written can be read when all is quiet", "all", finding, 0));
        }
    }
}

fn found(report: &Report) -> Finding {
    match report.is_valid() {
        true => Finding::Valid,
        false => invalid("acknowledged writes", report.to_string()),
    }
}

pub(super) fn invalid(pattern: &'static str, text: String) -> Finding {
    Finding::Invalid(Box::new(Counterexample { pattern, operations: Vec::new(), text }))
}

/// A verdict on something that is no history.
pub fn plain(check: &str, workload: &'static str, finding: Finding, operations: usize) -> Verdict {
    let (check, exempt, milliseconds) = (check.to_owned(), 0, 0);
    Verdict { check, workload, finding, operations, exempt, milliseconds, picture: None, note: None }
}

/// Keyspaces that came and went, at so many times, and what was wrong with them.
pub fn passing(wrong: &[String], times: usize) -> Verdict {
    let finding = match wrong {
        [] => Finding::Valid,
        _ => invalid("a keyspace that came or went", wrong.join("\n")),
    };
    plain("keyspaces come with what is written, and go with it", "keyspaces", finding, times)
}

/// What can be said of the cluster as a whole once it is quiet.
pub fn cluster(
    whole: &Result<Vec<ReplicaState>, String>,
    mismatches: u64,
    panics: &[String],
) -> Vec<Verdict> {
    let mut verdicts = Vec::new();
    if !panics.is_empty() {
        let finding = invalid("broken invariant", panics.join("\n"));
        verdicts.push(plain("no node panics", "processes", finding, 0));
    }
    match whole {
        Ok(states) => {
            verdicts.push(plain(
                "healed, the cluster is whole again",
                "replicas",
                Finding::Valid,
                states.len(),
            ));
            verdicts.push(plain("replicas hold the same", "replicas", convergent(states), states.len()));
        }
        Err(reason) => {
            let finding = invalid("no progress", reason.clone());
            verdicts.push(plain("healed, the cluster is whole again", "replicas", finding, 0));
        }
    }
    if mismatches > 0 {
        let text = format!("the nodes themselves found {mismatches} differences between replicas");
        verdicts.push(plain("replicas hold the same", "replicas", invalid("replicas differ", text), 0));
    }
    verdicts
}

fn describe_expiring(input: &ExpiringInput, output: Option<&RegisterOutput>) -> String {
    match input {
        ExpiringInput::Get => Register::describe(&RegisterInput::Read, output),
        ExpiringInput::Set { value, lives, .. } => {
            format!("set {:?} for {} ms", value.as_str(), lives / 1000)
        }
    }
}
