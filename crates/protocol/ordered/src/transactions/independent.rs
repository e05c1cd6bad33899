//! Locks, runs and prepares [independent steps](consort_cluster::model::independent) in one request.
//!
//! Such an attempt never waits, so it is part of no deadlock and is not wounded. It leaves a key to any
//! request that waits for it, which would otherwise starve.

use std::cell::Cell;

use consort_cluster::bug::Bug;
use consort_cluster::contract::outbox::Outbox;
use consort_cluster::model::cross_group::{AttemptId, FinalShare};
use consort_cluster::model::independent::{IndependentReply, IndependentSteps, RanStep};
use consort_cluster::model::refusal::Refusal;
use consort_data::cross_group::{LockSet, Share, Step};
use consort_types::{Now, planted};

use super::Attempt;
use super::requests::{NOT_NOW, Outcome};
use super::time::AttemptTime;
use crate::Replica;

impl Replica {
    pub(super) fn run_independent(
        &mut self,
        id: AttemptId,
        (request, asked_ms): (&IndependentSteps, u64),
        now: Now,
        outbox: &mut Outbox,
    ) -> Result<Outcome, Refusal> {
        if self.must_delay_writes(now) || !self.may_delete() {
            return Err(NOT_NOW);
        }
        let mut time = AttemptTime::begin(self.state.clock(), now);
        time.follow(asked_ms, now);
        let (steps, locks) = self.lockable_steps(request, time.local_ms);
        self.state.observe(self.clock_ms(now), now.time);
        self.record_commands(steps.iter().filter_map(|(_, step)| step.command()), now);

        let (mut share, seed, until_ms) = (Share::default(), self.next_seed(), Cell::new(u64::MAX));
        let (time_ms, is_followed) = (time.validity(u64::MAX).from_ms, self.is_followed());
        let mut reply = IndependentReply { time_ms, is_followed, steps: Vec::new(), replies: Vec::new() };
        let mut view = self.share_view(time.local_ms, now);
        (view.ahead_ms, view.valid_until_ms) = (time.ahead_ms, Some(&until_ms));
        for (number, step) in steps {
            share.keep(number);
            let (ran, counts) = share.run(&[step], (&view, seed), true);
            outbox.count(self.partition, counts);
            let until_ms = Some(until_ms.replace(u64::MAX)).filter(|until_ms| *until_ms < u64::MAX);
            let valid_ms = until_ms.map(|until_ms| until_ms.saturating_sub(time.local_ms));
            reply.steps.extend(ran.iter().map(|ran| RanStep {
                number,
                has_written: ran.has_written,
                valid_ms,
            }));
            reply.replies.extend(ran.into_iter().map(|ran| ran.value));
        }
        drop(view);
        let (is_empty, mut reply) = (reply.steps.is_empty(), reply.into_value());
        consort_data::reply_memory::admit(&mut reply, false);
        if reply.is_error() || (is_empty && request.home.is_some()) {
            return Ok(Outcome::Answer(reply));
        }
        let attempt = Attempt::new(time, self.hold_for(request.hold_ms), now.time);
        self.transactions.attempts.insert(id, Attempt { share, is_pinned: true, ..attempt });
        self.transactions.locks.add(id, &locks);
        match request.home {
            Some(home) => self.prepare_intent(id, (FinalShare::WHOLE, home), reply, now, outbox),
            None => Ok(Outcome::Answer(reply)),
        }
    }

    /// The steps of each connection before the first whose keys are locked or awaited, and their locks.
    fn lockable_steps(&self, request: &IndependentSteps, time_ms: u64) -> (Vec<(u32, Step)>, LockSet) {
        let (state, view) = (&self.transactions, self.pending_view(time_ms));
        let (mut steps, mut all, mut own) = (Vec::new(), LockSet::default(), LockSet::default());
        for connection in &request.connections {
            for (number, arguments) in connection {
                let step = Step::Run(arguments.clone());
                own = LockSet { is_whole: false, ..own };
                own.keys.clear();
                own.add_step(&step, &view);
                let is_locked = state.locks.conflicts(&own).next().is_some()
                    && !planted!(self.options.raft, Bug::IndependentStepIgnoresLock);
                if is_locked || own.is_whole || state.waiting.wants(&own) {
                    consort_types::reached!("transaction.independent_step_met_lock");
                    break;
                }
                all.keys.append(&mut own.keys);
                steps.push((*number, step));
            }
        }
        (steps, all)
    }
}
