//! Routes a command by its keys: to one partition, to several, or to another node by `MOVED`.

use bytes::Bytes;
use consort_cluster::Placement;
use consort_cluster::model::consistency::Consistency;
use consort_cluster::model::cross_group::Joined;
use consort_cluster::model::request::Call;
use consort_data::registry::{Kind, Spread, returns_values};
use consort_data::route::keys_of;
use consort_data::{Blocking, Command, Route};
use consort_resp::Value;
use consort_types::{PartitionId, planted};

use super::{Deferred, Dispatch, Host, ScriptPlace, command_bytes};
use crate::blocking;
use crate::blocking::BlockedCommand;
use crate::bug::Bug;
use crate::client::Client;
use crate::errors::unknown_command;
use crate::node::Node;
use crate::replies::{Finisher, ReplyStyle};

const MAX_TOKEN_BYTES: usize = 64;

impl<H: Host> Dispatch<H> {
    pub(super) fn route(
        &mut self,
        command: &'static Command,
        mut arguments: Vec<Bytes>,
        token: Option<Bytes>,
    ) {
        self.host.request_report(command, &mut arguments, ScriptPlace::Alone);
        let may_publish = consort_data::script::may_publish(command, &arguments);
        // Last, because the permissions are the longest part of the envelope to decode.
        self.host.attach_key_rules(command, &mut arguments, ScriptPlace::Alone);
        self.seed = self.seed.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        let placement = self.node.placement();
        let (route, is_joined) = match self.find_route(command, &arguments, &placement) {
            Ok(found) => found,
            Err(error) => return self.fail(error),
        };
        self.track_keys(command, &arguments);
        self.note_keys([(command, &arguments[..])]);
        let is_write = command.kind == Kind::Write;
        if !is_joined && let Some(moved) = self.redirection(command, &arguments, &route) {
            return self.reply(moved);
        }
        self.host.on_routed(command, &arguments);
        let bytes =
            command_bytes(&arguments) + self.expected_reply_bytes(returns_values(command, &arguments));
        match route {
            Route::Server => self.fail(Value::error(format!("ERR '{}' cannot be run here", command.name))),
            Route::Location(location) => {
                let partition = placement.group_at(location);
                let finish = match command.name {
                    "scan" => return self.begin_scan(command, arguments),
                    _ if may_publish => Finisher::Script(self.node.publisher()),
                    _ => Finisher::Plain,
                };
                let call = Call::Command { command, arguments, token };
                match is_joined {
                    true => self.submit_joined(location, call, finish, is_write, bytes),
                    false => self.submit_one(partition, call, finish, is_write, bytes),
                }
            }
            Route::Scatter { .. } | Route::Every { .. } if token.is_some() => {
                self.fail(Value::error(
                    "CROSSSLOT IDEMPOTENT takes a command whose keys are in one partition",
                ));
            }
            Route::Scatter { parts, gather } => {
                let calls = parts.into_iter().map(|part| (PartitionId(part.group), part.arguments)).collect();
                self.submit_many(command, calls, Finisher::Gather(gather), is_write, bytes);
            }
            Route::Every { .. } if command.name == "keys" && self.has_many_keys() => {
                self.begin_paged_keys(&arguments)
            }
            Route::Every { gather } => {
                let asked = match self.partitions_for(command, &arguments, &placement) {
                    Ok(partitions) => partitions.into_iter(),
                    Err(error) => return self.fail(error),
                };
                let calls: Vec<_> = asked.map(|partition| (partition, arguments.clone())).collect();
                if calls.is_empty() {
                    let is_count = command.name == "dbsize";
                    return self.reply(if is_count { Value::Integer(0) } else { Value::Array(Vec::new()) });
                }
                self.submit_many(command, calls, Finisher::Gather(gather), is_write, bytes);
                // A flush that finds no keys is not logged, but Redis' clients expect its invalidation.
                if matches!(command.name, "flushall" | "flushdb")
                    && let Some(before) = self.node.tracking().full_invalidations()
                {
                    self.defer(Deferred::AfterFlush(before));
                }
            }
        }
    }

    /// Also returns whether the route is a [`Joined`] location.
    #[inline]
    fn find_route(
        &self,
        command: &Command,
        arguments: &[Bytes],
        placement: &Placement,
    ) -> Result<(Route, bool), Value> {
        let route = consort_data::route(command, arguments, placement, self.seed);
        let is_divided = matches!(route, Err(_) | Ok(Route::Scatter { .. }));
        if !is_divided || !placement.joins_groups() || matches!(command.spread, Spread::Batch) {
            return Ok((route?, false));
        }
        // A read that may be stale gains nothing from a transaction.
        let is_weak = |index: &usize| {
            let level = self.host.consistency().or_else(|| placement.read_level(&arguments[*index]));
            command.is_read() && level.is_some_and(|level| level != Consistency::Strong)
        };
        match (consort_data::route(command, arguments, &Joined(placement), self.seed), route) {
            (_, Ok(parts)) if keys_of(command, arguments)?.iter().all(is_weak) => Ok((parts, false)),
            (Ok(joined @ Route::Location(_)), _) => Ok((joined, true)),
            (_, Ok(parts)) => Ok((parts, false)),
            (Err(error), _) | (_, Err(error)) => Err(error),
        }
    }

    /// Returns `MOVED` if this client should be redirected instead of forwarded. Transactions and commands
    /// with keys in several partitions are never redirected.
    fn redirection(&self, command: &'static Command, arguments: &[Bytes], route: &Route) -> Option<Value> {
        let one_partition = match route {
            Route::Location(_) => true,
            Route::Scatter { parts, .. } => parts.len() == 1,
            Route::Server | Route::Every { .. } => false,
        };
        if !self.host.redirects() || !one_partition || self.transaction.watches() > 0 {
            return None;
        }
        self.host.redirection(command, arguments)
    }

    pub(super) fn on_idempotent(&mut self, mut arguments: Vec<Bytes>) {
        let token = arguments[1].clone();
        if token.is_empty() || token.len() > MAX_TOKEN_BYTES {
            let text = format!("ERR the token of IDEMPOTENT must have 1 to {MAX_TOKEN_BYTES} bytes");
            return self.fail(Value::error(text));
        }
        arguments.drain(..2);
        let Some(command) = arguments.first().and_then(|name| Command::lookup(name)) else {
            return self.fail(unknown_command(&arguments));
        };
        if let Err(error) = command.check_arity(&arguments) {
            return self.fail(error);
        }
        if command.kind != Kind::Write {
            return self.fail(Value::error("ERR IDEMPOTENT takes a command that writes keys"));
        }
        if command.name == "backup" {
            // It can be repeated as it is, and this path does not check the cluster version.
            return self.fail(Value::error("ERR IDEMPOTENT does not accept BACKUP"));
        }
        if consort_data::blocking(command.name, &arguments).is_some() {
            // Every retry would get the first attempt's empty reply.
            return self.fail(Value::error("ERR IDEMPOTENT does not accept blocking commands"));
        }
        if let Err(error) = self.permit(command, &arguments) {
            return self.fail(error);
        }
        let token = consort_data::database::stored(self.database(), &token);
        // Hash the call before it is expanded, because the function's library may change before a retry.
        let fcall_token = command
            .name
            .starts_with("fcall")
            .then(|| self.host.idempotency_token(&token, command, &arguments));
        let command = match self.host.expand_script(command, &mut arguments) {
            Ok(command) => command,
            Err(error) => return self.fail(error),
        };
        let token = fcall_token.unwrap_or_else(|| self.host.idempotency_token(&token, command, &arguments));
        self.qualify(command, &mut arguments);
        self.route(command, arguments, Some(token));
    }

    pub(super) fn block(&mut self, command: &'static Command, arguments: Vec<Bytes>, blocking: Blocking) {
        let placement = self.node.placement();
        let (route, is_joined) = match self.find_route(command, &arguments, &placement) {
            Ok(found) => found,
            Err(error) => return self.fail(error),
        };
        if !is_joined && let Some(moved) = self.redirection(command, &arguments, &route) {
            return self.reply(moved);
        }
        let Route::Location(location) = route else {
            unreachable!("a blocking command's keys have one location")
        };
        if placement.is_merged(placement.group_at(location)) {
            if blocking.kind == consort_data::Kind::Stream {
                // Merged keyspaces have no streams, which the command itself reports.
                return self.route(command, arguments, None);
            }
            return self.fail(Value::error(
                "ERR blocking commands are not supported in a multi-primary or leaderless keyspace, \
                 because several replicas could pop the same element: pop without blocking, or use a \
                 keyspace with another strategy",
            ));
        }
        let bytes = command_bytes(&arguments);
        // Blocking reads go to the leader too, because it reports new data.
        let keys =
            keys_of(command, &arguments).unwrap_or_default().into_iter().map(|index| &arguments[index]);
        let options = match self.route_to_leaders(keys, command.kind == Kind::Write) {
            Ok(options) => options,
            Err(error) => return self.fail(error),
        };
        self.note_keys([(command, &arguments[..])]);
        let blocked = BlockedCommand {
            is_caching: self.host.state().tracking.is_some(),
            pipeline: self.pipeline.clone(),
            coordinator: self.coordinator(),
            command,
            arguments,
            options,
            blocking,
            planted: self.options.planted,
        };
        self.host.state_mut().router.record_task(&placement);
        let reply_mode = self.reply_mode();
        self.defer(Deferred::Block(reply_mode, blocked, bytes));
    }

    /// Starts a blocking command after all earlier ones are answered. No other is accepted until it
    /// completes.
    pub(super) fn begin_blocking(
        &mut self,
        reply_mode: ReplyStyle,
        blocked: BlockedCommand<H::Node>,
        bytes: usize,
    ) {
        let slot = self.pipeline.borrow_mut().wait(reply_mode, Finisher::Plain, 1, true, bytes);
        self.pipeline.borrow_mut().mark_blocking();
        self.pipeline.borrow_mut().is_first_attempt = true;
        (self.exclusive, self.blocked) = (!planted!(self.options, Bug::BlockedCommandOvertaken), true);
        let (node, client) = (self.node.clone(), self.host.client().clone());
        client.on_blocking_command();
        self.node.spawn(blocking::run(node, client, slot, blocked, self.host.permit_later()));
    }
}
