//! A model of the commit protocol of `docs/design/transactions.md`, for one attempt with a home group and two
//! participants.
//!
//! Each group is one linearizable process that may lose its memory. A request arrives at most once, at any
//! later time, and its reply may be lost. The coordinator may stop after any step.
//!
//! The first participant has a staged value, which it may delete once nothing locks it. The attempt is a
//! batch, whose jobs run again separately if it is refused.

use std::collections::BTreeSet;

use stateright::{Checker, Model, Property};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Share {
    #[default]
    Locked,
    Prepared,
    Applied,
    Discarded,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Coordinator {
    #[default]
    Preparing,
    Committing,
    /// It has missed the reply to its commit, and then found no decision.
    InDoubt,
    Done,
    Refused,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Request {
    Prepare(usize),
    Commit,
    Resolve(usize, bool),
    Forget,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    home: Share,
    has_decision: bool,
    is_staged_deleted: bool,
    /// The first participant has applied its share without the staged value.
    has_lost_value: bool,
    has_run_separately: bool,
    others: [Share; 2],
    coordinator: Coordinator,
    prepared: [bool; 2],
    resolved: [bool; 2],
    requests: BTreeSet<Request>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Action {
    /// With whether the reply arrives.
    Deliver(Request, bool),
    /// A failover, a wound or a timeout, at a participant or at home.
    LoseLocks(Option<usize>),
    GiveUp,
    AskHome,
    FinishIntent(usize),
    FinishDecision,
    DeleteStaged,
    RunSeparately,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Protocol {
    Correct,
    CommitsAfterAbort,
    ForgetsEarly,
    TrustsMissingDecision,
    IntentLeavesStagedUnlocked,
    DividesUnknownBatch,
}

fn discard_locks(share: &mut Share) {
    if *share == Share::Locked {
        *share = Share::Discarded;
    }
}

impl State {
    fn resolve_all(&mut self, commits: bool) {
        self.requests.extend([0, 1].map(|other| Request::Resolve(other, commits)));
    }

    fn end(&mut self, commits: bool) {
        self.coordinator = if commits { Coordinator::Done } else { Coordinator::Refused };
        self.resolve_all(commits);
    }

    fn has(&self, share: Share) -> bool {
        self.home == share || self.others.contains(&share)
    }
}

impl Protocol {
    fn status(self, state: &mut State) -> bool {
        if self != Protocol::CommitsAfterAbort {
            discard_locks(&mut state.home);
        }
        state.has_decision
    }

    fn deliver(self, state: &mut State, request: Request, is_answered: bool) {
        match request {
            Request::Prepare(other) if state.others[other] == Share::Locked => {
                (state.others[other], state.prepared[other]) = (Share::Prepared, is_answered);
                if state.coordinator == Coordinator::Preparing && state.prepared == [true; 2] {
                    state.coordinator = Coordinator::Committing;
                    state.requests.insert(Request::Commit);
                }
            }
            Request::Prepare(_) => {}
            Request::Commit => {
                if state.home == Share::Locked {
                    (state.home, state.has_decision) = (Share::Applied, true);
                }
                if is_answered && state.coordinator == Coordinator::Committing {
                    state.end(state.has_decision);
                }
            }
            Request::Resolve(other, commits) => {
                if state.others[other] == Share::Prepared {
                    state.others[other] = if commits { Share::Applied } else { Share::Discarded };
                    state.has_lost_value |= commits && other == 0 && state.is_staged_deleted;
                    if is_answered && !commits && state.coordinator == Coordinator::InDoubt {
                        state.coordinator = Coordinator::Refused;
                    }
                }
                discard_locks(&mut state.others[other]);
                state.resolved[other] |= commits && is_answered;
                if state.resolved == [true; 2] || (commits && self == Protocol::ForgetsEarly) {
                    state.requests.insert(Request::Forget);
                }
            }
            Request::Forget => state.has_decision = false,
        }
    }
}

impl Model for Protocol {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State { requests: [0, 1].map(Request::Prepare).into(), ..State::default() }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend(
            state.requests.iter().flat_map(|sent| [false, true].map(|it| Action::Deliver(*sent, it))),
        );
        actions.extend([None, Some(0), Some(1)].map(Action::LoseLocks));
        actions
            .extend((0..2).filter(|other| state.others[*other] == Share::Prepared).map(Action::FinishIntent));
        actions.extend(state.has_decision.then_some(Action::FinishDecision));
        actions.extend((state.coordinator == Coordinator::Preparing).then_some(Action::GiveUp));
        actions.extend((state.coordinator == Coordinator::Committing).then_some(Action::AskHome));
        let is_staged_locked = state.others[0] == Share::Locked
            || (state.others[0] == Share::Prepared && *self != Protocol::IntentLeavesStagedUnlocked);
        actions.extend((!is_staged_locked).then_some(Action::DeleteStaged));
        let is_divided = state.coordinator == Coordinator::Refused
            || (state.coordinator == Coordinator::InDoubt && *self == Protocol::DividesUnknownBatch);
        actions.extend(is_divided.then_some(Action::RunSeparately));
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut state = state.clone();
        match action {
            Action::Deliver(request, is_answered) => {
                state.requests.remove(&request);
                self.deliver(&mut state, request, is_answered);
            }
            Action::LoseLocks(other) => {
                discard_locks(other.map_or(&mut state.home, |it| &mut state.others[it]))
            }
            Action::GiveUp => state.end(false),
            Action::AskHome if self.status(&mut state) => state.end(true),
            Action::AskHome if *self == Protocol::TrustsMissingDecision => state.end(false),
            Action::AskHome => {
                state.coordinator = Coordinator::InDoubt;
                state.resolve_all(false);
            }
            Action::FinishIntent(other) => {
                let commits = self.status(&mut state);
                state.requests.insert(Request::Resolve(other, commits));
            }
            Action::DeleteStaged => state.is_staged_deleted = true,
            Action::RunSeparately => state.has_run_separately = true,
            Action::FinishDecision => state.resolve_all(true),
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("atomic", |_, state| {
                !(state.has(Share::Applied) && state.has(Share::Discarded))
            }),
            Property::<Self>::always("truthful", |_, state| match state.coordinator {
                Coordinator::Done => state.home == Share::Applied,
                Coordinator::Refused => !state.has(Share::Applied),
                _ => true,
            }),
            Property::<Self>::always("whole", |_, state| !state.has_lost_value),
            Property::<Self>::always("once", |_, state| {
                !(state.has_run_separately && state.has(Share::Applied))
            }),
            Property::<Self>::sometimes("ends without its coordinator", |_, state| {
                state.coordinator == Coordinator::Committing
                    && state.others == [Share::Applied; 2]
                    && !state.has_decision
            }),
        ]
    }
}

#[test]
fn commit_is_atomic_and_its_reply_true() {
    Protocol::Correct.checker().spawn_bfs().join().assert_properties();
}

#[test]
fn each_rule_is_needed() {
    for (protocol, property) in [
        (Protocol::CommitsAfterAbort, "atomic"),
        (Protocol::ForgetsEarly, "atomic"),
        (Protocol::TrustsMissingDecision, "truthful"),
        (Protocol::IntentLeavesStagedUnlocked, "whole"),
        (Protocol::DividesUnknownBatch, "once"),
    ] {
        protocol.checker().spawn_bfs().join().assert_any_discovery(property);
    }
}
