//! Writes of clients of this replica.

use std::time::Duration;

use consort_core::Now;
use consort_data::crdt::{Change, Dot, HybridTime, Merge};
use consort_data::table::position_of;

#[cfg(any(test, feature = "planted-bugs"))]
use super::Bug;
use super::{Causal, Peer, SILENT};

/// A clock is ahead of most if it is by more than this: others are heard of a little late, so that one that is right seems to be. It is less than what
/// keys are left for after their end. So whoever finds one gone writes with a later time than who changed it before that.
const AHEAD: Duration = Duration::from_millis(500);

impl Causal {
    /// The name of the next write.
    pub fn next_dot(&self) -> Dot {
        let origin = self.options.origin;
        Dot { origin, counter: self.vector.get(origin) + 1 }
    }

    /// The wall time of a write. One that is ahead would win over what others write later.
    fn wall_ms(&self, now: Now) -> u64 {
        let of_most = self.wall_of_most.at(now);
        let is_ahead = now.wall_ms > of_most.saturating_add(AHEAD.as_millis() as u64);
        if is_ahead { of_most } else { now.wall_ms }
    }

    /// The physical part of the hybrid clock.
    pub fn clock_ms(&self, now: Now) -> u64 {
        self.clock.physical_ms(now)
    }

    /// What is written from now on is no earlier than this.
    pub fn go_on_from(&mut self, ms: u64) {
        self.clock.observe(HybridTime { ms, logical: 0 });
    }

    /// Takes a write, of changes that were prepared over the state as it is, as the mutation [`Causal::next_dot`]. It is to be
    /// acknowledged when the entry whose number is given is durable.
    ///
    /// # Errors
    /// It has more bytes than `most`: so many. Nothing was done.
    pub fn write(&mut self, changes: Vec<Change>, most: usize, now: Now) -> Result<u64, usize> {
        let dot = self.next_dot();
        #[cfg(any(test, feature = "planted-bugs"))]
        let raw = self.has_bug(Bug::ClockTakenRaw);
        #[cfg(not(any(test, feature = "planted-bugs")))]
        let raw = false;
        let time = match raw {
            true => HybridTime { ms: now.wall_ms, logical: 0 },
            false => self.clock.tick(Now { wall_ms: self.wall_ms(now), ..now }),
        };
        let merge = Merge { dot, time, vector: self.vector.clone(), changes };
        let bytes = merge.encode();
        if bytes.len() > most {
            return Err(bytes.len());
        }
        self.note_untold(&merge, now);
        self.apply(merge, bytes, now);
        Ok(self.last_index)
    }

    /// As long as nobody says anything nobody is told of more than a window beyond what it is known to hold. So of a key that was not there, and is made behind that,
    /// nobody else can know until somebody is heard. (Of one that was there somebody may: what it holds now comes from that.)
    fn note_untold(&mut self, merge: &Merge, now: Now) {
        let Dot { origin, counter } = merge.dot;
        let is_out_of_reach = |peer: &Peer| {
            !peer.is_heard(SILENT, now)
                && counter > peer.holds.get(origin).saturating_add(self.options.window)
        };
        let is_alone = !self.peers.is_empty() && self.peers.values().all(is_out_of_reach);
        if is_alone && self.stand_ins.is_empty() && self.outgoing.is_empty() {
            let new = merge.changes.iter().map(Change::key).filter(|key| !self.table.holds(key));
            self.untold.extend(new.map(|key| position_of(key)));
        }
    }

    /// Can nobody else know of this key?
    pub fn is_untold(&self, key: &[u8]) -> bool {
        self.untold.contains(&position_of(key))
    }
}
