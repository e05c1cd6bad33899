//! Whole simulations: a few seeds are good, exercise everything, and are the same each time.

use consort_sim::{Counters, Focus, Scenario};

/// Seeds that every change has to pass before `cargo xtask sim` runs many more.
const SEEDS: std::ops::RangeInclusive<u64> = 1..=24;

#[test]
fn seeds_are_good_and_leave_nothing_untried() {
    let mut counters = Counters::default();
    for seed in SEEDS {
        let outcome = consort_sim::run(&Scenario::of_seed(seed), false);
        if let Some(violation) = outcome.violation {
            panic!("seed {seed}: {violation}\nagain: cargo xtask sim --seeds 1 --first-seed {seed} --story");
        }
        counters.merge(&outcome.counters);
    }
    println!("{counters}");
    // So rare that it takes more seeds: a transfer of a snapshot has to be cut in the middle.
    let rare = ["raft.snapshot_resumed"];
    let missing: Vec<_> = counters.missing().into_iter().filter(|name| !rare.contains(name)).collect();
    assert!(missing.is_empty(), "never happened: {missing:?}");
}

#[test]
fn a_seed_gives_the_same_run_each_time_with_or_without_its_story() {
    for seed in [3, 4] {
        let (first, second) = (
            consort_sim::run(&Scenario::of_seed(seed), false),
            consort_sim::run(&Scenario::of_seed(seed), true),
        );
        assert_eq!(first.trace, second.trace, "seed {seed}");
        assert_eq!(first.simulated_ns, second.simulated_ns);
        assert_eq!(first.counters, second.counters);
        assert!(first.story.is_empty() && second.story.len() > 1000);
    }
    assert_ne!(
        consort_sim::run(&Scenario::of_seed(3), false).trace,
        consort_sim::run(&Scenario::of_seed(4), false).trace
    );
}

/// Seeds that found a fault, which is mended. A change of the product makes other runs of them; these few are cheap enough to be looked at all the same.
#[test]
fn seeds_that_failed_once_are_good() {
    // A session took what a replica told it for all that there is, since the one that had been asked for that had refused.
    // Of two reads of a pipeline the second was answered by the leader while the first still waited here, for more than that.
    // A write that went by three copies was missed by a read that went by four, of five; one of which two that went had left the only copy was missed.
    // A replica that came about by a split after its partition had gone elsewhere was never given up.
    // A node that no longer led was woken without end for what it had been copying to a new member.
    let failed = [
        (Focus::Reads, 5023),
        (Focus::Reads, 20954),
        (Focus::Reads, 31451),
        (Focus::Leaderless, 70401),
        (Focus::Leaderless, 71325),
        (Focus::Leaderless, 70816),
        (Focus::Leaderless, 90011),
        (Focus::Reads, 600_011),
        (Focus::Reads, 600_352),
        (Focus::Hot, 633_697),
        (Focus::Hot, 635_874),
        (Focus::Exports, 77),
        (Focus::Exports, 2068),
        // Two replicas that left at the same time asked only to exclude each other.
        (Focus::Upgrades, 40),
        // A starting node took a fast clock for the right one.
        (Focus::Clocks, 108),
        (Focus::Clocks, 209),
    ];
    for (focus, seed) in failed {
        let outcome = consort_sim::run(&Scenario::of_seed_focused(seed, focus), false);
        assert!(outcome.violation.is_none(), "seed {seed}: {:?}", outcome.violation);
    }
}

#[test]
fn rolling_upgrades_roll_back_and_finalize_under_faults() {
    let mut counters = Counters::default();
    for seed in 1..=8 {
        let outcome = consort_sim::run(&Scenario::of_seed_focused(seed, Focus::Upgrades), false);
        assert_eq!(outcome.violation, None, "seed {seed}");
        counters.merge(&outcome.counters);
    }
    for name in
        ["upgrade.upgraded", "upgrade.rolled_back", "upgrade.finalization_refused", "upgrade.finalized"]
    {
        assert!(counters.get(name) > 0, "{name} never happened");
    }
}
