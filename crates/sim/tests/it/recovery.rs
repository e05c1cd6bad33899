//! Forced recovery from a lost quorum: `Focus::Recovery` and its planted bugs.

use consort_sim::{Bug, Counters, Focus, Scenario};

fn scenario(seed: u64) -> Scenario {
    Scenario::from_seed_focused(seed, Focus::Recovery)
}

#[test]
fn survivors_recover_and_the_old_majority_stays_out() {
    let mut counters = Counters::default();
    for seed in 1..=3 {
        let outcome = consort_sim::run(&scenario(seed), false);
        assert_eq!(outcome.violation, None, "seed {seed}");
        counters.merge(&outcome.counters);
    }
    for name in ["recovery.forced", "recovery.done", "recovery.old_majority_returned", "check.markers_kept"] {
        assert!(counters.get(name) > 0, "{name} never happened");
    }
}

#[test]
#[ignore = "long: ./test simulator"]
fn planted_recovery_bugs_are_detected() {
    for (bug, oracle) in
        [(Bug::ShorterSurvivorChosen, "survivors' writes"), (Bug::OldMajorityReadmitted, "old majority")]
    {
        let detects = |seed: &u64| {
            let violation =
                consort_sim::run(&Scenario { planted: Some(bug), ..scenario(*seed) }, false).violation;
            violation.is_some_and(|violation| violation.oracle == oracle)
        };
        let seed = (1..=100).find(detects).unwrap_or_else(|| panic!("{bug:?} is not detected"));
        println!("{bug:?}: seed {seed}");
    }
}
