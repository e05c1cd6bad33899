//! Prepares scripts for the leader of their keys, which has neither the script's digest nor the calling user.

use std::cell::Cell;
use std::time::Instant;

use bytes::Bytes;
use consort_cluster::catalogue::Catalogue;
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::Reply;
use consort_data::script::{ReportRequest, ScriptEnvelope, UserPermissions};
use consort_data::{Command, script};
use consort_process::clock::wall_clock_ms;
use consort_resp::{ErrorCode, Value};
use consort_session::dispatch::{ScriptPlace, Scripts};
use consort_session::tracking::TrackingState;
use consort_state::diagnostics::load::Times;
use consort_state::scripts::functions::Edit;

use super::actions::reply_with;
use super::diagnostics::first_key;
use super::{Dispatch, ServerHost};
use crate::ops::catalogue::{change_catalogue, wait_until_applied};
use crate::ops::error::OpError;
use crate::peer::script_exchange;
use crate::peer::script_exchange::Request;
use crate::worker::Worker;
use crate::worker::recorder::ReportedScripts;

/// Changes the function libraries and waits until all reachable nodes have them, because a client may call a
/// function through any node.
pub(super) async fn change_libraries(worker: &Worker, edit: Edit) -> Result<Value, OpError> {
    let (reply, functions) = (Cell::new(Value::OK), worker.node.context.scripts.functions().clone());
    if worker.node.context.memory.is_full() && matches!(edit, Edit::Load { .. } | Edit::Restore { .. }) {
        return Err(Refusal::new(
            ErrorCode::OutOfMemory,
            "command not allowed when used memory > 'maxmemory'.",
        )
        .into());
    }
    let build = |catalogue: &Catalogue| {
        let (build, edit_reply) = edit.change(catalogue, &functions)?;
        reply.set(edit_reply);
        Ok(build)
    };
    let catalogue = change_catalogue(worker, &build).await?;
    wait_until_applied(worker, catalogue.epoch).await;
    functions.acknowledge(&edit);
    Ok(reply.into_inner())
}

pub(super) fn broadcast(dispatch: &mut Dispatch, update: Request, reply: Value) {
    let worker = dispatch.host.worker.clone();
    let Request::Kill(kind) = update else {
        return reply_with(dispatch, async move {
            script_exchange::broadcast(&*worker, update).await;
            Reply::Done(reply)
        });
    };
    let local = worker.node.context.scripts.long_running().kill_next(kind);
    reply_with(dispatch, async move {
        let has_killed = script_exchange::kill(&*worker, kind, &local).await;
        Reply::Done(if has_killed { Value::OK } else { reply })
    });
}

fn digests_in(arguments: &[Bytes]) -> &[Bytes] {
    let is = |word: &Bytes, name: &str| word.eq_ignore_ascii_case(name.as_bytes());
    let command = match arguments {
        [name, _token, command @ ..] if is(name, "idempotent") => command,
        _ => arguments,
    };
    match command {
        [name, _, ..] if is(name, "evalsha") || is(name, "evalsha_ro") => &command[1..2],
        [name, verb, digests @ ..] if is(name, "script") && is(verb, "exists") => digests,
        _ => &[],
    }
}

/// Holds back a command while the scripts that it names and this node lacks are fetched from other nodes.
/// Returns whether it has taken the command.
pub(super) fn fetch(dispatch: &mut Dispatch, arguments: &mut Vec<Bytes>) -> bool {
    let digests = digests_in(arguments);
    let context = dispatch.host.context();
    let must_fetch = digests.iter().any(|digest| context.scripts.cache().lacks(digest))
        && dispatch.host.session.authenticated
        && dispatch.host.worker.busy_error().is_none()
        && script_exchange::is_enabled(&context.cluster);
    if !must_fetch {
        return false;
    }
    let (worker, pipeline, digests) =
        (dispatch.host.worker.clone(), dispatch.host.pipeline.clone(), digests.to_vec());
    let slot = dispatch.hold(std::mem::take(arguments));
    tokio::task::spawn_local(async move {
        script_exchange::fetch(&*worker, &digests).await;
        pipeline.borrow_mut().complete(slot, 0, Reply::Done(Value::Null));
    });
    true
}

impl Scripts for ServerHost {
    fn expand_script(
        &self,
        command: &'static Command,
        arguments: &mut Vec<Bytes>,
    ) -> Result<&'static Command, Value> {
        if command.group != "scripting" {
            return Ok(command);
        }
        let command = match command.name {
            "fcall" | "fcall_ro" => self.context().scripts.functions().expand(command, arguments)?,
            _ => self.context().scripts.cache().resolve_sha(command, arguments)?,
        };
        let user = &self.session.user;
        let is_limited = script::is_script_command(command) && !user.is_unlimited();
        // The dry run needs the permissions for `redis.acl_check_cmd`.
        let needs_permissions = script::is_script_command(command)
            && arguments[2] == "0"
            && (is_limited || self.checks_channels(command, arguments));
        if needs_permissions {
            self.attach_key_rules(command, arguments, ScriptPlace::Alone);
        }
        // Only a dry run asks for a seed.
        let mut began = None;
        script::infer_key(command, arguments, wall_clock_ms(), || {
            began = Some(Instant::now());
            consort_process::random::number()
        })?;
        if let Some(began) = began {
            let row = self.worker.traffic_rows.borrow().of(|| first_key(command, arguments));
            let times = Times { executing: began.elapsed().as_secs_f64(), ..Times::default() };
            let load = self.context().diagnostics.load();
            load.add_times((row, true), &times);
            load.add_execution(self.session.client.id, first_key(command, arguments), began.elapsed());
        }
        if needs_permissions {
            // They may change before the script is sent, and must not affect an idempotency token.
            let envelope = ScriptEnvelope::decode(&arguments[1]);
            arguments[1] = ScriptEnvelope { user: None, ..envelope }.encode();
        }
        Ok(command)
    }

    fn request_report(&self, command: &Command, arguments: &mut [Bytes], place: ScriptPlace) {
        if !script::is_script_command(command) {
            return;
        }
        let (context, mut pipeline) = (self.context(), self.pipeline.borrow_mut());
        let keys = self.session.state.tracking.as_ref().is_some_and(TrackingState::tracks_reads);
        if place != ScriptPlace::Run {
            let Some(invocation) = &mut pipeline.invocation else { return };
            let scripts = invocation.scripts.get_or_insert_with(|| {
                let tracked_since = keys.then(|| context.clients.tracking().mark());
                Box::new(ReportedScripts {
                    database: self.session.database(),
                    tracked_since,
                    ..ReportedScripts::default()
                })
            });
            if let ScriptPlace::Transaction(index) = place {
                scripts.indexes.push(index);
            }
        }
        let report = Some(ReportRequest { keys, commands: context.clients.channels().has_monitors() });
        arguments[1] = ScriptEnvelope { report, ..ScriptEnvelope::decode(&arguments[1]) }.encode();
    }

    fn attach_key_rules(&self, command: &'static Command, arguments: &mut [Bytes], place: ScriptPlace) {
        if !script::is_script_command(command) {
            return;
        }
        let user = &self.session.user;
        // The later calls of a run share these rules, and their arguments may name `PUBLISH`.
        let with_channels = match place {
            ScriptPlace::Run => !user.permits_all_channels(),
            _ => self.checks_channels(command, arguments),
        };
        if user.is_unlimited() && !with_channels {
            return;
        }
        let mut envelope = ScriptEnvelope::decode(&arguments[1]);
        let name = self.session.client.names().user;
        envelope.user = Some(UserPermissions { name, selectors: user.script_selectors(with_channels) });
        arguments[1] = envelope.encode();
    }
}

impl ServerHost {
    fn checks_channels(&self, command: &Command, arguments: &[Bytes]) -> bool {
        !self.session.user.permits_all_channels() && script::may_publish(command, arguments)
    }
}
