//! The replies from before a restart, as guesses. They let a chain of dependent calls run again in one round
//! trip, even if its arguments contain the time.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use consort_resp::Value;

use super::share::Step;

/// A step's group, command and first argument. The nth step on a subject gets the nth reply.
pub(super) type Subject = (u32, [Option<Bytes>; 2]);

pub(super) fn subject_of((group, step): &(u32, Step)) -> Subject {
    let words = match step {
        Step::Run(words) | Step::Try(words) | Step::Write(words, _) => [words.first(), words.get(1)],
        Step::Copy(key) => [None, Some(key)],
        Step::Watch(..) => [None, None],
    };
    (*group, words.map(Option::<&Bytes>::cloned))
}

#[derive(Debug, Default)]
pub(super) struct Predictions {
    /// Without those of the finished commands.
    replies: BTreeMap<Subject, VecDeque<Value>>,
    /// How many of them the current run has passed.
    passed: BTreeMap<Subject, usize>,
}

impl Predictions {
    pub fn new(history: Vec<(Subject, Value)>) -> Predictions {
        let mut predictions = Predictions::default();
        for (subject, reply) in history {
            predictions.replies.entry(subject).or_default().push_back(reply);
        }
        predictions
    }

    pub fn rewind(&mut self) {
        self.passed.clear();
    }

    /// Must be called for each step of a run, in order.
    pub fn pass(&mut self, step: &(u32, Step)) -> Option<&mut Value> {
        let subject = subject_of(step);
        let replies = self.replies.get_mut(&subject)?;
        let passed = self.passed.entry(subject).or_default();
        *passed += 1;
        replies.get_mut(*passed - 1)
    }

    /// Removes the replies that have been passed.
    pub fn finish_command(&mut self) {
        for (subject, passed) in std::mem::take(&mut self.passed) {
            self.replies
                .entry(subject)
                .and_modify(|replies| drop(replies.drain(..passed.min(replies.len()))));
        }
    }
}
