//! The counter model: add and return the sum, or read it.

use serde::{Deserialize, Serialize};

use super::Model;

#[derive(Clone, Copy, Debug, Default)]
pub struct Counter {
    /// Without decrements, the sum never returns to an earlier value.
    has_decrements: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CounterInput {
    Get,
    /// Adds an amount and returns the new sum. An addition that overflows 64 bits is impossible.
    Add(i64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CounterOutput(pub i64);

impl Model for Counter {
    const NAME: &'static str = "counter";
    type State = i64;
    type Input = CounterInput;
    type Output = CounterOutput;

    fn initial(&self) -> i64 {
        0
    }

    fn step(&mut self, state: &i64, input: &CounterInput, output: Option<&CounterOutput>) -> Option<i64> {
        let after = match input {
            CounterInput::Get => *state,
            CounterInput::Add(amount) => state.checked_add(*amount)?,
        };
        output.is_none_or(|output| output.0 == after).then_some(after)
    }

    fn is_read(input: &CounterInput, _output: Option<&CounterOutput>) -> bool {
        matches!(input, CounterInput::Get)
    }

    fn prepare(&mut self, input: &CounterInput) {
        self.has_decrements |= matches!(input, CounterInput::Add(..0));
    }

    fn overwrites(_input: &CounterInput) -> Option<i64> {
        None
    }

    fn may_depend_on(&self, state: &i64, _input: &CounterInput, output: Option<&CounterOutput>) -> bool {
        self.has_decrements || output.is_some_and(|sum| *state <= sum.0)
    }

    fn describe_state(&self, state: &i64) -> String {
        state.to_string()
    }

    fn describe(input: &CounterInput, output: Option<&CounterOutput>) -> String {
        let request = match input {
            CounterInput::Get => "get".to_owned(),
            CounterInput::Add(amount) => format!("add {amount}"),
        };
        match output {
            Some(CounterOutput(sum)) => format!("{request} -> {sum}"),
            None => format!("{request} (outcome unknown)"),
        }
    }
}
