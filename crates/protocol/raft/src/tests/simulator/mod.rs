//! A seeded simulation of one group, driven only through the public interface. Messages are lost, delayed,
//! duplicated, reordered and blocked (also in one direction); replicas crash and lose unsynced data; clocks
//! drift; disks are slow or full; memberships change; leadership is transferred; logs are compacted and
//! snapshots sent.
//!
//! A run has two phases. The first injects faults and checks safety after every step (`oracle`). The second
//! heals them and requires progress: a proposal commits, a follower's read is answered, and the group
//! quiesces with equal logs. Runs count the events they exercise, and no total may be zero.
//! `RAFT_SEEDS=from..to` overrides the seeds.

mod chaos;
mod counters;
mod disk;
mod network;
mod node;
mod oracle;
mod snapshot;
mod world;

use counters::Counters;
use world::World;

use crate::Bug;

fn run(seed: u64, bug: Option<Bug>) -> Counters {
    let mut world = World::new(seed, bug);
    world.inject_faults();
    world.heal();
    world.require_progress();
    world.counters
}

fn seeds(default: std::ops::Range<u64>) -> std::ops::Range<u64> {
    let Ok(wanted) = std::env::var("RAFT_SEEDS") else { return default };
    let (from, to) = wanted.split_once("..").expect("RAFT_SEEDS=from..to");
    from.parse().expect("a number")..to.parse().expect("a number")
}

/// Seeds that once found a bug:
/// - 849: the only replicas with the last membership were not voters in it, and did not campaign.
const REGRESSIONS: [u64; 1] = [849];

#[test]
fn safe_under_faults_and_live_after_healing() {
    let mut sum = Counters::default();
    for seed in REGRESSIONS.into_iter().chain(seeds(0..300)) {
        if std::env::var_os("RAFT_TRACE").is_some() {
            println!("seed {seed}");
        }
        let outcome = std::panic::catch_unwind(|| run(seed, None));
        match outcome {
            Ok(counters) => sum.add(&counters),
            Err(_) => panic!("seed {seed} failed; see above"),
        }
    }
    println!("{sum:#?}");
    sum.require_not_idle();
}

fn first_detecting_seed(bug: Bug, seeds: std::ops::Range<u64>) -> Option<u64> {
    seeds.into_iter().find(|&seed| std::panic::catch_unwind(|| run(seed, Some(bug))).is_err())
}

macro_rules! planted {
    ($($(#[$attribute:meta])* $name:ident: $bug:ident,)*) => {$(
        #[test]
        $(#[$attribute])*
        fn $name() {
            let found = first_detecting_seed(Bug::$bug, 0..1_000);
            println!("{:?} found by seed {found:?}", Bug::$bug);
            assert!(found.is_some(), "{:?} was not found", Bug::$bug);
        }
    )*};
}

planted! {
    finds_own_vote_before_durable: OwnVoteBeforeDurable,
    finds_own_log_before_durable: OwnLogBeforeDurable,
    finds_lease_too_long: LeaseTooLong,
    finds_joint_needs_one_majority: JointNeedsOneMajority,
    finds_read_without_confirming: ReadWithoutConfirming,
    finds_membership_not_reverted: MembershipNotReverted,
    finds_commit_of_earlier_term: CommitOfEarlierTerm,
    finds_vote_without_log_check: VoteWithoutLogCheck,
    finds_answer_before_durable: AnswerBeforeDurable,
    finds_append_without_check: AppendWithoutCheck,
    finds_no_promise_after_restart: NoPromiseAfterRestart,
    #[cfg_attr(unoptimised, ignore = "slow: ./test optimised")]
    finds_lease_during_transfer: LeaseDuringTransfer,
    #[cfg_attr(unoptimised, ignore = "slow: ./test optimised")]
    finds_snapshot_drops_suffix: SnapshotDropsSuffix,
}
