//! The sequential specifications against which linearizability is checked.

mod counter;
mod register;
mod strings;
mod transactions;

use std::fmt::Debug;
use std::hash::Hash;

pub use counter::{Counter, CounterInput, CounterOutput};
pub use register::{Register, RegisterInput, RegisterOutput};
use serde::Serialize;
use serde::de::DeserializeOwned;
pub use strings::{Strings, StringsInput, StringsOutput};
pub use transactions::{Step, Transactions};

/// A model may record data for describing states, but that must not affect the result of a step.
pub trait Model: Default {
    /// The model's name in history files.
    const NAME: &'static str;
    /// Everything that future replies depend on.
    type State: Clone + Eq + Hash;
    type Input: Clone + Debug + Ord + Serialize + DeserializeOwned;
    type Output: Clone + Debug + PartialEq + Serialize + DeserializeOwned;

    fn initial(&self) -> Self::State;

    /// The next state, or `None` if the reply is impossible in `state`. `output` is `None` if unknown.
    fn step(
        &mut self,
        state: &Self::State,
        input: &Self::Input,
        output: Option<&Self::Output>,
    ) -> Option<Self::State>;

    /// Whether `input` with this reply (`None` if unknown) never changes the state. Such an operation carries
    /// no information if its outcome is unknown.
    fn is_read(input: &Self::Input, output: Option<&Self::Output>) -> bool;

    /// Called with each operation of the search before the first step.
    fn prepare(&mut self, _input: &Self::Input) {}

    /// The state that `input` produces if it takes effect, or `None` if that depends on the previous one.
    fn overwrites(input: &Self::Input) -> Option<Self::State>;

    /// Whether this operation could depend on `state`, which an operation with unknown outcome would produce.
    /// It may be placed next or after others that do not [overwrite](Self::overwrites) the state. Returns
    /// false if it overwrites the state blindly, or if its reply (`None` if unknown) rules out that `state`
    /// preceded it. Returning true is always safe. Returning false saves the search from trying every order
    /// of unobserved operations.
    fn may_depend_on(
        &self,
        _state: &Self::State,
        _input: &Self::Input,
        _output: Option<&Self::Output>,
    ) -> bool {
        true
    }

    /// Whether this operation never undoes another's effect, so that effects stay observable.
    fn is_monotonic(_input: &Self::Input) -> bool {
        false
    }

    /// Whether a reply shows that an operation with unknown outcome preceded it; `None` if it cannot tell.
    fn observed_by(_input: &Self::Input, _observer: &Self::Input, _output: &Self::Output) -> Option<bool> {
        None
    }

    fn describe_state(&self, state: &Self::State) -> String;

    /// `output` is `None` if the outcome is unknown.
    fn describe(input: &Self::Input, output: Option<&Self::Output>) -> String;
}

fn describe_value(value: Option<&str>) -> String {
    match value {
        Some(text) => shortened(text),
        None => "nothing".to_owned(),
    }
}

fn shortened(text: &str) -> String {
    const EDGE_CHARS: usize = 30;
    let length = text.chars().count();
    if length <= 3 * EDGE_CHARS {
        return format!("{text:?}");
    }
    let head: String = text.chars().take(EDGE_CHARS).collect();
    let tail: String = text.chars().skip(length - EDGE_CHARS).collect();
    format!("{head:?} ({} more) {tail:?}", length - 2 * EDGE_CHARS)
}
