//! Statistics on the comparisons made.

use std::collections::BTreeMap;

/// For each kind of comparison: how often it ran, and how often it had an effect.
#[derive(Default)]
pub struct Tally {
    counts: BTreeMap<&'static str, (u64, u64)>,
    allowed: BTreeMap<&'static str, u64>,
}

impl Tally {
    /// `had_effect`: an append was accepted, a vote granted or an entry committed.
    pub fn count(&mut self, what: &'static str, had_effect: bool) {
        let (all, yes) = self.counts.entry(what).or_default();
        *all += 1;
        *yes += u64::from(had_effect);
    }

    /// Records a deliberate difference between the cores.
    pub fn allow(&mut self, what: &'static str) {
        *self.allowed.entry(what).or_default() += 1;
    }

    /// The comparisons that always had the same outcome, and so prove little.
    pub fn one_sided(&self) -> Vec<&'static str> {
        let always = ["healed", "joint commit"];
        let sides = self
            .counts
            .iter()
            .filter(|(what, (all, yes))| *yes == 0 || (yes == all && !always.contains(what)));
        sides.map(|(what, _)| *what).collect()
    }
}

impl std::fmt::Display for Tally {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (what, (all, yes)) in &self.counts {
            writeln!(f, "  {what:<24} {all:>9} compared, {yes:>9} with effect")?;
        }
        for (what, times) in &self.allowed {
            writeln!(f, "  allowed to differ: {what}, {times} times")?;
        }
        Ok(())
    }
}
