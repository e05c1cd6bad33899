//! Compares costs with those in `xtask/baseline/`, and records them there.
//!
//! Each quantity has a file, with a line for each case and a column for each strategy.

use std::collections::BTreeMap;
use std::path::Path;
use std::{env, fs, io};

use consort_cluster::model::policy::StrategyKind;

const LIMIT_PERCENT: u64 = 130;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Quantity {
    Work,
    LogBytes,
    MemoryBytes,
    Rounds,
}

impl Quantity {
    /// Only work depends on the build.
    fn file(self) -> String {
        let program = env::current_exe().unwrap_or_default();
        let profile = program.parent().and_then(Path::file_name).unwrap_or_default().display();
        match self {
            Quantity::Work => format!("work-{}-{profile}.txt", env::consts::ARCH),
            Quantity::LogBytes => "log-bytes.txt".into(),
            Quantity::MemoryBytes => "memory-bytes.txt".into(),
            Quantity::Rounds => "rounds.txt".into(),
        }
    }

    fn exceeds(self, cost: u64, other: u64) -> bool {
        // The allocator takes its slow path in different cases from build to build.
        let noise = if self == Quantity::Work { 1000 } else { 0 };
        cost * 100 > other * LIMIT_PERCENT && cost > other + noise
    }
}

#[derive(Debug, Default, clap::Args)]
pub struct Recording {
    /// Add new cases to the baseline, and lower its figures to the measured ones.
    #[arg(long)]
    record: bool,
    /// Also raise the figures that fail, in the cases whose name contains this text.
    #[arg(long, requires = "record", value_name = "TEXT")]
    raise: Vec<String>,
}

/// By case, in the order of [`StrategyKind::ALL`].
#[derive(Debug, Default, PartialEq)]
pub struct Figures(BTreeMap<String, [Option<u64>; 4]>);

impl Figures {
    pub fn insert(&mut self, case: &str, strategy: StrategyKind, figure: u64) {
        let column = StrategyKind::ALL.iter().position(|other| *other == strategy).expect("all are listed");
        self.0.entry(case.to_owned()).or_default()[column] = Some(figure);
    }

    fn parse(text: &str) -> Result<Figures, String> {
        let row = |line: &str| {
            let (mut words, mut row) = (line.split('\t'), [None; 4]);
            for figure in &mut row {
                *figure = Some(words.next()?).filter(|word| *word != "-").map(str::parse).transpose().ok()?;
            }
            Some((words.next()?.to_owned(), row))
        };
        let rows = text.lines().skip(1).map(|line| row(line).ok_or(format!("malformed line {line:?}")));
        rows.collect::<Result<_, _>>().map(Figures)
    }

    fn to_text(&self) -> String {
        let mut text = StrategyKind::ALL.map(StrategyKind::name).join("\t") + "\tcase\n";
        for (case, row) in &self.0 {
            let row = row.map(|figure| figure.map_or("-".into(), |figure| figure.to_string()));
            text += &format!("{}\t{case}\n", row.join("\t"));
        }
        text
    }

    /// Prints each failure and each raised figure, and returns the number of failures.
    fn update(&mut self, measured: &Figures, quantity: Quantity, recording: &Recording) -> usize {
        let (file, mut failed, mut loose) = (quantity.file(), 0, 0);
        for (case, row) in &measured.0 {
            let stored = self.0.entry(case.clone()).or_default();
            for ((stored, cost), strategy) in stored.iter_mut().zip(*row).zip(StrategyKind::ALL) {
                let Some(cost) = cost else { continue };
                let print = |text: String| println!("{file}: {text}: {}, {case}", strategy.name());
                match *stored {
                    None if recording.record => *stored = Some(cost),
                    None => {
                        print(format!("{cost} has no baseline"));
                        failed += 1;
                    }
                    Some(old) if !quantity.exceeds(cost, old) => {
                        loose += usize::from(quantity.exceeds(old, cost));
                        *stored = Some(old.min(cost));
                    }
                    Some(old) if recording.raise.iter().any(|text| case.contains(text)) => {
                        print(format!("RAISED from {old} to {cost}"));
                        *stored = Some(cost);
                    }
                    Some(old) => {
                        print(format!("{cost} is {:.2} times {old}", cost as f64 / old as f64));
                        failed += 1;
                    }
                }
            }
        }
        if loose > 0 && !recording.record {
            println!("{file}: {loose} costs are far below their baseline, which --record would lower");
        }
        failed
    }
}

/// `is_complete` says that every case was measured, so that the other lines are obsolete.
pub fn check(
    measured: &BTreeMap<Quantity, Figures>,
    recording: &Recording,
    is_complete: bool,
) -> Result<(), String> {
    let mut failed = 0;
    for (&quantity, measured) in measured {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("baseline").join(quantity.file());
        let in_file = |error: String| format!("{}: {error}", path.display());
        let mut stored = match fs::read_to_string(&path) {
            Ok(text) => Figures::parse(&text).map_err(in_file)?,
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(in_file(error.to_string())),
            Err(_) if quantity == Quantity::Work && !recording.record => {
                println!("SKIPPED, since {} is not recorded: the baseline of work", quantity.file());
                continue;
            }
            Err(_) => Figures::default(),
        };
        failed += stored.update(measured, quantity, recording);
        if recording.record {
            stored.0.retain(|case, _| !is_complete || measured.0.contains_key(case));
            fs::write(&path, stored.to_text()).map_err(|error| in_file(error.to_string()))?;
        }
    }
    match failed {
        0 => Ok(()),
        _ => Err(format!(
            "{failed} costs exceed {LIMIT_PERCENT} % of their baseline or have none: see docs/testing.md#costs"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn figures(cost: Option<u64>) -> Figures {
        Figures([("set: SADD @a".to_owned(), [None, cost, None, None])].into())
    }

    #[test]
    fn figure_rises_only_if_it_fails_and_its_case_is_named() {
        for (before, cost, record, raise, failed, after) in [
            (Some(100), 130, false, None, 0, Some(100)),
            (Some(100), 131, false, None, 1, Some(100)),
            (Some(0), 1, false, None, 1, Some(0)),
            (None, 100, false, None, 1, None),
            (None, 100, true, None, 0, Some(100)),
            (Some(100), 90, true, None, 0, Some(90)),
            (Some(100), 120, true, Some("SADD"), 0, Some(100)),
            (Some(100), 131, true, None, 1, Some(100)),
            (Some(100), 131, true, Some("SREM"), 1, Some(100)),
            (Some(100), 131, true, Some("SADD"), 0, Some(131)),
        ] {
            let recording = Recording { record, raise: Vec::from_iter(raise.map(String::from)) };
            let mut stored = figures(before);
            assert_eq!(stored.update(&figures(Some(cost)), Quantity::LogBytes, &recording), failed);
            assert_eq!(Figures::parse(&stored.to_text()), Ok(figures(after)));
        }
    }

    #[test]
    fn damaged_line_is_an_error() {
        for line in ["1\t2\t3\tcase", "1\t2\t3\tx\tcase", "1\t2\t3\t4"] {
            assert!(Figures::parse(&format!("header\n{line}")).is_err(), "{line}");
        }
    }
}
