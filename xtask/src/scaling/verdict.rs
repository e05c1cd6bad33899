//! Compares the growth of a case's cost with its documented order.

use consort_cluster::model::policy::StrategyKind;

use super::case::{Case, Order};
use super::measure::Cost;

/// Allows for logarithms, and for an element's place within its run.
const MARGIN: f64 = 2.0;
/// Lower, so that an excess near [`MARGIN`] does not come and go with unrelated changes.
const KNOWN_MARGIN: f64 = 1.25;
/// Merging a layer with the table takes several times as long as reading either.
const PENDING_MARGIN: u64 = 10;
/// Less than a pass over a thousand writes takes.
const BLOCKS_PER_WRITE: u64 = 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Ok,
    Known,
    Excess,
    /// The case is noted as an excess, but is none.
    Stale,
}

impl Verdict {
    /// A constant command may pay for its layers, and a linear one for each pending write. Visiting all of
    /// them, or all for each element, costs more.
    pub fn over_pending(case: &Case, applied: Cost, pending: Cost, writes: u64) -> Verdict {
        let allowance = match case.work {
            Order::Constant if case.known_in.is_empty() => 0,
            _ => BLOCKS_PER_WRITE * writes,
        };
        if pending.blocks > PENDING_MARGIN * applied.blocks + allowance {
            Verdict::Excess
        } else {
            Verdict::Ok
        }
    }

    pub fn of(case: &Case, strategy: StrategyKind, small: Cost, large: Cost) -> Verdict {
        let is_known = case.known_in.contains(&strategy);
        let margin = if is_known { KNOWN_MARGIN } else { MARGIN };
        let exceeds = |margin: f64, work: Order, log: Order| {
            large.blocks as f64 > margin * work.growth() * small.blocks as f64
                || large.logged_bytes as f64 > margin * log.growth() * small.logged_bytes as f64
        };
        // A known excess is at most linear.
        if exceeds(MARGIN, Order::Linear, Order::Linear) {
            return Verdict::Excess;
        }
        match (exceeds(margin, case.work, case.log), is_known) {
            (false, false) => Verdict::Ok,
            (true, true) => Verdict::Known,
            (true, false) => Verdict::Excess,
            (false, true) => Verdict::Stale,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scaling::case::parse;

    #[test]
    fn either_count_can_exceed_and_a_note_must_be_needed() {
        let cases = parse("[set] SADD @a x\nn/1 DEL @a # known: leaderless");
        let cost = |blocks, logged_bytes| Cost { blocks, logged_bytes };
        for (strategy, large, verdict) in [
            (StrategyKind::Raft, cost(1500, 11), Verdict::Ok),
            (StrategyKind::Raft, cost(10_000, 10), Verdict::Excess),
            (StrategyKind::Raft, cost(100, 100), Verdict::Excess),
            (StrategyKind::Leaderless, cost(100, 100), Verdict::Known),
            (StrategyKind::Leaderless, cost(10_000, 100), Verdict::Excess),
            (StrategyKind::Leaderless, cost(100, 1000), Verdict::Excess),
            (StrategyKind::Leaderless, cost(1100, 11), Verdict::Stale),
        ] {
            assert_eq!(Verdict::of(&cases[0], strategy, cost(100, 10), large), verdict);
        }
    }
}
