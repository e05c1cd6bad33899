//! The string model: get, put and append.
//!
//! The state is the string's fingerprint, so a step takes constant time however long the string is. How each
//! string was built is recorded separately, only to describe states.

use serde::{Deserialize, Serialize};

use super::{Model, describe_value};
use crate::Text;
use crate::map::Map;
use crate::text::Fingerprint;

/// An optional string. Appending to an absent string creates it.
#[derive(Clone, Debug, Default)]
pub struct Strings {
    /// How each string was built: the previous string and the appended piece.
    origins: Map<Fingerprint, (Option<Fingerprint>, Text)>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StringsInput {
    Get,
    Put(Text),
    /// Returns [`StringsOutput::Written`] or [`StringsOutput::Length`].
    Append(Text),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StringsOutput {
    Value(Option<Text>),
    Written,
    /// The length in bytes after the write.
    Length(u64),
}

impl Strings {
    fn record(&mut self, before: Option<Fingerprint>, piece: &Text) -> Fingerprint {
        let after = before.map_or(piece.fingerprint(), |before| before.append(piece.fingerprint()));
        self.origins.entry(after).or_insert_with(|| (before, piece.clone()));
        after
    }

    fn reconstruct(&self, state: Fingerprint) -> String {
        let mut pieces = Vec::new();
        let mut at = Some(state);
        // An empty append maps a string to itself. Only the first derivation is recorded, so such a loop
        // occurs only for the empty string.
        while let Some(origin) = at.and_then(|at| self.origins.get(&at)) {
            pieces.push(origin.1.as_str());
            at = origin.0.filter(|before| Some(*before) != at);
        }
        pieces.reverse();
        pieces.concat()
    }
}

impl Model for Strings {
    const NAME: &'static str = "strings";
    type State = Option<Fingerprint>;
    type Input = StringsInput;
    type Output = StringsOutput;

    fn initial(&self) -> Self::State {
        None
    }

    fn step(
        &mut self,
        state: &Self::State,
        input: &StringsInput,
        output: Option<&StringsOutput>,
    ) -> Option<Self::State> {
        use StringsInput as In;
        use StringsOutput as Out;
        match (input, output) {
            (In::Get, Some(Out::Value(value))) => {
                (value.as_ref().map(Text::fingerprint) == *state).then_some(*state)
            }
            (In::Get, None) => Some(*state),
            (In::Put(value), Some(Out::Written) | None) => Some(Some(self.record(None, value))),
            (In::Append(piece), Some(Out::Written) | None) => Some(Some(self.record(*state, piece))),
            (In::Append(piece), Some(Out::Length(length))) => {
                let after = self.record(*state, piece);
                (after.length() == *length).then_some(Some(after))
            }
            _ => None,
        }
    }

    fn may_depend_on(
        &self,
        state: &Self::State,
        input: &StringsInput,
        output: Option<&StringsOutput>,
    ) -> bool {
        let length = state.map_or(0, Fingerprint::length);
        match (input, output) {
            (StringsInput::Get, Some(StringsOutput::Value(value))) => value.as_ref().is_some_and(|value| {
                let prefix = value.prefix(length);
                prefix.is_some() && prefix == *state
            }),
            (StringsInput::Append(piece), Some(StringsOutput::Length(after))) => {
                length + piece.fingerprint().length() <= *after
            }
            // The reply does not show where the piece was appended.
            (StringsInput::Append(_), Some(StringsOutput::Written)) => true,
            _ => false,
        }
    }

    fn is_read(input: &StringsInput, _output: Option<&StringsOutput>) -> bool {
        matches!(input, StringsInput::Get)
    }

    fn overwrites(input: &StringsInput) -> Option<Self::State> {
        match input {
            StringsInput::Put(value) => Some(Some(value.fingerprint())),
            _ => None,
        }
    }

    fn is_monotonic(input: &StringsInput) -> bool {
        !matches!(input, StringsInput::Put(_))
    }

    fn observed_by(input: &StringsInput, _observer: &StringsInput, answer: &StringsOutput) -> Option<bool> {
        match (input, answer) {
            (StringsInput::Append(piece), StringsOutput::Value(value)) => {
                Some(value.as_ref().map_or("", Text::as_str).contains(piece.as_str()))
            }
            _ => None,
        }
    }

    fn describe_state(&self, state: &Self::State) -> String {
        describe_value(state.map(|state| self.reconstruct(state)).as_deref())
    }

    fn describe(input: &StringsInput, output: Option<&StringsOutput>) -> String {
        let request = match input {
            StringsInput::Get => "get".to_owned(),
            StringsInput::Put(value) => format!("put {}", describe_value(Some(value.as_str()))),
            StringsInput::Append(piece) => format!("append {}", describe_value(Some(piece.as_str()))),
        };
        match output {
            Some(StringsOutput::Value(value)) => {
                format!("{request} -> {}", describe_value(value.as_ref().map(Text::as_str)))
            }
            Some(StringsOutput::Length(length)) => format!("{request} -> length {length}"),
            Some(StringsOutput::Written) => request,
            None => format!("{request} (outcome unknown)"),
        }
    }
}
