//! Hybrid logical clocks (Kulkarni, Demirbas, Madappa, Avva and Leone 2014): timestamps that stay close to
//! the wall clock, and in which an effect is always later than its cause, however wrong the clocks are.

use consort_data::crdt::HybridTime;
use consort_types::{CommandClock, Now, Time};

/// After observing a timestamp that is ahead, this clock runs at half speed until the wall clock catches up.
/// If it stood still, the logical counter would let the busier replica win instead of the later write.
#[derive(Clone, Copy, Debug, Default)]
pub struct HybridClock {
    /// The latest timestamp issued or observed.
    latest: HybridTime,
    floor: Option<CommandClock>,
}

impl HybridClock {
    pub fn after(latest: HybridTime) -> HybridClock {
        HybridClock { latest, floor: None }
    }

    /// Issues a timestamp later than all those issued or observed.
    pub fn tick(&mut self, now: Now) -> HybridTime {
        let wall_ms = self.physical_ms(now);
        self.latest = match self.latest {
            latest if wall_ms > latest.ms => HybridTime { ms: wall_ms, logical: 0 },
            HybridTime { ms, logical: u32::MAX } => HybridTime { ms: ms + 1, logical: 0 },
            HybridTime { ms, logical } => HybridTime { ms, logical: logical + 1 },
        };
        self.latest
    }

    pub fn physical_ms(&self, now: Now) -> u64 {
        self.floor.map_or(now.wall_ms, |floor| floor.at(now)).max(self.latest.ms)
    }

    /// Keeps the clock running from the latest observed timestamp. Called once per batch.
    pub fn advance(&mut self, now: Time) {
        let latest_ms = self.latest.ms;
        self.floor.get_or_insert(CommandClock::after(latest_ms, now)).observe(latest_ms, now);
    }

    pub fn observe(&mut self, time: HybridTime) {
        self.latest = self.latest.max(time);
    }

    pub fn latest(&self) -> HybridTime {
        self.latest
    }
}

/// The median of all nodes' wall clocks, this one's included, so that one jumping clock has no effect.
#[derive(Clone, Copy, Debug)]
pub struct MedianClock {
    /// The range of offsets from the local monotonic clock within which the local wall clock is the median.
    offset_range_ms: (i64, i64),
}

impl Default for MedianClock {
    fn default() -> MedianClock {
        MedianClock::from_offsets(Vec::new())
    }
}

impl MedianClock {
    /// `others` are the [offsets](Now::offset_ms) of the peers' wall clocks.
    pub fn from_offsets(mut others: Vec<i64>) -> MedianClock {
        others.sort_unstable();
        let middle = others.len() / 2;
        let min = middle.checked_sub(1).map_or(i64::MIN, |before| others[before]);
        MedianClock { offset_range_ms: (min, others.get(middle).copied().unwrap_or(i64::MAX)) }
    }

    pub fn has_peers(self) -> bool {
        self.offset_range_ms != MedianClock::default().offset_range_ms
    }

    pub fn at(self, now: Now) -> u64 {
        let (min, max) = self.offset_range_ms;
        let off_ms = now.offset_ms().clamp(min, max).saturating_sub(now.offset_ms());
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
        // The wall clock stands still, goes back and jumps; then a peer's clock runs ahead.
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
    fn median_clock_picks_the_middle_offset() {
        let median = |own: u64, others: &[i64]| {
            let now = Now { time: Time(5_000_000_000), wall_ms: 5_000 + own };
            MedianClock::from_offsets(others.to_vec()).at(now) - 5_000
        };
        assert_eq!(median(70, &[]), 70);
        assert_eq!((median(70, &[10]), median(10, &[70])), (10, 10), "the earlier of two clocks");
        assert_eq!((median(70, &[20, 10]), median(15, &[20, 10]), median(0, &[20, 10])), (20, 15, 10));
        assert_eq!((median(70, &[10, 90, 20]), median(15, &[10, 90, 20])), (20, 15));
    }
}
