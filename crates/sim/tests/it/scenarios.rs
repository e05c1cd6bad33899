//! Scenarios that were kept (`scenarios/*.toml`): the least that made a fault show. Most have the fault planted, and the
//! judge that is named there has to raise the alarm; without it the same scenario has to be good.
//!
//! What a scenario does not name follows from its `chance`, so after a change of the product the fault may show only with
//! another one; some hundred are tried. `ONLY=TokenLost CHANCES=5000 cargo test --release -p sim --test scenarios each --
//! --nocapture` tells the first that does, to be written into the file.

use std::path::PathBuf;

use consort_raft::Bug;
use consort_replication::causal::Bug as MergedBug;
use consort_sim::Scenario;

/// Bugs that have not been seen in whole clusters, within a thousand seeds of each kind; the consensus' own tests see them,
/// and those of `shard::splits` `SplitForgottenTooEarly` (which one of 1900 seeds of `Focus::Splits` did show) and `GivenUpByRecord`. That one, `AdmitsUnvouched` and
/// `OwnVoteBeforeDurable` had scenarios that did not show them any more once nodes waited for those that had been late.
const UNSEEN: [Bug; 9] = [
    Bug::AdmitsUnvouched,
    Bug::GivenUpByRecord,
    Bug::OwnVoteBeforeDurable,
    Bug::SplitForgottenTooEarly,
    Bug::VoteNotPersisted,
    Bug::CommitOfEarlierTerm,
    Bug::NoPromiseAfterRestart,
    Bug::MembershipNotReverted,
    Bug::SnapshotDropsSuffix,
];

/// The same of replicas that all take writes; the tests of `replication::merged::causal` see each of them. What is not passed on is asked for once
/// it is folded; what a replica has that goes others have mostly; after all is healed clients write, and what is new is told without a question; the others take more than a hundred seeds, and another hundred after each change
/// (`QuorumsAtOnce` is seen in seed 456 of `--focus leaderless`; `RaisedUnknown` was a fault of ours: two seeds in a thousand showed it, with another one that is mended too).
/// `OldCatalogueTaken` hides since nodes that start wait for the present catalogue; the tests of `shard::primaries` see it.
const UNSEEN_MERGED: [MergedBug; 10] = [
    MergedBug::OldCatalogueTaken,
    MergedBug::NothingRelayed,
    MergedBug::SeenForgotten,
    MergedBug::HoldsBeforeDurable,
    MergedBug::ListsMixed,
    MergedBug::LeavesAtOnce,
    MergedBug::RaisedUnknown,
    MergedBug::QuorumsAtOnce,
    MergedBug::ForgottenMeanwhile,
    MergedBug::QuestionIgnored,
];

fn kept() -> Vec<(String, Scenario)> {
    let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("scenarios");
    let mut kept: Vec<(String, Scenario)> = std::fs::read_dir(&folder)
        .expect("the folder is there")
        .map(|file| {
            let path = file.expect("a file").path();
            let text = std::fs::read_to_string(&path).expect("it can be read");
            let name = path.file_stem().expect("a name").to_string_lossy().into_owned();
            let scenario = Scenario::from_text(&text).unwrap_or_else(|error| panic!("{name}: {error}"));
            (name, scenario)
        })
        .collect();
    kept.sort_by(|one, other| one.0.cmp(&other.0));
    kept
}

fn with_chance(scenario: &Scenario, more: u64) -> Scenario {
    Scenario { chance: scenario.chance.wrapping_add(more), ..scenario.clone() }
}

#[test]
fn each_planted_fault_raises_its_alarm() {
    let chances: u64 = std::env::var("CHANCES").ok().and_then(|text| text.parse().ok()).unwrap_or(400);
    let only = std::env::var("ONLY").ok();
    let mut unseen = Vec::new();
    for (name, scenario) in
        kept().into_iter().filter(|(name, _)| only.as_ref().is_none_or(|only| only == name))
    {
        let Some(alarm) = &scenario.alarm else { continue };
        let is_planted = scenario.planted.is_some() || scenario.planted_merged.is_some();
        assert!(is_planted, "{name}: an alarm is expected and nothing is planted");
        let raised = |more: u64| {
            let violation = consort_sim::run(&with_chance(&scenario, more), false).violation?;
            (violation.oracle == *alarm).then_some((more, violation))
        };
        match (0..chances).find_map(raised) {
            Some((more, violation)) => {
                println!("{name}: with chance {}: {violation}", scenario.chance.wrapping_add(more));
            }
            None => unseen.push(name),
        }
    }
    assert!(unseen.is_empty(), "no alarm with any of {chances} chances: {unseen:?}");
}

#[test]
fn without_the_planted_fault_all_are_good() {
    for (name, scenario) in kept() {
        for more in 0..4 {
            let sound =
                Scenario { planted: None, planted_merged: None, alarm: None, ..with_chance(&scenario, more) };
            let violation = consort_sim::run(&sound, false).violation;
            assert_eq!(violation, None, "{name}, chance {}", sound.chance);
        }
    }
}

#[test]
fn every_fault_that_can_be_planted_has_a_scenario_or_is_known_to_hide() {
    let seen: Vec<Bug> = kept().into_iter().filter_map(|(_, scenario)| scenario.planted).collect();
    let without: Vec<Bug> =
        Bug::ALL.into_iter().filter(|bug| !seen.contains(bug) && !UNSEEN.contains(bug)).collect();
    assert!(without.is_empty(), "no scenario shows {without:?}");
    let seen: Vec<MergedBug> =
        kept().into_iter().filter_map(|(_, scenario)| scenario.planted_merged).collect();
    let without: Vec<MergedBug> = MergedBug::ALL
        .into_iter()
        .filter(|bug| !seen.contains(bug) && !UNSEEN_MERGED.contains(bug))
        .collect();
    assert!(without.is_empty(), "no scenario shows {without:?}");
}
