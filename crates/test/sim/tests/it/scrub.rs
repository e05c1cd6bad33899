//! Rot on running nodes: a few seeds of `Focus::Scrub`. Its planted bugs are stored scenarios.

use consort_sim::{Counters, Focus, Scenario};

#[test]
#[ignore = "long: ./test simulator"]
fn rot_is_repaired_and_a_restart_of_all_nodes_loses_nothing() {
    let mut counters = Counters::default();
    for seed in 1..=10 {
        let outcome = consort_sim::run(&Scenario::from_seed_focused(seed, Focus::Scrub), false);
        assert_eq!(outcome.violation, None, "seed {seed}");
        counters.merge(&outcome.counters);
    }
    for name in [
        "repaired_segments",
        "repaired_snapshots",
        "restored_entries",
        "replaced_while_read",
        "found_at_start",
    ] {
        assert!(counters.get(&format!("scrub.{name}")) > 0, "{name} never happened");
    }
    assert!(counters.get("rolling.rebuilt") > 0 && counters.get("rolling.refused") > 0);
}
