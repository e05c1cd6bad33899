//! The operations of one key, prepared for the search.

use std::collections::BTreeMap;

use crate::history::{Operation, Outcome};
use crate::model::Model;

/// An operation that took effect, with its reply.
pub(super) struct Definite<'a, I, O> {
    /// Index in the history.
    pub index: usize,
    pub input: &'a I,
    pub output: &'a O,
    pub invoked_at: u64,
    pub returned_at: u64,
}

/// An operation that may have taken effect.
pub(super) struct Optional<'a, I> {
    pub input: &'a I,
    pub invoked_at: u64,
    /// The latest earlier optional operation with the same input. Neither ever returns, so the earlier can
    /// stand in for the later, and the search tries the later only after using the earlier.
    pub twin: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    Call(usize),
    Return(usize),
}

/// Omits refused operations and reads with unknown outcome, which carry no information.
pub(super) struct Problem<'a, I, O> {
    pub operations: &'a [Operation<I, O>],
    /// History indexes of this key's operations, sorted by invocation time.
    pub indices: Vec<usize>,
    /// Sorted by invocation time.
    pub definite: Vec<Definite<'a, I, O>>,
    /// Sorted by invocation time.
    pub optional: Vec<Optional<'a, I>>,
    /// In time order. At equal times calls come first, which makes the operations concurrent.
    pub events: Vec<Event>,
}

impl<'a, I: Ord, O> Problem<'a, I, O> {
    /// The operations at `indices` must share a key.
    pub fn new<M: Model<Input = I, Output = O>>(
        operations: &'a [Operation<I, O>],
        indices: &[usize],
    ) -> Self {
        let mut indices = indices.to_vec();
        indices.sort_by_key(|&index| operations[index].invoked_at);
        let (mut definite, mut optional) = (Vec::new(), Vec::new());
        let mut twins: BTreeMap<&I, usize> = BTreeMap::new();
        for &index in &indices {
            let Operation { input, invoked_at, outcome, .. } = &operations[index];
            match outcome {
                Outcome::Done { at, output } => {
                    // A clock that ran backwards must not make an operation return before its invocation.
                    let returned_at = (*at).max(*invoked_at);
                    definite.push(Definite { index, input, output, invoked_at: *invoked_at, returned_at });
                }
                Outcome::Unknown if !M::is_read(input, None) => {
                    let twin = twins.insert(input, optional.len());
                    optional.push(Optional { input, invoked_at: *invoked_at, twin });
                }
                Outcome::Unknown | Outcome::Refused => {}
            }
        }
        if let Some(last) = final_operation(&definite)
            && indices.iter().all(|&index| M::is_monotonic(&operations[index].input))
        {
            // An operation missing from the last reply had not happened by then, and nothing observes later
            // effects. Keep it if an earlier reply showed it, since it is needed to explain that violation.
            let is_observed = |optional: &Optional<'_, I>| {
                let observed_by = |observer: &Definite<'_, I, O>| {
                    M::observed_by(optional.input, observer.input, observer.output)
                };
                observed_by(last) != Some(false)
                    || definite.iter().any(|observer| observed_by(observer) == Some(true))
            };
            if !optional.iter().all(is_observed) {
                let remaining: Vec<_> = optional.into_iter().filter(is_observed).collect();
                return Problem::with_optional(operations, indices, definite, remaining);
            }
        }
        let events = events(&definite);
        Problem { operations, indices, definite, optional, events }
    }

    fn with_optional(
        operations: &'a [Operation<I, O>],
        indices: Vec<usize>,
        definite: Vec<Definite<'a, I, O>>,
        remaining: Vec<Optional<'a, I>>,
    ) -> Self {
        let mut twins: BTreeMap<&I, usize> = BTreeMap::new();
        let remaining = remaining.into_iter().enumerate().map(|(index, optional)| {
            let twin = twins.insert(optional.input, index);
            Optional { twin, ..optional }
        });
        let optional = remaining.collect();
        let events = events(&definite);
        Problem { operations, indices, definite, optional, events }
    }

    pub fn time(&self, event: usize) -> u64 {
        match self.events[event] {
            Event::Call(operation) => self.definite[operation].invoked_at,
            Event::Return(operation) => self.definite[operation].returned_at,
        }
    }

    /// Number of optional operations invoked no later than `event`. They form a prefix of `optional`.
    pub fn optional_before(&self, event: usize) -> usize {
        let time = self.time(event);
        self.optional.partition_point(|operation| operation.invoked_at <= time)
    }
}

/// Returns the operation invoked after all others had returned, if there is one.
fn final_operation<'p, 'a, I, O>(definite: &'p [Definite<'a, I, O>]) -> Option<&'p Definite<'a, I, O>> {
    let (last, others) = definite.split_last()?;
    others.iter().all(|other| other.returned_at < last.invoked_at).then_some(last)
}

fn events<I, O>(definite: &[Definite<'_, I, O>]) -> Vec<Event> {
    let calls = definite.iter().enumerate().map(|(i, operation)| (operation.invoked_at, 0, Event::Call(i)));
    let returns =
        definite.iter().enumerate().map(|(i, operation)| (operation.returned_at, 1, Event::Return(i)));
    let mut events: Vec<_> = calls.chain(returns).collect();
    events.sort_by_key(|&(time, kind, _)| (time, kind));
    events.into_iter().map(|(_, _, event)| event).collect()
}
