//! The verdicts on those keys of an `async` keyspace that may have been rolled back.

use std::collections::BTreeMap;
use std::time::Instant;

use consort_check::model::{Counter, CounterInput, CounterOutput, Model, Register, Strings, Transactions};
use consort_check::queue::{self, Fifo, QueueHistory, QueueStates};
use consort_check::rollback::linearizable_with;
use consort_check::{Budget, Finding, History};

use super::exemption::ended_at;
use super::{Checker, Verdict, simple_verdict};
use crate::keyspaces::Keyspace;
use crate::workload::{FinalState, Histories};

pub(super) const CHECK: &str = "linearizable, but for permitted rollbacks";
/// A key that exhausts it counts as not checked.
const BUDGET: Budget = Budget { steps: 300_000, memory_bytes: 128 << 20 };
const UNDECIDED: &str = "with too many possible rollbacks to search";
/// A push and the take that it wakes may be one write.
const QUEUE_OPERATIONS_PER_WRITE: u32 = 2;

impl Checker {
    /// Runs after the other checks, whose counts of exempt operations it reduces.
    pub(super) fn check_rollbacks(
        &mut self,
        keyspace: &Keyspace,
        histories: &Histories,
        settled: &FinalState,
    ) {
        for (workload, history) in [("queues", &histories.queues), ("streams", &histories.streams)] {
            let (all, own) = (Fifo::history(history, &settled.queues), history.operations().len());
            self.check_rolled_back::<Fifo>(workload, &all, own, QUEUE_OPERATIONS_PER_WRITE, |key| {
                is_intact(history, &settled.queues, key)
            });
        }
        if keyspace.freshness.is_some() {
            return;
        }
        let Histories { registers, sessions, lists, transactions, counters, .. } = histories;
        self.check_rolled_back::<Register>("registers", registers, usize::MAX, 1, |_| false);
        self.check_rolled_back::<Register>("sessions", sessions, usize::MAX, 1, |_| false);
        self.check_rolled_back::<Strings>("lists", lists, usize::MAX, 1, |_| false);
        self.check_rolled_back::<Transactions>("transactions", transactions, usize::MAX, 1, |_| false);
        let (mut sums, own) = (counters.clone(), counters.operations().len());
        let end = counters.operations().iter().map(ended_at).max().unwrap_or(0) + 1;
        for (key, sum) in &settled.sums {
            let read = sums.invoke(0, key, CounterInput::Get, end);
            sums.done(read, end, CounterOutput(*sum));
        }
        self.check_rolled_back::<Counter>("counters", &sums, own, 1, |_| false);
    }

    /// The other checks know only the first `own` operations; the rest read the final state. A key that
    /// `is_intact` has passed the checks that permit no loss, and needs no search.
    fn check_rolled_back<M: Model>(
        &mut self,
        workload: &'static str,
        history: &History<M::Input, M::Output>,
        own: usize,
        per_write: u32,
        is_intact: impl Fn(&str) -> bool,
    ) {
        let started = Instant::now();
        let mut keys: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for (index, operation) in history.operations().iter().enumerate() {
            keys.entry(&operation.key).or_default().push(index);
        }
        let mut verdict = simple_verdict(CHECK, workload, Finding::Valid, 0);
        for (key, indexes) in keys {
            let rollbacks = self.exemption.rollbacks(key, per_write);
            if rollbacks.is_empty() {
                continue;
            }
            let mut of_key = History::new();
            for index in &indexes {
                of_key.push(history.operations()[*index].clone());
            }
            let finding = match is_intact(key) {
                true => Finding::Valid,
                false => linearizable_with::<M>(&of_key, &rollbacks, BUDGET),
            };
            match finding {
                Finding::Unknown(_) => {
                    self.exemption.reasons.retain(|reason| reason != UNDECIDED);
                    self.exemption.reasons.push(UNDECIDED.into());
                    continue;
                }
                Finding::Invalid(example) if verdict.finding.is_valid() => {
                    verdict.picture = (!example.operations.is_empty())
                        .then(|| self.picture(of_key.operations(), &example, M::describe));
                    verdict.finding = Finding::Invalid(example);
                }
                _ => {}
            }
            verdict.operations += indexes.partition_point(|index| *index < own);
        }
        if verdict.operations == 0 {
            return;
        }
        for other in self.verdicts.iter_mut().filter(|other| other.workload == workload) {
            other.exempt = other.exempt.saturating_sub(verdict.operations);
        }
        self.verdicts.push(Verdict { milliseconds: started.elapsed().as_millis() as u64, ..verdict });
    }
}

fn is_intact(queues: &QueueHistory, states: &QueueStates, key: &str) -> bool {
    let mut history = History::new();
    for operation in queues.operations().iter().filter(|operation| operation.key == key) {
        history.push(operation.clone());
    }
    queue::exactly_once(&history, states).is_valid() && queue::in_order(&history, states).is_valid()
}
