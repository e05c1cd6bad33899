//! Iterative depth-first search for a linearization.
//!
//! The events of the unplaced definite operations form a linked list in time order. Any operation whose call
//! precedes the list's first return may be placed next, because everything that returned before its
//! invocation is already placed. Placing it unlinks its call and return, and undoing relinks them. The search
//! succeeds when the list is empty, and backtracks when no candidate before the first return succeeds.
//!
//! Optional operations never return, so they are not in the list. Most are never needed, so they are tried
//! after the definite ones, and only if they produce a state that a following operation can use. Invariant:
//! `placed`, `used`, `list` and `state` always reflect the operations in `stack`, in order.

use super::Budget;
use super::memo::{Memo, SetHash, UsedSet};
use super::problem::{Definite, Event, Problem};
use crate::model::Model;

pub(super) enum SearchResult {
    Linearizable,
    /// No linearization exists: some order reaches this event, but none gets past it.
    Blocked {
        event: usize,
    },
    Exhausted,
}

#[derive(Clone, Copy)]
enum Candidate {
    Definite(usize),
    Optional(usize),
}

/// Where the enumeration of candidates resumes.
#[derive(Clone, Copy)]
enum Cursor {
    Fresh,
    Definite {
        event: usize,
    },
    /// At an optional operation. Those invoked after `first_return` are not candidates.
    Optional {
        from: usize,
        first_return: usize,
    },
}

struct Placement<S> {
    candidate: Candidate,
    state_before: S,
    next: Option<Cursor>,
}

pub(super) struct Search<'p, 'a, M: Model> {
    problem: &'p Problem<'a, M::Input, M::Output>,
    budget: Budget,
    pub model: M,
    state: M::State,
    stack: Vec<Placement<M::State>>,
    list: List,
    /// Event indexes of each definite operation's call and return.
    positions: Vec<(usize, usize)>,
    placed: SetHash,
    used: UsedSet,
    pub memo: Memo<M::State>,
}

impl<'p, 'a, M: Model> Search<'p, 'a, M> {
    pub fn new(problem: &'p Problem<'a, M::Input, M::Output>, budget: Budget) -> Self {
        let mut model = M::default();
        problem.indices.iter().for_each(|&index| model.prepare(&problem.operations[index].input));
        let state = model.initial();
        let mut memo = Memo::new();
        memo.insert(SetHash::default(), state.clone(), &UsedSet::default());
        Search {
            problem,
            budget,
            model,
            state,
            stack: Vec::new(),
            list: List::new(problem.events.len()),
            positions: positions(&problem.events),
            placed: SetHash::default(),
            used: UsedSet::default(),
            memo,
        }
    }

    pub fn run(&mut self) -> SearchResult {
        let mut steps = 0;
        let mut furthest = 0;
        let mut cursor = Cursor::Fresh;
        while !self.list.is_empty() {
            if steps >= self.budget.steps || self.memo.bytes() > self.budget.memory_bytes {
                return SearchResult::Exhausted;
            }
            steps += 1;
            let resume = match self.next_candidate(cursor) {
                Ok((candidate, next)) => {
                    if self.place(candidate, next) {
                        Some(Cursor::Fresh)
                    } else {
                        next
                    }
                }
                Err(first_return) => {
                    furthest = furthest.max(first_return);
                    None
                }
            };
            cursor = match resume.or_else(|| self.undo()) {
                Some(cursor) => cursor,
                None => return SearchResult::Blocked { event: furthest },
            };
        }
        SearchResult::Linearizable
    }

    /// The next candidate and the cursor after it (`None` if no alternative is worth trying), or else the
    /// first return event.
    fn next_candidate(&mut self, cursor: Cursor) -> Result<(Candidate, Option<Cursor>), usize> {
        let (from, first_return) = match cursor {
            Cursor::Fresh => {
                if let Some(read) = self.matching_read() {
                    return Ok((Candidate::Definite(read), None));
                }
                return self.next_candidate(Cursor::Definite { event: self.list.first() });
            }
            Cursor::Definite { event } => match self.problem.events[event] {
                Event::Call(operation) => {
                    let next = Cursor::Definite { event: self.list.after(event) };
                    return Ok((Candidate::Definite(operation), Some(next)));
                }
                Event::Return(_) => (0, event),
            },
            Cursor::Optional { from, first_return } => (from, first_return),
        };
        let free = |operation: &usize| {
            let twin = self.problem.optional[*operation].twin;
            !self.used.contains(*operation) && twin.is_none_or(|twin| self.used.contains(twin))
        };
        match (from..self.problem.optional_before(first_return)).find(free) {
            Some(operation) => {
                let next = Cursor::Optional { from: operation + 1, first_return };
                Ok((Candidate::Optional(operation), Some(next)))
            }
            None => Err(first_return),
        }
    }

    /// Returns a read-only definite operation that can be placed next and matches the state. Moving it to the
    /// front of any valid order gives another valid order, so no alternative needs to be tried.
    fn matching_read(&mut self) -> Option<usize> {
        let mut event = self.list.first();
        while let Some(&Event::Call(operation)) = self.problem.events.get(event) {
            let Definite { input, output, .. } = self.problem.definite[operation];
            if M::is_read(input, Some(output)) && self.model.step(&self.state, input, Some(output)).is_some()
            {
                return Some(operation);
            }
            event = self.list.after(event);
        }
        None
    }

    /// Fails if the reply is impossible in this state or the configuration was already visited.
    fn place(&mut self, candidate: Candidate, next: Option<Cursor>) -> bool {
        let (input, output) = match candidate {
            Candidate::Definite(i) => (self.problem.definite[i].input, Some(self.problem.definite[i].output)),
            Candidate::Optional(i) => (self.problem.optional[i].input, None),
        };
        let Some(state) = self.model.step(&self.state, input, output) else { return false };
        if let Candidate::Optional(operation) = candidate
            && (state == self.state || !self.is_useful(operation, &state, next))
        {
            return false;
        }
        self.toggle(candidate, true);
        if !self.memo.insert(self.placed, state.clone(), &self.used) {
            self.toggle(candidate, false);
            return false;
        }
        let state_before = std::mem::replace(&mut self.state, state);
        self.stack.push(Placement { candidate, state_before, next });
        true
    }

    /// Whether an operation placed after the optional `operation` could use the resulting state. If not, any
    /// valid order is also valid without `operation`.
    fn is_useful(&self, operation: usize, state: &M::State, next: Option<Cursor>) -> bool {
        let Some(Cursor::Optional { first_return, .. }) = next else { return true };
        let Event::Return(first) = self.problem.events[first_return] else { return true };
        let first = &self.problem.definite[first];
        let uses = |state: &M::State, other: &Definite<'_, M::Input, M::Output>| {
            self.model.may_depend_on(state, other.input, Some(other.output))
        };
        let optional = || {
            let free = |other: &usize| *other != operation && !self.used.contains(*other);
            (0..self.problem.optional_before(first_return))
                .filter(free)
                .map(|i| self.problem.optional[i].input)
        };
        // The first operation to return must be placed before anything new is invoked. If it depends on the
        // state, and no other operation can overwrite the state with one that suits it, then this state must
        // suit it.
        let replaces = |input: &M::Input| M::overwrites(input).is_some_and(|state| uses(&state, first));
        let must_suit = M::overwrites(first.input).is_none()
            && !self.calls().any(|other| replaces(other.input))
            && !optional().any(replaces);
        if must_suit {
            return uses(state, first);
        }
        self.calls().any(|other| uses(state, other))
            || optional().any(|input| self.model.may_depend_on(state, input, None))
    }

    /// The definite operations that may be placed next.
    fn calls(&self) -> impl Iterator<Item = &Definite<'a, M::Input, M::Output>> {
        let mut event = self.list.first();
        std::iter::from_fn(move || match self.problem.events.get(event) {
            Some(&Event::Call(operation)) => {
                event = self.list.after(event);
                Some(&self.problem.definite[operation])
            }
            _ => None,
        })
    }

    /// Undoes placements until one has an alternative, and returns its cursor.
    fn undo(&mut self) -> Option<Cursor> {
        loop {
            let Placement { candidate, state_before, next } = self.stack.pop()?;
            self.toggle(candidate, false);
            self.state = state_before;
            if next.is_some() {
                return next;
            }
        }
    }

    /// Links are restored correctly only in reverse order of removal, which the stack guarantees.
    fn toggle(&mut self, candidate: Candidate, is_placed: bool) {
        match candidate {
            Candidate::Definite(operation) => {
                let (call, end) = self.positions[operation];
                self.placed.toggle(operation);
                if is_placed {
                    self.list.remove(call);
                    self.list.remove(end);
                } else {
                    self.list.restore(end);
                    self.list.restore(call);
                }
            }
            Candidate::Optional(operation) if is_placed => self.used.insert(operation),
            Candidate::Optional(operation) => self.used.remove(operation),
        }
    }
}

fn positions(events: &[Event]) -> Vec<(usize, usize)> {
    let mut positions = vec![(0, 0); events.len() / 2];
    for (position, event) in events.iter().enumerate() {
        match *event {
            Event::Call(operation) => positions[operation].0 = position,
            Event::Return(operation) => positions[operation].1 = position,
        }
    }
    positions
}

/// A circular doubly linked list of indexes. The last link is the sentinel.
struct List {
    links: Vec<(usize, usize)>,
}

impl List {
    fn new(length: usize) -> Self {
        let ring = length + 1;
        List { links: (0..ring).map(|i| ((i + length) % ring, (i + 1) % ring)).collect() }
    }

    fn first(&self) -> usize {
        self.after(self.links.len() - 1)
    }

    fn is_empty(&self) -> bool {
        self.first() == self.links.len() - 1
    }

    fn after(&self, item: usize) -> usize {
        self.links[item].1
    }

    fn remove(&mut self, item: usize) {
        let (before, after) = self.links[item];
        self.links[before].1 = after;
        self.links[after].0 = before;
    }

    fn restore(&mut self, item: usize) {
        let (before, after) = self.links[item];
        self.links[before].1 = item;
        self.links[after].0 = item;
    }
}
