//! Whole simulations: a few seeds pass, cover every counter and are deterministic.

use consort_cluster::Version;
use consort_sim::{Counters, Focus, LastingFault, Outage, Scenario};

/// Seeds that every change has to pass before `cargo xtask sim` runs many more.
const SEEDS: std::ops::RangeInclusive<u64> = 1..=24;

#[test]
#[cfg_attr(unoptimised, ignore = "slow: ./test optimised")]
fn seeds_pass_and_cover_every_counter() {
    let mut counters = Counters::default();
    for seed in SEEDS {
        let outcome = consort_sim::run(&Scenario::from_seed(seed), false);
        if let Some(violation) = outcome.violation {
            panic!(
                "seed {seed}: {violation}\nreproduce with: cargo xtask sim --seeds 1 --first-seed {seed} \
                 --story"
            );
        }
        counters.merge(&outcome.counters);
    }
    println!("{counters}");
    // Needs more seeds, because a snapshot transfer must be interrupted halfway.
    let rare = ["raft.snapshot_resumed"];
    let missing: Vec<_> = counters.missing().into_iter().filter(|name| !rare.contains(name)).collect();
    assert!(missing.is_empty(), "never happened: {missing:?}");
}

#[test]
#[ignore = "long: ./test simulator"]
fn every_lasting_fault_is_survived() {
    for fault in LastingFault::ALL {
        let mut scenarios = (100..1000).map(|seed| (seed, Scenario::from_seed_focused(seed, Focus::Partial)));
        let has_fault =
            |scenario: &Scenario| scenario.partial.iter().any(|partial| partial.faults.contains(&fault));
        let (seed, scenario) = scenarios.find(|(_, scenario)| has_fault(scenario)).expect("it is drawn");
        assert_eq!(consort_sim::run(&scenario, false).violation, None, "{fault:?}, seed {seed}");
    }
}

/// The first scenario of the focus `probes` with this outage, in a `multi-primary` or a `raft` keyspace.
pub fn with_outage(outage: Outage) -> Scenario {
    let is_wanted = |scenario: &Scenario| {
        scenario.partial.iter().any(|partial| partial.outage == Some(outage))
            && scenario.merged == (outage == Outage::SitesApart)
            && scenario.acknowledgement.is_none()
            && scenario.leaderless.is_none()
    };
    (1..1000)
        .map(|seed| Scenario::from_seed_focused(seed, Focus::Probes))
        .find(is_wanted)
        .expect("it is drawn")
}

#[test]
#[ignore = "long: ./test simulator"]
fn probes_make_no_outage_worse() {
    for outage in Outage::ALL {
        assert_eq!(consort_sim::run(&with_outage(outage), false).violation, None, "{outage:?}");
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "slow: ./test optimised")]
fn seed_is_deterministic_with_or_without_its_story() {
    for seed in [3, 4] {
        let (first, second) = (
            consort_sim::run(&Scenario::from_seed(seed), false),
            consort_sim::run(&Scenario::from_seed(seed), true),
        );
        assert_eq!(first.trace, second.trace, "seed {seed}");
        assert_eq!(first.simulated_ns, second.simulated_ns);
        assert_eq!(first.counters, second.counters);
        assert!(first.story.is_empty() && second.story.len() > 1000);
    }
    assert_ne!(
        consort_sim::run(&Scenario::from_seed(3), false).trace,
        consort_sim::run(&Scenario::from_seed(4), false).trace
    );
}

#[test]
fn half_of_the_seeds_of_every_focus_are_deployed() {
    for focus in Focus::ALL.map(Some).into_iter().chain([None]) {
        let draw = |seed| {
            focus.map_or_else(|| Scenario::from_seed(seed), |it| Scenario::from_seed_focused(seed, it))
        };
        let is_deployed = |it: &Scenario| it.deployed && it.resources.is_some_and(|has| has.workers >= 3);
        assert_eq!((0..40).map(draw).filter(is_deployed).count(), 20, "{focus:?}");
    }
}

#[test]
#[ignore = "long: ./test simulator"]
fn clusters_age_and_replicas_depart() {
    let mut counters = Counters::default();
    for (focus, seed) in
        [Focus::Age, Focus::Departures].into_iter().flat_map(|it| [1, 2, 3].map(|seed| (it, seed)))
    {
        let outcome = consort_sim::run(&Scenario::from_seed_focused(seed, focus), false);
        assert_eq!(outcome.violation, None, "seed {seed} of {focus:?}");
        counters.merge(&outcome.counters);
    }
    for name in
        ["check.aged_clusters", "departed.carried", "departed.abridged", "departed.position_shortened"]
    {
        assert!(counters.get(name) > 0, "{name} never happened");
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "slow: ./test optimised")]
fn backups_are_cut_under_faults() {
    let mut counters = Counters::default();
    for seed in 1..=8 {
        let outcome = consort_sim::run(&Scenario::from_seed_focused(seed, Focus::Backups), false);
        assert_eq!(outcome.violation, None, "seed {seed}");
        counters.merge(&outcome.counters);
    }
    for name in ["backup.slices", "backup.changes", "backup.keys", "backup.cuts_under_faults"] {
        assert!(counters.get(name) > 0, "{name} never happened");
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "slow: ./test optimised")]
fn cluster_of_every_old_version_converts_itself_under_faults() {
    for version in (1..Version::OLDEST.0).map(Version) {
        let mut scenarios = (1..).map(|seed| (seed, Scenario::from_seed_focused(seed, Focus::Upgrades)));
        let (seed, scenario) = scenarios.find(|(_, it)| it.upgrades_from == Some(version)).unwrap();
        let outcome = consort_sim::run(&scenario, false);
        assert_eq!(outcome.violation, None, "seed {seed}");
        assert!(outcome.counters.get("upgrade.converted") > 0, "seed {seed}");
    }
}

/// All nodes crash at once, a little later in each run, until one run has converted before its crash.
#[test]
#[cfg_attr(unoptimised, ignore = "slow: ./test optimised")]
fn conversion_survives_a_crash_at_any_moment() {
    let stored = include_str!("../../scenarios/ServesBeforeConversion.toml");
    let mut interrupted = 0;
    for at_ms in (20..2000).step_by(20) {
        let crash = |node| format!("{{ fault = 'SwapBinary', at = {at_ms}.0, lasts = 50.0, node = {node} }}");
        let text = stored.replace("faults = []", &format!("faults = [{}]", [1, 2, 3].map(crash).join(", ")));
        let scenario = Scenario { planted: None, alarm: None, ..Scenario::from_text(&text).unwrap() };
        let outcome = consort_sim::run(&scenario, false);
        assert_eq!(outcome.violation, None, "crash at {at_ms} ms");
        assert!(outcome.counters.get("upgrade.converted") > 0, "crash at {at_ms} ms");
        match outcome.counters.get("upgrade.conversion_interrupted") {
            0 if interrupted > 0 => break,
            nodes => interrupted += nodes,
        }
    }
    assert!(interrupted > 0, "no node crashed between reading the old catalogue and the converted one");
}

#[test]
#[cfg_attr(unoptimised, ignore = "slow: ./test optimised")]
fn rolling_upgrades_roll_back_and_finalize_under_faults() {
    let mut counters = Counters::default();
    let scenarios = (1..).map(|seed| (seed, Scenario::from_seed_focused(seed, Focus::Upgrades)));
    for (seed, scenario) in scenarios.filter(|(_, it)| it.upgrades_from == Some(Version::OLDEST)).take(8) {
        let outcome = consort_sim::run(&scenario, false);
        assert_eq!(outcome.violation, None, "seed {seed}");
        counters.merge(&outcome.counters);
    }
    for name in
        ["upgrade.upgraded", "upgrade.rolled_back", "upgrade.finalization_refused", "upgrade.finalized"]
    {
        assert!(counters.get(name) > 0, "{name} never happened");
    }
}

#[test]
#[ignore = "long: ./test simulator"]
fn small_cluster_splits_only_when_its_operator_asks() {
    let mut counters = Counters::default();
    for seed in 1..=60 {
        let outcome = consort_sim::run(&Scenario::from_seed_focused(seed, Focus::Growth), false);
        assert_eq!(outcome.violation, None, "seed {seed}");
        counters.merge(&outcome.counters);
    }
    for name in ["growth.split", "growth.replaced"] {
        assert!(counters.get(name) > 0, "{name} never happened");
    }
}

#[test]
#[ignore = "long: ./test simulator"]
fn groups_keep_their_promises_while_they_move() {
    let mut counters = Counters::default();
    for seed in 1..=12 {
        let outcome = consort_sim::run(&Scenario::from_seed_focused(seed, Focus::Groups), false);
        assert_eq!(outcome.violation, None, "seed {seed}");
        counters.merge(&outcome.counters);
    }
    assert!(counters.get("catalogue.moving") > 0);
}

#[test]
#[ignore = "long: ./test simulator"]
fn printed_promises_hold() {
    let mut counters = Counters::default();
    for seed in 1..=24 {
        let outcome = consort_sim::run(&Scenario::from_seed_focused(seed, Focus::Promises), false);
        assert_eq!(outcome.violation, None, "seed {seed}");
        counters.merge(&outcome.counters);
    }
    for name in ["copies", "one_copy", "fresh", "locally_fresh", "stale", "served", "refused", "altered"] {
        assert!(counters.get(&format!("printed.{name}")) > 0, "{name} never happened");
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "slow: ./test optimised")]
fn disk_space_returns_under_faults() {
    let mut counters = Counters::default();
    for seed in 1..=6 {
        let outcome = consort_sim::run(&Scenario::from_seed_focused(seed, Focus::Disk), false);
        assert_eq!(outcome.violation, None, "seed {seed}");
        counters.merge(&outcome.counters);
    }
    for name in ["disk.reclaimed", "disk.compaction_steps"] {
        assert!(counters.get(name) > 0, "{name} never happened");
    }
}

#[test]
#[ignore = "long: ./test simulator"]
fn caches_evict_only_their_own_keys_under_faults() {
    let mut counters = Counters::default();
    for seed in 1..=12 {
        let outcome = consort_sim::run(&Scenario::from_seed_focused(seed, Focus::Eviction), false);
        assert_eq!(outcome.violation, None, "seed {seed}");
        counters.merge(&outcome.counters);
    }
    for name in ["eviction.keys", "check.evictions", "check.cache_kept", "split.applied", "memory.full"] {
        assert!(counters.get(name) > 0, "{name} never happened");
    }
}

#[test]
#[ignore = "long: ./test simulator"]
fn reads_join_the_writes_of_primaries_and_quorums() {
    let mut missing = vec!["primary.run_with_reads", "quorum.run_with_reads"];
    let is_complete = (1..=60).any(|seed| {
        let outcome = consort_sim::run(&Scenario::from_seed_focused(seed, Focus::Runs), false);
        assert_eq!(outcome.violation, None, "seed {seed}");
        missing.retain(|name| outcome.counters.get(name) == 0);
        missing.is_empty()
    });
    assert!(is_complete, "{missing:?} never happened");
}

#[test]
#[ignore = "long: ./test simulator"]
fn busy_workers_keep_their_leaderships_and_stuck_ones_lose_them() {
    let mut counters = Counters::default();
    for seed in 1..=30 {
        let outcome = consort_sim::run(&Scenario::from_seed_focused(seed, Focus::Busy), false);
        assert_eq!(outcome.violation, None, "seed {seed}");
        counters.merge(&outcome.counters);
    }
    for name in ["fault.stuck", "busy.notices", "busy.leadership_kept", "busy.failed_over"] {
        assert!(counters.get(name) > 0, "{name} never happened");
    }
}

#[test]
#[ignore = "long: ./test simulator"]
fn programs_block_wait_subscribe_and_cache_under_faults() {
    for (focus, expected) in [
        (Focus::Blocking, &["check.turns", "jobs.acknowledged", "jobs.timed_out", "jobs.never_received"][..]),
        (Focus::Streams, &["jobs.acknowledged", "jobs.timed_out", "jobs.tailed"]),
        (
            Focus::Transactions,
            &[
                "check.transactions",
                "transaction.orphans",
                "check.snapshots",
                "transaction.read_unlocked",
                "transaction.unlocked_read_met_write",
                "transaction.unlocked_round",
                "transaction.independent_step_met_lock",
                "transaction.independent_writes_stalled",
                "transaction.committed_in_part",
                "transaction.answered_before_resolution",
            ],
        ),
        (
            Focus::Time,
            &[
                "check.read_times",
                "check.ordered_times",
                "check.derived_times",
                "time.all_expired",
                "time.none_expired",
            ],
        ),
        (
            Focus::Contention,
            &[
                "check.hot_counts",
                "check.popped_jobs",
                "check.chains",
                "check.renamed_values",
                "check.computed_keys",
                "check.scripts_that_stayed",
            ],
        ),
        (
            Focus::Runs,
            &[
                "check.runs",
                "client.runs",
                "client.runs_with_reads",
                "check.run_pairs",
                "run.several_keys",
                "check.lone_writes",
                "check.scripts_in_order",
                "run.script",
                "run.sent_back_for_script",
                "run.shared",
                "run.separated_for_size",
                "run.values_read_at_follower",
            ],
        ),
        (Focus::Sessions, &["check.session_routes"]),
        (Focus::Pipelines, &["check.pipelined_reads", "client.shared_read_index"]),
        (Focus::Feeds, &["check.feed_replayed", "feed.initial", "feed.expired", "feed.flushed"]),
        (Focus::Permissions, &["check.permissions", "check.revocations"]),
        (Focus::Databases, &["check.databases"]),
        (Focus::Wait, &["check.waited_writes", "wait.enough", "wait.too_few"]),
        (Focus::PubSub, &["check.messages", "check.announced_writes", "check.scripts", "check.receivers"]),
        (
            Focus::Tracking,
            &[
                "check.cached_values",
                "check.own_writes",
                "tracking.keys_invalidated",
                "tracking.all_invalidated",
            ],
        ),
    ] {
        let mut counters = Counters::default();
        for seed in 1..=5 {
            let outcome = consort_sim::run(&Scenario::from_seed_focused(seed, focus), false);
            assert_eq!(outcome.violation, None, "seed {seed} of {focus:?}");
            counters.merge(&outcome.counters);
        }
        for name in expected {
            assert!(counters.get(name) > 0, "{name} never happened in {focus:?}");
        }
    }
}
