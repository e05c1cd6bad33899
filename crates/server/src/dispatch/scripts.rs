//! Scripts: what goes with one to whoever leads its keys, and knows neither its name nor who has sent it.

use std::cell::Cell;

use bytes::Bytes;
use data::Command;
use data::script::{self, Sent};
use replication::catalogue::Catalogue;
use resp::Value;

use super::Dispatch;
use crate::clock::wall_clock_ms;
use crate::driver::Worker;
use crate::functions::Edit;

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
    Ok(reply.into_inner())
}

impl Dispatch {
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
        script::name_a_key(command, arguments, wall_clock_ms(), crate::random::number);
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
