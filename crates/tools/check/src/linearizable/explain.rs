//! Builds a human-readable explanation of a linearizability violation.
//!
//! The search finds the first return event that no order gets past. Operations invoked after it are
//! irrelevant, since the history is invalid without them. Operations before the last quiescent point matter
//! only through the states possible at that point. The operations in between form the *window*. On a busy key
//! the quiescent point may be far back, in which case the window starts at the invocation of the blocked
//! operation.

use std::fmt;

use super::memo::SetHash;
use super::problem::{Event, Problem};
use super::search::Search;
use crate::history::{Operation, Outcome};
use crate::model::Model;

const MAX_PRINTED: usize = 40;

/// The smallest non-linearizable part of a history that was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub key: String,
    /// History index of the first operation to return without an explanation; not always the culprit.
    pub blocked: usize,
    /// The shortest non-linearizable prefix of the key's operations: those invoked before `blocked` returned.
    pub prefix: Vec<usize>,
    /// The relevant end of the prefix: operations in flight at the start of the window or invoked since.
    pub window: Vec<usize>,
    /// All possible states of the key at the start of the window.
    pub states: Vec<String>,
    pub text: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

pub(super) fn failure<M: Model>(
    problem: &Problem<'_, M::Input, M::Output>,
    search: &Search<'_, '_, M>,
    event: usize,
) -> Failure {
    let Event::Return(blocked) = problem.events[event] else {
        unreachable!("only a return can block the search");
    };
    let quiescent = last_quiescent_position(problem, event);
    let mut split = WindowSplit::new(problem, quiescent, event);
    if split.window.len() > MAX_PRINTED {
        let invoked = problem.events.iter().position(|&event| event == Event::Call(blocked));
        split = WindowSplit::new(problem, invoked.unwrap_or(quiescent), event);
    }
    let sets: Vec<SetHash> = possible_sets(&split).collect();
    let mut states: Vec<String> =
        search.memo.states(&sets).map(|state| search.model.describe_state(state)).collect();
    states.sort();
    states.dedup();
    let WindowSplit { earlier, window, .. } = split;
    let blocked = problem.definite[blocked].index;
    let key = problem.operations[blocked].key.clone();
    let text = [
        heading(&key, earlier.len() + window.len(), window.len(), &states),
        pending::<M>(problem, &earlier),
        table::<M>(problem.operations, &window, blocked),
    ]
    .concat();
    let mut prefix: Vec<usize> = earlier.into_iter().chain(window.iter().copied()).collect();
    prefix.sort_by_key(|&index| problem.operations[index].invoked_at);
    Failure { key, blocked, prefix, window, states, text }
}

/// The position after the last point before `event` with no definite operation in flight.
fn last_quiescent_position<I: Ord, O>(problem: &Problem<'_, I, O>, event: usize) -> usize {
    let (mut in_flight, mut quiescent) = (0, 0);
    for (position, event) in problem.events[..event].iter().enumerate() {
        match event {
            Event::Call(_) => in_flight += 1,
            Event::Return(_) => in_flight -= 1,
        }
        if in_flight == 0 {
            quiescent = position + 1;
        }
    }
    quiescent
}

/// The operations invoked before an event, split at the start of the window.
struct WindowSplit {
    /// Operations that completed before the window, or began before it and have an unknown outcome.
    earlier: Vec<usize>,
    window: Vec<usize>,
    /// The definite operations in `earlier`.
    completed: SetHash,
    /// Definite operations in flight at the start of the window. Any of them may already have taken effect.
    in_flight: Vec<usize>,
}

impl WindowSplit {
    fn new<I: Ord, O>(problem: &Problem<'_, I, O>, begin: usize, end: usize) -> Self {
        let (last_earlier, end_time) =
            (begin.checked_sub(1).map(|last| problem.time(last)), problem.time(end));
        let (mut completed, mut in_flight) = (SetHash::default(), Vec::new());
        for event in &problem.events[..begin] {
            match *event {
                Event::Call(operation) => in_flight.push(operation),
                Event::Return(operation) => {
                    in_flight.retain(|other| *other != operation);
                    completed.toggle(operation);
                }
            }
        }
        let is_earlier = |index: &usize| {
            let operation = &problem.operations[*index];
            last_earlier.is_some_and(|last| operation.invoked_at <= last)
                && !in_flight.iter().any(|&other| problem.definite[other].index == *index)
        };
        let invoked =
            problem.indices.iter().filter(|index| problem.operations[**index].invoked_at <= end_time);
        let (earlier, window) = invoked.partition(|index| is_earlier(index));
        WindowSplit { earlier, window, completed, in_flight }
    }
}

fn possible_sets(split: &WindowSplit) -> impl Iterator<Item = SetHash> {
    // With more operations in flight than this, the list of states is incomplete.
    let choices = split.in_flight.len().min(12);
    (0..1_usize << choices).map(move |chosen| {
        let mut placed = split.completed;
        (0..choices)
            .filter(|bit| chosen & (1 << bit) != 0)
            .for_each(|bit| placed.toggle(split.in_flight[bit]));
        placed
    })
}

fn heading(key: &str, prefix: usize, window: usize, states: &[String]) -> String {
    let states = list(states, " or ");
    format!(
        "not linearizable: key {key:?}, within the first {prefix} operations on it.\n\
         Before the last {window} of them the value was {states}.\n"
    )
}

fn pending<M: Model>(problem: &Problem<'_, M::Input, M::Output>, earlier: &[usize]) -> String {
    let pending: Vec<String> = earlier
        .iter()
        .map(|&index| &problem.operations[index])
        .filter(|operation| {
            matches!(operation.outcome, Outcome::Unknown) && !M::is_read(&operation.input, None)
        })
        .map(|operation| format!("process {}: {}", operation.process, M::describe(&operation.input, None)))
        .collect();
    match pending.as_slice() {
        [] => String::new(),
        _ => format!("These earlier operations may have taken effect late: {}.\n", list(&pending, "; ")),
    }
}

fn table<M: Model>(
    operations: &[Operation<M::Input, M::Output>],
    window: &[usize],
    blocked: usize,
) -> String {
    let mut lines =
        vec!["No order explains these replies (> could not be placed before it returned):".to_owned()];
    let hidden = window.len().saturating_sub(MAX_PRINTED);
    if hidden > 0 {
        lines.push(format!("  ... {hidden} before"));
    }
    for &index in &window[hidden..] {
        let mark = if index == blocked { '>' } else { ' ' };
        lines.push(format!("{mark} {}", operation_line::<M>(&operations[index], false)));
    }
    lines.join("\n")
}

pub(crate) fn operation_line<M: Model>(operation: &Operation<M::Input, M::Output>, with_key: bool) -> String {
    let Operation { process, key, input, invoked_at, outcome } = operation;
    let (end, description) = match outcome {
        Outcome::Done { at, output } => (at.to_string(), M::describe(input, Some(output))),
        Outcome::Unknown => ("?".to_owned(), M::describe(input, None)),
        Outcome::Refused => {
            let request = M::describe(input, None).replace("outcome unknown", "refused");
            ("refused".to_owned(), request)
        }
    };
    let key_label = if with_key { format!("{key:?} ") } else { String::new() };
    format!("process {process}, {invoked_at} to {end}: {key_label}{description}")
}

fn list(items: &[String], separator: &str) -> String {
    let shown = items[..items.len().min(MAX_PRINTED)].join(separator);
    match items.len().saturating_sub(MAX_PRINTED) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}
