//! `WAIT` and `WAITAOF`: how many hold what the connection has written. It waits like `BLPOP`: nothing else of its connection runs meanwhile, and it ends with its
//! client.

use std::cell::Cell;

use bytes::Bytes;
use consort_replication::model::consistency::Seen;
use consort_replication::model::request::{ANOTHER_TERM, Admin, Call, Reply};
use consort_resp::Value;

use super::last_write::Asked;
use super::{COMMAND_BYTES, Dispatch, Hold};
use crate::base::clock::monotonic_ms;
use crate::worker::Worker;
use crate::worker::replies::{Finish, Manner, Shared};

/// What a `WAIT` asks for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Waits {
    copies: i64,
    /// Milliseconds; 0: for ever.
    timeout: i64,
    /// It is `WAITAOF`.
    of_disks: bool,
}

impl Waits {
    /// `copies`: beside the primary's, or with it if it is about disks.
    fn reply(&self, copies: i64) -> Value {
        match self.of_disks {
            false => Value::Integer(copies),
            true => Value::Array(vec![Value::Integer(copies.min(1)), Value::Integer((copies - 1).max(0))]),
        }
    }
}

/// How many members in sync hold what was written to these groups in these terms, or all that was seen of them where any replica may have taken it: the
/// least of all, and 0 if the term of one is over. Asks again until there are enough or time is up, since a request waits only for so long. `known`: what
/// is known so far.
async fn copies_of(
    worker: &Worker,
    groups: &[(Asked, Option<Seen>)],
    waits: Waits,
    known: &Cell<i64>,
) -> i64 {
    let begun = monotonic_ms();
    loop {
        // The groups are asked one after the other, and all of them have the time together.
        let round = monotonic_ms();
        let mut least = i64::MAX;
        // What was written to a keyspace that was dropped is not to be anywhere.
        for (asked, seen) in groups.iter().filter(|(asked, _)| worker.placement().has(asked.group)) {
            let (now, step) = (monotonic_ms(), WAIT_STEP_MS);
            let left = match waits.timeout {
                0 => step.saturating_sub(now - round),
                timeout => (timeout as u64).saturating_sub(now - begun).min(step.saturating_sub(now - round)),
            };
            let copies = waits.copies.min(i64::from(u32::MAX)) as u32;
            let (term, milliseconds, durably) = (asked.term, left as u32, waits.of_disks);
            let ask = Admin::Wait { term, copies, milliseconds, durably };
            let call = match seen.clone() {
                Some(seen) => Call::After { seen, call: Box::new(Call::Admin(ask)) },
                None => Call::Admin(ask),
            };
            let held = match worker.ask_and_wait(asked.group, call, worker.deadline()).await {
                Reply::Done(Value::Integer(ANOTHER_TERM)) => {
                    groups.iter().for_each(|(asked, _)| asked.tell());
                    return 0;
                }
                Reply::Done(Value::Integer(held)) => held,
                _ => 0,
            };
            least = least.min(held);
        }
        known.set(least);
        if least >= waits.copies {
            groups.iter().for_each(|(asked, _)| asked.tell());
            return least;
        }
        if waits.timeout > 0 && monotonic_ms().saturating_sub(begun) >= waits.timeout as u64 {
            return least;
        }
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
}

/// Returns once the client is gone.
async fn abandoned(pipeline: &Shared) {
    while !pipeline.borrow().is_abandoned() {
        tokio::time::sleep(std::time::Duration::from_millis(WAIT_STEP_MS)).await;
    }
}

/// A `WAIT` asks the primaries again so often.
const WAIT_STEP_MS: u64 = 500;

impl Dispatch {
    /// `WAIT replicas timeout`. A write to a partition is on a majority when it is acknowledged, and that is all that is known
    /// of it; what was written to groups of `primary-replica` keyspaces is asked of their primaries.
    pub(super) fn on_wait(&mut self, arguments: &[Bytes]) {
        let number =
            |bytes: &Bytes| std::str::from_utf8(bytes).ok().and_then(|text| text.parse::<i64>().ok());
        let (Some(copies), Some(timeout)) = (number(&arguments[1]), number(&arguments[2])) else {
            return self.fail(Value::error("ERR value is not an integer or out of range"));
        };
        if timeout < 0 {
            return self.fail(Value::error("ERR timeout is negative"));
        }
        self.wait_for(Waits { copies: copies.max(0), timeout, of_disks: false });
    }

    /// `WAITAOF numlocal numreplicas timeout`. What is acknowledged is on the disk of the primary, and what counts as held by
    /// others is on theirs.
    pub(super) fn on_wait_aof(&mut self, arguments: &[Bytes]) {
        let number =
            |bytes: &Bytes| std::str::from_utf8(bytes).ok().and_then(|text| text.parse::<i64>().ok());
        let numbers = [number(&arguments[1]), number(&arguments[2]), number(&arguments[3])];
        let [Some(local), Some(copies), Some(timeout)] = numbers else {
            return self.fail(Value::error("ERR value is not an integer or out of range"));
        };
        if !(0..=1).contains(&local) || copies < 0 {
            return self.fail(Value::error("ERR value is out of range"));
        }
        if timeout < 0 {
            return self.fail(Value::error("ERR timeout is negative"));
        }
        // Here what is on a replica's disk counts once it is on the primary's, too.
        self.wait_for(Waits { copies: if copies > 0 { copies + 1 } else { local }, timeout, of_disks: true });
    }

    fn wait_for(&mut self, waits: Waits) {
        let manner = self.manner();
        self.hold_until_answered(Hold::Wait(manner, waits));
    }

    /// Everything before `WAIT` is answered: asks the primaries of what was written.
    pub(super) fn begin_wait(&mut self, manner: Manner, waits: Waits) {
        let known = self.known_replicas();
        self.note_seen();
        let placement = self.worker.placement();
        let seen = |group| match placement.primaries.contains_key(&group) {
            // Another replica may answer than the one that took the writes.
            true => self.session.seen.get(&group).cloned(),
            false => None,
        };
        let written = self.written.ask().into_iter().filter(|asked| placement.has(asked.group));
        let groups: Vec<(Asked, Option<Seen>)> = written
            .map(|asked| {
                let seen = seen(asked.group);
                (asked, seen)
            })
            .collect();
        if groups.is_empty() {
            let reply = waits.reply(known + i64::from(waits.of_disks));
            return self.pipeline.borrow_mut().ready(manner, reply);
        }
        let place = self.pipeline.borrow_mut().wait(manner, Finish::Plain, 1, false, COMMAND_BYTES);
        self.pipeline.borrow_mut().untimed();
        // Who writes behind a `WAIT` may mean to do so only once there are copies.
        (self.alone, self.blocked) = (true, true);
        let (worker, client, pipeline) =
            (self.worker.clone(), self.session.client.clone(), self.pipeline.clone());
        // Somebody wrote to partitions, too, perhaps: of those no more is known than that.
        let most = if self.wrote_partitions { known + i64::from(waits.of_disks) } else { i64::MAX };
        tokio::task::spawn_local(async move {
            client.set_blocked(true);
            let so_far = Cell::new(0);
            let copies = tokio::select! {
                copies = copies_of(&worker, &groups, waits, &so_far) => Ok(copies),
                how = client.unblocked() => how.refusal().map_or(Ok(so_far.get()), Err),
                () = abandoned(&pipeline) => Ok(0),
            };
            client.was_busy();
            client.set_blocked(false);
            let reply = match copies {
                Ok(i64::MAX) => Reply::Done(waits.reply(known + i64::from(waits.of_disks))),
                Ok(copies) => Reply::Done(waits.reply(copies.min(most))),
                Err(refused) => refused,
            };
            pipeline.borrow_mut().complete(place, 0, reply);
        });
    }

    /// Copies beside the leader's that are certain to hold an acknowledged write.
    pub(super) fn known_replicas(&self) -> i64 {
        let state = self.worker.node.context.cluster.state();
        let copies =
            state.placement.partitions.iter().map(|partition| partition.replicas.len()).min().unwrap_or(1);
        (copies / 2) as i64
    }
}
