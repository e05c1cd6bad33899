//! Blocking commands such as `BLPOP` and `XREAD BLOCK`.
//!
//! A blocking command first runs like any other. If it finds nothing, it joins a [wait
//! list](crate::wait_list) and is retried when the keys' leader wakes it. Each attempt is an ordinary write
//! that is done, refused or unknown, so at most one waiter gets an element under any failure. Nothing else
//! runs on a blocked connection.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::num::NonZeroU64;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use consort_cluster::model::cross_group::Joined;
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::{Admin, Call, Reply, RequestOptions, Waiter};
use consort_data::{Blocking, Command, KeyLocator, Kind, Route};
use consort_resp::{ErrorCode, Value};
use consort_types::{PartitionId, planted};

use crate::bug::Bug;
use crate::client::Client;
use crate::coordinator::{Coordinator, join_all};
use crate::job::Job;
use crate::node::{ClientOf, Node, unless};
use crate::replies::{ReplySlot, SharedPipeline};
use crate::tracking::observes;
use crate::wait_list::{SharedWaitList, Wakeup};

/// A wait list is renewed at this interval, because the leader may have failed or the keys may have moved.
const RENEW_INTERVAL_MS: u64 = 1000;
/// The delay before a retry when the leader could not be reached.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// How often an attempt is repeated at once after `TRYAGAIN`, which a leader change may cause.
const MAX_RETRIES: usize = 3;
/// Timers cannot hold every timeout.
const MAX_SLEEP_MS: u64 = 3_600_000;
/// How long a reply waits for the local replicas. One that is cut off invalidates everything later.
const MAX_CATCH_UP: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub struct BlockedCommand<N: Node> {
    pub pipeline: SharedPipeline<N::Sink>,
    pub coordinator: Rc<Coordinator<N>>,
    pub command: &'static Command,
    pub arguments: Vec<Bytes>,
    pub options: Option<Box<RequestOptions>>,
    pub blocking: Blocking,
    /// Whether the connection tracks keys.
    pub is_caching: bool,
    pub planted: Option<Bug>,
}

/// Retries until there is data, the timeout expires or the client disconnects.
/// `recheck` refuses the command if its permissions were revoked during the wait.
pub async fn run<N: Node>(
    node: Rc<N>,
    client: Arc<ClientOf<N>>,
    slot: ReplySlot,
    mut waiting: BlockedCommand<N>,
    recheck: impl Fn(&'static Command, &[Bytes]) -> Option<Refusal>,
) {
    let (mut listings, pipeline) = (Vec::new(), waiting.pipeline.clone());
    let reply = match waiting.resolve_ids(&*node).await {
        Ok(()) => wait(&node, &client, slot, &waiting, &mut listings, recheck).await,
        Err(reply) => reply,
    };
    let was_woken = !listings.is_empty() && !matches!(reply, Reply::Done(Value::Null | Value::NullArray));
    listings.into_iter().for_each(Listing::leave);
    client.on_unblocked();
    if waiting.is_caching && was_woken && matches!(reply, Reply::Done(_)) {
        catch_up(&*node).await;
    }
    if matches!(reply, Reply::Unknown(_)) {
        // Queue workers reconnect after a broken connection, but exit on an error. Both mean unknown.
        pipeline.borrow_mut().disconnect();
    }
    pipeline.borrow_mut().is_first_attempt = false;
    pipeline.borrow_mut().complete(slot, 0, reply);
    if waiting.command.is_read() {
        node.push(node.tracking().after_blocking_read(client.id(), &waiting.blocking.keys));
    }
}

/// Has the local replicas apply, and so invalidate, what was written before the element that woke a client.
async fn catch_up(node: &impl Node) {
    let (command, replicas) = (Command::lookup(b"dbsize").expect("known command"), node.replicas());
    let observed = (0..node.routed().partition_count).map(PartitionId).filter(|it| observes(&*replicas, *it));
    let reads = observed.map(|partition| {
        let call = Call::Command { command, arguments: vec![Bytes::from_static(b"DBSIZE")], token: None };
        node.request((partition, node.routed()), call, None)
    });
    _ = unless(node.sleep(MAX_CATCH_UP), join_all(reads)).await;
}

async fn wait<N: Node>(
    node: &Rc<N>,
    client: &ClientOf<N>,
    slot: ReplySlot,
    waiting: &BlockedCommand<N>,
    listings: &mut Vec<Listing<N>>,
    recheck: impl Fn(&'static Command, &[Bytes]) -> Option<Refusal>,
) -> Reply {
    let BlockedCommand { pipeline, command, arguments, options, blocking, .. } = waiting;
    let started_ms = node.now_ms();
    let (mut previous, mut retries, mut listed_ms) = (None, 0, None);
    // Safety does not depend on the id, so it need only be unique in all likelihood.
    let connection = node.author_of(client.id()) ^ node.id().0.rotate_left(32);
    let id = connection.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(slot);
    loop {
        pipeline.borrow_mut().set_waiting(slot, false);
        let call = Call::Command { command, arguments: arguments.clone(), token: None };
        let mut options = options.clone();
        if let Some(listing) = listings.first().filter(|_| blocking.kind != Kind::Stream) {
            options.get_or_insert_default().waiter = NonZeroU64::new(listing.id);
        }
        let null_reply = match (waiting.send(&**node, call, options).await, previous.take()) {
            (Reply::Done(null_reply @ (Value::Null | Value::NullArray)), _) => null_reply,
            // The key now has another type, but may become a list later.
            (Reply::Done(value), Some(null_reply)) if value.error_code() == Some(ErrorCode::WrongType) => {
                null_reply
            }
            (Reply::Refused(refusal), null_reply) if refusal.invites_retry() && retries < MAX_RETRIES => {
                (previous, retries) = (null_reply, retries + 1);
                // The refusal may have taken long, and an element popped for a disconnected client is lost.
                if pipeline.borrow().is_abandoned() {
                    return Reply::Refused(refusal);
                }
                continue;
            }
            (Reply::Unknown(_), _) if planted!(waiting, Bug::UnknownPopRetried) => continue,
            (reply, previous) => {
                if let ([listing], Reply::Done(value), None) = (&mut listings[..], &reply, previous) {
                    // A batch of transactions does not name its waiters.
                    listing.is_served = !value.is_error() && !listing.spans_groups;
                }
                return reply;
            }
        };
        retries = 0;
        pipeline.borrow_mut().set_waiting(slot, true);
        client.on_blocked(&blocking.keys, command.name == "xreadgroup");
        listings.iter().for_each(|listing| listing.add(waiting, 0));
        let mut wakeup = Wakeup::Check;
        while wakeup == Wakeup::Check {
            let waited_ms = node.now_ms().saturating_sub(started_ms);
            let mut timeout_ms = blocking.timeout_ms.unwrap_or(u64::MAX);
            if planted!(waiting, Bug::TimesOutAtRenewal) {
                timeout_ms = timeout_ms.min(RENEW_INTERVAL_MS);
            }
            // The clock counts whole milliseconds, so an equal time may be too early.
            let Some(remaining_ms) = timeout_ms.checked_sub(waited_ms) else {
                return Reply::Done(null_reply);
            };
            if node.is_draining() {
                // A null reply before the timeout would be wrong. Close the connection so that the client
                // retries on another node.
                client.kill();
                return Reply::Done(null_reply);
            }
            let limit_ms = remaining_ms.min(MAX_SLEEP_MS) + 1;
            let woken = async {
                if waiting.group(&**node).is_err() {
                    return Wakeup::Retry;
                }
                let groups = BTreeSet::from_iter(blocking.keys.iter().map(|key| group_of(&**node, key)));
                // A group that stays may have gained keys.
                if !listings.iter().map(|listing| &listing.group).eq(&groups)
                    || listings.iter().any(|listing| listing.keys != waiting.keys_in(node, listing.group))
                    || listings[0].spans_groups != waiting.spans_groups(node)
                {
                    // The client keeps its place when its keys move.
                    let now_ms = node.now_ms();
                    let waiter = (id, now_ms - *listed_ms.get_or_insert(now_ms));
                    listings.drain(..).for_each(Listing::leave);
                    listings
                        .extend(groups.into_iter().map(|group| Listing::new(node, group, waiter, waiting)));
                }
                let (limit_ms, at_limit) = match waiting.claims_idle_entries() {
                    true => (limit_ms.min(RENEW_INTERVAL_MS), Wakeup::Retry),
                    false => (limit_ms, Wakeup::Check),
                };
                let woken = poll_fn(|cx| {
                    let wakeups =
                        listings.iter().map(|listing| listing.list.borrow_mut().poll(listing.id, cx));
                    wakeups.filter(Poll::is_ready).max().unwrap_or(Poll::Pending)
                });
                unless(woken, node.sleep(Duration::from_millis(limit_ms))).await.err().unwrap_or(at_limit)
            };
            let abandoned = poll_fn(|cx| match planted!(waiting, Bug::PopsForClosedClient) {
                true => Poll::Pending,
                false => pipeline.borrow_mut().poll_abandoned(cx.waker()),
            });
            wakeup = match unless(client.unblocked(), unless(abandoned, woken)).await {
                Ok(Ok(wakeup)) => wakeup,
                // An element popped for a disconnected client would be lost.
                Ok(Err(())) => return Reply::Done(null_reply),
                Err(mode) => return mode.refusal().unwrap_or(Reply::Done(null_reply)),
            };
        }
        previous = (wakeup != Wakeup::Ready).then_some(null_reply);
        if let Some(refusal) = recheck(command, arguments) {
            return Reply::Refused(refusal);
        }
    }
}

/// A client's entry in a wait list.
struct Listing<N: Node> {
    node: Rc<N>,
    group: PartitionId,
    /// The indexes of the client's keys that the group holds.
    keys: Vec<usize>,
    list: SharedWaitList,
    id: u64,
    /// Whether its attempts are transactions across groups.
    spans_groups: bool,
    is_served: bool,
}

impl<N: Node> Listing<N> {
    fn new(
        node: &Rc<N>,
        group: PartitionId,
        (id, waited_ms): (u64, u64),
        waiting: &BlockedCommand<N>,
    ) -> Self {
        let spans_groups = waiting.spans_groups(node);
        // A client may change lists, whose updates reach the leader in any order.
        let id = id ^ u64::from(spans_groups) << 63;
        let list = node.wait_lists().of((group, spans_groups), id, waiting.planted);
        let listing = Listing {
            node: node.clone(),
            group,
            keys: waiting.keys_in(node, group),
            list,
            id,
            spans_groups,
            is_served: false,
        };
        listing.add(waiting, waited_ms.try_into().unwrap_or(u32::MAX));
        listing
    }

    /// `waited_ms` counts only for a new entry.
    fn add(&self, waiting: &BlockedCommand<N>, waited_ms: u32) {
        let Blocking { kind, ref keys, ref positions, .. } = waiting.blocking;
        let [mut keys, known] = [keys, positions]
            .map(|all| Vec::from_iter(self.keys.iter().filter_map(|index| all.get(*index).cloned())));
        if planted!(waiting, Bug::WaitsWithoutKeys) {
            keys.clear();
        }
        self.list.borrow_mut().add(Waiter { id: self.id, kind, keys, known, waited_ms });
        schedule_update(&self.node, self.group, &self.list);
    }

    fn leave(self) {
        self.list.borrow_mut().remove(self.id, self.is_served);
        schedule_update(&self.node, self.group, &self.list);
    }
}

/// The changes of all clients that run before the task starts share its update.
fn schedule_update<N: Node>(node: &Rc<N>, group: PartitionId, list: &SharedWaitList) {
    if list.borrow_mut().schedule() {
        node.spawn(send_update(node.clone(), group, list.clone()));
    }
}

async fn send_update<N: Node>(node: Rc<N>, group: PartitionId, list: SharedWaitList) {
    if list.borrow().is_failing() {
        node.sleep(RETRY_DELAY).await;
    }
    let update = list.borrow_mut().next_update(node.now_ms(), renewal_ms(&*node) as u32);
    // Some clients may not have fitted.
    schedule_update(&node, group, &list);
    let (sequence, call) = (update.sequence, Call::Admin(Admin::WaitList(Box::new(update))));
    match node.request((group, node.routed()), call, None).await {
        Reply::Done(Value::Array(ids)) => {
            let id_of = |id| if let Value::Integer(id) = id { Some(id as u64) } else { None };
            list.borrow_mut().on_woken(sequence, ids.into_iter().filter_map(id_of));
        }
        _ => list.borrow_mut().on_failure(sequence, node.now_ms(), node.request_timeout_ms() / 2),
    }
    list.borrow_mut().on_epoch(node.placement().epoch);
    if node.is_draining() {
        list.borrow_mut().wake_all(Wakeup::Check);
    }
    schedule_update(&node, group, &list);
}

fn group_of(node: &impl Node, key: &[u8]) -> PartitionId {
    let placement = node.borrow_placement();
    placement.group_at(placement.location_of(key))
}

/// The leader replies only after this time, so it leaves a margin below the request timeout.
fn renewal_ms(node: &impl Node) -> u64 {
    (node.request_timeout_ms() / 2).clamp(1, RENEW_INTERVAL_MS)
}

impl<N: Node> BlockedCommand<N> {
    fn keys_in(&self, node: &N, group: PartitionId) -> Vec<usize> {
        let keys = &self.blocking.keys;
        (0..keys.len()).filter(|index| group_of(node, &keys[*index]) == group).collect()
    }

    fn spans_groups(&self, node: &N) -> bool {
        let keys = consort_data::route::keys_of(self.command, &self.arguments).unwrap_or_default();
        let mut groups = keys.into_iter().map(|index| group_of(node, &self.arguments[index]));
        groups.next().is_some_and(|first| groups.any(|group| group != first))
    }

    /// Entries become idle without a write, so `XREADGROUP ... CLAIM` has to look for them.
    fn claims_idle_entries(&self) -> bool {
        self.command.name == "xreadgroup"
            && self.arguments.iter().any(|word| word.eq_ignore_ascii_case(b"claim"))
    }

    /// Resolves `$` in `XREAD` to the current last id, so that every retry waits for the same entries.
    async fn resolve_ids(&mut self, node: &impl Node) -> Result<(), Reply> {
        let Some((query, indexes)) = consort_data::last_ids_query(self.command.name, &self.arguments) else {
            return Ok(());
        };
        if planted!(self, Bug::LastIdNotResolved) {
            return Ok(());
        }
        let query_command = Command::lookup(&query[0]).expect("known command");
        let query = Call::Command { command: query_command, arguments: query, token: None };
        let last = match self.send(node, query, None).await {
            Reply::Done(Value::Array(last)) => last,
            other => return Err(other),
        };
        for (index, last) in indexes.zip(last) {
            if let (Value::Bulk(id), true) = (last, self.arguments[index] == "$") {
                self.arguments[index] = id;
            }
        }
        self.blocking = consort_data::blocking(self.command.name, &self.arguments)
            .unwrap_or_else(|| self.blocking.clone());
        Ok(())
    }

    /// Sends `call` to the leader of the command's keys under the current placement. A keyspace may have been
    /// created during the wait, and a write to the keys' old location would be lost.
    async fn send(&self, node: &impl Node, call: Call, options: Option<Box<RequestOptions>>) -> Reply {
        node.await_keys(&call).await;
        match self.group(node) {
            Ok(Some(group)) => node.request((group, node.routed()), call, options).await,
            Ok(None) => {
                let until_ms = node.now_ms() + node.request_timeout_ms();
                let (job, pipeline) = (Job::new(call, options), self.pipeline.clone());
                self.coordinator.run(job, until_ms, Box::new(move || !pipeline.borrow().is_abandoned())).await
            }
            Err(refusal) => Reply::Refused(refusal),
        }
    }

    /// `None` if the command may need a transaction across groups.
    fn group(&self, node: &impl Node) -> Result<Option<PartitionId>, Refusal> {
        let placement = node.placement();
        let keys = consort_data::route::keys_of(self.command, &self.arguments).unwrap_or_default();
        if keys.len() > 1
            && placement.joins_groups()
            && keys.iter().all(|index| Joined(&placement).contains(&self.arguments[*index], false))
        {
            return Ok(None);
        }
        match consort_data::route(self.command, &self.arguments, &*placement, 0) {
            Ok(Route::Location(location)) if placement.is_merged(placement.group_at(location)) => {
                Err(Refusal::generic(
                    "the keys moved to a keyspace that has no blocking commands, nothing was done",
                ))
            }
            Ok(Route::Location(location)) => Ok(Some(placement.group_at(location))),
            _ => Err(Refusal::try_again(
                "the keys moved to different partitions while the command was blocked, nothing was done",
            )),
        }
    }
}
