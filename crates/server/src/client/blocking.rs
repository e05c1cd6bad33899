//! Commands that wait until there is something to pop or to read: `BLPOP`, `XREAD BLOCK` and their like.
//!
//! Such a command is tried like any other. If it finds nothing, whoever leads the keys is asked to say when there is something
//! ([`Admin::Await`]), and it is tried again. So at most one of those who wait gets an element, whatever breaks: a try is done,
//! refused or unknown like any other write. While a client waits, nothing else of its connection runs.

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use consort_data::{Blocking, Command, Route};
use consort_replication::model::request::{Admin, Call, Reply};
use consort_resp::Value;

use crate::base::clock::monotonic_ms;
use crate::command;
use crate::state::acl::User;
use crate::state::clients::Client;
use crate::worker::Worker;
use crate::worker::replies::{Place, Shared};

/// The leader is asked anew so often: it may have gone, or the keys may have moved.
const STEP_MS: u64 = 1000;
/// Who could not be asked is asked again after so long.
const PAUSE: Duration = Duration::from_millis(20);

/// A command that waits.
#[derive(Debug)]
pub struct Waiting {
    /// Whose it is, as it was when it began.
    pub user: Arc<User>,
    /// The command, as it is tried.
    pub call: Call,
    /// For what.
    pub blocking: Blocking,
}

/// Tries until there is something, the time is over, or the client is gone.
pub async fn run(
    worker: Rc<Worker>,
    client: Arc<Client>,
    pipeline: Shared,
    place: Place,
    mut waiting: Waiting,
) {
    let reply = match waiting.settle(&worker).await {
        Ok(()) => wait(&worker, &client, &pipeline, &waiting).await,
        Err(reply) => reply,
    };
    client.was_busy();
    client.set_blocked(false);
    pipeline.borrow_mut().complete(place, 0, reply);
    if waiting.call.command().is_some_and(|(command, _)| command.is_read()) {
        worker.node.tell(worker.node.context.tracking.waited(client.id, &waiting.blocking.keys));
    }
}

async fn wait(worker: &Worker, client: &Client, pipeline: &Shared, waiting: &Waiting) -> Reply {
    let Waiting { call, blocking, .. } = waiting;
    let begun = monotonic_ms();
    let mut former = None;
    loop {
        let nothing = match (attempt(worker, call, call).await, former.take()) {
            (Reply::Done(nothing @ (Value::Null | Value::NullArray)), _) => nothing,
            // Meanwhile the key holds something else, and perhaps a list later.
            (Reply::Done(Value::Error(text)), Some(nothing)) if text.starts_with("WRONGTYPE") => nothing,
            (reply, _) => return reply,
        };
        if !client.is_blocked() {
            client.set_blocked(true);
        }
        let waited = monotonic_ms().saturating_sub(begun);
        let left = blocking.timeout_ms.map_or(u64::MAX, |timeout_ms| timeout_ms.saturating_sub(waited));
        if left > 0 && worker.is_draining() {
            // Nothing says that there is nothing before the time is over: the connection breaks, and the client goes on elsewhere.
            client.kill();
        }
        if left == 0 || worker.is_draining() {
            return Reply::Done(nothing);
        }
        // The leader answers after that time, so the request may take a little longer.
        let milliseconds =
            left.min(STEP_MS).min(worker.node.context.settings.request_timeout_ms.get() / 2).max(1);
        let ask = Call::Admin(Admin::Await {
            kind: blocking.kind,
            keys: blocking.keys.clone(),
            known: blocking.known.clone(),
            waited_ms: waited.min(u64::from(u32::MAX)) as u32,
            milliseconds: milliseconds as u32,
        });
        let mut told = pin!(attempt(worker, call, &ask));
        let mut unblocked = pin!(client.unblocked());
        let ended = std::future::poll_fn(|cx| {
            if let Poll::Ready(how) = unblocked.as_mut().poll(cx) {
                return Poll::Ready(Err(how));
            }
            told.as_mut().poll(cx).map(Ok)
        });
        match ended.await {
            Ok(Reply::Done(told)) => former = (told != Value::Integer(1)).then_some(nothing),
            Ok(Reply::Refused(_) | Reply::Unknown(_)) => {
                former = Some(nothing);
                tokio::time::sleep(PAUSE).await;
            }
            Err(how) => return how.refusal().unwrap_or(Reply::Done(nothing)),
        }
        // Nobody would get what is popped for a client that is gone.
        if pipeline.borrow().is_abandoned() {
            return Reply::Done(Value::Null);
        }
        if let Some(refused) = waiting.refused(worker, client) {
            return refused;
        }
    }
}

impl Waiting {
    /// An `XREAD` that waits for what comes after `$` is to wait for what comes after now, however often it is tried.
    async fn settle(&mut self, worker: &Worker) -> Result<(), Reply> {
        let Call::Command { command, arguments, .. } = &mut self.call else { return Ok(()) };
        let Some((question, places)) = consort_data::settled(command, arguments) else { return Ok(()) };
        let asked = Command::lookup(&question[0]).expect("it is a command");
        let question = Call::Command { command: asked, arguments: question, token: None };
        let waits = Call::Command { command, arguments: arguments.clone(), token: None };
        let last = match attempt(worker, &waits, &question).await {
            Reply::Done(Value::Array(last)) => last,
            other => return Err(other),
        };
        for (place, last) in places.zip(last) {
            if let (Value::Bulk(id), true) = (last, arguments[place] == "$") {
                arguments[place] = id;
            }
        }
        self.blocking = consort_data::blocking(command, arguments).unwrap_or_else(|| self.blocking.clone());
        Ok(())
    }

    /// What it may do may have been taken away while it waited.
    fn refused(&self, worker: &Worker, client: &Client) -> Option<Reply> {
        let name = client.names().user;
        let user = worker.node.context.users.find(&name).filter(|user| user.is_same(&self.user));
        let denied = match (user, self.call.command()) {
            (None, _) => {
                return Some(Reply::Refused("NOPERM the user of this connection was deleted".into()));
            }
            (Some(user), Some((command, arguments))) => user.permits(command, arguments).err()?,
            _ => return None,
        };
        Some(Reply::Refused(command::refusal(&denied, &name)))
    }
}

/// Asks something about a command that waits of whoever leads its keys, as the placement is now: while it waited a keyspace may have been made, and nobody would find
/// what it wrote where some of its keys were.
async fn attempt(worker: &Worker, waits: &Call, asked: &Call) -> Reply {
    let placement = worker.placement();
    let home =
        waits.command().map(|(command, arguments)| consort_data::route(command, arguments, &*placement, 0));
    match home {
        Some(Ok(Route::Home(home))) => {
            worker.ask_and_wait(placement.at(home), asked.clone(), worker.deadline()).await
        }
        _ => Reply::Refused("TRYAGAIN its keys came to live apart while it waited, nothing was done".into()),
    }
}
