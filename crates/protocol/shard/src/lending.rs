//! Decides what the thread of another worker may do with this shard. A long command must stay on the shard's
//! own thread, or it would delay the groups of both workers.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_cluster::contract::Input;
use consort_cluster::contract::outbox::Requester;
use consort_cluster::contract::wire::Message;
use consort_cluster::contract::wire::call::decode_call;
use consort_cluster::model::admission::MAX_WAIT;
use consort_cluster::model::request::{Admin, Call, Request, RequestOptions};
use consort_cluster::model::run::MAX_BYTES;
use consort_data::Command;
use consort_types::Time;

use super::Shard;
use super::traces::{Id, id_of};

/// The unanswered requests that may take long, with their arrival. Any input could make one run.
#[derive(Debug, Default)]
pub(super) struct LongRequests(BTreeMap<Id, Time>);

impl LongRequests {
    #[inline]
    pub fn remove(&mut self, requester: Requester) {
        if !self.0.is_empty()
            && let Some(id) = id_of(&requester)
        {
            self.0.remove(&id);
        }
    }

    /// A forward may end without a reply.
    pub fn forget_lost(&mut self, now: Time) {
        self.0.retain(|_, arrived| now < *arrived + MAX_WAIT * 2);
    }
}

#[inline]
fn is_short((call, options): (&Call, Option<&RequestOptions>)) -> bool {
    let is_cheap = |command: &Command| {
        command.is_fast || matches!(command.name, "set" | "setex" | "psetex" | "del" | "mset")
    };
    match call {
        Call::Command { command, .. } => is_cheap(command),
        Call::Transaction { commands, .. } => {
            options.is_some_and(|it| it.is_coalesced) || commands.iter().all(|(command, _)| is_cheap(command))
        }
        Call::Fingerprint { .. } | Call::Admin(Admin::Reads(_)) => true,
        Call::Admin(_) => false,
    }
}

fn is_small_append(message: &consort_raft::Message) -> bool {
    let consort_raft::Message::Append { entries, .. } = message else { return true };
    entries.iter().map(|entry| entry.payload.len()).sum::<usize>() <= MAX_BYTES
}

/// Whether another thread may step this request, if the shard [may be lent](Shard::may_be_lent).
pub fn is_brief_request(request: &Request) -> bool {
    is_short((&request.call, request.options.as_deref())) && request.call.argument_bytes() <= Some(MAX_BYTES)
}

/// The same for another input.
pub fn is_brief(input: &Input) -> bool {
    let Input::Message { message, .. } = input else { return matches!(input, Input::Persisted { .. }) };
    match message {
        Message::Raft { message, .. } => is_small_append(message),
        Message::Many(messages) => messages.iter().all(|(_, message)| is_small_append(message)),
        Message::Forward { call, .. } => {
            call.len() <= MAX_BYTES
                && decode_call(call.clone()).is_some_and(|(call, options)| is_short((&call, Some(&options))))
        }
        Message::Forwarded { value, .. } => value.len() <= MAX_BYTES,
        Message::Causal { message, .. } => match &**message {
            consort_causal::Message::Mutations(all) => all.iter().map(Bytes::len).sum::<usize>() <= MAX_BYTES,
            other => other.is_control(),
        },
        Message::NodeHeartbeat { .. } | Message::Usage(_) | Message::KeysRead { .. } => true,
        _ => false,
    }
}

impl Shard {
    /// Whether another thread may run a batch of [brief](is_brief) inputs.
    pub fn may_be_lent(&self) -> bool {
        self.long_requests.0.is_empty() && !self.has_turns()
    }

    #[inline]
    pub(super) fn note_if_long(
        &mut self,
        requester: Requester,
        call: (&Call, Option<&RequestOptions>),
        now: Time,
    ) {
        if self.options.shard_count > 1 && !is_short(call) {
            self.long_requests.0.extend(id_of(&requester).map(|id| (id, now)));
        }
    }
}
