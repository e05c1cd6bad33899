//! An export: a copy of keys, and then their changes, as one stream, which is what a Redis wants of whom it follows (decision 0031).
//!
//! Each group has a log of its own, so there is no order of all writes to hand out. Values are handed out instead: the [`Export`] asks the leader of
//! each group again and again which keys were written since it asked last, and then what those hold by now. So a key takes values that it had
//! here, in their order, though not all of them; and what was written together may come apart.
//!
//! ```text
//! copying    each group: a page of keys -> their values -> the next ... -> Step::Copied   changed keys are put aside
//! following  take all that was put aside -> ask for their values -> Step::Complete -> ... changed keys are put aside
//! ```
//!
//! Each answer names the [`Place`] in the log that it is of, and the next question brings that along. A leader that does not know all that came
//! since, or whose log does not have that place, says so, and the export [ends](End): nothing is left out silently.
//!
//! Invariants: a group has one question at a time, and a key is in one question at a time, so answers cannot overtake one another. While
//! copying no key is given twice.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consort_core::{PartitionId, Time};
use consort_data::rdb::Dumped;
use consort_data::table::{first_position, slot_of};
use consort_data::{Home, Homes, Position, glob};
use consort_resp::Value;
use serde::{Deserialize, Serialize};

use crate::model::placement::Placement;
use crate::model::request::{Admin, Call, Reply};
use crate::ordered::FIRST_OF_CHILD;

/// A group is asked again after this time if it had news, and after twice as long each time that it had none, up to the other.
const SHORTEST_PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_millis(80);
/// A question asks for the values of so many keys at the most.
const KEYS_AT_ONCE: usize = 2000;
/// No more than so many questions for values or pages are under way.
const LARGE_QUESTIONS: usize = 16;
/// A large value that is changed all the time is copied whole each time, by a leader that does nothing else meanwhile: no faster than this.
const BYTES_A_MILLISECOND_OF_ONE_KEY: usize = 20_000;
/// No larger value is exported.
pub const MOST_VALUE_BYTES: usize = 128 << 20;
/// What a key that is remembered takes beside its bytes, about.
pub(crate) const KEY_BYTES: usize = 64;

/// An entry in the log of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    pub term: u64,
    pub index: u64,
}

/// What the leader of a group is asked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Question {
    /// What the last answer was of; `None`: nothing that came before this question is of interest.
    pub known: Option<Place>,
    /// What do these hold?
    pub keys: Vec<Bytes>,
    /// Which keys are there, from this position on?
    pub list_from: Option<Position>,
}

/// What it answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    Told(Told),
    Ended(End),
}

/// All of this is of one state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Told {
    /// The last entry of that state.
    pub place: Place,
    /// What was written behind the place that was known.
    pub changed: Vec<Bytes>,
    /// Of the first keys that were asked for, as far as they are this group's and there is room: what `DUMP` gives, and when the key ends.
    pub values: Vec<Option<(Bytes, Option<u64>)>>,
    /// `None` also if the position that was asked for is not this group's.
    pub page: Option<Page>,
}

/// Some keys of a keyspace, in the order of their positions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    pub keys: Vec<Bytes>,
    /// Where the next page begins, in this group or the next; `None`: that was all.
    pub next: Option<Position>,
}

/// Why an export cannot go on. Another one can be begun, though [`End::Merged`] and [`End::TooLarge`] end that, too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    /// A leader does not know all keys that were written since its group was asked last.
    Behind,
    /// A failover has lost writes that the export may have handed out.
    TakenBack,
    /// A keyspace was made or dropped, which hides or shows keys that nobody has written.
    Keyspaces,
    /// A value has more than [`MOST_VALUE_BYTES`].
    TooLarge,
    /// Keys that are wanted may be in a keyspace without a log.
    Merged,
    /// More keys have changed than can be remembered until their turn comes.
    TooSlow,
}

impl std::fmt::Display for End {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            End::Behind => "a leader does not know all keys that were written since it was asked last: they were flushed, or too many",
            End::TakenBack => "a failover has lost writes that the replica may have",
            End::Keyspaces => "a keyspace was made or dropped",
            End::TooLarge => "a key holds more than 128 MiB, which would keep its leader from all else for too long",
            End::Merged => "its user may read keys of a multi-primary or leaderless keyspace, which cannot be followed: give it one that may read only others (masteruser)",
            End::TooSlow => "it is too far behind: more keys have changed than limits.output_buffer_bytes has room for",
        })
    }
}

impl Question {
    pub(crate) fn encode(&self) -> Bytes {
        postcard::to_allocvec(self).expect("it has nothing that cannot be written").into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Question> {
        postcard::from_bytes(bytes).ok()
    }
}

impl Answer {
    pub(crate) fn encode(&self) -> Bytes {
        postcard::to_allocvec(self).expect("it has nothing that cannot be written").into()
    }

    /// That which a reply is, unless there was none to be had.
    pub fn of(reply: &Reply) -> Option<Answer> {
        let Reply::Done(Value::Bulk(bytes)) = reply else { return None };
        postcard::from_bytes(bytes).ok()
    }
}

/// What comes out of an export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// A key holds this, or is not there.
    Key(Bytes, Option<Dumped>),
    /// The copy is whole: each key that was there all the time has been given. What follows are changes.
    Copied,
    /// All that was acknowledged before this time has been given, or something later.
    Complete(Time),
}

/// See the module.
#[derive(Debug)]
pub struct Export {
    /// The keys that match one of these are wanted.
    patterns: Vec<Bytes>,
    placement: Arc<Placement>,
    /// The catalogue said no more than `placement` at this time.
    placed_at: Time,
    groups: BTreeMap<PartitionId, Followed>,
    is_copied: bool,
    /// Keys that were written, and have yet to be asked for; their bytes, and how many these may be.
    changed: BTreeSet<Bytes>,
    changed_bytes: usize,
    most_bytes: usize,
    /// What is [`Step::Complete`] once the keys that the groups are asked for have been given.
    completes: Option<Time>,
    /// No more changed keys are taken up before this.
    calm_until: Time,
}

/// A group, as an export knows it.
#[derive(Debug, Default)]
struct Followed {
    known: Option<Place>,
    /// When the last question was asked that has an answer.
    told_at: Option<Time>,
    /// Those whose values it is to tell.
    keys: VecDeque<Bytes>,
    /// What it is to list after that.
    to_list: Option<Listing>,
    asked: Option<Asked>,
    pause: Duration,
    /// It is asked then, whether there is something to tell or not; after a failure not before.
    ask_at: Time,
    has_failed: bool,
}

/// The rest of the slots that a group had when the export began. What was split off since is listed by the child.
#[derive(Clone, Copy, Debug)]
struct Listing {
    from: Position,
    last_slot: u16,
}

/// A question that is under way.
#[derive(Clone, Copy, Debug)]
struct Asked {
    at: Time,
    for_values: bool,
    for_page: bool,
}

impl Export {
    /// Of the keys that match one of the `patterns`. The catalogue said no more than `placement` at the time `placed_at`.
    ///
    /// # Errors
    /// [`End::Merged`].
    pub fn new(
        patterns: Vec<Bytes>,
        most_bytes: usize,
        (placement, placed_at): (Arc<Placement>, Time),
    ) -> Result<Export, End> {
        let followed = |id: PartitionId| {
            let (first_slot, last_slot) = placement.slots_of(id).expect("it is in this placement");
            let to_list = Some(Listing { from: first_position(first_slot), last_slot });
            (id, Followed { to_list, ..Followed::default() })
        };
        let groups = groups_with(&patterns, &placement)?.into_iter().map(followed).collect();
        Ok(Export {
            patterns,
            placement,
            placed_at,
            groups,
            is_copied: false,
            changed: BTreeSet::new(),
            changed_bytes: 0,
            most_bytes,
            completes: None,
            calm_until: Time::default(),
        })
    }

    /// The same is known of a later time. What was split off is followed from its first entry on.
    ///
    /// # Errors
    /// [`End::Keyspaces`].
    pub fn place(&mut self, (placement, placed_at): (Arc<Placement>, Time)) -> Result<(), End> {
        self.placed_at = placed_at;
        if placement.epoch <= self.placement.epoch {
            return Ok(());
        }
        if keyspaces_with(&self.patterns, &placement) != keyspaces_with(&self.patterns, &self.placement) {
            return Err(End::Keyspaces);
        }
        for group in groups_with(&self.patterns, &placement)? {
            let known = Some(Place { term: FIRST_OF_CHILD, index: FIRST_OF_CHILD });
            self.groups.entry(group).or_insert_with(|| Followed { known, ..Followed::default() });
        }
        self.placement = placement;
        Ok(())
    }

    /// Whom to ask what now; each reply goes to [`Export::hear`], also if it is none. Without `room` for steps only changes are asked for.
    pub fn ask(&mut self, now: Time, room: bool, steps: &mut Vec<Step>) -> Vec<(PartitionId, Call)> {
        if self.groups.values().all(|group| group.keys.is_empty() && group.to_list.is_none()) {
            self.go_on(now, steps);
        }
        let is_large =
            |group: &&Followed| group.asked.is_some_and(|asked| asked.for_values || asked.for_page);
        let under_way = self.groups.values().filter(is_large).count();
        let mut large_left = if room { LARGE_QUESTIONS - under_way } else { 0 };
        let mut questions = Vec::new();
        for (&id, group) in self.groups.iter_mut().filter(|(_, group)| group.asked.is_none()) {
            let may_be_large = large_left > 0;
            let for_values = may_be_large && !group.keys.is_empty();
            let list_from = group.to_list.filter(|_| may_be_large && !for_values).map(|listing| listing.from);
            let is_large = for_values || list_from.is_some();
            if now < group.ask_at && (group.has_failed || !is_large) {
                continue;
            }
            large_left -= usize::from(is_large);
            let keys = group.keys.iter().take(if for_values { KEYS_AT_ONCE } else { 0 }).cloned().collect();
            group.asked = Some(Asked { at: now, for_values, for_page: list_from.is_some() });
            let question = Question { known: group.known, keys, list_from };
            questions.push((id, Call::Admin(Admin::Export(Box::new(question)))));
        }
        questions
    }

    /// When [`Export::ask`] is to be called, if there is no reply and no more room before.
    pub fn wake_at(&self) -> Time {
        let idle = self.groups.values().filter(|group| group.asked.is_none());
        idle.map(|group| group.ask_at).min().unwrap_or(Time::NEVER)
    }

    /// All values that were wanted have been given: what is next?
    fn go_on(&mut self, now: Time, steps: &mut Vec<Step>) {
        if !std::mem::replace(&mut self.is_copied, true) {
            steps.push(Step::Copied);
        }
        steps.extend(self.completes.take().map(Step::Complete));
        if now < self.calm_until {
            return;
        }
        let told_at = self.groups.values().map(|group| group.told_at).min().flatten();
        self.completes = told_at.map(|told_at| told_at.min(self.placed_at));
        self.changed_bytes = 0;
        std::mem::take(&mut self.changed).into_iter().for_each(|key| self.want(key));
    }

    fn want(&mut self, key: Bytes) {
        self.group_at(self.placement.home_of(&key)).keys.push_back(key);
    }

    fn group_at(&mut self, home: Home) -> &mut Followed {
        self.groups
            .get_mut(&self.placement.at(home))
            .expect("all groups with keys that are wanted are followed")
    }

    fn is_wanted(&self, key: &[u8]) -> bool {
        self.patterns.iter().any(|pattern| glob::matches(pattern, key))
    }

    /// What came of the question to a group.
    ///
    /// # Errors
    /// The export is over.
    pub fn hear(
        &mut self,
        id: PartitionId,
        reply: &Reply,
        now: Time,
        steps: &mut Vec<Step>,
    ) -> Result<(), End> {
        let Some(group) = self.groups.get_mut(&id) else { return Ok(()) };
        let Some(asked) = group.asked.take() else { return Ok(()) };
        let Told { place, changed, values, page } = match Answer::of(reply) {
            Some(Answer::Told(told)) => told,
            Some(Answer::Ended(end)) => return Err(end),
            None => {
                (group.has_failed, group.ask_at) = (true, now + SHORTEST_PAUSE);
                return Ok(());
            }
        };
        (group.known, group.told_at) = (Some(place), Some(asked.at));
        // What it does not tell of was split off, as the catalogue is going to say.
        group.has_failed = asked.for_values && values.is_empty() || asked.for_page && page.is_none();
        group.pause = match changed.is_empty() {
            true => (2 * group.pause).clamp(SHORTEST_PAUSE, LONGEST_PAUSE),
            false => SHORTEST_PAUSE,
        };
        group.ask_at = now + group.pause;
        for (value, key) in values.into_iter().zip(std::iter::from_fn(|| group.keys.pop_front())) {
            let dumped = value.map(|(payload, expire_at_ms)| Dumped { payload, expire_at_ms });
            let calm_ms =
                dumped.as_ref().map_or(0, |dumped| dumped.payload.len() / BYTES_A_MILLISECOND_OF_ONE_KEY);
            self.calm_until = self.calm_until.max(now + Duration::from_millis(calm_ms as u64));
            steps.push(Step::Key(key, dumped));
        }
        let listing = group.to_list.take_if(|_| asked.for_page);
        if group.has_failed {
            std::mem::take(&mut group.keys).into_iter().for_each(|key| self.want(key));
        }
        if let Some(listing) = listing {
            self.take_page(
                id.keyspace(),
                listing,
                page.unwrap_or(Page { keys: Vec::new(), next: Some(listing.from) }),
            );
        }
        for key in changed {
            let bytes = key.len() + KEY_BYTES;
            if self.is_wanted(&key) && self.changed.insert(key) {
                self.changed_bytes += bytes;
            }
        }
        if self.changed_bytes > self.most_bytes { Err(End::TooSlow) } else { Ok(()) }
    }

    fn take_page(&mut self, keyspace: u16, listing: Listing, Page { keys, next }: Page) {
        if let Some(from) = next.filter(|next| slot_of(*next) <= listing.last_slot) {
            self.group_at(Home { keyspace, slot: slot_of(from) }).to_list = Some(Listing { from, ..listing });
        }
        for key in keys {
            // One that another keyspace hides may be there, too.
            if self.is_wanted(&key) && self.placement.keyspace_of(&key) == keyspace {
                self.want(key);
            }
        }
    }
}

/// The keyspaces that may hold keys which match one of the patterns: by what such keys begin with, their numbers.
fn keyspaces_with<'a>(patterns: &'a [Bytes], placement: &'a Placement) -> BTreeMap<&'a [u8], u16> {
    let mut keyspaces = BTreeMap::new();
    for pattern in patterns {
        let beginning = pattern.split(|byte| b"*?[\\".contains(byte)).next().unwrap_or_default();
        keyspaces.insert(beginning, placement.keyspace_of(beginning));
        let within = placement.prefixes.iter().filter(|(prefix, _)| prefix.starts_with(beginning));
        keyspaces.extend(within.map(|(prefix, number)| (&prefix[..], *number)));
    }
    keyspaces
}

/// Their groups.
fn groups_with(patterns: &[Bytes], placement: &Placement) -> Result<Vec<PartitionId>, End> {
    let keyspaces: BTreeSet<u16> = keyspaces_with(patterns, placement).into_values().collect();
    let groups: Vec<_> = placement.all().filter(|group| keyspaces.contains(&group.keyspace())).collect();
    if groups.iter().any(|group| placement.primaries.contains_key(group)) {
        Err(End::Merged)
    } else {
        Ok(groups)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn export(pattern: &'static str) -> Export {
        Export::new(vec![pattern.into()], 1 << 20, (Arc::new(Placement::of_slots(1)), Time(0))).expect("raft")
    }

    fn at(ms: u64) -> Time {
        Time::default() + Duration::from_millis(ms)
    }

    #[test]
    fn only_a_keyspace_with_keys_that_are_wanted_ends_it() {
        for (prefix, ends) in
            [("", true), ("a", true), ("a:", true), ("a:b", true), ("ab", false), ("b:", false)]
        {
            let mut placement = Placement { epoch: 9, ..Placement::of_slots(1) };
            placement.prefixes.insert(prefix.into(), 1);
            let outcome = export("a:*").place((Arc::new(placement), at(1)));
            assert_eq!(outcome.err(), ends.then_some(End::Keyspaces), "{prefix}");
        }
    }
}
