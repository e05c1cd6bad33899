//! Runs a group's requests from a pipeline with scripts, and keeps their effects under locks until the
//! coordinator knows that no earlier script of another group has left its slots.

use consort_cluster::contract::outbox::Outbox;
use consort_cluster::contract::wire::call::decode_value;
use consort_cluster::model::cross_group::{AttemptId, BatchMode, CommitBatch, RunBatch};
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::Call;
use consort_data::Prepared;
use consort_data::cross_group::{Batch, Commands, LockSet};
use consort_resp::Value;
use consort_types::Now;

use super::Attempt;
use super::requests::{NOT_NOW, Outcome};
use super::time::AttemptTime;
use crate::Replica;

impl Replica {
    pub(super) fn run_batch(
        &mut self,
        id: AttemptId,
        (run, call): (&RunBatch, &Call),
        now: Now,
        outbox: &mut Outbox,
    ) -> Result<Outcome, Refusal> {
        if self.must_delay_writes(now) {
            return Err(NOT_NOW);
        }
        let malformed = || Refusal::generic("a command of the batch is malformed, nothing was done");
        let requests = run.requests.unpack().ok_or_else(malformed)?;
        let commands = || requests.iter().flatten().map(|(command, arguments)| (*command, &arguments[..]));
        let (time, is_pinned) = (AttemptTime::begin(self.state.clock(), now), run.mode == BatchMode::Pin);
        let wait = |locks| if is_pinned { Err(Refusal::LocksLost) } else { Ok(Outcome::Wait(locks)) };

        let (mut locks, view) = (LockSet::default(), self.pending_view(time.local_ms));
        commands().for_each(|(command, arguments)| locks.add_command(command, arguments, &view));
        drop(view);
        if self.must_wait(id, call, &locks) {
            return wait(locks);
        }
        let (batch, replies) = self.prepare_batch(&requests, &mut locks, now, outbox);
        if self.must_wait(id, call, &locks) {
            return wait(locks);
        }
        self.record_commands(commands(), now);
        self.state.observe(time.local_ms, now.time);
        let all = CommitBatch { requests: 0..batch.request_count(), token: None, is_last: true };
        let attempt = Attempt {
            batch: Some(Box::new(batch)),
            is_pinned,
            seen_index: if self.proposals.pending().is_empty() { 0 } else { self.raft.last_index() },
            ..Attempt::new(time, self.hold_for(run.hold_ms), now.time)
        };
        self.transactions.locks.add(id, &locks);
        self.transactions.attempts.insert(id, attempt);
        let mut reply = Value::Array(replies);
        consort_data::reply_memory::admit(&mut reply, false);
        match run.mode {
            BatchMode::Commit if !reply.is_error() => self.commit_batch(id, (&all, reply), now, outbox),
            _ => Ok(Outcome::Answer(reply)),
        }
    }

    /// Adds the keys that scripts compute to `locks`.
    fn prepare_batch(
        &mut self,
        requests: &[Commands],
        locks: &mut LockSet,
        now: Now,
        outbox: &Outbox,
    ) -> (Batch, Vec<Value>) {
        let stamp = self.stamp(now);
        self.transactions.script.is_in_batch = true;
        let (locations, script) = (self.conservative_locations(&outbox.locations), &self.transactions.script);
        let mut view = self.write_view(stamp.time_ms, now);
        (view.locator, view.min_rename_bytes) = (&locations, self.min_rename_bytes());
        script.locks.replace(std::mem::take(locks));
        let (batch, replies) = Batch::run(requests, (&view, &stamp), || script.needs_other_groups.take());
        drop(view);
        *locks = std::mem::take(&mut self.transactions.script).locks.into_inner();
        (batch, replies)
    }

    pub(super) fn pin_batch(&mut self, id: AttemptId, now: Now) -> Result<Outcome, Refusal> {
        let attempt = self.transactions.attempts.get_mut(&id).ok_or(Refusal::LocksLost)?;
        (attempt.is_pinned, attempt.due_at) = (true, now.time + attempt.hold);
        Ok(Outcome::Answer(Value::OK))
    }

    pub(super) fn commit_batch(
        &mut self,
        id: AttemptId,
        (commit, reply): (&CommitBatch, Value),
        now: Now,
        outbox: &mut Outbox,
    ) -> Result<Outcome, Refusal> {
        let attempt = self.transactions.attempts.get_mut(&id).ok_or(Refusal::LocksLost)?;
        let taken = attempt.batch.as_mut().and_then(|batch| batch.take(commit.requests.clone()));
        let (taken, seen_index) = (taken.ok_or(Refusal::LocksLost)?, attempt.seen_index);
        let (token, stored) = commit.token.clone().unzip();
        token.iter().try_for_each(|token| self.check_new_token(token, now, outbox))?;
        if self.must_delay_writes(now) {
            return Err(NOT_NOW);
        }
        // A request that is entitled to a margin above a memory limit gets it when it runs alone.
        let prepared = self.check_write(taken, true, now, outbox)?;
        if prepared.mutation.is_none() && token.is_none() {
            outbox.count(self.partition, prepared.counts);
            return Ok(Outcome::Confirm(reply, seen_index));
        }
        self.keyspace_move.on_prepared(self.partition, prepared.mutation.as_ref());
        let reply = stored.and_then(|stored| decode_value(&stored)).unwrap_or(reply);
        Ok(Outcome::Propose(Box::new(Prepared { reply, ..prepared }), token))
    }
}
