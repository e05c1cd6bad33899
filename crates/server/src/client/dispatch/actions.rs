//! Runs server commands and carries out the [`Action`]s that they return.

use bytes::Bytes;
use consort_data::Command;
use consort_replication::backup::Batch;
use consort_replication::catalogue::Catalogue;
use consort_replication::contract::Input;
use consort_replication::model::refusal::Refusal;
use consort_replication::model::request::{Call, Reply};
use consort_resp::Value;

use super::{COMMAND_OVERHEAD_BYTES, Deferred, Dispatch, admission, scripts};
use crate::client::transaction::Transaction;
use crate::command::{self, Action};
use crate::ops::acl::passwords;
use crate::ops::catalogue::{NOT_READ, change_catalogue, wait_until_applied};
use crate::ops::error::OpError;
use crate::state::acl;
use crate::worker::inbox::{Delivery, KeysInSlot};
use crate::worker::replies::Finisher;

impl Dispatch {
    /// Runs a command of kind `Server`.
    pub(super) fn run_local(&mut self, command: &'static Command, arguments: &[Bytes]) {
        if matches!(command.name, "info" | "consort") {
            self.worker.publish_now();
        }
        let action = command::run(command, arguments, &mut self.session, &self.worker.node.context);
        // Operators' tools and imports act on the errors.
        if self.context().config.disconnect_on_failover
            && (matches!(command.name, "consort" | "keyspace" | "node" | "backup" | "acl")
                || self.session.client.names().user == crate::state::acl::INTERNAL_USER)
        {
            self.pipeline.borrow_mut().disconnects_on_failover = false;
        }
        match action {
            Action::Reply(reply) => self.reply(reply),
            Action::Close(reply) => {
                self.reply(reply);
                self.closing = true;
            }
            Action::Reset(reply) => {
                self.transaction = Transaction::default();
                self.subscriptions.unsubscribe_all();
                self.backup.end();
                self.context().tracking.end(self.session.client.id);
                self.update_client_transaction();
                self.reply(reply);
            }
            Action::Shutdown { now } => {
                self.closing = true;
                self.worker.node.request_stop(now);
            }
            Action::Rewrite if self.context().rewrite.begin(self.worker.node.workers()) => {
                self.worker.bus.broadcast(|| Delivery::Input(Input::Reclaim { on_demand: true }));
                self.reply(Value::Simple("Background append only file rewriting started".into()));
            }
            Action::Rewrite => {
                self.reply(Value::error("ERR Background append only file rewriting already in progress"));
            }
            // A survivor may be unable to load the users until it is recovered.
            Action::Recover(_) => self.defer(Deferred::Begin(action)),
            // The remaining actions involve the cluster.
            _ if !self.context().users.is_known() => self.reply(command::NO_CATALOGUE),
            Action::Admin { partition, admin } => {
                self.submit_one(partition, Call::Admin(admin), Finisher::Plain, true, COMMAND_OVERHEAD_BYTES);
            }
            Action::Change(_)
            | Action::BuildChange(_)
            | Action::DryRun(_)
            | Action::Users(_)
            | Action::Password
            | Action::Functions(_)
            | Action::Scripts(..)
            | Action::Lost { .. }
            | Action::Force { .. }
            | Action::Upgrade(_)
            | Action::Prefixes { .. }
            | Action::BackupStart
            | Action::BackupNext
            | Action::Save { .. }
            | Action::SessionToken => {
                self.defer(Deferred::Begin(action));
            }
            Action::Import(import) => self.reply_with(crate::ops::import::start(self.worker.clone(), import)),
            Action::StopImport(import) => {
                self.reply_with(crate::ops::import::record_stop(self.worker.clone(), import))
            }
            Action::Export(follower) => (self.follower, self.closing) = (Some(follower), true),
            Action::KeysInSlot { slot, limit } => {
                let bytes = COMMAND_OVERHEAD_BYTES + self.expected_reply_bytes(limit.is_some());
                let target = self.reserve_slot(Finisher::Plain, 1, false, bytes);
                self.worker
                    .keys_in_slot(KeysInSlot { database: self.session.database(), slot, limit }, target(0));
            }
        }
    }

    /// Starts a long-running action after all earlier commands are answered. No other is accepted until it
    /// completes.
    pub(super) fn begin_action(&mut self, action: Action) {
        let worker = self.worker.clone();
        match action {
            Action::Change(change) => self.reply_with(async move {
                let changed =
                    crate::ops::prefix_scan::change(&worker, &change, &|_| Ok(change.clone())).await;
                change_reply(changed.map(|()| Value::OK))
            }),
            Action::BuildChange(builder) => self.reply_with(async move {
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
                self.reply_with(async move { change_reply(command::dry_run(&worker, &builder).await) })
            }
            Action::Users(edit) => self.reply_with(async move {
                let reply = std::cell::Cell::new(Value::OK);
                let users = worker.node.context.users.clone();
                let change = |catalogue: &Catalogue| {
                    let edited = edit.change(catalogue, &users);
                    let (change, answer) = edited.map_err(Refusal::generic)?;
                    reply.set(answer);
                    Ok(change)
                };
                let changed = change_catalogue(&worker, &change).await;
                if let Ok(catalogue) = &changed {
                    let _ = tokio::time::timeout(
                        acl::PROPAGATION_TIMEOUT,
                        wait_until_applied(&worker, catalogue.epoch),
                    )
                    .await;
                }
                change_reply(changed.map(|_| reply.into_inner()))
            }),
            Action::Password => self.reply_with(async move {
                change_reply(passwords::announce(&worker).await.map(|()| Value::OK))
            }),
            Action::Functions(edit) => {
                self.reply_with(async move { change_reply(scripts::change_libraries(&worker, edit).await) });
            }
            Action::Scripts(update, reply) => self.reply_with(scripts::broadcast(worker, update, reply)),
            Action::Lost { groups, key, verb } => {
                self.reply_with(
                    async move { crate::ops::lost_writes::run(&worker, &groups, key, verb).await },
                );
            }
            Action::Force { prefix, node } => self.reply_with(async move {
                change_reply(
                    crate::ops::force_failover::run(&worker, &prefix, node).await.map(|()| Value::OK),
                )
            }),
            Action::Prefixes { count } => {
                self.reply_with(
                    async move { change_reply(crate::ops::prefixes::report(&worker, count).await) },
                );
            }
            Action::Upgrade(upgrade) => {
                self.reply_with(async move { change_reply(upgrade.run(&worker).await) });
            }
            Action::Save { in_background } => {
                self.reply_with(
                    async move { change_reply(crate::ops::save::run(worker, in_background).await) },
                );
            }
            Action::Recover(request) => {
                self.reply_with(async move { change_reply(request.run(&worker).await) });
            }
            Action::SessionToken => {
                self.collect_positions();
                let history = self.session.router.history().clone();
                self.reply_with(async move { crate::ops::session_token::token(&worker, history).await });
            }
            Action::BackupStart => {
                let backup = self.backup.clone();
                self.reply_with(async move { change_reply(backup.start(&worker).await.map(|()| Value::OK)) });
            }
            Action::BackupNext => {
                let backup = self.backup.clone();
                self.reply_with(async move { change_reply(backup.next().await.map(Batch::into_value)) });
            }
            _ => unreachable!("other actions complete immediately"),
        }
    }

    /// Replies with the future's result. No other command is accepted until then.
    pub(super) fn reply_with(&mut self, reply: impl Future<Output = Reply> + 'static) {
        let target = self.reserve_slot(Finisher::Plain, 1, true, COMMAND_OVERHEAD_BYTES)(0);
        target.pipeline.borrow_mut().mark_blocking();
        self.exclusive = true;
        let client = self.session.client.clone();
        client.set_waiting(true);
        tokio::task::spawn_local(async move {
            let reply = admission::while_admitted(&client, reply).await;
            client.set_waiting(false);
            target.pipeline.borrow_mut().complete(target.slot, target.part, reply);
        });
    }
}

fn change_reply(changed: Result<Value, impl Into<OpError>>) -> Reply {
    match changed {
        Ok(value) => Reply::Done(value),
        Err(error) => Reply::from(error.into()),
    }
}
