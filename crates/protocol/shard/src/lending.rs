//! Decides what the thread of another worker may do with this shard. A long command must stay on the shard's
//! own thread, or it would delay the groups of both workers.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_cluster::admission::MAX_WAIT;
use consort_cluster::contract::Input;
use consort_cluster::contract::outbox::Requester;
use consort_cluster::contract::wire::Message;
use consort_cluster::contract::wire::call::decode_call;
use consort_cluster::model::payload::PayloadRef;
use consort_cluster::model::request::{Admin, Call, Request, RequestOptions};
use consort_cluster::model::run::{MAX_BYTES, is_cheap_write, may_join};
use consort_data::crdt::{Change, CrdtMutation};
use consort_data::registry::returns_values;
use consort_data::{Command, Mutation, Operation};
use consort_types::{Entry, EntryKind, PartitionId, Time};

use super::Shard;
use super::replica::Replica;
use super::traces::{Id, id_of};

/// Looking at more would cost as much as waking a thread.
const MAX_REPLICAS: usize = 256;
const MAX_ENTRIES: usize = 8;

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

/// Whether the call is cheap, at least on small values.
#[inline]
fn is_short((call, options): (&Call, Option<&RequestOptions>)) -> bool {
    let is_cheap = |(command, arguments): (&Command, &[Bytes])| match command.is_read() {
        true => command.is_fast && command.is_simple_read(),
        false => may_join(command) && is_cheap_write(command) && !returns_values(command, arguments),
    };
    match call {
        Call::Command { command, arguments, .. } => is_cheap((command, arguments)),
        Call::Transaction { .. } => {
            (options.is_some_and(|it| it.is_coalesced) && !call.has_script()) || call.commands().all(is_cheap)
        }
        Call::Fingerprint { .. } | Call::Admin(Admin::Reads(_)) => true,
        Call::Admin(_) => false,
    }
}

impl Shard {
    /// Whether another thread may run a batch of [brief](Shard::is_brief) inputs. Any of them could have the
    /// entries and mutations that wait here applied.
    pub fn may_be_lent(&self) -> bool {
        let is_settled = |(count, (&group, replica)): (usize, (&PartitionId, &Replica))| match replica {
            _ if count >= MAX_REPLICAS => false,
            Replica::Ordered(replica) => replica.unapplied_entries().enumerate().all(|(count, entry)| {
                count < MAX_ENTRIES && entry.is_some_and(|entry| self.is_brief_entry(group, entry))
            }),
            Replica::Merged(replica) => replica.causal().is_none_or(|causal| causal.buffered() == 0),
            Replica::Hints(_) => true,
        };
        self.long_requests.0.is_empty()
            && !self.has_turns()
            && self.replicas.all().enumerate().all(is_settled)
    }

    pub fn is_brief_request(&self, request: &Request) -> bool {
        self.is_brief_call(request.partition, (&request.call, request.options.as_deref()))
    }

    pub fn is_brief(&self, input: &Input) -> bool {
        let Input::Message { message, .. } = input else { return matches!(input, Input::Persisted { .. }) };
        match message {
            Message::Raft { partition, message } => self.is_brief_append(*partition, message),
            Message::Many(messages) => messages.iter().all(|(group, it)| self.is_brief_append(*group, it)),
            Message::Forward { partition, call, .. } if call.len() <= MAX_BYTES => decode_call(call.clone())
                .is_some_and(|(call, options)| self.is_brief_call(*partition, (&call, Some(&options)))),
            Message::Forwarded { value, .. } => value.len() <= MAX_BYTES,
            Message::Causal { partition, message } => match &**message {
                consort_causal::Message::Mutations(all) => {
                    all.len() <= MAX_ENTRIES && all.iter().all(|it| self.is_brief_mutation(*partition, it))
                }
                other => other.is_control(),
            },
            Message::NodeHeartbeat { .. } | Message::Usage(_) | Message::KeysRead { .. } => true,
            _ => false,
        }
    }

    /// A few bytes can pop, move or free a million elements.
    fn is_small(&self, group: PartitionId, key: &[u8]) -> bool {
        self.key_bytes(group, key) <= Some(MAX_BYTES)
    }

    fn is_brief_call(&self, group: PartitionId, call: (&Call, Option<&RequestOptions>)) -> bool {
        is_short(call)
            && call.0.argument_bytes() <= Some(MAX_BYTES)
            && call.0.keys().all(|key| self.is_small(group, key))
    }

    fn is_brief_append(&self, group: PartitionId, message: &consort_raft::Message) -> bool {
        let consort_raft::Message::Append { entries, .. } = message else { return true };
        entries.len() <= MAX_ENTRIES && entries.iter().all(|entry| self.is_brief_entry(group, entry))
    }

    fn is_brief_entry(&self, group: PartitionId, entry: &Entry) -> bool {
        let is_brief = |operation: Operation<'_>| match operation {
            Operation::Rename { .. } => false,
            Operation::SetRange { offset, .. } if offset > MAX_BYTES as u64 => false,
            other => other.key().is_some_and(|key| self.is_small(group, key)),
        };
        let Some(payload) = PayloadRef::parse(&entry.payload) else { return false };
        let mutation = Mutation(entry.payload.slice_ref(payload.mutation.unwrap_or_default()));
        entry.kind == EntryKind::Normal
            && entry.payload.len() <= MAX_BYTES
            && mutation.operations().all(|operation| operation.is_ok_and(is_brief))
    }

    fn is_brief_mutation(&self, group: PartitionId, bytes: &Bytes) -> bool {
        let is_brief =
            |change: &Change| !matches!(change, Change::Edit { .. }) && self.is_small(group, change.key());
        bytes.len() <= MAX_BYTES
            && CrdtMutation::decode(bytes).is_ok_and(|it| it.changes.iter().all(is_brief))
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
