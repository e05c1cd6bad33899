//! Outdated and cloned data folders: a few seeds of `Focus::Folders`. Its planted bugs are stored scenarios.

use consort_sim::{Counters, Focus, Scenario};

#[test]
#[ignore = "long: ./test simulator"]
fn copies_are_rejected_and_intact_folders_are_not() {
    let mut counters = Counters::default();
    for seed in 1..=8 {
        let outcome = consort_sim::run(&Scenario::from_seed_focused(seed, Focus::Folders), false);
        assert_eq!(outcome.violation, None, "seed {seed}");
        counters.merge(&outcome.counters);
    }
    for name in ["copied_running", "copied_stopped", "outdated", "duplicate", "rebuilt", "restart_accepted"] {
        assert!(counters.get(&format!("folders.{name}")) > 0, "{name} never happened");
    }
}
