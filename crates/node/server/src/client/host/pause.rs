//! Holds back commands during `CLIENT PAUSE` and the switch of a keyspace move, and those of a client that
//! publishes, or causes notifications, faster than the links carry them.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use consort_cluster::admission::MAX_WAIT;
use consort_cluster::model::keyspace_move::MovingKeys;
use consort_cluster::model::request::Reply;
use consort_data::events::NotificationFilter;
use consort_data::registry::Kind;
use consort_data::{Command, KeyLocator, script};
use consort_resp::Value;
use consort_session::dispatch::{Host, Scripts};
use consort_session::publish::UNCHECKED_PUBLISH_BYTES;
use consort_state::clients::pause::Paused;
use consort_state::diagnostics::load::Times;
use consort_state::users;

use super::Dispatch;
use super::diagnostics::first_key;

/// How often a paused command checks whether its client has gone or the node is stopping.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Roughly what the notifications about a key add to its name.
const NOTIFICATION_BYTES: usize = 64;
const MAX_LINK_CHECK_INTERVAL: Duration = Duration::from_millis(16);

/// Returns whether it has taken the command.
#[inline]
pub(super) fn hold(
    dispatch: &mut Dispatch,
    command: &'static Command,
    arguments: &mut Vec<Bytes>,
    now_ms: u64,
) -> bool {
    let host = &dispatch.host;
    let paused = host.context().clients.pause().current(now_ms);
    if paused.is_some_and(|paused| is_paused(dispatch, paused, command, arguments)) {
        wait_for_pause(dispatch, command, std::mem::take(arguments));
    } else if host.worker.paused_keys().is_some_and(|moving| uses_keys(dispatch, &moving, command, arguments))
    {
        wait_for_switch(dispatch, command, std::mem::take(arguments));
    } else {
        let may_publish = matches!(command.name, "publish" | "spublish" | "exec" | "idempotent")
            || command.group == "scripting";
        return (host.has_notifications() && waits_for_notifications(dispatch, command, arguments))
            || (may_publish && waits_for_links(dispatch, command, arguments));
    }
    true
}

/// Holds the command until the messages that have piled up so far are sent.
fn waits_for_links(dispatch: &mut Dispatch, command: &Command, arguments: &mut Vec<Bytes>) -> bool {
    let host = &mut dispatch.host;
    // The message itself counts, because a program may connect anew for each.
    let own_bytes = arguments.get(2).filter(|_| command.group == "pubsub").map_or(0, Bytes::len);
    if std::mem::take(&mut host.has_awaited_links)
        || host.pipeline.borrow().published_bytes + own_bytes < UNCHECKED_PUBLISH_BYTES
        || host.worker.busy_error().is_some()
    {
        return false;
    }
    host.pipeline.borrow_mut().published_bytes = 0;
    let state = host.context().cluster.state();
    let is_fit = move |node| !state.unfit().contains_key(&node);
    let Some(is_waiting) = host.worker.bus.peers.publication_backlog(is_fit) else { return false };
    host.has_awaited_links = true;
    hold_while(dispatch, arguments, is_waiting);
    true
}

/// While notifications pile up, holds one write in so many bytes, and thus soon every heavy writer. The bytes
/// are counted for the node, because a program may connect anew for each command.
#[inline(never)]
fn waits_for_notifications(dispatch: &mut Dispatch, command: &Command, arguments: &mut Vec<Bytes>) -> bool {
    let (worker, context) = (&dispatch.host.worker, dispatch.host.context());
    let backlogs = &worker.bus.peers.notification_backlogs;
    if !backlogs.has_any(|_| true) || command.check_arity(arguments).is_err() || worker.busy_error().is_some()
    {
        return false;
    }
    let (key, is_script) =
        (first_key(command, arguments), matches!(command.name, "eval" | "evalsha" | "fcall"));
    let may_miss = context.clients.notification_filter().filter().has(NotificationFilter::MISSED);
    let may_notify = is_script
        || command.name == "idempotent"
        || (key.is_some() && command.group != "pubsub" && (may_miss || may_write(command, arguments)));
    let (placement, me) = (worker.placement(), worker.node.identity.node());
    let sender = key.map(|key| placement.group_at(placement.location_of(key))).and_then(|group| {
        match placement.replica_sets.get(&group) {
            Some(set) => set.members.contains_key(&me).then_some(me),
            None => context.cluster.state().leader(group),
        }
    });
    let may_send = move |node| node == me || sender.is_none_or(|sender| sender == node);
    if !may_notify || !backlogs.has_any(may_send) {
        return false;
    }
    let bytes: usize = arguments[1..].iter().map(|word| word.len() + NOTIFICATION_BYTES).sum();
    // The limit lets a command pass that has waited as long as it may.
    let bytes = bytes.min(UNCHECKED_PUBLISH_BYTES / 2);
    let before = backlogs.written_bytes.fetch_add(bytes, Ordering::Relaxed) % UNCHECKED_PUBLISH_BYTES;
    let (waits, bus) = (before + bytes >= UNCHECKED_PUBLISH_BYTES, worker.bus.clone());
    if waits {
        hold_while(dispatch, arguments, move || bus.peers.notification_backlogs.has_any(may_send));
    }
    waits
}

fn hold_while(dispatch: &mut Dispatch, arguments: &mut Vec<Bytes>, is_waiting: impl Fn() -> bool + 'static) {
    let host = &dispatch.host;
    let (worker, pipeline, client) =
        (host.worker.clone(), host.pipeline.clone(), host.session.client.clone());
    let (slot, deadline) = (dispatch.hold(std::mem::take(arguments)), worker.node.clock.time() + MAX_WAIT);
    tokio::task::spawn_local(async move {
        let mut interval = Duration::from_millis(1);
        while is_waiting() && !worker.is_draining() && worker.node.clock.time() < deadline {
            client.mark_active();
            tokio::time::sleep(interval).await;
            interval = (interval * 2).min(MAX_LINK_CHECK_INTERVAL);
        }
        pipeline.borrow_mut().complete(slot, 0, Reply::Done(Value::Null));
    });
}

/// Malformed commands get their error at once. Queued commands wait at `EXEC`.
fn is_paused(dispatch: &Dispatch, paused: Paused, command: &'static Command, arguments: &[Bytes]) -> bool {
    let is_exempt = command.check_arity(arguments).is_err()
        || matches!(command.resolve(arguments).name, "client|unpause" | "auth" | "hello")
        || !dispatch.host.session.authenticated
        || dispatch.host.session.client.names().user == users::INTERNAL_USER;
    match (paused, command.name) {
        _ if is_exempt => false,
        (Paused::All, _) => true,
        (Paused::Writes, "exec") => dispatch
            .transaction()
            .expanded_commands()
            .any(|(command, arguments)| may_write(command, arguments)),
        (Paused::Writes, _) if dispatch.transaction().is_open() => false,
        (Paused::Writes, _) => {
            let mut arguments = arguments.to_vec();
            dispatch
                .host
                .expand_script(command, &mut arguments)
                .is_ok_and(|command| may_write(command, &arguments))
        }
    }
}

/// Whether the command would send a request for the moving keys.
fn uses_keys(
    dispatch: &Dispatch,
    moving: &MovingKeys,
    command: &'static Command,
    arguments: &[Bytes],
) -> bool {
    let concerns = |(command, arguments): (&Command, &[Bytes])| {
        command.resolve(arguments).kind != Kind::Server && moving.concerns_command(command, arguments)
    };
    match command.name {
        _ if command.check_arity(arguments).is_err() || !dispatch.host.session.authenticated => false,
        "exec" => {
            dispatch.transaction().watches() > 0 || dispatch.transaction().expanded_commands().any(concerns)
        }
        _ if dispatch.transaction().is_open() => false,
        "watch" | "idempotent" | "migrate" | "evalsha" | "evalsha_ro" | "fcall" | "fcall_ro" => true,
        _ => concerns((command, arguments)),
    }
}

/// Returns a function that adds the time until then to the keyspace's latency. As in Redis, the slow log and
/// the command statistics leave it out.
fn time_wait(dispatch: &Dispatch, command: &'static Command, arguments: &[Bytes]) -> impl FnOnce() + use<> {
    let (worker, began) = (dispatch.host.worker.clone(), Instant::now());
    let queued = dispatch.transaction().queued_commands();
    let key = queued.chain([(command, arguments)]).find_map(|(command, words)| first_key(command, words));
    let is_write = !command.is_read() || script::is_script_command(command);
    let kind = key.map(|key| (worker.traffic_rows.borrow().of(|| Some(key)), is_write));
    move || {
        let Some(kind) = kind else { return };
        let waiting = began.elapsed().as_secs_f64();
        let load = worker.node.context.diagnostics.load();
        load.add_times(kind, &Times { total: waiting, waiting, ..Times::default() });
    }
}

fn wait_for_switch(dispatch: &mut Dispatch, command: &'static Command, arguments: Vec<Bytes>) {
    let record_wait = time_wait(dispatch, command, &arguments);
    let (slot, worker, pipeline) =
        (dispatch.hold(arguments), dispatch.host.worker.clone(), dispatch.host.pipeline.clone());
    tokio::task::spawn_local(async move {
        worker.await_switch().await;
        record_wait();
        pipeline.borrow_mut().complete(slot, 0, Reply::Done(Value::Null));
    });
}

fn wait_for_pause(dispatch: &mut Dispatch, command: &'static Command, arguments: Vec<Bytes>) {
    let record_wait = time_wait(dispatch, command, &arguments);
    let slot = dispatch.hold(arguments);
    let (worker, client, pipeline) =
        (dispatch.host.worker.clone(), dispatch.host.session.client.clone(), dispatch.host.pipeline.clone());
    client.paused.store(true, Ordering::Relaxed);
    dispatch.set_blocked();
    tokio::task::spawn_local(async move {
        while !worker.node.context.clients.pause().wait(CHECK_INTERVAL).await {
            if worker.is_draining() || pipeline.borrow().is_abandoned() {
                return client.kill();
            }
        }
        client.paused.store(false, Ordering::Relaxed);
        record_wait();
        pipeline.borrow_mut().complete(slot, 0, Reply::Done(Value::Null));
    });
}

/// As in Redis, this includes everything that may be replicated, such as `PUBLISH`.
fn may_write(command: &Command, arguments: &[Bytes]) -> bool {
    let row = command.resolve(arguments);
    match row.name {
        "eval" => !script::declares_no_writes(&arguments[1]),
        "eval_ro" => false,
        "publish" | "spublish" | "pfcount" | "idempotent" => true,
        _ => row.kind == Kind::Write || row.has_flag("write"),
    }
}
