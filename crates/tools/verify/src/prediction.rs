//! Compares the predictions of `KEYSPACE EXPLAIN` with the outcomes that clients saw on each side of a fault.
//!
//! Predictions are requested only for node failures and clean network partitions. They are compared only if
//! the fault overlapped no other and lasted long enough for leases to expire and failovers to finish. Where
//! refusals were predicted, no request may succeed; where replies were predicted, at least half must.

use std::collections::BTreeSet;
use std::time::Duration;

use consort_check::Finding;
use consort_client::status::{field, text};
use consort_resp::Value;
use serde::Serialize;

use crate::checker::{Verdict, simple_verdict};
use crate::faults::FaultRecord;
use crate::plan::Fault;
use crate::record::{Sample, SampleOutcome};

/// How long after the start of a fault behaviour is steady.
const SETTLE_TIME_US: u64 = 3_000_000;
/// Failure detection waits five round trips longer, and a failover takes several more.
pub const SETTLE_ROUND_TRIPS: u64 = 15;
/// How long the cluster may need to recover from an earlier fault.
const RECOVERY_TIME_US: u64 = 4_000_000;
pub const EXPLAIN_TIMEOUT: Duration = Duration::from_millis(1500);
const MIN_SAMPLES: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum PredictedOutcome {
    /// Requests are served, possibly with stale data.
    Answered,
    Refused,
    /// The outcome depends on the slot, the session or the time that a replica takes to catch up.
    Mixed,
}

impl PredictedOutcome {
    /// Parses the reply's text: one outcome, or several with their slots.
    fn parse(text: &str) -> PredictedOutcome {
        let refused: BTreeSet<bool> = text.split("; ").map(|part| part.starts_with("refused")).collect();
        match refused.iter().collect::<Vec<_>>()[..] {
            [true] => PredictedOutcome::Refused,
            [false] => PredictedOutcome::Answered,
            _ => PredictedOutcome::Mixed,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Side {
    /// Node indexes.
    pub nodes: BTreeSet<usize>,
    pub writes: PredictedOutcome,
    /// Reads at the keyspace's default consistency level.
    pub reads: PredictedOutcome,
    /// The slot ranges that refuse writes. `None` if the slot does not decide the outcome.
    pub refused_writes: Option<SlotRanges>,
    pub refused_reads: Option<SlotRanges>,
}

type SlotRanges = Vec<(u16, u16)>;

impl Side {
    fn outcome(&self, sample: &Sample) -> PredictedOutcome {
        let (all, refused) = match sample.is_write {
            true => (self.writes, &self.refused_writes),
            false => (self.reads, &self.refused_reads),
        };
        let Some(refused) = refused.as_ref().filter(|_| all == PredictedOutcome::Mixed) else { return all };
        match refused.iter().any(|(first, last)| (*first..=*last).contains(&sample.slot)) {
            true => PredictedOutcome::Refused,
            false => PredictedOutcome::Answered,
        }
    }
}

/// The ranges in a text such as `accepted for slots 0-5; refused for slots 6-7, 9-12`.
fn refused_slots(text: &str) -> Option<SlotRanges> {
    let ranges = text.split("; ").find_map(|part| part.strip_prefix("refused for slots "))?;
    let range = |range: &str| {
        let (first, last) = range.split_once('-')?;
        Some((first.parse().ok()?, last.parse().ok()?))
    };
    ranges.split(", ").map(range).collect()
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Prediction {
    /// The keyspace's prefix.
    pub keyspace: String,
    pub sides: Vec<Side>,
}

/// The `KEYSPACE EXPLAIN` arguments that follow the prefix, or `None` if the command cannot describe this
/// fault.
pub fn explain_args(fault: &Fault, names: &[String], regions: &[String]) -> Option<Vec<String>> {
    let partitioned = |on_first_side: &dyn Fn(usize) -> bool| {
        let side = |wanted: bool| -> Vec<String> {
            let named = names.iter().enumerate().filter(|(node, _)| on_first_side(*node) == wanted);
            named.map(|(_, name)| name.clone()).collect()
        };
        let words =
            [vec!["IF".into()], side(true), vec!["|".into()], side(false), vec!["PARTITIONED".into()]];
        words.concat()
    };
    match fault {
        Fault::Kill { node } | Fault::Pause { node } | Fault::Stop { node } => {
            Some(["IF", "NODE", names.get(*node)?, "FAILS"].map(str::to_owned).to_vec())
        }
        Fault::Isolate { node } => Some(partitioned(&|other| other == *node)),
        Fault::Halves { node, size } => {
            Some(partitioned(&|other| (other + names.len() - node) % names.len() < *size))
        }
        Fault::KillRegion { region } => Some(["IF", "REGION", region, "FAILS"].map(str::to_owned).to_vec()),
        Fault::CutRegion { region } => {
            let others: Vec<&str> =
                regions.iter().filter(|other| *other != region).map(String::as_str).collect();
            Some(["IF", region, "|", &others.join(","), "PARTITIONED"].map(str::to_owned).to_vec())
        }
        _ => None,
    }
}

/// Parses a `KEYSPACE EXPLAIN` reply. If `sessions_move` is set, sessions move between nodes, so whether a
/// stale replica serves a read depends on the session's position.
pub fn parse(keyspace: &str, sessions_move: bool, reply: &Value, names: &[String]) -> Option<Prediction> {
    let side = |side: &Value| {
        let Value::Array(named) = field(side, "nodes")? else { return None };
        let number = |name: &Value| text(name).and_then(|name| names.iter().position(|known| *known == name));
        let nodes = named.iter().map(number).collect::<Option<_>>()?;
        let [writes, reads] = ["writes", "reads"].map(|name| field(side, name).and_then(text));
        let (writes, reads) = (writes?, reads?);
        let depends = sessions_move && reads.contains("possibly stale");
        let Value::Array(reasons) = field(side, "why")? else { return None };
        let resumes = reasons.iter().filter_map(text).any(|reason| reason.contains("writes resume once"));
        let predicted = |text: &str, is_open: bool| match is_open {
            true => (PredictedOutcome::Mixed, None),
            false => (PredictedOutcome::parse(text), refused_slots(text)),
        };
        let ((writes, refused_writes), (reads, refused_reads)) =
            (predicted(&writes, resumes), predicted(&reads, depends));
        Some(Side { nodes, writes, reads, refused_writes, refused_reads })
    };
    let Value::Array(sides) = field(reply, "sides")? else { return None };
    let sides = sides.iter().map(side).collect::<Option<_>>()?;
    Some(Prediction { keyspace: keyspace.to_owned(), sides })
}

/// Compares a keyspace's predictions with its clients' samples. Returns `None` if no fault is suitable.
pub fn check(keyspace: &str, records: &[FaultRecord], samples: &[Sample]) -> Option<Verdict> {
    let (mut faults, mut operations) = (0, 0);
    let mut violation = None;
    for (index, fault) in records.iter().enumerate() {
        let Some(prediction) = fault.foretold.iter().find(|prediction| prediction.keyspace == keyspace)
        else {
            continue;
        };
        let alone = records.iter().enumerate().all(|(other, record)| {
            other == index || record.to + RECOVERY_TIME_US < fault.from || record.from > fault.until
        });
        let from = fault.from + SETTLE_TIME_US + SETTLE_ROUND_TRIPS * fault.round_trip_us;
        if !alone || fault.note.is_some() || from >= fault.until {
            continue;
        }
        let mut compared = false;
        for side in &prediction.sides {
            let outcomes = [PredictedOutcome::Answered, PredictedOutcome::Refused];
            for (writes, predicted) in
                [true, false].into_iter().flat_map(|writes| outcomes.map(|outcome| (writes, outcome)))
            {
                let mut total = 0;
                let mut done = 0;
                let within = |sample: &&Sample| sample.from >= from && sample.to <= fault.until;
                let here = |sample: &&Sample| {
                    sample.is_write == writes
                        && side.nodes.contains(&sample.node)
                        && side.outcome(sample) == predicted
                };
                for sample in samples.iter().filter(within).filter(here) {
                    total += 1;
                    done += usize::from(sample.outcome == SampleOutcome::Done);
                }
                if total < MIN_SAMPLES {
                    continue;
                }
                let is_wrong =
                    if predicted == PredictedOutcome::Refused { done > 0 } else { done * 2 < total };
                (compared, operations) = (true, operations + total);
                if is_wrong && violation.is_none() {
                    let kind = if writes { "writes" } else { "reads" };
                    let predicted =
                        if predicted == PredictedOutcome::Refused { "refused" } else { "answered" };
                    let nodes: Vec<String> = side.nodes.iter().map(|node| format!("n{}", node + 1)).collect();
                    violation = Some(format!(
                        "{}: {kind} at {} were predicted to be {predicted}, but {done} of {total} \
                         succeeded ({:.1} to {:.1} s)",
                        fault.what,
                        nodes.join(", "),
                        from as f64 / 1e6,
                        fault.until as f64 / 1e6,
                    ));
                }
            }
        }
        faults += usize::from(compared);
    }
    if faults == 0 {
        return None;
    }
    let finding = match violation {
        None => Finding::Valid,
        Some(text) => crate::checker::invalid("prediction failed", text),
    };
    let verdict =
        simple_verdict("each side behaves as KEYSPACE EXPLAIN predicted", "sides", finding, operations);
    Some(Verdict { note: Some(format!("over {faults} faults")), ..verdict })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names() -> Vec<String> {
        ["n1", "n2", "n3"].map(str::to_owned).to_vec()
    }

    fn fault(from: u64, until: u64, foretold: Vec<Prediction>) -> FaultRecord {
        FaultRecord { from, until, to: until + 100, foretold, ..FaultRecord::default() }
    }

    fn cut() -> Vec<Prediction> {
        let side = |nodes: &[usize], writes, reads| Side {
            nodes: nodes.iter().copied().collect(),
            writes,
            reads,
            refused_writes: None,
            refused_reads: None,
        };
        let sides = vec![
            side(&[0], PredictedOutcome::Refused, PredictedOutcome::Answered),
            side(&[1, 2], PredictedOutcome::Answered, PredictedOutcome::Answered),
        ];
        vec![Prediction { keyspace: "k:".into(), sides }]
    }

    /// Ten operations on `node` during the fault, of which `done` succeed.
    fn operations(node: usize, writes: bool, done: usize) -> Vec<Sample> {
        let sample = |number: usize| {
            let from = 5_000_000 + number as u64 * 1000;
            let ended = if number < done { SampleOutcome::Done } else { SampleOutcome::Refused };
            Sample { from, to: from + 500, node, slot: 0, is_write: writes, outcome: ended }
        };
        (0..10).map(sample).collect()
    }

    #[test]
    fn predictions_are_compared_with_samples() {
        let faults = [fault(1_000_000, 9_000_000, cut())];
        let checked = |samples: &[Vec<Sample>]| check("k:", &faults, &samples.concat());
        let good = [operations(0, true, 0), operations(0, false, 10), operations(1, true, 9)];
        let verdict = checked(&good).expect("the fault is comparable");
        assert!(verdict.finding.is_valid() && verdict.operations == 30, "{verdict:?}");
        for bad in [operations(0, true, 1), operations(0, false, 4), operations(2, true, 0)] {
            let verdict = checked(std::slice::from_ref(&bad)).expect("the fault is comparable");
            assert!(!verdict.finding.is_valid(), "{bad:?}");
        }
        assert!(check("other:", &faults, &good.concat()).is_none());
    }

    #[test]
    fn mixed_predictions_are_compared_by_slot() {
        let mut foretold = cut();
        foretold[0].sides[0].writes = PredictedOutcome::Mixed;
        foretold[0].sides[0].refused_writes =
            refused_slots("accepted for slots 0-5, 8-8; refused for slots 6-7, 9-12");
        let faults = [fault(1_000_000, 9_000_000, foretold)];
        for (slot, done, is_valid) in [(8, 10, true), (8, 0, false), (9, 0, true), (12, 1, false)] {
            let samples: Vec<Sample> =
                operations(0, true, done).into_iter().map(|sample| Sample { slot, ..sample }).collect();
            let verdict = check("k:", &faults, &samples).expect("the fault is comparable");
            assert_eq!(verdict.finding.is_valid(), is_valid, "slot {slot}, {done} done");
        }
    }

    #[test]
    fn short_or_overlapping_faults_are_not_compared() {
        let bad = operations(0, true, 10);
        let short = [fault(1_000_000, 3_900_000, cut())];
        assert!(check("k:", &short, &bad).is_none());
        let whole = fault(1_000_000, 9_000_000, cut());
        assert!(check("k:", std::slice::from_ref(&whole), &bad).is_some());
        for (from, to) in [(500_000, 700_000), (2_000_000, 2_500_000), (8_000_000, 20_000_000)] {
            let other = fault(from, to, Vec::new());
            assert!(check("k:", &[other, whole.clone()], &bad).is_none(), "{from} to {to}");
        }
        let later = fault(9_500_000, 9_900_000, Vec::new());
        assert!(check("k:", &[whole, later], &bad).is_some());
    }

    #[test]
    fn only_lasting_refusals_are_compared() {
        let bulk = |text: &'static str| Value::Bulk(text.into());
        for (reason, expected) in [
            ("writes need 2", PredictedOutcome::Refused),
            ("writes need 2; writes resume once the replicas here have caught up", PredictedOutcome::Mixed),
        ] {
            let side = Value::Map(vec![
                (bulk("nodes"), Value::Array(vec![bulk("n1")])),
                (bulk("writes"), bulk("refused")),
                (bulk("reads"), bulk("accepted")),
                (bulk("why"), Value::Array(vec![bulk(reason)])),
            ]);
            let reply = Value::Map(vec![(bulk("sides"), Value::Array(vec![side]))]);
            let side = &parse("k:", false, &reply, &names()).expect("it is well formed").sides[0];
            assert_eq!((side.writes, side.reads), (expected, PredictedOutcome::Answered));
        }
    }

    #[test]
    fn builds_arguments_and_parses_replies() {
        let regions = ["eu", "us", "ap"].map(str::to_owned);
        let words = |fault: &Fault| explain_args(fault, &names(), &regions).map(|words| words.join(" "));
        assert_eq!(words(&Fault::Isolate { node: 1 }).as_deref(), Some("IF n2 | n1 n3 PARTITIONED"));
        assert_eq!(words(&Fault::Halves { node: 2, size: 2 }).as_deref(), Some("IF n1 n3 | n2 PARTITIONED"));
        assert_eq!(words(&Fault::Kill { node: 0 }).as_deref(), Some("IF NODE n1 FAILS"));
        assert_eq!(
            words(&Fault::CutRegion { region: "us".into() }).as_deref(),
            Some("IF us | eu,ap PARTITIONED")
        );
        assert_eq!(words(&Fault::Ring), None);
        assert_eq!(PredictedOutcome::parse("accepted"), PredictedOutcome::Answered);
        assert_eq!(
            PredictedOutcome::parse("accepted for slots 0-5; possibly stale for slots 6-9"),
            PredictedOutcome::Answered
        );
        assert_eq!(
            PredictedOutcome::parse("refused for slots 0-5; accepted for slots 6-9"),
            PredictedOutcome::Mixed
        );
        assert_eq!(PredictedOutcome::parse("refused"), PredictedOutcome::Refused);
        assert!(parse("k:", false, &Value::Null, &names()).is_none());
    }
}
