//! Hybrid logical clocks (Kulkarni, Demirbas, Madappa, Avva and Leone 2014): times that are close to those of the wall clock, and
//! in which an effect is always later than its cause, however wrong the clocks are.

use consort_core::{CommandClock, Now, Time};
use consort_data::crdt::HybridTime;

/// The clock of one replica.
///
/// After it has seen a time from a clock that was ahead, it runs on at half speed until the wall clock catches
/// up. If it stood still, only the logical counter would order concurrent writes, and the busier replica would
/// win instead of the later write.
#[derive(Clone, Copy, Debug, Default)]
pub struct HybridClock {
    /// The latest time that was given or seen.
    latest: HybridTime,
    floor: Option<CommandClock>,
}

impl HybridClock {
    /// One that goes on after `latest`.
    pub fn after(latest: HybridTime) -> HybridClock {
        HybridClock { latest, floor: None }
    }

    /// The time of something that happens now: later than all that was given or seen.
    pub fn tick(&mut self, now: Now) -> HybridTime {
        let wall_ms = self.physical_ms(now);
        self.latest = match self.latest {
            latest if wall_ms > latest.ms => HybridTime { ms: wall_ms, logical: 0 },
            HybridTime { ms, logical: u32::MAX } => HybridTime { ms: ms + 1, logical: 0 },
            HybridTime { ms, logical } => HybridTime { ms, logical: logical + 1 },
        };
        self.latest
    }

    /// The physical part of the next time.
    pub fn physical_ms(&self, now: Now) -> u64 {
        self.floor.map_or(now.wall_ms, |floor| floor.at(now)).max(self.latest.ms)
    }

    /// Keeps the clock running from the latest time that it has seen. Called once per batch.
    pub fn advance(&mut self, now: Time) {
        let latest_ms = self.latest.ms;
        self.floor.get_or_insert(CommandClock::after(latest_ms, now)).saw(latest_ms, now);
    }

    /// Something that happened then was seen.
    pub fn observe(&mut self, time: HybridTime) {
        self.latest = self.latest.max(time);
    }

    /// The latest time that was given or seen.
    pub fn latest(&self) -> HybridTime {
        self.latest
    }
}

/// What the wall clocks of most nodes show: what is in the middle of all, this node's own among them. So one that jumps decides nothing.
#[derive(Clone, Copy, Debug)]
pub struct WallOfMost {
    /// The own one is in the middle if it is so far ahead of this node's monotonic clock at the least, and at the most.
    ahead_ms: (i64, i64),
}

impl Default for WallOfMost {
    /// Nothing is known of others.
    fn default() -> WallOfMost {
        WallOfMost::of(Vec::new())
    }
}

impl WallOfMost {
    /// `others`: how far the wall clocks of others are [ahead](Now::offset_ms).
    pub fn of(mut others: Vec<i64>) -> WallOfMost {
        others.sort_unstable();
        let middle = others.len() / 2;
        let least = middle.checked_sub(1).map_or(i64::MIN, |before| others[before]);
        WallOfMost { ahead_ms: (least, others.get(middle).copied().unwrap_or(i64::MAX)) }
    }

    /// Is that of any other node known?
    pub fn knows_others(self) -> bool {
        self.ahead_ms != WallOfMost::default().ahead_ms
    }

    /// What they show now.
    pub fn at(self, now: Now) -> u64 {
        let (least, most) = self.ahead_ms;
        let off_ms = now.offset_ms().clamp(least, most).saturating_sub(now.offset_ms());
        now.wall_ms.saturating_add_signed(off_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn effects_are_later_than_their_causes() {
        let mut clock = HybridClock::default();
        let at = |wall_ms| Now { time: Time(0), wall_ms };
        let mut last = clock.tick(at(5));
        // The wall clock stands, goes back, and jumps; somebody else's runs ahead.
        for wall_ms in [5, 5, 3, 9, 1, 9] {
            let time = clock.tick(at(wall_ms));
            assert!(time > last);
            last = time;
        }
        clock.observe(HybridTime { ms: 100, logical: u32::MAX });
        assert_eq!(clock.tick(at(50)), HybridTime { ms: 101, logical: 0 });
        assert_eq!(clock.tick(at(200)), HybridTime { ms: 200, logical: 0 });
        assert!(HybridClock::after(last).tick(at(0)) > last);
    }

    #[test]
    fn most_clocks_show_what_is_in_the_middle() {
        let shown = |own: u64, others: &[i64]| {
            let now = Now { time: consort_core::Time(5_000_000_000), wall_ms: 5_000 + own };
            WallOfMost::of(others.to_vec()).at(now) - 5_000
        };
        assert_eq!(shown(70, &[]), 70);
        assert_eq!((shown(70, &[10]), shown(10, &[70])), (10, 10), "of two the earlier one");
        assert_eq!((shown(70, &[20, 10]), shown(15, &[20, 10]), shown(0, &[20, 10])), (20, 15, 10));
        assert_eq!((shown(70, &[10, 90, 20]), shown(15, &[10, 90, 20])), (20, 15));
    }
}
