//! Differential testing: runs Consort's consensus core and TiKV's (the `raft` crate, 0.7.0) through the same
//! seeded cases. Wherever Raft prescribes the behaviour, both must agree. Deliberate differences are marked
//! in the code and counted (`docs/design/testing.md`).
//!
//! Usage: `cargo run --release -- [--seeds N] [--first-seed S] [--bug NAME]`. With a bug planted in Consort's
//! core, the run succeeds if a difference is detected.

mod core;
mod ours;
mod random;
mod report;
mod schedules;
mod tables;
mod theirs;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;

use consort_raft::Bug;
use random::Random;
use report::Tally;

type Comparison = fn(&mut Random, &mut Tally) -> Result<(), String>;

/// Each comparison, with its number of cases per seed.
const COMPARISONS: [(&str, Comparison, u32); 5] = [
    ("append", tables::append, 40),
    ("vote", tables::vote, 40),
    ("snapshot", tables::snapshot, 20),
    ("lead", tables::lead, 40),
    ("schedule", schedules::run, 2),
];

fn compare(first_seed: u64, seeds: u64, tally: &mut Tally) -> Result<(), String> {
    for seed in first_seed..first_seed + seeds {
        for (name, comparison, times) in COMPARISONS {
            for time in 0..times {
                let mut random = Random::new(seed << 8 | u64::from(time));
                let compared = catch_unwind(AssertUnwindSafe(|| comparison(&mut random, tally)));
                let failure = match compared {
                    Ok(Ok(())) => continue,
                    Ok(Err(difference)) => difference,
                    Err(panic) => {
                        let text = panic.downcast_ref::<String>().cloned();
                        let text =
                            text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
                        format!("a panic: {}", text.unwrap_or_default())
                    }
                };
                return Err(format!("{name}, seed {seed}, case {time}: {failure}"));
            }
        }
    }
    Ok(())
}

fn bug_named(name: &str) -> Result<Bug, String> {
    let error = || format!("unknown bug {name}; accepted: {:?}", Bug::ALL);
    Bug::ALL.into_iter().find(|bug| format!("{bug:?}") == name).ok_or_else(error)
}

fn arguments() -> Result<(u64, u64, Option<Bug>), String> {
    let (mut seeds, mut first_seed, mut bug) = (1000, 1, None);
    let mut words = std::env::args().skip(1);
    while let Some(word) = words.next() {
        let value = words.next().ok_or_else(|| format!("{word} needs a value"))?;
        let number = || value.parse().map_err(|_| format!("{word}: {value} is not a number"));
        match word.as_str() {
            "--seeds" => seeds = number()?,
            "--first-seed" => first_seed = number()?,
            "--bug" => bug = Some(bug_named(&value)?),
            _ => {
                return Err(format!(
                    "unknown option {word}; accepted: --seeds N, --first-seed S, --bug NAME"
                ));
            }
        }
    }
    Ok((seeds, first_seed, bug))
}

fn main() -> ExitCode {
    let (seeds, first_seed, bug) = match arguments() {
        Ok(arguments) => arguments,
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::FAILURE;
        }
    };
    ours::PLANTED.set(bug);
    let mut tally = Tally::default();
    let compared = compare(first_seed, seeds, &mut tally);
    print!("{tally}");
    match (compared, bug) {
        (Ok(()), None) => {
            let one_sided = tally.one_sided();
            println!("{seeds} seeds from {first_seed}: the cores agree");
            if one_sided.is_empty() || seeds < 20 {
                return ExitCode::SUCCESS;
            }
            println!("WEAK: always the same outcome: {}", one_sided.join(", "));
            ExitCode::FAILURE
        }
        (Ok(()), Some(bug)) => {
            println!("{bug:?} was not detected in {seeds} seeds");
            ExitCode::FAILURE
        }
        (Err(difference), bug) => {
            println!("{difference}");
            if bug.is_some() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bugs that the comparison can detect. Each is planted on its own thread.
    const DETECTABLE: [Bug; 7] = [
        Bug::VoteWithoutLogCheck,
        Bug::AppendWithoutCheck,
        Bug::CommitOfEarlierTerm,
        Bug::JointNeedsOneMajority,
        Bug::OwnLogBeforeDurable,
        Bug::VoteNotPersisted,
        Bug::SnapshotDropsSuffix,
    ];

    #[test]
    fn cores_agree() {
        let mut tally = Tally::default();
        assert_eq!(compare(1, 60, &mut tally), Ok(()));
        assert_eq!(tally.one_sided(), [""; 0]);
    }

    #[test]
    fn planted_bugs_are_detected() {
        for bug in DETECTABLE {
            let search = move || {
                ours::PLANTED.set(Some(bug));
                compare(1, 60, &mut Tally::default())
            };
            let found = std::thread::spawn(search).join().expect("panics are caught");
            assert!(found.is_err(), "{bug:?} was not detected");
        }
    }
}
