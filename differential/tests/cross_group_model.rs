//! Models of independent writes and of reads without locks (`docs/design/transactions.md`), for two groups.

use stateright::{Checker, Model, Property};

/// The requests of an independent transaction, as bits. The first has a step in both groups. The second
/// follows it on its connection, and the third belongs to another connection but uses the key of the second.
/// Those two have their steps in the other group.
const FIRST: u8 = 1;
const SECOND: u8 = 2;
const THIRD: u8 = 4;
const ALL: u8 = FIRST | SECOND | THIRD;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Writes {
    Correct,
    HomeAskedWithOthers,
    DroppedStepsNotStored,
    DroppedWriteSeen,
    CommitsBehindDropped,
    ForgetsBeforeResolution,
}

/// Any message may be delayed without limit, or lost. The coordinator may die at any time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct WriteState {
    /// The requests that each group has run, once it has got its steps.
    home_ran: Option<u8>,
    other_ran: Option<u8>,
    /// Whether the home group's leader still has the attempt in memory.
    home_holds: bool,
    /// The requests that the coordinator has asked the home group to commit.
    kept: Option<u8>,
    /// Whether the coordinator has waited for the other group's reply.
    has_reply: bool,
    /// The kept requests, once they are logged. The client then gets its replies.
    decided: Option<u8>,
    is_forgotten: bool,
    /// The home group's answer to a question about the orphan.
    status: Option<u8>,
    /// The requests whose steps the other group has applied, once it has resolved its intent.
    resolved: Option<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum WriteAction {
    /// A group runs the requests for which it meets no lock.
    RunAtHome(u8),
    RunAtOther(u8),
    HomeFailsOver,
    Decide {
        waits: bool,
    },
    Commit,
    AskStatus,
    Resolve(u8),
    Forget,
}

impl Writes {
    fn keep(self, home_ran: u8, other_ran: u8) -> u8 {
        let first = home_ran & other_ran & FIRST;
        let second = if first > 0 || self == Writes::CommitsBehindDropped { other_ran & SECOND } else { 0 };
        let is_dirty = other_ran & SECOND > second && self != Writes::DroppedWriteSeen;
        first | second | if is_dirty { 0 } else { other_ran & THIRD }
    }
}

impl Model for Writes {
    type State = WriteState;
    type Action = WriteAction;

    fn init_states(&self) -> Vec<WriteState> {
        vec![WriteState::default()]
    }

    fn actions(&self, state: &WriteState, actions: &mut Vec<WriteAction>) {
        if state.home_ran.is_none() {
            actions.extend([0, FIRST].map(WriteAction::RunAtHome));
        }
        if state.other_ran.is_none() && (state.home_ran.is_some() || *self == Writes::HomeAskedWithOthers) {
            let prefixes = [0, FIRST, FIRST | SECOND].into_iter().flat_map(|own| [own, own | THIRD]);
            actions.extend(prefixes.map(WriteAction::RunAtOther));
        }
        if state.home_ran.is_some() && state.kept.is_none() {
            actions.push(WriteAction::Decide { waits: false });
            actions.extend(state.other_ran.map(|_| WriteAction::Decide { waits: true }));
        }
        if state.home_holds {
            actions.push(WriteAction::HomeFailsOver);
            actions.extend(state.kept.map(|_| WriteAction::Commit));
        }
        if state.other_ran.is_some() && state.resolved.is_none() {
            actions.push(WriteAction::AskStatus);
            actions.extend(state.status.into_iter().chain(state.decided).map(WriteAction::Resolve));
        }
        let is_resolved = state.resolved.is_some() || !state.has_reply;
        if state.decided.is_some() && (is_resolved || *self == Writes::ForgetsBeforeResolution) {
            actions.push(WriteAction::Forget);
        }
    }

    fn next_state(&self, state: &WriteState, action: WriteAction) -> Option<WriteState> {
        let mut state = state.clone();
        match action {
            WriteAction::RunAtHome(ran) => (state.home_ran, state.home_holds) = (Some(ran), true),
            WriteAction::RunAtOther(ran) => state.other_ran = Some(ran),
            WriteAction::HomeFailsOver => state.home_holds = false,
            WriteAction::Decide { waits } => {
                let other_ran = state.other_ran.filter(|_| waits).unwrap_or(0);
                (state.kept, state.has_reply) = (Some(self.keep(state.home_ran?, other_ran)), waits);
            }
            WriteAction::Commit => (state.decided, state.home_holds) = (state.kept, false),
            WriteAction::AskStatus => {
                let stored = state.decided.filter(|_| !state.is_forgotten);
                let kept = stored.map(|kept| if *self == Writes::DroppedStepsNotStored { ALL } else { kept });
                (state.status, state.home_holds) = (Some(kept.unwrap_or(0)), false);
            }
            WriteAction::Resolve(kept) => state.resolved = Some(kept & state.other_ran?),
            WriteAction::Forget => state.is_forgotten = true,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("exactly the answered requests take effect", |_, state| {
                state.resolved.is_none_or(|applied| applied == state.decided.unwrap_or(0))
            }),
            Property::<Self>::always("in order", |_, state| {
                state.decided.is_none_or(|kept| kept & (FIRST | SECOND) != SECOND)
            }),
            Property::<Self>::always("no dropped write is seen", |_, state| {
                let (kept, ran) = (state.decided.unwrap_or(0), state.other_ran.unwrap_or(0));
                kept & THIRD == 0 || kept & SECOND == ran & SECOND
            }),
            Property::<Self>::sometimes("all commit", |_, state| state.resolved == Some(ALL)),
            Property::<Self>::sometimes("one connection commits without the other", |_, state| {
                state.resolved == Some(THIRD) && state.other_ran == Some(FIRST | THIRD)
            }),
        ]
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Entry {
    Write(usize),
    Intent(usize),
    /// Writes its own group's key, and commits the other's intent.
    Decision(usize),
    Resolution(usize),
}

/// Each group has one key. Both are written one after the other, and then together in a transaction.
const LOG: [Entry; 8] = [
    Entry::Write(0),
    Entry::Write(1),
    Entry::Intent(1),
    Entry::Decision(0),
    Entry::Resolution(1),
    Entry::Intent(0),
    Entry::Decision(1),
    Entry::Resolution(0),
];

/// What a group's table has after this many entries.
fn stored(group: usize, entries: usize) -> usize {
    let writes = [Entry::Write(group), Entry::Decision(group), Entry::Resolution(group)];
    LOG[..entries].iter().filter(|entry| writes.contains(entry)).count()
}

/// The value that a client may have been told of.
fn committed(group: usize, entries: usize) -> usize {
    let commits = |entry: &&Entry| matches!(entry, Entry::Decision(_)) || **entry == Entry::Write(group);
    LOG[..entries].iter().filter(commits).count()
}

fn has_intent(group: usize, entries: usize) -> bool {
    let count = |wanted| LOG[..entries].iter().filter(|entry| **entry == wanted).count();
    count(Entry::Intent(group)) > count(Entry::Resolution(group))
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Reads {
    Correct,
    IgnoresIntent,
    IgnoresWrites,
    PositionLearnedTooLate,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct ReadState {
    entries: usize,
    positions: [usize; 2],
    began_at: Option<usize>,
    values: [Option<usize>; 2],
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum ReadAction {
    Append,
    Learn(usize),
    Begin,
    Read(usize),
}

impl Model for Reads {
    type State = ReadState;
    type Action = ReadAction;

    fn init_states(&self) -> Vec<ReadState> {
        vec![ReadState::default()]
    }

    fn actions(&self, state: &ReadState, actions: &mut Vec<ReadAction>) {
        let unread = (0..2).filter(|group| state.values[*group].is_none());
        if state.entries < LOG.len() && unread.clone().count() > 0 {
            actions.push(ReadAction::Append);
        }
        if state.began_at.is_none() || *self == Reads::PositionLearnedTooLate {
            actions.extend(unread.clone().map(ReadAction::Learn));
        }
        match state.began_at {
            Some(_) => actions.extend(unread.map(ReadAction::Read)),
            None => actions.push(ReadAction::Begin),
        }
    }

    fn next_state(&self, state: &ReadState, action: ReadAction) -> Option<ReadState> {
        let mut state = state.clone();
        match action {
            ReadAction::Append => state.entries += 1,
            ReadAction::Learn(group) => state.positions[group] = state.entries,
            ReadAction::Begin => state.began_at = Some(state.entries),
            ReadAction::Read(group) => {
                let value = stored(group, state.entries);
                let is_changed =
                    value != stored(group, state.positions[group]) && *self != Reads::IgnoresWrites;
                let is_locked = has_intent(group, state.entries) && *self != Reads::IgnoresIntent;
                state.values[group] = Some((!is_changed && !is_locked).then_some(value)?);
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("one moment", |_, state| {
                let (Some(began_at), [Some(one), Some(other)]) = (state.began_at, state.values) else {
                    return true;
                };
                (began_at..=state.entries).any(|at| (committed(0, at), committed(1, at)) == (one, other))
            }),
            Property::<Self>::sometimes("a read follows a transaction", |_, state| {
                state.values == [Some(2); 2]
            }),
        ]
    }
}

#[test]
fn independent_writes_are_atomic_and_in_order() {
    Writes::Correct.checker().spawn_bfs().join().assert_properties();
    for (protocol, property) in [
        (Writes::HomeAskedWithOthers, "exactly the answered requests take effect"),
        (Writes::DroppedStepsNotStored, "exactly the answered requests take effect"),
        (Writes::ForgetsBeforeResolution, "exactly the answered requests take effect"),
        (Writes::CommitsBehindDropped, "in order"),
        (Writes::DroppedWriteSeen, "no dropped write is seen"),
    ] {
        protocol.checker().spawn_bfs().join().assert_any_discovery(property);
    }
}

#[test]
fn reads_without_locks_see_one_moment() {
    Reads::Correct.checker().spawn_bfs().join().assert_properties();
    for protocol in [Reads::IgnoresIntent, Reads::IgnoresWrites, Reads::PositionLearnedTooLate] {
        protocol.checker().spawn_bfs().join().assert_any_discovery("one moment");
    }
}
