//! Keys that have ended are hidden at once, and taken away a little later: somebody may have had them live on whom this replica has not heard.
//!
//! So others are asked first what they hold, and what more than half of them held after the end is here before a key goes (as in
//! [`super::quorum`]). One question is enough for all keys that had ended when it was put: after its end nobody can have a key live on. As long as something is on its way here
//! that others have, nothing is taken away: it may be about such a key. A replica that is cut off from most of the others takes away only what nobody else can know of:
//! what it has not seen it cannot undo.
//!
//! When a key ends is for the clocks of most nodes to say: one that is wrong takes nothing away.
//!
//! One replica is enough for that, the one that decided last when the key ends; others do it later, if that one does not.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use consort_core::{NodeId, Now, Time};
use consort_data::crdt::{Change, VersionVector, clearing};
use consort_data::events;
use consort_data::table::ExpiryPlace;

use super::Replica;

/// Keys that are looked at together, and taken away in one mutation, at the most.
const EXPIRED_AT_ONCE: usize = 512;
/// A key that another replica ought to take away is taken away here after that time, once for each rank.
const EXPIRE_FOR_OTHERS_MS: u64 = 5_000;
/// So long after its end a key has ended for all: by what each of them takes for the time, and with what they had done to it before on their disks.
const MARGIN_MS: u64 = 1_000;
/// While nothing can be taken away it is looked again so often, and others are asked again.
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// What is known of keys that have ended.
#[derive(Debug, Default)]
pub(super) struct Ended {
    /// What has others have it live on that ended until then is here.
    settled_ms: u64,
    question: Option<Question>,
    /// When the last one was put.
    asked_at: Option<Time>,
    /// Those up to this one were looked at, and wait; the others come next. `None`: it begins anew.
    looked_at: Option<ExpiryPlace>,
    /// There is no use in looking before.
    look_at: Time,
}

/// What others hold, asked about all that ended until then.
#[derive(Debug)]
struct Question {
    number: u64,
    until_ms: u64,
    told: BTreeMap<NodeId, VersionVector>,
}

impl Ended {
    /// Others have answered.
    pub fn hear(&mut self, told: &[(NodeId, u64, VersionVector)]) {
        let Some(question) = &mut self.question else { return };
        for (node, number, vector) in told {
            // What is held later was asked for earlier, too.
            if *number >= question.number {
                question.told.entry(*node).or_insert_with(|| vector.clone());
                self.look_at = Time::default();
            }
        }
    }

    /// Was something asked, or settled, about what ends after that?
    fn is_ahead_of(&self, now_ms: u64) -> bool {
        let asked_ms = self.question.as_ref().map_or(0, |question| question.until_ms);
        self.settled_ms.max(asked_ms) > now_ms
    }
}

impl Replica {
    /// The clock of commands: what those of most nodes show. It stands rather than go back a little, so that a key that has ended does not come back; where
    /// it was further ahead it was wrong.
    fn clock_ms(&self, now: Now) -> u64 {
        let of_most = self.causal.as_ref().map_or(now.wall_ms, |causal| causal.wall_of_most().at(now));
        if self.last_clock_ms > of_most + MARGIN_MS { of_most } else { of_most.max(self.last_clock_ms) }
    }

    /// The same, for something that happens.
    pub(super) fn now_ms(&mut self, now: Now) -> u64 {
        self.last_clock_ms = self.clock_ms(now);
        self.last_clock_ms
    }

    /// When to look whether there is something to take away.
    pub(super) fn expires_at(&self, now: Now) -> Time {
        let next = self.causal.as_ref().and_then(|causal| causal.table().next_expiry_ms());
        let Some(at_ms) = next.filter(|_| self.is_serving() && !self.disk_full) else { return Time::NEVER };
        let wait_ms = at_ms.saturating_add(MARGIN_MS).saturating_sub(self.clock_ms(now));
        (now.time + Duration::from_millis(wait_ms.clamp(5, 60_000))).max(self.ended.look_at)
    }

    /// Takes keys away that have ended.
    pub(super) fn expire_due(&mut self, now: Now) {
        let now_ms = self.now_ms(now).saturating_sub(MARGIN_MS);
        if self.ended.is_ahead_of(now_ms) {
            // The clock was wrong, and went back.
            self.ended = Ended::default();
        }
        if self.disk_full || !self.is_serving() || now.time < self.ended.look_at {
            return;
        }
        // This is asked with each batch, and mostly nothing has ended.
        let next = self.causal.as_ref().and_then(|causal| causal.table().next_expiry_ms());
        if next.is_none_or(|at_ms| at_ms > now_ms) {
            self.ended.question = None;
            return;
        }
        let members = self.primaries.seats.len();
        // Where a read sees what was acknowledged, so does this.
        let strict = self.primaries.leaderless.filter(|of| of.is_strict(members) == Some(true));
        let asked = strict.map_or(0, |_| self.primaries.needed(self.primaries.all_acknowledged()));
        let others_needed = asked.max(members / 2 + 1) - 1;
        let Some(causal) = &mut self.causal else { return };
        let table = causal.table();
        if let Some(question) = &self.ended.question {
            let is_here = |(node, vector): &(&NodeId, &VersionVector)| {
                self.primaries.seats.contains_key(node) && causal.vector().includes(vector)
            };
            // Who has just started, and does not know yet what others take for the time, may have asked too early.
            let knows_time = causal.wall_of_most().knows_others();
            if knows_time && question.told.iter().filter(is_here).count() >= others_needed {
                self.ended.settled_ms = question.until_ms;
                (self.ended.question, self.ended.looked_at) = (None, None);
            }
        }
        if !causal.has_what_is_told(now) {
            self.ended.look_at = now.time + LOOK_AGAIN;
            return;
        }
        let origin = causal.next_dot().origin;
        let rank = self.primaries.members().take_while(|(_, other)| *other != origin).count() as u64;
        let patience_ms = EXPIRE_FOR_OTHERS_MS * (rank + 1);
        let behind = table.expired_behind(self.ended.looked_at, now_ms);
        let mut due: Vec<(ExpiryPlace, Bytes)> = behind.take(EXPIRED_AT_ONCE).collect();
        self.ended.looked_at = due.get(EXPIRED_AT_ONCE - 1).map(|(place, _)| *place);
        due.retain(|((at_ms, _), key)| {
            table.expiry_origin(key) == Some(origin) || at_ms + patience_ms <= now_ms
        });
        let is_settled = |((at_ms, _), key): &(ExpiryPlace, Bytes)| {
            others_needed == 0 || *at_ms <= self.ended.settled_ms || causal.is_untold(key)
        };
        let (settled, open): (Vec<_>, Vec<_>) = due.into_iter().partition(is_settled);
        let settled: Vec<Bytes> = settled.into_iter().map(|(_, key)| key).collect();
        let changes: Vec<Change> = clearing(&settled, table, causal.next_dot());
        if !open.is_empty() {
            match &mut self.ended.question {
                Some(question) => {
                    let told = &question.told;
                    causal.ask_again(question.number, |node| !told.contains_key(&node));
                }
                // Others are not asked all the time because something ends all the time.
                None if self.ended.asked_at.is_some_and(|at| now.time < at + LOOK_AGAIN) => {}
                None => {
                    self.ended.asked_at = Some(now.time);
                    let number = causal.ask_what_others_hold();
                    self.ended.question = Some(Question { number, until_ms: now_ms, told: BTreeMap::new() });
                }
            }
        }
        if changes.is_empty() {
            self.ended.look_at = now.time + LOOK_AGAIN;
            return;
        }
        // Of others only an expiry goes that was none.
        let gone = changes.iter().filter_map(|change| match change {
            Change::Clear { key, .. } => Some(&key[..]),
            _ => None,
        });
        let happened = events::expired(gone, self.options.telling.wanted());
        // It has no more bytes than what it takes away.
        if let Ok(index) = causal.write(changes, usize::MAX, now) {
            self.answers.tell(index, happened);
        }
    }
}
