//! Linearizability checker. It searches for a total order that explains every reply, with each operation
//! taking effect between its invocation and its reply.
//!
//! Each key is checked separately, because linearizability is local (Herlihy and Wing 1990). The algorithm is
//! that of Wing and Gong (1993) with Lowe's memoisation of visited configurations (2017); see `search`.
//! Outcomes are treated as follows:
//!
//! * *done*: took effect between invocation and reply, and the reply must match the model.
//! * *refused*: never happened.
//! * *unknown*: took effect at any time after its invocation, even long after later operations, or never.
//!   Such reads are ignored.
//!
//! The problem is NP-complete, so the search has a [`Budget`]. Within it the verdict is exact, barring
//! collisions of fingerprints of at least 100 bits. Ten thousand operations on a key with a concurrency of
//! ten take well under a second if few outcomes are unknown. Many unknown writes on *one* key are expensive,
//! especially if they are identical or mix blind appends with puts. Spread such a workload over more keys and
//! make writes unique.
//!
//! ```
//! use consort_check::model::{Counter, CounterInput, CounterOutput};
//! use consort_check::{Budget, History, check};
//!
//! let mut history = History::new();
//! let add = history.invoke(1, "hits", CounterInput::Add(1), 10);
//! history.done(add, 20, CounterOutput(1));
//! let get = history.invoke(2, "hits", CounterInput::Get, 30);
//! history.done(get, 40, CounterOutput(0));
//! let verdict = check::<Counter>(&history, Budget::default());
//! println!("{verdict}");
//! assert!(verdict.is_invalid());
//! ```

mod explain;
mod memo;
mod problem;
mod search;

use std::collections::BTreeMap;
use std::fmt;

pub use explain::Failure;
pub(crate) use explain::operation_line;
use problem::Problem;
use search::{Search, SearchResult};

use crate::history::History;
use crate::model::Model;

/// Resource limits for checking one key.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    /// Maximum number of search steps, including retries in other orders. Ten million take a few seconds.
    pub steps: u64,
    pub memory_bytes: usize,
}

impl Default for Budget {
    fn default() -> Self {
        Budget { steps: 50_000_000, memory_bytes: 1 << 30 }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Valid,
    Invalid(Box<Failure>),
    /// The budget ran out for a key, and no other key is invalid.
    Unknown {
        /// The first key that exhausted the budget.
        key: String,
    },
}

impl Verdict {
    pub fn is_valid(&self) -> bool {
        matches!(self, Verdict::Valid)
    }

    pub fn is_invalid(&self) -> bool {
        matches!(self, Verdict::Invalid(_))
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Verdict::Valid => f.write_str("linearizable"),
            Verdict::Invalid(failure) => failure.fmt(f),
            Verdict::Unknown { key } => {
                write!(f, "unknown: the search on key {key:?} gave up, its budget is exhausted")
            }
        }
    }
}

pub fn check<M: Model>(history: &History<M::Input, M::Output>, budget: Budget) -> Verdict {
    let mut keys: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for (index, operation) in history.operations().iter().enumerate() {
        keys.entry(&operation.key).or_default().push(index);
    }
    let mut verdict = Verdict::Valid;
    for (key, indices) in keys {
        let problem = Problem::new::<M>(history.operations(), &indices);
        let mut search = Search::<M>::new(&problem, budget);
        match search.run() {
            SearchResult::Linearizable => {}
            SearchResult::Exhausted if verdict.is_valid() => {
                verdict = Verdict::Unknown { key: key.to_owned() }
            }
            SearchResult::Exhausted => {}
            SearchResult::Blocked { event } => {
                return Verdict::Invalid(Box::new(explain::failure(&problem, &search, event)));
            }
        }
    }
    verdict
}
