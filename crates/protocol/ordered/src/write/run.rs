//! Takes a [run](consort_cluster::model::run) through the stages of a write. A refusal applies only to the
//! commands that would get it alone; the others are admitted again without them.

use std::collections::BTreeSet;

use bytes::Bytes;
use consort_cluster::bug::Bug;
use consort_cluster::contract::outbox::{LogOutcome, Outbox, Requester, Work, has_reads, is_read_only};
use consort_cluster::contract::wire::call::{decode_value, encode_value};
use consort_cluster::contract::wire::{Message, READ_VALUES};
use consort_cluster::model::request::{Call, Reply};
use consort_cluster::model::run::{
    MAX_BYTES, independent_reads, keys_in, leave_read_values, may_join, reads_in, send_read_values,
};
use consort_cluster::model::version::Version;
use consort_data::cross_group::Commands;
use consort_data::reply_memory::memory_of;
use consort_data::{Mutation, View};
use consort_resp::Value;
use consort_types::{Now, planted};

use super::prepare::Draft;
use super::propose::MAX_LOGGED_REPLY_BYTES;
use crate::Replica;
use crate::detour::Detour;

/// On a primary it comes with the mutation of each command.
type RunDraft = (Draft, Vec<Mutation>);

impl Replica {
    /// Otherwise the expired keys that the reads of a run meet would have it refused.
    pub fn suits_reads_in_runs(&self) -> bool {
        !self.raft.is_appointed() || self.may_delete()
    }

    pub(crate) fn write_run(&mut self, work: Work, now: Now, outbox: &mut Outbox) {
        let drafted = match self.draft_run(&work, now, outbox) {
            Err(Detour::Refuse(refusal)) => {
                self.draft_permitted(&work, now, outbox).unwrap_or(Err(refusal.into()))
            }
            other => other,
        };
        let (mut draft, parts) = match drafted {
            Ok(draft) => draft,
            Err(detour) => return self.divert(work, detour, now, outbox),
        };
        let left = self.leave_values(&work, &mut draft, now);
        if let Requester::Remote { node, incarnation: sender_incarnation, sequence, .. } = work.requester
            && (draft.prepared.mutation.is_some() || memory_of(&draft.prepared.reply) > MAX_BYTES)
        {
            send_read_values(&work.call, &mut draft.prepared.reply, |values| {
                let (outcome, value, position) = (READ_VALUES, encode_value(&values), Default::default());
                outbox.send(
                    node,
                    Message::Forwarded { sequence, sender_incarnation, outcome, value, position },
                );
            });
        }
        consort_types::reached!("primary.run_with_reads", !parts.is_empty() && has_reads(&work.call));
        let index = self.raft.last_index() + 1;
        self.propose(work, draft, &parts, now, outbox);
        if !left.is_empty() {
            self.proposals.hold_values(index, Value::Array(left));
        }
    }

    /// Takes the values out of the reply that the run's sender will find in its own table.
    fn leave_values(&mut self, work: &Work, draft: &mut Draft, now: Now) -> Vec<Value> {
        let (Requester::Remote { node, .. }, true, Some(mutation)) =
            (work.requester, work.options.keeps_values, &draft.prepared.mutation)
        else {
            return Vec::new();
        };
        // The follower knows only the entry, which must hold the reply and the very time of the reads.
        let is_reproducible = memory_of(&draft.prepared.reply) <= MAX_LOGGED_REPLY_BYTES / 2
            && self.script_us.get() / 1000 <= draft.stamp.time_ms
            && self.state.clock().ahead_ms(now) == 0
            && self.keyspace_move.hidden.is_none();
        let changed: Option<BTreeSet<&[u8]>> = mutation.operations().map(|it| it.ok()?.key()).collect();
        match changed.filter(|_| is_reproducible && self.raft.await_next_entry_at(node)) {
            Some(changed) => leave_read_values(&work.call, &mut draft.prepared.reply, |key| {
                changed.contains(key) && !planted!(self.options.raft, Bug::WrittenKeyReadAtFollower)
            }),
            None => Vec::new(),
        }
    }

    /// Answers the reads that the leader has left to this follower. The run's entry must be the last applied,
    /// so that they see the writes before them, and none that their connection has sent behind them.
    pub(super) fn read_left_values(
        &self,
        sequence: u64,
        (reply, time_ms): (&Bytes, u64),
        outbox: &mut Outbox,
    ) {
        let Some((reads, reply)) = outbox.kept_reads.remove(&sequence).zip(decode_value(reply)) else {
            return;
        };
        let (view, mut values) = (View::new(self.state.table(), None, time_ms), Vec::new());
        self.state.table().prefetch(reads.left_by(&reply).map(|(_, _, arguments)| &arguments[1][..]));
        for (index, command, arguments) in reads.left_by(&reply) {
            let answer = consort_data::answer(command, arguments, &view, 0);
            values.extend([Value::Integer(index as i64), answer.reply]);
        }
        if !values.is_empty() {
            consort_types::reached!("run.values_read_at_follower");
            let values = self.state.is_exact().then_some(Value::Array(values));
            outbox.log_outcomes.push(LogOutcome::Read { sequence, values });
        }
    }

    /// Call it before the run's own mutation is pending.
    pub(super) fn independent_reads(&self, run: &Call, time_ms: u64) -> u32 {
        let (table, pending) = (self.state.table(), self.proposals.pending());
        let is_due = |at_ms: Option<u64>| at_ms.is_some_and(|at_ms| at_ms <= time_ms);
        let has_expired = |key: &[u8]| {
            table.get(key).is_some_and(|entry| is_due(entry.expire_at_ms) || is_due(entry.field_expiry_ms()))
        };
        let may_expire = is_due(table.next_expiry_ms());
        if planted!(self.options.raft, Bug::PendingValueSpared) {
            return reads_in(run);
        }
        independent_reads(run, |key| pending.position_of(key).is_some() || (may_expire && has_expired(key)))
    }

    /// Tries each write behind the permitted writes that it depends on, and leaves out those that are
    /// refused. `None` if nothing is left.
    #[cold]
    fn draft_permitted(
        &mut self,
        work: &Work,
        now: Now,
        outbox: &mut Outbox,
    ) -> Option<Result<RunDraft, Detour>> {
        let with = |commands| Work {
            call: Call::Transaction { commands, watches: Vec::new() },
            options: work.options.clone(),
            ..*work
        };
        let (mut kept, mut refused) = (Commands::new(), Vec::new());
        for (index, (command, arguments)) in work.call.commands().enumerate() {
            kept.push((command, arguments.to_vec()));
            if !command.is_read()
                && let Err(Detour::Refuse(refusal)) =
                    self.draft_run(&with(last_with_causes(&kept)), now, outbox)
            {
                kept.pop();
                refused.push((index, Reply::Refused(refusal).into_value()));
            }
        }
        let mut drafted = (!kept.is_empty()).then(|| self.draft_run(&with(kept), now, outbox))?;
        if let Ok(Value::Array(replies)) = drafted.as_mut().map(|(draft, _)| &mut draft.prepared.reply) {
            refused.into_iter().for_each(|(index, error)| replies.insert(index, error));
        }
        Some(drafted)
    }

    fn draft_run(&mut self, work: &Work, now: Now, outbox: &mut Outbox) -> Result<RunDraft, Detour> {
        let Call::Transaction { commands, .. } = &work.call else { unreachable!("not a run") };
        self.admit(work, now, outbox)?;
        let (stamp, mut accessed) = (self.stamp(now), std::mem::take(&mut self.evictions.accessed));
        let reported = self.memory().usage_for_scripts(&work.call, now.time, outbox);
        let locations = self.conservative_locations(&outbox.locations);
        let mut view = self.write_view(stamp.time_ms, now);
        (view.locator, view.is_out_of_memory) = (&locations, reported.is_some());
        view.min_rename_bytes = self.min_rename_bytes();
        if planted!(self.options.raft, Bug::RunMissesPendingWrites) {
            view = View::new(self.state.table(), None, stamp.time_ms);
        }
        let mut parts = Vec::new();
        let wanted = self.raft.is_appointed().then_some(&mut parts);
        // Nodes of the previous release would send the same run again.
        let may_call = (outbox.locations.version >= Version::V6).then_some(may_join as fn(&_) -> _);
        let prepared = consort_data::prepare_run(commands, (&view, &stamp), may_call, &mut accessed, wanted);
        drop(view);
        self.evictions.accessed = accessed;
        self.record_accessed(now);
        if prepared.reply == consort_data::errors::UNFIT_FOR_RUN {
            // The shard of its client takes it apart.
            consort_types::reached!("run.sent_back_for_script");
            return Err(Detour::Redirect(self.raft.leader()));
        }
        if !parts.is_empty() && !is_read_only(&work.call) {
            // Commands that change nothing need no replicas.
            self.raft.may_acknowledge()?;
        }
        let mut draft = Draft { prepared, stamp, reported, growth: Vec::new(), hides_expired: false };
        self.admit_draft(work, &mut draft, now, outbox).map(|()| (draft, parts))
    }
}

/// The last command, and the writes that affect its keys, also by way of other keys.
fn last_with_causes(commands: &Commands) -> Commands {
    let (mut keys, mut found) = (Vec::new(), Commands::new());
    for (command, arguments) in commands.iter().rev().filter(|(command, _)| !command.is_read()) {
        if found.is_empty() || keys_in(command, arguments).any(|key| keys.contains(&key)) {
            keys.extend(keys_in(command, arguments));
            found.push((command, arguments.clone()));
        }
    }
    found.reverse();
    found
}
