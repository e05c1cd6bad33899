//! Planted bugs that a few ordinary seeds expose, which shows that the simulator can still detect them. Bugs
//! that take hundreds of seeds have stored scenarios instead; [`keep_a_scenario`] records one.

use consort_causal::Bug as MergedBug;
use consort_cluster::bug::Bug;
use consort_cluster::health::Bug as HealthBug;
use consort_raft::Bug as RaftBug;
use consort_session::bug::Bug as SessionBug;
use consort_sim::{Focus, Outage, Scenario, Violation};
use consort_types::BugId;

#[derive(Clone, Copy, Debug)]
enum Sabotage {
    /// Syncs return without making anything durable.
    SyncsLie,
    Consensus(BugId),
    Merged(MergedBug),
    Session(SessionBug),
    Health(HealthBug),
}

fn scenario(seed: u64, focus: Option<Focus>, sabotage: Sabotage) -> Scenario {
    let mut drawn = Scenario::bare(seed, focus);
    drawn.leases |= matches!(sabotage, Sabotage::Consensus(bug) if bug == RaftBug::LeaseTooLong.id());
    match sabotage {
        Sabotage::SyncsLie => Scenario { syncs_lie: true, ..drawn },
        Sabotage::Consensus(bug) => Scenario { planted: Some(bug), ..drawn },
        Sabotage::Merged(bug) => Scenario { planted_merged: Some(bug), ..drawn },
        Sabotage::Session(bug) => Scenario { planted_session: Some(bug), ..drawn },
        Sabotage::Health(bug) => Scenario { planted_health: Some(bug), ..drawn },
    }
}

fn violation(seed: u64, focus: Option<Focus>, sabotage: Sabotage) -> Option<Violation> {
    consort_sim::run(&scenario(seed, focus, sabotage), false).violation
}

fn assert_detected(sabotage: Sabotage, seeds: u64, oracles: &[&str]) {
    assert_detected_in(None, sabotage, seeds, oracles);
}

fn assert_detected_in(focus: Option<Focus>, sabotage: Sabotage, seeds: u64, oracles: &[&str]) {
    let alarm = (1..=seeds).find_map(|seed| Some((seed, violation(seed, focus, sabotage)?)));
    let Some((seed, violation)) = alarm else { panic!("{sabotage:?} was not detected") };
    println!("{sabotage:?} was detected in seed {seed}: {violation}");
    assert!(oracles.contains(&violation.oracle), "violation from an unexpected oracle: {violation}");
    let planted = scenario(seed, focus, sabotage);
    let sound = Scenario {
        syncs_lie: false,
        planted: None,
        planted_merged: None,
        planted_session: None,
        planted_health: None,
        ..planted
    };
    assert_eq!(consort_sim::run(&sound, false).violation, None, "seed {seed} fails without {sabotage:?}");
}

#[test]
#[ignore = "long: ./test simulator"]
fn detects_ignored_syncs() {
    let oracles = [
        "recovery",
        "state machine safety",
        "leader completeness",
        "election safety",
        "panic",
        "apply order",
    ];
    assert_detected(Sabotage::SyncsLie, 10, &oracles);
}

#[test]
#[ignore = "long: ./test simulator"]
fn detects_vote_without_log_check() {
    let oracles = ["leader completeness", "state machine safety", "panic"];
    assert_detected(Sabotage::Consensus(RaftBug::VoteWithoutLogCheck.id()), 20, &oracles);
}

#[test]
#[ignore = "long: ./test simulator"]
fn detects_append_without_consistency_check() {
    let oracles = ["state machine safety", "leader completeness", "digest", "panic"];
    assert_detected(Sabotage::Consensus(RaftBug::AppendWithoutCheck.id()), 200, &oracles);
}

#[test]
#[ignore = "long: ./test simulator"]
fn detects_overlong_lease() {
    assert_detected(
        Sabotage::Consensus(RaftBug::LeaseTooLong.id()),
        40,
        &["lease", "register", "counter", "list"],
    );
}

#[test]
#[ignore = "long: ./test simulator"]
fn detects_duplicate_execution() {
    let oracles = ["counter", "list", "queue", "read your writes", "register", "idempotence"];
    assert_detected(Sabotage::Consensus(Bug::DuplicateApply.id()), 10, &oracles);
}

/// The element removed by the second pop reaches no client.
#[test]
#[ignore = "long: ./test simulator"]
fn detects_duplicate_pop() {
    let seen = (1..=10).find_map(|seed| {
        let mut scenario = scenario(seed, None, Sabotage::Consensus(Bug::DuplicateApply.id()));
        (scenario.workload.queue_per_mille, scenario.workload.token_per_mille) = (1000, 0);
        consort_sim::run(&scenario, false).violation
    });
    assert_eq!(seen.map(|violation| violation.oracle), Some("queue"));
}

#[test]
#[ignore = "long: ./test simulator"]
fn detects_token_known_only_to_the_leader() {
    assert_detected(
        Sabotage::Consensus(Bug::TokenLost.id()),
        20,
        &["counter", "list", "queue", "idempotence"],
    );
}

#[test]
#[ignore = "long: ./test simulator"]
fn detects_expiry_by_follower_clocks() {
    assert_detected(Sabotage::Consensus(Bug::ExpiryByFollower.id()), 10, &["digest"]);
}

#[test]
#[ignore = "long: ./test simulator"]
fn detects_a_status_that_hides_faults_or_never_recovers() {
    // `partial` hides its faults from clients, and `disk` fails their commands for long enough.
    for focus in [Some(Focus::Partial), Some(Focus::Disk)] {
        assert_detected_in(focus, Sabotage::Health(HealthBug::StatusHidesFaults), 20, &["status"]);
    }
    assert_detected(Sabotage::Health(HealthBug::AlarmNeverEnds), 20, &["status"]);
}

/// `seeds.rs` runs the same scenarios without a bug.
#[test]
#[ignore = "long: ./test simulator"]
fn detects_probes_that_ignore_the_peers() {
    for (outage, bug, oracle) in [
        (Outage::SitesApart, HealthBug::ServingIgnoresPeers, "balancer"),
        (Outage::TwoCrashed, HealthBug::ServingIgnoresPeers, "balancer"),
        (Outage::AllDisksHung, HealthBug::ServingIgnoresPeers, "balancer"),
        (Outage::AllDisksHung, HealthBug::LiveIgnoresPeers, "liveness"),
    ] {
        let scenario = Scenario { planted_health: Some(bug), ..crate::seeds::with_outage(outage) };
        let found = consort_sim::run(&scenario, false).violation;
        assert_eq!(found.map(|violation| violation.oracle), Some(oracle), "{bug:?} with {outage:?}");
    }
}

/// Prints the first seed that exposes each bug of merged replicas.
#[test]
#[ignore = "a tool: reports how soon each bug is detected"]
fn report_seeds_for_merged_bugs() {
    for bug in MergedBug::ALL {
        let focus = if bug == MergedBug::EscrowIgnored { Focus::Bounded } else { Focus::Merged };
        let found =
            (1..=300).find_map(|seed| Some((seed, violation(seed, Some(focus), Sabotage::Merged(bug))?)));
        println!("{bug:?}: {found:?}");
    }
}

/// Finds a seed that exposes a bug, shrinks its scenario and stores it.
///
/// `BUG=LeaseTooLong FOCUS=Pauses SEEDS=1000 cargo test --release -p consort-sim --test it --
/// keep_a_scenario --ignored --nocapture`
#[test]
#[ignore = "a tool: searches for scenarios"]
fn keep_a_scenario() {
    let variable = |name: &str| std::env::var(name).unwrap_or_default();
    let bug = variable("BUG");
    let focus = match variable("FOCUS").as_str() {
        "" => None,
        name => Some(name.parse().expect("FOCUS names a focus")),
    };
    let consensus = consort_sim::bug::named(&bug);
    let merged = MergedBug::ALL.into_iter().find(|known| format!("{known:?}") == bug);
    let session = SessionBug::ALL.into_iter().find(|known| format!("{known:?}") == bug);
    let sabotage = consensus
        .map(Sabotage::Consensus)
        .or(merged.map(Sabotage::Merged))
        .or(session.map(Sabotage::Session));
    let sabotage = sabotage.expect("BUG names a planted bug");
    let seeds: u64 = variable("SEEDS").parse().unwrap_or(1000);
    let first: u64 = variable("FIRST").parse().unwrap_or(1);
    let found = (first..first + seeds).find_map(|seed| Some((seed, violation(seed, focus, sabotage)?)));
    let Some((seed, alarm)) = found else { panic!("{bug} was not detected in {seeds} seeds of {focus:?}") };
    println!("{bug}: seed {seed} of {focus:?}: {alarm}");
    // `RUNS` limits the shrinking of scenarios that are slow and cannot be reduced.
    let runs = variable("RUNS").parse().unwrap_or(4000);
    let mut minimal = consort_sim::shrink(
        &scenario(seed, focus, sabotage),
        consort_sim::ShrinkBudget { runs, tries: 12 },
        |_, _| (),
    )
    .unwrap();
    // Measure the detection rate, since unspecified details vary with the scenario's seed.
    let seen = (0..200).filter(|offset| {
        let scenario = minimal.variation(*offset);
        consort_sim::run(&scenario, false).violation.is_some_and(|found| found.oracle == alarm.oracle)
    });
    println!("{bug}: detected with {} of 200 seeds; {} faults left", seen.count(), minimal.faults.len());
    minimal.about = format!("Found with {bug} planted.");
    let path = format!("{}/scenarios/{bug}.toml", env!("CARGO_MANIFEST_DIR"));
    std::fs::create_dir_all(format!("{}/scenarios", env!("CARGO_MANIFEST_DIR"))).unwrap();
    std::fs::write(path, minimal.to_text()).unwrap();
}

#[test]
#[ignore = "long: ./test simulator"]
fn shrinking_preserves_the_failure() {
    let long = scenario(3, None, Sabotage::Consensus(Bug::ExpiryByFollower.id()));
    let before = consort_sim::run(&long, false).violation.expect("the scenario fails");
    let budget = consort_sim::ShrinkBudget { runs: 150, tries: 2 };
    let minimal = consort_sim::shrink(&long, budget, |_, _| ()).expect("the scenario fails");
    let outcome = consort_sim::run(&minimal, false);
    let after = outcome.violation.expect("the shrunk scenario still fails");
    assert_eq!(after.oracle, before.oracle);
    assert_eq!(minimal.alarm.as_deref(), Some(before.oracle));
    assert!(minimal.faults.len() < long.faults.len() / 2, "{} faults are left", minimal.faults.len());
    assert!(minimal.clients < long.clients, "unneeded clients were not removed");
    let again = Scenario::from_text(&minimal.to_text()).expect("the scenario parses");
    assert_eq!(consort_sim::run(&again, false).trace, outcome.trace);
    let sound = Scenario { planted: None, ..long };
    assert!(consort_sim::shrink(&sound, budget, |_, _| ()).is_none(), "a passing scenario cannot be shrunk");
}

/// This focus has no keys that expire.
#[test]
#[ignore = "long: ./test simulator"]
fn detects_field_expiry_by_follower_clocks() {
    assert_detected_in(Some(Focus::Fields), Sabotage::Consensus(Bug::ExpiryByFollower.id()), 10, &["digest"]);
}

#[test]
fn no_two_crates_give_a_bug_the_same_name() {
    for bug in consort_sim::bug::all() {
        assert_eq!(consort_sim::bug::all().filter(|other| *other == bug).count(), 1, "{bug:?}");
    }
}
