//! Linearizability of a key that may be rolled back, as by a failover under asynchronous replication.
//!
//! A rollback returns the key to a state that it had earlier. Everything before it, including the writes that
//! it undoes, and everything after it must still be linearizable. Each permitted rollback becomes two extra
//! operations, one that saves the state and one that restores it, and the usual search places them.
//!
//! A write in progress during a rollback may take effect twice: once before, which is undone, and again when
//! it is retried.

use serde::{Deserialize, Serialize};

use crate::finding::Finding;
use crate::history::{History, Operation, Outcome};
use crate::linearizable::{Budget, check};
use crate::model::Model;

/// A rollback that may happen once, or not at all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rollback {
    /// Happens between `from` and `to`, and undoes any writes that took effect at or after `since`.
    During { since: u64, from: u64, to: u64 },
    /// Happens at any time, and undoes at most this many writes besides those that a `During` may undo.
    Writes(u32),
}

/// Checks a history whose operations all have the same key. The finding is unknown if the budget runs out.
pub fn linearizable_with<M: Model>(
    history: &History<M::Input, M::Output>,
    rollbacks: &[Rollback],
    budget: Budget,
) -> Finding {
    // Each rollback multiplies the search, and so do retries. Most are not needed.
    let mut finding = Finding::from(check::<M>(history, budget));
    let without_retries = (1..=rollbacks.len()).map(|count| (count, false));
    for (count, retries) in without_retries.chain((1..=rollbacks.len()).map(|count| (count, true))) {
        if finding.is_valid() {
            break;
        }
        finding =
            check::<RolledBack<M>>(&extended::<M>(history, &rollbacks[..count], retries), budget).into();
        // The remaining searches are larger still.
        if matches!(finding, Finding::Unknown(_)) {
            break;
        }
    }
    if let Finding::Invalid(example) = &mut finding {
        example.operations.retain(|index| *index < history.operations().len());
    }
    finding
}

type Extended<M> = History<Step<<M as Model>::Input>, Option<<M as Model>::Output>>;

/// The operations of `history` keep their indexes.
fn extended<M: Model>(
    history: &History<M::Input, M::Output>,
    rollbacks: &[Rollback],
    retries: bool,
) -> Extended<M> {
    let (mut extended, mut extra) = (History::new(), Vec::new());
    for (index, operation) in history.operations().iter().enumerate() {
        let Operation { process, invoked_at, .. } = *operation;
        let (outcome, ended_at) = match &operation.outcome {
            Outcome::Done { at, output } => {
                (Outcome::Done { at: *at, output: Some(output.clone()) }, Some(*at))
            }
            Outcome::Refused => (Outcome::Refused, None),
            Outcome::Unknown => (Outcome::Unknown, None),
        };
        let is_counted = !rollbacks.iter().any(|rollback| match *rollback {
            Rollback::During { since, to, .. } => invoked_at <= to && ended_at.is_none_or(|at| since <= at),
            Rollback::Writes(_) => false,
        });
        let request = Request { input: operation.input.clone(), is_counted };
        let retried_by = ended_at.filter(|_| retries && !M::is_read(&operation.input, None));
        extra.extend(retried_by.map(|at| (process, Step::Attempt(request.clone(), index), invoked_at, at)));
        let input = Step::Run(request, retried_by.map(|_| index));
        extended.push(Operation { process, key: operation.key.clone(), input, invoked_at, outcome });
    }
    for (id, rollback) in rollbacks.iter().enumerate() {
        let (since, from, to, writes) = match *rollback {
            Rollback::During { since, from, to } => (since, from, to, None),
            Rollback::Writes(writes) => (0, 0, u64::MAX, Some(writes)),
        };
        extra.extend([(0, Step::Save { id, writes }, since, to), (0, Step::Restore { id }, from, to)]);
    }
    let key = history.operations().first().map_or("", |operation| &operation.key);
    for (process, input, invoked_at, at) in extra {
        let outcome = Outcome::Done { at, output: None };
        extended.push(Operation { process, key: key.to_owned(), input, invoked_at, outcome });
    }
    extended
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Request<I> {
    input: I,
    /// Whether it counts towards [`Rollback::Writes`].
    is_counted: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Step<I> {
    /// An operation of the history, with its index if it has an `Attempt`.
    Run(Request<I>, Option<usize>),
    /// Placed before its `Run`, this is a first attempt, which must be undone. After it, it does nothing.
    Attempt(Request<I>, usize),
    Save {
        id: usize,
        writes: Option<u32>,
    },
    Restore {
        id: usize,
    },
}

/// How far an operation has got, while only one of its two steps is placed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Progress {
    Ran,
    Attempted,
    Undone,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Saved<S> {
    id: usize,
    state: S,
    writes_left: Option<u32>,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct State<S> {
    current: S,
    saved: Vec<Saved<S>>,
    /// Sorted by the operation's index.
    progress: Vec<(usize, Progress)>,
}

impl<S> State<S> {
    fn take_progress(&mut self, index: usize) -> Option<Progress> {
        let at = self.progress.iter().position(|(other, _)| *other == index)?;
        Some(self.progress.remove(at).1)
    }

    fn add_progress(&mut self, index: usize, progress: Progress) {
        self.progress.push((index, progress));
        self.progress.sort_unstable();
    }
}

#[derive(Default)]
struct RolledBack<M>(M);

impl<M: Model> RolledBack<M> {
    fn apply(
        &mut self,
        state: &mut State<M::State>,
        request: &Request<M::Input>,
        output: Option<&M::Output>,
    ) -> Option<()> {
        let after = self.0.step(&state.current, &request.input, output)?;
        if request.is_counted && after != state.current {
            for left in state.saved.iter_mut().filter_map(|saved| saved.writes_left.as_mut()) {
                *left = left.checked_sub(1)?;
            }
        }
        state.current = after;
        Some(())
    }
}

impl<M: Model> Model for RolledBack<M> {
    const NAME: &'static str = M::NAME;
    type State = State<M::State>;
    type Input = Step<M::Input>;
    type Output = Option<M::Output>;

    fn initial(&self) -> Self::State {
        State { current: self.0.initial(), saved: Vec::new(), progress: Vec::new() }
    }

    fn step(
        &mut self,
        state: &Self::State,
        input: &Self::Input,
        output: Option<&Self::Output>,
    ) -> Option<Self::State> {
        let mut state = state.clone();
        match *input {
            Step::Run(ref request, index) => {
                self.apply(&mut state, request, output.and_then(Option::as_ref))?;
                let Some(index) = index else { return Some(state) };
                match state.take_progress(index) {
                    None => state.add_progress(index, Progress::Ran),
                    Some(Progress::Undone) => {}
                    Some(_) => return None,
                }
            }
            Step::Attempt(ref request, index) => {
                if state.take_progress(index).is_none() {
                    state.saved.first()?;
                    self.apply(&mut state, request, None)?;
                    state.add_progress(index, Progress::Attempted);
                }
            }
            Step::Save { id, writes } => {
                state.saved.push(Saved { id, state: state.current.clone(), writes_left: writes });
            }
            // Rollbacks nest, since none can return to a state that another has undone.
            Step::Restore { id } => {
                state.current = state.saved.pop().filter(|saved| saved.id == id)?.state;
                for (_, progress) in state.progress.iter_mut().filter(|(_, at)| *at == Progress::Attempted) {
                    *progress = Progress::Undone;
                }
            }
        }
        Some(state)
    }

    fn is_read(input: &Self::Input, _output: Option<&Self::Output>) -> bool {
        matches!(input, Step::Run(request, _) if M::is_read(&request.input, None))
    }

    fn prepare(&mut self, input: &Self::Input) {
        if let Step::Run(request, _) = input {
            self.0.prepare(&request.input);
        }
    }

    fn overwrites(_input: &Self::Input) -> Option<Self::State> {
        None
    }

    fn describe_state(&self, state: &Self::State) -> String {
        self.0.describe_state(&state.current)
    }

    fn describe(input: &Self::Input, output: Option<&Self::Output>) -> String {
        match input {
            Step::Run(request, _) => M::describe(&request.input, output.and_then(Option::as_ref)),
            Step::Attempt(request, _) => {
                format!("a possible first attempt: {}", M::describe(&request.input, None))
            }
            Step::Save { writes: None, .. } => "(writes from here on may be rolled back)".into(),
            Step::Save { writes: Some(writes), .. } => format!("(up to {writes} writes may be rolled back)"),
            Step::Restore { .. } => "(a permitted rollback)".into(),
        }
    }
}
