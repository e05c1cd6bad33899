//! Seeded simulation of causal broadcast. It loses, duplicates, delays and reorders messages, cuts links
//! (also in one direction), crashes replicas with their non-durable state, and skews clocks; then it heals
//! all faults.
//!
//! Invariants at every step: no two mutations share a dot, and each replica's applied set is causally closed.
//! Each replica's state equals the result of applying its mutations in timestamp order, which differs from
//! their arrival order, so a cause must have an earlier timestamp than its effects. After healing, every
//! replica has all acknowledged writes and all replicas are byte-identical.

mod world;

use consort_causal::Bug;
use world::{Counters, World};

fn run(seed: u64, bug: Option<Bug>) -> Counters {
    let mut world = World::new(seed, bug);
    world.break_things();
    world.heal_and_require_progress();
    world.counters
}

fn seeds(default: std::ops::Range<u64>) -> std::ops::Range<u64> {
    let Ok(wanted) = std::env::var("CAUSAL_SEEDS") else { return default };
    let (from, to) = wanted.split_once("..").expect("CAUSAL_SEEDS=from..to");
    from.parse().expect("a number")..to.parse().expect("a number")
}

#[test]
#[ignore = "long: ./test simulator"]
fn replicas_stay_causal_and_converge() {
    let mut sum = Counters::default();
    for seed in seeds(0..360) {
        match std::panic::catch_unwind(|| run(seed, None)) {
            Ok(counters) => sum.add(&counters),
            Err(_) => panic!("seed {seed} failed; see above"),
        }
    }
    println!("{sum:#?}");
    sum.require_not_idle();
}

/// All types are written on both sides of a long network partition.
fn run_apart(seed: u64, bug: Option<Bug>) -> Counters {
    let mut world = World::new(seed, bug);
    world.retained_limit = Some(if seed.is_multiple_of(2) { 0 } else { 2000 });
    world.break_things();
    world.separate();
    world.break_things();
    world.heal_and_require_progress();
    world.counters
}

#[test]
#[ignore = "long: ./test simulator"]
fn truncated_replicas_merge_their_states() {
    let run =
        |seed| std::panic::catch_unwind(|| run_apart(seed, None)).unwrap_or_else(|_| panic!("seed {seed}"));
    assert!(seeds(0..30).map(|seed| run(seed).truncated).sum::<u64>() > 10);
    let is_found = |seed| std::panic::catch_unwind(|| run_apart(seed, Some(Bug::StatesNotMerged))).is_err();
    assert!((0..50).any(is_found), "the planted bug was not found");
}

fn first_failing_seed(bug: Bug) -> Option<u64> {
    (0..500).find(|&seed| std::panic::catch_unwind(|| run(seed, Some(bug))).is_err())
}

macro_rules! planted {
    ($($name:ident: $bug:ident,)*) => {$(
        #[test]
        #[ignore = "long: ./test simulator"]
        fn $name() {
            let found = first_failing_seed(Bug::$bug);
            println!("{:?} found by seed {found:?}", Bug::$bug);
            assert!(found.is_some(), "{:?} was not found", Bug::$bug);
        }
    )*};
}

planted! {
    finds_dependencies_ignored: DependenciesIgnored,
    finds_sent_before_durable: SentBeforeDurable,
    finds_clock_taken_raw: ClockTakenRaw,
    finds_applied_twice: AppliedTwice,
    finds_reported_before_durable: ReportedBeforeDurable,
    finds_report_request_ignored: ReportRequestIgnored,
    finds_gaps_ignored: GapsIgnored,
    finds_nothing_relayed: NothingRelayed,
    finds_retention_ends_early: RetentionEndsEarly,
    finds_local_writes_not_reapplied: LocalWritesNotReapplied,
    finds_deltas_mixed: DeltasMixed,
    finds_removed_without_context: RemovedWithoutContext,
}
