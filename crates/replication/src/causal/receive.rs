//! What comes from other replicas.

use std::time::Duration;

use bytes::Bytes;
use consort_core::{NodeId, Now};
use consort_data::crdt::Merge;
#[cfg(any(test, feature = "planted-bugs"))]
use consort_data::crdt::VersionVector;

#[cfg(any(test, feature = "planted-bugs"))]
use super::Bug;
use super::{Causal, Event, Holds, MOST_PATIENCE, Message};

impl Causal {
    /// Takes a message.
    pub fn receive(&mut self, from: NodeId, message: Message, now: Now) {
        // It may get anything from now on.
        self.untold.clear();
        match message {
            Message::Mutations(mutations) => {
                for bytes in mutations {
                    self.take(from, bytes, now);
                }
            }
            Message::Holds(holds) => self.on_holds(from, holds, now),
            Message::Want(want) => self.on_want(from, want, now),
            Message::Piece { id, body } => self.on_piece(from, id, body, now),
            Message::Range(range) => self.on_range(from, range, now),
            Message::RangeIs { round, digest } => self.on_range_is(from, round, digest),
            Message::Rebuild { round } => self.on_rebuild(from, round),
            Message::Ask { round, vector } => self.on_ask(from, round, &vector, now),
            Message::Told { round, vector } => self.on_told(from, round, vector, now),
            // That is for nodes that stand in for members.
            Message::Hint { .. } => {}
            Message::Hinted { vector, takes } => self.on_hinted(from, vector, takes, now),
            Message::Rights { key, amount } => self.on_rights(from, &key, amount, now),
        }
    }

    fn take(&mut self, from: NodeId, bytes: Bytes, now: Now) {
        let Ok(merge) = Merge::decode(&bytes) else {
            return self.effects.events.push(Event::Malformed { from });
        };
        if self.vector.covers(merge.dot) {
            self.duplicates += 1;
            #[cfg(any(test, feature = "planted-bugs"))]
            if self.has_bug(Bug::AppliedTwice) {
                self.table.apply(&merge);
            }
            return;
        }
        #[cfg(any(test, feature = "planted-bugs"))]
        if self.has_bug(Bug::GapsIgnored) && self.vector.includes(&without(&merge.vector, merge.dot.origin)) {
            return self.apply(merge, bytes, now);
        }
        // What can be applied makes room, so it is always taken; some of what is missing always can.
        let can_be_applied =
            merge.dot.counter == self.vector.get(merge.dot.origin) + 1 && self.vector.includes(&merge.vector);
        if self.held_count >= self.options.held_limit && !can_be_applied {
            return;
        }
        if can_be_applied && !self.waits_for_clock(&merge, now) {
            // A buffer of its own: what it came in is larger, and this may be kept for long.
            self.apply(merge, Bytes::copy_from_slice(&bytes), now);
        } else {
            let of_origin = self.held.entry(merge.dot.origin).or_default();
            match of_origin.insert(merge.dot.counter, merge) {
                None => self.held_count += 1,
                Some(_) => self.duplicates += 1,
            }
        }
        if can_be_applied && self.held_count > 0 {
            self.retry_held(now);
        }
    }

    /// Only with a planted bug: all later mutations of the origin would wait too, even after its clock is
    /// corrected.
    fn waits_for_clock(&self, _merge: &Merge, _now: Now) -> bool {
        #[cfg(any(test, feature = "planted-bugs"))]
        return self.has_bug(Bug::FutureWritesHeld)
            && _merge.time.ms > _now.wall_ms + self.options.max_skew.as_millis() as u64;
        #[cfg(not(any(test, feature = "planted-bugs")))]
        false
    }

    /// Reports a mutation of another origin that moves the hybrid clock far ahead.
    pub(super) fn report_skew(&mut self, merge: &Merge, now: Now) {
        let jump = Duration::from_millis(merge.time.ms.saturating_sub(self.clock.physical_ms(now)));
        if jump > self.options.max_skew {
            let (origin, ahead_ms) = (merge.dot.origin, merge.time.ms - now.wall_ms);
            self.effects.events.push(Event::Skewed { origin, ahead_ms });
        }
    }

    /// Applies what is held and has all that it depends on by now.
    pub(super) fn retry_held(&mut self, now: Now) {
        while let Some(merge) = self.next_ready(now) {
            let bytes = merge.encode();
            self.apply(merge, bytes, now);
        }
        self.held.retain(|_, of_origin| !of_origin.is_empty());
    }

    /// Takes a mutation out that can be applied.
    fn next_ready(&mut self, now: Now) -> Option<Merge> {
        let origins: Vec<u64> = self.held.keys().copied().collect();
        for origin in origins {
            let of_origin = self.held.get_mut(&origin)?;
            // Such as came by another way meanwhile.
            while let Some(first) = of_origin.first_entry()
                && *first.key() <= self.vector.get(origin)
            {
                first.remove();
                self.held_count -= 1;
                self.duplicates += 1;
            }
            let Some(first) = of_origin.first_entry() else { continue };
            let merge = first.get();
            let is_next = merge.dot.counter == self.vector.get(origin) + 1;
            #[cfg(any(test, feature = "planted-bugs"))]
            let blind = self.options.planted == Some(Bug::DependenciesIgnored);
            #[cfg(not(any(test, feature = "planted-bugs")))]
            let blind = false;
            if !is_next || !(blind || self.vector.includes(&merge.vector)) {
                continue;
            }
            if self.waits_for_clock(self.held[&origin].values().next()?, now) {
                continue;
            }
            self.held_count -= 1;
            return self.held.get_mut(&origin)?.pop_first().map(|(_, merge)| merge);
        }
        None
    }

    fn on_holds(&mut self, from: NodeId, holds: Holds, now: Now) {
        let me = self.options.origin;
        let Holds { vector, base, folded, digest, knows, asks } = holds;
        if let Some(theirs) = digest.filter(|_| vector == self.vector) {
            let ours = self.table.digest();
            if ours != theirs {
                self.differences += 1;
                self.effects.events.push(Event::Differs { from, ours, theirs });
            }
        }
        let Some(peer) = self.peers.get_mut(&from) else { return };
        peer.hear(now);
        #[cfg(any(test, feature = "planted-bugs"))]
        let asks = asks && self.options.planted != Some(Bug::QuestionIgnored);
        if asks && peer.rests {
            peer.end_rest(now);
            peer.told_at = None;
        }
        (peer.base, peer.folded) = (base, folded);
        peer.knows = peer.knows.max(knows);
        if !peer.heard || !peer.holds.includes(&vector) || vector.includes(&self.durable) {
            peer.more_at = now.time;
        }
        if vector.get(me) > peer.holds.get(me) {
            let took = peer.waiting_since.map_or(Duration::ZERO, |since| now.time.since(since));
            peer.patience = (took * 3).min(MOST_PATIENCE);
            peer.waiting_since = Some(now.time);
        } else if !peer.heard {
            // What was sent before it was there has not got there.
            peer.patience = Duration::ZERO;
        }
        peer.holds.merge(&vector);
        peer.heard = true;
        if peer.holds.get(me) >= peer.sent {
            peer.sent = peer.holds.get(me);
            peer.waiting_since = None;
        }
    }
}

/// A vector without an origin.
#[cfg(any(test, feature = "planted-bugs"))]
fn without(vector: &VersionVector, origin: u64) -> VersionVector {
    vector.iter().filter(|dot| dot.origin != origin).map(|dot| (dot.origin, dot.counter)).collect()
}
