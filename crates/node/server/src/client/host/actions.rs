//! Runs server commands and carries out the [`Action`]s that they return.

use std::time::Duration;

use bytes::Bytes;
use consort_admin::command;
use consort_admin::command::Action;
use consort_cluster::backup::Batch;
use consort_cluster::catalogue::Catalogue;
use consort_cluster::contract::Input;
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::{Call, Reply};
use consort_data::Command;
use consort_resp::Value;
use consort_session::dispatch::{COMMAND_OVERHEAD_BYTES, Diagnostics};
use consort_session::replies::Finisher;

use super::{Dispatch, Step, admission, scripts};
use crate::ops::catalogue::NOT_READ;
use crate::ops::configuration;
use crate::ops::error::OpError;
use crate::peer::script_exchange::query_clients;
use crate::worker::inbox::{Delivery, KeysInSlot};

/// Runs a command of kind `Server`.
pub(super) fn run_local(dispatch: &mut Dispatch, command: &'static Command, arguments: &[Bytes]) {
    if matches!(command.name, "info" | "consort") && dispatch.host.worker.busy_error().is_none() {
        dispatch.host.worker.publish_now();
    }
    let action =
        command::run(command, arguments, &mut dispatch.host.session, &dispatch.host.worker.node.context);
    dispatch.host.follow_sample_ratio();
    // Operators' tools and imports act on the errors.
    if dispatch.host.context().config.disconnect_on_failover
        && (matches!(command.name, "consort" | "keyspace" | "node" | "backup" | "acl")
            || dispatch.host.session.client.names().user == consort_state::users::INTERNAL_USER)
    {
        dispatch.host.pipeline.borrow_mut().disconnects_on_failover = false;
    }
    match action {
        Action::Reply(reply) => {
            if let Some(reply) = unless_delayed(dispatch, reply) {
                dispatch.reply(reply);
            }
        }
        Action::Close(reply) => {
            dispatch.reply(reply);
            dispatch.close();
        }
        Action::Reset(reply) => {
            dispatch.reset();
            dispatch.host.backup.end();
            dispatch.reply(reply);
        }
        Action::Shutdown { now } => {
            dispatch.close();
            dispatch.host.worker.node.request_stop(now);
        }
        // The save could not begin before a long script has ended.
        Action::SaveAndShutdown { .. } => match dispatch.host.worker.busy_error() {
            Some(busy) => dispatch.reply(Value::error(busy)),
            None => dispatch.defer_step(Step::Begin(action)),
        },
        Action::Rewrite => dispatch.reply(begin_rewrite(dispatch)),
        // A survivor may be unable to load the users until it is recovered.
        Action::Recover(_) => dispatch.defer_step(Step::Begin(action)),
        // The remaining actions involve the cluster.
        _ if !dispatch.host.context().users.is_known() => dispatch.reply(command::NO_CATALOGUE),
        Action::Admin { partition, admin } => {
            dispatch.submit_one(partition, Call::Admin(admin), Finisher::Plain, true, COMMAND_OVERHEAD_BYTES);
        }
        Action::Change(_)
        | Action::BuildChange(_)
        | Action::DryRun(_)
        | Action::Users(_)
        | Action::Config(_)
        | Action::File(_)
        | Action::Functions(_)
        | Action::Scripts(..)
        | Action::QueryClients(_)
        | Action::Lost { .. }
        | Action::Force { .. }
        | Action::Upgrade(_)
        | Action::Feed(_)
        | Action::Feeds
        | Action::Load(_)
        | Action::Prefixes { .. }
        | Action::BackupStart(_)
        | Action::BackupNext
        | Action::Save { .. }
        | Action::SessionToken => {
            dispatch.defer_step(Step::Begin(action));
        }
        Action::Import(import) => {
            reply_with(dispatch, consort_import::start(dispatch.host.worker.clone(), import))
        }
        Action::StopImport(import) => {
            reply_with(dispatch, consort_import::record_stop(dispatch.host.worker.clone(), import))
        }
        Action::Export(follower) => {
            // The export sends its own reply, and the audit trail must not wait for its end.
            dispatch.host.on_answer(&Value::OK, true);
            dispatch.host.follower = Some(follower);
            dispatch.close();
        }
        Action::KeysInSlot { .. } => dispatch.inspect_replicas(Step::Begin(action)),
    }
}

pub(super) fn run_in_transaction(
    dispatch: &mut Dispatch,
    command: &'static Command,
    arguments: &[Bytes],
) -> Option<Value> {
    match command::run(command, arguments, &mut dispatch.host.session, &dispatch.host.worker.node.context) {
        Action::Reply(reply) => unless_delayed(dispatch, reply),
        Action::Close(reply) => {
            dispatch.close();
            Some(reply)
        }
        Action::Rewrite => Some(begin_rewrite(dispatch)),
        _ if !dispatch.host.context().users.is_known() => Some(command::NO_CATALOGUE),
        action @ (Action::Change(_)
        | Action::BuildChange(_)
        | Action::Users(_)
        | Action::Config(_)
        | Action::File(_)
        | Action::Functions(_)
        | Action::Scripts(..)
        | Action::QueryClients(_)
        | Action::KeysInSlot { .. }
        | Action::Load(_)
        | Action::Save { .. }) => {
            begin_action(dispatch, action);
            None
        }
        _ => Some(Value::error("ERR Command not allowed inside a transaction")),
    }
}

/// Returns the reply, or sends it later if it answers a wrong password.
fn unless_delayed(dispatch: &mut Dispatch, reply: Value) -> Option<Value> {
    let delay = std::mem::take(&mut dispatch.host.session.login_delay);
    if delay == Duration::ZERO {
        return Some(reply);
    }
    reply_with(dispatch, async move {
        tokio::time::sleep(delay).await;
        Reply::Done(reply)
    });
    None
}

fn begin_rewrite(dispatch: &Dispatch) -> Value {
    if !dispatch.host.context().jobs.rewrite().begin(dispatch.host.worker.node.workers()) {
        return Value::error("ERR Background append only file rewriting already in progress");
    }
    dispatch.host.worker.bus.broadcast(|| Delivery::Input(Input::Reclaim { on_demand: true }));
    Value::Simple("Background append only file rewriting started".into())
}

/// Starts a long-running action after all earlier commands are answered. No other is accepted until it
/// completes.
pub(super) fn begin_action(dispatch: &mut Dispatch, action: Action) {
    let worker = dispatch.host.worker.clone();
    match action {
        Action::Change(change) => reply_with(dispatch, async move {
            let changed = crate::ops::prefix_scan::change(&worker, &change, &|_| Ok(change.clone())).await;
            change_reply(changed.map(|()| Value::OK))
        }),
        Action::BuildChange(builder) => reply_with(dispatch, async move {
            let make = |catalogue: &Catalogue| {
                builder.build(catalogue).map_err(|error| match error {
                    Value::Error(text) => Refusal::decode(text),
                    _ => Refusal::generic("invalid change"),
                })
            };
            let first = worker.node.context.cluster.state().catalogue.as_deref().map(make);
            let changed = match first {
                Some(Ok(change)) => crate::ops::prefix_scan::change(&worker, &change, &make).await,
                Some(Err(refusal)) => Err(refusal.into()),
                None => Err(NOT_READ.into()),
            };
            change_reply(changed.map(|()| Value::OK))
        }),
        Action::DryRun(builder) => {
            reply_with(
                dispatch,
                async move { change_reply(crate::ops::dry_run::run(&worker, &builder).await) },
            )
        }
        Action::Users(edit) => {
            reply_with(
                dispatch,
                async move { change_reply(configuration::edit_users(&worker, &edit).await) },
            );
        }
        Action::Config(edit) => {
            reply_with(dispatch, async move { change_reply(configuration::set(&worker, edit).await) });
        }
        Action::File(action) => {
            reply_with(dispatch, async move { change_reply(configuration::use_file(&worker, action).await) });
        }
        Action::Functions(edit) => {
            reply_with(dispatch, async move { change_reply(scripts::change_libraries(&worker, edit).await) });
        }
        Action::Scripts(update, reply) => scripts::broadcast(dispatch, update, reply),
        Action::QueryClients(query) => {
            let caller = dispatch.host.session.client.clone();
            if query.kills(&caller) {
                dispatch.close();
            }
            reply_with(dispatch, async move { query_clients(&*worker, query, caller.id).await });
        }
        Action::KeysInSlot { slot, limit } => {
            let bytes = COMMAND_OVERHEAD_BYTES + dispatch.expected_reply_bytes(limit.is_some());
            let target = dispatch.reserve_slot(Finisher::Plain, 1, false, bytes);
            worker.keys_in_slot(
                KeysInSlot { database: dispatch.host.session.database(), slot, limit },
                dispatch.has_written_partitions(),
                target(0),
            );
        }
        Action::Lost { groups, key, verb } => {
            reply_with(
                dispatch,
                async move { crate::ops::lost_writes::run(&worker, &groups, key, verb).await },
            );
        }
        Action::Force { prefix, node } => reply_with(dispatch, async move {
            change_reply(crate::ops::force_failover::run(&worker, &prefix, node).await.map(|()| Value::OK))
        }),
        Action::Feed(order) => {
            let client = dispatch.host.session.client.clone();
            reply_with(dispatch, async move {
                change_reply(crate::ops::feed::run(&worker, &order, &client).await)
            });
        }
        Action::Feeds => reply_with(dispatch, async move {
            let feeds = crate::ops::feed::statuses(&worker).await;
            let described = feeds
                .iter()
                .map(|(feed, status)| consort_admin::command::describe_feed(feed, status.as_ref()));
            Reply::Done(Value::Array(described.collect()))
        }),
        Action::Load(query) => {
            let has_written = dispatch.has_written_partitions();
            reply_with(dispatch, async move {
                Reply::Done(crate::ops::load::run(&worker, query, has_written).await)
            });
        }
        Action::Prefixes { count } => {
            reply_with(
                dispatch,
                async move { change_reply(crate::ops::prefixes::report(&worker, count).await) },
            );
        }
        Action::Upgrade(upgrade) => {
            reply_with(
                dispatch,
                async move { change_reply(crate::ops::upgrade::run(&worker, upgrade).await) },
            );
        }
        Action::Save { in_background } => {
            reply_with(
                dispatch,
                async move { change_reply(crate::ops::save::run(worker, in_background).await) },
            );
        }
        Action::SaveAndShutdown { now, is_forced } => {
            let pipeline = dispatch.host.pipeline.clone();
            reply_with(dispatch, async move {
                if !crate::ops::save::and_stop(worker, now, is_forced).await {
                    return Reply::Refused(Refusal::generic("Errors trying to SHUTDOWN. Check logs."));
                }
                // As in Redis, the end of the connection is the only reply.
                pipeline.borrow_mut().disconnect();
                Reply::Done(Value::OK)
            });
        }
        Action::Recover(request) => {
            reply_with(
                dispatch,
                async move { change_reply(crate::ops::recover::run(&worker, request).await) },
            );
        }
        Action::SessionToken => {
            dispatch.collect_positions();
            let history = dispatch.host.session.state.router.history().clone();
            reply_with(dispatch, async move { crate::ops::session_token::token(&worker, history).await });
        }
        Action::BackupStart(start) => {
            let backup = dispatch.host.backup.clone();
            reply_with(dispatch, async move { change_reply(backup.start(&worker, start).await) });
        }
        Action::BackupNext => {
            let backup = dispatch.host.backup.clone();
            reply_with(dispatch, async move { change_reply(backup.next().await.map(Batch::into_value)) });
        }
        _ => unreachable!("other actions complete immediately"),
    }
}

/// Replies with the future's result. No other command is accepted until then.
pub(super) fn reply_with(dispatch: &mut Dispatch, reply: impl Future<Output = Reply> + 'static) {
    let (slot, pipeline) = (dispatch.reserve_exclusive(), dispatch.host.pipeline.clone());
    let client = dispatch.host.session.client.clone();
    client.set_waiting(true);
    tokio::task::spawn_local(async move {
        let reply = admission::while_admitted(&client, reply).await;
        client.set_waiting(false);
        pipeline.borrow_mut().complete(slot, 0, reply);
    });
}

fn change_reply(changed: Result<Value, impl Into<OpError>>) -> Reply {
    match changed {
        Ok(value) => Reply::Done(value),
        Err(error) => Reply::from(error.into()),
    }
}
