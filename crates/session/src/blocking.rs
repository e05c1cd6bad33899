//! Blocking commands such as `BLPOP` and `XREAD BLOCK`.
//!
//! A blocking command first runs like any other. If it finds nothing, the keys' leader is asked to reply when
//! data arrives ([`Admin::Await`]), and the command is retried. Each attempt is an ordinary write that is
//! done, refused or unknown, so at most one waiter gets an element under any failure. Nothing else runs on a
//! blocked connection.

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use consort_core::planted;
use consort_data::{Blocking, Command, Route};
use consort_replication::model::refusal::Refusal;
use consort_replication::model::request::{Admin, Call, Reply, RequestOptions};
use consort_resp::{ErrorCode, Value};

use crate::bug::Bug;
use crate::client::Client;
use crate::node::{ClientOf, Node};
use crate::replies::{ReplySlot, SharedPipeline};

/// The wait is renewed at this interval, because the leader may have failed or the keys may have moved.
const RENEW_INTERVAL_MS: u64 = 1000;
/// The delay before a retry when the leader could not be reached.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// How often an attempt is repeated at once after `TRYAGAIN`, which a leader change may cause.
const MAX_RETRIES: usize = 3;

#[derive(Debug)]
pub struct BlockedCommand {
    pub command: &'static Command,
    pub arguments: Vec<Bytes>,
    pub options: Option<Box<RequestOptions>>,
    pub blocking: Blocking,
    pub planted: Option<Bug>,
}

/// Retries until there is data, the timeout expires or the client disconnects.
/// `recheck` refuses the command if its permissions were revoked during the wait.
pub async fn run<N: Node>(
    node: Rc<N>,
    client: Arc<ClientOf<N>>,
    (pipeline, slot): (SharedPipeline<N::Sink>, ReplySlot),
    mut waiting: BlockedCommand,
    recheck: impl Fn(&'static Command, &[Bytes]) -> Option<Refusal>,
) {
    let reply = match waiting.resolve_ids(&*node).await {
        Ok(()) => wait(&*node, &client, (&pipeline, slot), &waiting, recheck).await,
        Err(reply) => reply,
    };
    client.on_unblocked();
    if matches!(reply, Reply::Unknown(_)) {
        // Queue workers reconnect after a broken connection, but exit on an error. Both mean unknown.
        pipeline.borrow_mut().disconnect();
    }
    pipeline.borrow_mut().complete(slot, 0, reply);
    if waiting.command.is_read() {
        node.push(node.tracking().after_blocking_read(client.id(), &waiting.blocking.keys));
    }
}

async fn wait<N: Node>(
    node: &N,
    client: &ClientOf<N>,
    (pipeline, slot): (&SharedPipeline<N::Sink>, ReplySlot),
    waiting: &BlockedCommand,
    recheck: impl Fn(&'static Command, &[Bytes]) -> Option<Refusal>,
) -> Reply {
    let BlockedCommand { command, arguments, options, blocking, .. } = waiting;
    let started_ms = node.now_ms();
    let (mut previous, mut retries) = (None, 0);
    loop {
        pipeline.borrow_mut().set_waiting(slot, false);
        let call = Call::Command { command, arguments: arguments.clone(), token: None };
        let null_reply = match (waiting.send(node, call, options.clone()).await, previous.take()) {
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
            (reply, _) => return reply,
        };
        retries = 0;
        pipeline.borrow_mut().set_waiting(slot, true);
        client.on_blocked(&blocking.keys, command.name == "xreadgroup");
        let waited = node.now_ms().saturating_sub(started_ms);
        let remaining_ms =
            blocking.timeout_ms.map_or(u64::MAX, |timeout_ms| timeout_ms.saturating_sub(waited));
        if remaining_ms > 0 && node.is_draining() {
            // A null reply before the timeout would be wrong. Close the connection so that the client retries
            // on another node.
            client.kill();
        }
        if remaining_ms == 0
            || node.is_draining()
            || (planted!(waiting, Bug::TimesOutAtRenewal) && waited >= RENEW_INTERVAL_MS)
        {
            return Reply::Done(null_reply);
        }
        // The leader replies only after this time, so leave a margin below the request timeout.
        let milliseconds = remaining_ms.min(RENEW_INTERVAL_MS).min(node.request_timeout_ms() / 2).max(1);
        let request = Call::Admin(Admin::Await {
            kind: blocking.kind,
            keys: if planted!(waiting, Bug::WaitsWithoutKeys) {
                vec![Bytes::new()]
            } else {
                blocking.keys.clone()
            },
            known: blocking.positions.clone(),
            waited_ms: waited.min(u64::from(u32::MAX)) as u32,
            milliseconds: milliseconds as u32,
        });
        match unless(client.unblocked(), waiting.send(node, request, None)).await {
            Ok(Reply::Done(response)) => previous = (response != Value::Integer(1)).then_some(null_reply),
            Ok(Reply::Refused(_) | Reply::Unknown(_)) => {
                previous = Some(null_reply);
                node.sleep(RETRY_DELAY).await;
            }
            Err(mode) => return mode.refusal().unwrap_or(Reply::Done(null_reply)),
        }
        // An element popped for a disconnected client would be lost.
        if pipeline.borrow().is_abandoned() && !planted!(waiting, Bug::PopsForClosedClient) {
            return Reply::Done(Value::Null);
        }
        if let Some(refusal) = recheck(command, arguments) {
            return Reply::Refused(refusal);
        }
    }
}

impl BlockedCommand {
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
        let placement = node.placement();
        match consort_data::route(self.command, &self.arguments, &*placement, 0) {
            Ok(Route::Location(location)) if placement.is_merged(placement.group_at(location)) => {
                Reply::Refused(Refusal::generic(
                    "the keys moved to a keyspace that has no blocking commands, nothing was done",
                ))
            }
            Ok(Route::Location(location)) => {
                let route = (placement.group_at(location), node.routed());
                node.request(route, call, options).await
            }
            _ => Reply::Refused(Refusal::try_again(
                "the keys moved to different partitions while the command was blocked, nothing was done",
            )),
        }
    }
}

/// Awaits `work`, unless `interruption` completes first.
pub async fn unless<T, E>(
    interruption: impl Future<Output = E>,
    work: impl Future<Output = T>,
) -> Result<T, E> {
    let (mut interruption, mut work) = (pin!(interruption), pin!(work));
    std::future::poll_fn(|cx| match interruption.as_mut().poll(cx) {
        Poll::Ready(reason) => Poll::Ready(Err(reason)),
        Poll::Pending => work.as_mut().poll(cx).map(Ok),
    })
    .await
}
