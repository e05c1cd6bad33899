//! A reliable queue as a sequential model, for histories that the checks without a search cannot judge.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{QueueHistory, QueueInput, QueueOutput, QueueState, QueueStates, describe, done_at};
use crate::history::{History, Operation, Outcome};
use crate::model::Model;

#[derive(Clone, Copy, Debug, Default)]
pub struct Fifo;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FifoInput {
    Client(QueueInput),
    /// Finds the queue in this state. Pending jobs are sorted.
    Inspect(QueueState),
}

impl Fifo {
    /// Follows the operations on each queue with a read of its final state.
    pub fn history(history: &QueueHistory, states: &QueueStates) -> History<FifoInput, Option<QueueOutput>> {
        let (mut converted, mut keys, mut end) = (History::new(), BTreeSet::new(), 0);
        let remaining = states.values().flat_map(|state| state.waiting.iter().chain(&state.pending));
        let delivered = history.operations().iter().filter_map(|operation| match &operation.outcome {
            Outcome::Done { output: QueueOutput::Taken(job), .. } => job.as_ref(),
            _ => None,
        });
        let seen: BTreeSet<_> = remaining.chain(delivered).collect();
        for operation in history.operations() {
            let Operation { process, invoked_at, .. } = *operation;
            let outcome = match operation.outcome {
                Outcome::Done { at, output } => Outcome::Done { at, output: Some(output) },
                Outcome::Refused => Outcome::Refused,
                // A job that nobody saw explains nothing, and would only widen the search.
                Outcome::Unknown if matches!(operation.input, QueueInput::Add(job) if !seen.contains(&job)) => {
                    Outcome::Refused
                }
                Outcome::Unknown => Outcome::Unknown,
            };
            let (key, input) = (operation.key.clone(), FifoInput::Client(operation.input));
            converted.push(Operation { process, key, input, invoked_at, outcome });
            keys.insert(&operation.key);
            end = end.max(done_at(operation).unwrap_or(invoked_at) + 1);
        }
        for key in keys {
            let mut state = states.get(key).cloned().unwrap_or_default();
            state.pending.sort_unstable();
            let read = converted.invoke(0, key, FifoInput::Inspect(state), end);
            converted.done(read, end, None);
        }
        converted
    }
}

impl Model for Fifo {
    const NAME: &'static str = "queue";
    type State = QueueState;
    type Input = FifoInput;
    type Output = Option<QueueOutput>;

    fn initial(&self) -> QueueState {
        QueueState::default()
    }

    fn step(
        &mut self,
        state: &QueueState,
        input: &FifoInput,
        output: Option<&Option<QueueOutput>>,
    ) -> Option<QueueState> {
        let mut after = state.clone();
        let reply = match *input {
            FifoInput::Inspect(ref found) => return (found == state).then_some(after),
            FifoInput::Client(QueueInput::Add(job)) => {
                after.waiting.push(job);
                QueueOutput::Added
            }
            FifoInput::Client(QueueInput::Take) => {
                let job = (!after.waiting.is_empty()).then(|| after.waiting.remove(0));
                after.pending.extend(job);
                after.pending.sort_unstable();
                QueueOutput::Taken(job)
            }
            FifoInput::Client(QueueInput::Acknowledge(job)) => {
                after.pending.retain(|pending| *pending != job);
                QueueOutput::Removed((state.pending.len() - after.pending.len()) as u64)
            }
        };
        output.is_none_or(|output| *output == Some(reply)).then_some(after)
    }

    fn is_read(input: &FifoInput, _output: Option<&Option<QueueOutput>>) -> bool {
        matches!(input, FifoInput::Inspect(_))
    }

    fn overwrites(_input: &FifoInput) -> Option<QueueState> {
        None
    }

    fn describe_state(&self, state: &QueueState) -> String {
        format!("waiting {:?}, pending {:?}", state.waiting, state.pending)
    }

    fn describe(input: &FifoInput, output: Option<&Option<QueueOutput>>) -> String {
        match input {
            FifoInput::Client(input) => describe(input, output.and_then(Option::as_ref)),
            FifoInput::Inspect(state) => format!("final state: {}", Fifo.describe_state(state)),
        }
    }
}
