//! Scripts: what goes with one to whoever leads its keys, and knows neither its name nor who has sent it.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use consort_data::script::Sent;
use consort_data::{Command, script};
use consort_replication::catalogue::Catalogue;
use consort_replication::model::request::Reply;
use consort_resp::Value;

use super::{Dispatch, Hold, size};
use crate::base::clock::wall_clock_ms;
use crate::state::functions::Edit;
use crate::state::scripts::exchange;
use crate::state::scripts::exchange::Request;
use crate::worker::Worker;
use crate::worker::replies::{Finish, Manner};

/// Changes the libraries of functions. All nodes that can be reached know them when this ends: a client may call a function through any.
pub(super) async fn change(worker: &Worker, edit: Edit) -> Result<Value, String> {
    let (reply, functions) = (Cell::new(Value::OK), worker.node.context.functions.clone());
    let change = |catalogue: &Catalogue| {
        let (change, answer) = edit.change(catalogue, &functions)?;
        reply.set(answer);
        Ok(change)
    };
    let catalogue = worker.change(&change).await?;
    worker.wait_until_known(catalogue.epoch).await;
    functions.acknowledge(&edit);
    Ok(reply.into_inner())
}

/// Passes `SCRIPT LOAD` or `SCRIPT FLUSH` on to all reachable nodes before it is answered.
pub(super) async fn share(worker: Rc<Worker>, update: Request, reply: Value) -> Reply {
    exchange::broadcast(&worker, update).await;
    Reply::Done(reply)
}

/// The arguments that are SHA1 digests of scripts.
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

impl Dispatch {
    /// [Runs](Dispatch::run) a command, after fetching from other nodes the scripts that it names and this
    /// node lacks. Later commands of the connection wait meanwhile.
    pub fn submit(&mut self, arguments: Vec<Bytes>, more_behind: bool) {
        let digests = digests_in(&arguments);
        let context = self.context();
        let must_fetch = digests.iter().any(|digest| context.scripts.lacks(digest))
            && self.session.authenticated
            && exchange::is_enabled(context);
        if !must_fetch {
            return self.run(arguments, more_behind);
        }
        // A placeholder without a reply keeps the held command waiting.
        let silent = Manner { protocol: self.session.protocol, silent: true };
        let place = self.pipeline.borrow_mut().wait(silent, Finish::Plain, 1, false, size(&arguments));
        let (worker, pipeline, digests) = (self.worker.clone(), self.pipeline.clone(), digests.to_vec());
        self.hold.push_back(Hold::Run(arguments));
        tokio::task::spawn_local(async move {
            exchange::fetch(&worker, &digests).await;
            pipeline.borrow_mut().complete(place, 0, Reply::Done(Value::Null));
        });
    }

    /// `EVAL` in full for what names a script, with a key that says where it runs. Other commands as they are.
    ///
    /// # Errors
    /// There is no such script.
    pub(super) fn spell_out(
        &self,
        command: &'static Command,
        arguments: &mut Vec<Bytes>,
    ) -> Result<&'static Command, Value> {
        if command.group != "scripting" {
            return Ok(command);
        }
        let command = match command.name {
            "fcall" | "fcall_ro" => self.context().functions.spell_out(command, arguments)?,
            _ => self.context().scripts.spell_out(command, arguments)?,
        };
        script::name_a_key(command, arguments, wall_clock_ms(), crate::base::random::number);
        Ok(command)
    }

    /// A script may make up names of keys: what its user may do with those goes with it.
    pub(super) fn with_rules(&self, command: &'static Command, arguments: &mut [Bytes]) {
        let user = &self.session.user;
        if script::is_run_by(command) && !user.is_unlimited() {
            let rules = user.rules_for_keys(command, arguments);
            arguments[1] = Sent { rules, ..Sent::of(&arguments[1]) }.bytes();
        }
    }
}
