//! A session of `HOTKEYS`: this node's samples between `START` and `STOP`.

use std::collections::BTreeSet;

use super::key::Key;
use super::ranking::Ranking;

#[derive(Clone, Debug, Default)]
pub struct HotKeys {
    /// In nanoseconds.
    pub processor: Metric,
    /// In bytes.
    pub network: Metric,
    pub count: usize,
    pub sample_ratio: u64,
    /// Empty for all.
    pub slots: BTreeSet<u16>,
    pub started_wall_ms: u64,
    /// On the monotonic clock. The end may lie ahead.
    pub started_ms: u64,
    pub ends_ms: u64,
    /// The process's user and system time at the start.
    pub process_seconds: [f64; 2],
}

#[derive(Clone, Debug, Default)]
pub struct Metric {
    pub is_tracked: bool,
    pub keys: Ranking<Key, u64>,
    pub in_selected_slots: u64,
    pub total: u64,
}

impl Metric {
    pub(super) fn add(&mut self, slots: &BTreeSet<u16>, (slot, key): (u16, &[u8]), amount: u64) {
        if slots.is_empty() || slots.contains(&slot) {
            self.in_selected_slots += amount;
            if self.is_tracked {
                self.keys.add(Key::new(slot, key), amount);
            }
        }
    }
}
