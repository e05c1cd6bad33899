//! Takes a [run](consort_cluster::model::run) through the stages of a write. A refusal applies only to the
//! commands that would get it alone; the others are admitted again without them.

use std::borrow::Cow;

use consort_cluster::bug::Bug;
use consort_cluster::contract::outbox::{Outbox, Requester, Work};
use consort_cluster::contract::wire::call::encode_value;
use consort_cluster::contract::wire::{Message, READ_VALUES};
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::{Call, Reply};
use consort_cluster::model::run::take_read_values;
use consort_resp::{ErrorCode, Value};
use consort_types::{Now, planted};

use super::prepare::Draft;
use crate::Replica;
use crate::detour::Detour;

impl Replica {
    pub(crate) fn write_run(&mut self, work: Work, now: Now, outbox: &mut Outbox) {
        let (mut rest, mut refused) = (Cow::Borrowed(&work), Vec::new());
        let mut draft = loop {
            match self.draft_run(&rest, now, outbox) {
                Ok(draft) => break draft,
                Err(Detour::Refuse(refusal)) if remove(&mut rest.to_mut().call, &refusal, &mut refused) => {}
                Err(detour) => return self.divert(work, detour, now, outbox),
            }
        };
        if let Value::Array(replies) = &mut draft.prepared.reply {
            refused.into_iter().rev().for_each(|(index, error)| replies.insert(index, error));
        }
        if draft.prepared.mutation.is_some()
            && let Requester::Remote { node, incarnation: sender_incarnation, sequence, .. } = work.requester
            && let values = take_read_values(&work.call, &mut draft.prepared.reply)
            && !values.is_empty()
        {
            let (outcome, value, position) =
                (READ_VALUES, encode_value(&Value::Array(values)), Default::default());
            outbox.send(node, Message::Forwarded { sequence, sender_incarnation, outcome, value, position });
        }
        self.propose(work, draft, now, outbox);
    }

    fn draft_run(&mut self, work: &Work, now: Now, outbox: &mut Outbox) -> Result<Draft, Detour> {
        let Call::Transaction { commands, .. } = &work.call else { unreachable!("not a run") };
        self.admit(work, now, outbox)?;
        let (stamp, mut accessed) = (self.stamp(now), std::mem::take(&mut self.evictions.accessed));
        let mut view = self.write_view(stamp.time_ms, &outbox.locations, now);
        if planted!(self.options.raft, Bug::RunMissesPendingWrites) {
            view = consort_data::View::new(self.state.table(), None, stamp.time_ms);
        }
        let prepared = consort_data::prepare_run(commands, &view, &stamp, &mut accessed);
        drop(view);
        self.evictions.accessed = accessed;
        self.record_accessed(now);
        let mut draft = Draft { prepared, stamp, reported: None, growth: Vec::new() };
        self.admit_draft(work, &mut draft, now, outbox).map(|()| draft)
    }
}

/// Removes the commands that a refusal concerns, and notes the index that each had at its removal. Returns
/// false if it concerns all or none.
#[cold]
fn remove(call: &mut Call, refusal: &Refusal, refused: &mut Vec<(usize, Value)>) -> bool {
    let Call::Transaction { commands, .. } = call else { return false };
    let (count, mut index) = (commands.len(), 0);
    commands.retain(|(command, arguments)| {
        let stays = match refusal.code() {
            Some(ErrorCode::OutOfMemory) => !command.may_grow(arguments),
            _ => command.is_read(),
        };
        match stays {
            true => index += 1,
            false => refused.push((index, Reply::Refused(refusal.clone()).into_value())),
        }
        stays
    });
    (1..count).contains(&commands.len())
}
