//! The event trace of a run: readable lines, and a hash that must be equal for every run of a seed.

use crate::clock::{MILLISECOND, TrueTime};

/// Lines are built only on request, since a failing seed can be run again.
#[derive(Debug)]
pub struct Story {
    keep: bool,
    lines: Vec<String>,
    hash: u64,
}

impl Story {
    pub fn new(keep: bool) -> Story {
        Story { keep, lines: Vec::new(), hash: 0x5151_5151 }
    }

    pub fn log(&mut self, at: TrueTime, line: impl FnOnce() -> String) {
        if self.keep {
            let micros = (at % MILLISECOND) / 1000;
            self.lines.push(format!("{:>6}.{micros:03} ms  {}", at / MILLISECOND, line()));
        }
    }

    pub fn mark(&mut self, at: TrueTime, kind: u64, detail: u64) {
        for part in [at, kind, detail] {
            self.hash = (self.hash ^ part).wrapping_mul(0x9fb2_1c65_1e98_df25).rotate_left(29);
        }
    }

    pub fn hash(&self) -> u64 {
        self.hash
    }

    pub fn into_lines(self) -> Vec<String> {
        self.lines
    }
}
