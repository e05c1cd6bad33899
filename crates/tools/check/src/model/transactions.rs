//! The transaction model: atomic multi-step operations on a few strings.
//!
//! The object is all strings of a slot together, so its linearizability is strict serializability of the
//! transactions.

use std::collections::BTreeMap;

use super::{Model, Strings, StringsInput, StringsOutput};
use crate::Text;
use crate::text::Fingerprint;

#[derive(Clone, Debug, Default)]
pub struct Transactions {
    strings: Strings,
    names: BTreeMap<Fingerprint, String>,
}

/// A string's name and the operation on it.
pub type Step = (Text, StringsInput);

impl Model for Transactions {
    const NAME: &'static str = "transactions";
    /// The existing strings, sorted by name fingerprint.
    type State = Vec<(Fingerprint, Fingerprint)>;
    type Input = Vec<Step>;
    type Output = Vec<StringsOutput>;

    fn initial(&self) -> Self::State {
        Vec::new()
    }

    fn step(
        &mut self,
        state: &Self::State,
        input: &Vec<Step>,
        output: Option<&Vec<StringsOutput>>,
    ) -> Option<Self::State> {
        if output.is_some_and(|output| output.len() != input.len()) {
            return None;
        }
        let mut after = state.clone();
        for (at, (name, request)) in input.iter().enumerate() {
            let name = name.fingerprint();
            let index = after.binary_search_by_key(&name, |(name, _)| *name);
            let before = index.ok().map(|index| after[index].1);
            let answer = output.map(|output| &output[at]);
            match (self.strings.step(&before, request, answer)?, index) {
                (Some(value), Ok(index)) => after[index].1 = value,
                (Some(value), Err(index)) => after.insert(index, (name, value)),
                (None, Ok(index)) => drop(after.remove(index)),
                (None, Err(_)) => {}
            }
        }
        Some(after)
    }

    fn is_read(input: &Vec<Step>, _output: Option<&Vec<StringsOutput>>) -> bool {
        input.iter().all(|(_, request)| Strings::is_read(request, None))
    }

    fn prepare(&mut self, input: &Vec<Step>) {
        for (name, request) in input {
            self.names.entry(name.fingerprint()).or_insert_with(|| name.as_str().to_owned());
            self.strings.prepare(request);
        }
    }

    fn overwrites(_input: &Vec<Step>) -> Option<Self::State> {
        None
    }

    fn is_monotonic(input: &Vec<Step>) -> bool {
        input.iter().all(|(_, request)| Strings::is_monotonic(request))
    }

    fn observed_by(input: &Vec<Step>, request: &Vec<Step>, answer: &Vec<StringsOutput>) -> Option<bool> {
        let steps = input.iter().flat_map(|(name, step)| {
            let answers = request.iter().zip(answer).filter(move |((other, _), _)| other == name);
            answers.filter_map(move |((_, request), answer)| Strings::observed_by(step, request, answer))
        });
        // All steps are atomic, so if one is observed, all took effect.
        steps.fold(None, |shown, step| Some(shown.unwrap_or(false) || step))
    }

    fn describe_state(&self, state: &Self::State) -> String {
        let one = |(name, value): &(Fingerprint, Fingerprint)| {
            let name = self.names.get(name).map(String::as_str).unwrap_or_default();
            format!("{}={}", name.escape_debug(), self.strings.describe_state(&Some(*value)))
        };
        let all: Vec<String> = state.iter().map(one).collect();
        if all.is_empty() { "nothing".to_owned() } else { all.join(", ") }
    }

    fn describe(input: &Vec<Step>, output: Option<&Vec<StringsOutput>>) -> String {
        let step = |(at, (name, request)): (usize, &Step)| {
            let description = Strings::describe(request, output.and_then(|output| output.get(at)));
            format!("{} {}", name.as_str().escape_debug(), description.replace(" (outcome unknown)", ""))
        };
        let steps: Vec<String> = input.iter().enumerate().map(step).collect();
        let end = if output.is_none() { " (outcome unknown)" } else { "" };
        format!("{}{end}", steps.join("; "))
    }
}
