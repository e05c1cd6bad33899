//! How much of what another replica takes is on its way to it at a time.
//!
//! All else that this node says to that one waits behind it, and lines differ by a thousand times. So no more leaves than arrives soon, and what has left is sent again only
//! once it cannot be on its way any more: copies would take as long as what they are copies of, and be asked for again meanwhile.

use std::collections::VecDeque;
use std::time::Duration;

use consort_core::Time;

/// What leaves is to arrive within this time, beside what a single piece takes: a line that is long need not be slow.
const SOON: Duration = Duration::from_millis(250);
/// What has not arrived by then is lost: where nothing is known of the line, at the earliest, and at the latest.
const LOST_AFTER: Duration = Duration::from_secs(1);
const LOST_SOON: Duration = Duration::from_millis(150);
const LOST_AT_LAST: Duration = Duration::from_secs(10);
/// So many pieces leave before it is known how long they take.
const FIRST: usize = 2;
/// And so many are on their way at the most: as much as a fast network holds. More would only take memory, which is dear where a process has not had it before.
pub(super) const MOST: usize = 32;

/// See the module.
#[derive(Debug)]
pub(super) struct Pace {
    /// So many pieces may be on their way.
    ahead: usize,
    on_way: VecDeque<Left>,
    /// Up to there something was sent that was lost.
    lost_up_to: u64,
    /// What has not arrived for so long is lost.
    patience: Duration,
    /// The least that a piece took so far.
    shortest: Duration,
}

/// A piece that has left.
#[derive(Debug)]
struct Left {
    /// Where it ends.
    end: u64,
    at: Time,
    /// When it arrives nobody can tell which of its copies that is (Karn and Partridge 1987).
    is_copy: bool,
    /// As many were on their way then as may be: how long it takes tells whether more could.
    is_last: bool,
}

impl Default for Pace {
    fn default() -> Pace {
        let (patience, shortest) = (LOST_AFTER, Duration::MAX);
        Pace { ahead: FIRST, on_way: VecDeque::new(), lost_up_to: 0, patience, shortest }
    }
}

impl Pace {
    /// All has arrived, and something else comes next, in which pieces end elsewhere.
    pub fn begin(&mut self, now: Time) {
        self.has_arrived(u64::MAX, now);
        self.lost_up_to = 0;
    }

    /// May another piece leave?
    pub fn has_room(&self) -> bool {
        self.on_way.len() < self.ahead
    }

    /// The next piece leaves, which ends there.
    pub fn leaves(&mut self, end: u64, now: Time) {
        let is_last = self.on_way.len() + 1 >= self.ahead;
        self.on_way.push_back(Left { end, at: now, is_copy: end <= self.lost_up_to, is_last });
    }

    /// All up to there has arrived. Returns whether nothing that has left is on its way any more.
    pub fn has_arrived(&mut self, up_to: u64, now: Time) -> bool {
        let mut last = None;
        while let Some(piece) = self.on_way.pop_front_if(|piece| piece.end <= up_to) {
            last = Some(piece);
        }
        if let Some(piece) = last.filter(|piece| !piece.is_copy) {
            let took = now.since(piece.at);
            self.shortest = self.shortest.min(took);
            match took <= self.shortest + SOON {
                true if piece.is_last => self.ahead = (self.ahead * 2).min(MOST),
                true => {}
                false => self.ahead = (self.ahead / 2).max(1),
            }
            self.patience = (took * 3).clamp(LOST_SOON, LOST_AT_LAST);
        }
        if self.on_way.front().is_some_and(|piece| piece.at + self.patience <= now) {
            let last = self.on_way.drain(..).next_back().map_or(0, |piece| piece.end);
            self.lost_up_to = self.lost_up_to.max(last);
            self.patience = (self.patience * 2).min(LOST_AT_LAST);
            self.ahead = (self.ahead / 2).max(1);
        }
        self.on_way.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLISECOND: u64 = 1_000_000;

    /// Sends a hundred pieces over a line that takes one after the other, each for so long, and on which each is `far` away besides, to somebody who says every 300 ms, and
    /// whenever one has come, how many there are. Returns how many left, the most that were on the line, and how long it took.
    fn send(takes: Duration, far: Duration) -> (usize, usize, Duration) {
        let (mut pace, mut now) = (Pace::default(), Time(0));
        let (mut sent, mut have, mut left, mut most) = (0, 0, 0, 0);
        let mut line: VecDeque<(Time, u64)> = VecDeque::new();
        let (mut free_at, mut asks_at) = (now, now);
        while have < 100 {
            while let Some((_, piece)) = line.pop_front_if(|(at, _)| *at <= now) {
                have += u64::from(piece == have + 1);
                asks_at = now;
            }
            if asks_at <= now {
                asks_at = now + Duration::from_millis(300);
                if pace.has_arrived(have, now) {
                    sent = have;
                }
                while sent < 100 && pace.has_room() {
                    sent += 1;
                    left += 1;
                    pace.leaves(sent, now);
                    free_at = free_at.max(now) + takes;
                    line.push_back((free_at + far, sent));
                }
            }
            most = most.max(line.len());
            now = Time(now.0 + MILLISECOND);
        }
        (left, most, now.since(Time(0)))
    }

    #[test]
    fn few_pieces_are_sent_twice_however_slow_a_line_is() {
        let takes = [1, 5, 40, 200, 400, 1000, 3000];
        let sent = takes.map(|ms| send(Duration::from_millis(ms), Duration::ZERO));
        assert!(sent.iter().all(|(left, ..)| *left <= 130), "{sent:?}");
        assert!(sent[0].1 > 20 && sent[4].1 <= 20, "much on a fast line, and little on a slow one: {sent:?}");
    }

    #[test]
    fn a_line_is_used_however_long_it_is() {
        for far_ms in [0, 100, 300, 600] {
            let (left, _, took) = send(Duration::from_millis(1), Duration::from_millis(far_ms));
            let most = Duration::from_millis(500 + 10 * far_ms);
            assert!(left <= 130 && took <= most, "{far_ms} ms away: {left} pieces, {took:?}");
        }
    }
}
