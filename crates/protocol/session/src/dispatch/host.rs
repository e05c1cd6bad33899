//! What a [`Dispatch`] leaves to the program that runs it: users, the commands about the node, the store of
//! scripts, and statistics. The defaults describe a node that has none of them.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use consort_cluster::model::consistency::Consistency;
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::replica_set::Quorum;
use consort_data::Command;
use consort_data::database::Selection;
use consort_raft::group::Acknowledgement;
use consort_resp::Value;
use consort_types::PartitionId;

use super::Dispatch;
use crate::node::{ClientOf, Node};
use crate::replies::SharedPipeline;
use crate::run::Run;
use crate::state::SessionState;
use crate::transaction::Transaction;

pub type HostPipeline<H> = SharedPipeline<<<H as Host>::Node as Node>::Sink>;

/// The host's state of one connection.
pub trait Host: Admission + Scripts + Diagnostics + Debug + Sized + 'static {
    type Node: Node;
    /// A step of the host's own that [waits](Dispatch::defer_step) for all earlier replies.
    type Step: Debug;

    fn client(&self) -> &Arc<ClientOf<Self::Node>>;

    fn state(&self) -> &SessionState;

    fn state_mut(&mut self) -> &mut SessionState;

    /// Overrides the keyspaces' read levels.
    fn consistency(&self) -> Option<Consistency>;

    fn acknowledgement(&self) -> Option<Acknowledgement> {
        None
    }

    fn quorum(&self) -> Option<Quorum> {
        None
    }

    /// Whether the node is alone, and its data ends with its process.
    fn is_transient(&self) -> bool {
        false
    }

    fn database(&self) -> u16 {
        0
    }

    /// Describes the node's databases to a command in this one, if it has any.
    fn selection(&self, _database: u16) -> Option<Selection> {
        None
    }

    /// The step that returns to the selected database.
    fn reselect(&self) -> Option<Self::Step> {
        None
    }

    /// Called before commands that were read together. Returns [`Node::now_ms`] if it has read the
    /// clock anyway.
    fn begin_turn(&mut self) -> Option<u64> {
        None
    }

    /// Runs a command of kind `Server`, and replies to it.
    fn run_local(dispatch: &mut Dispatch<Self>, command: &'static Command, arguments: Vec<Bytes>);

    /// Runs a command of kind `Server` within `EXEC`. Returns `None` if it has
    /// [reserved a slot](Dispatch::reserve_slot) for a later reply.
    fn run_in_transaction(
        dispatch: &mut Dispatch<Self>,
        command: &'static Command,
        arguments: &[Bytes],
    ) -> Option<Value>;

    fn run_step(dispatch: &mut Dispatch<Self>, step: Self::Step);

    /// Returns true if it has taken a newly decoded command, to [hold](Dispatch::hold) it until the scripts
    /// that it names are fetched.
    fn holds_for_scripts(_dispatch: &mut Dispatch<Self>, _arguments: &mut Vec<Bytes>) -> bool {
        false
    }

    /// Returns true if it has taken the command, to [hold](Dispatch::hold) it until a pause ends.
    fn holds_for_pause(
        _dispatch: &mut Dispatch<Self>,
        _command: &'static Command,
        _arguments: &mut Vec<Bytes>,
        _now_ms: u64,
    ) -> bool {
        false
    }

    /// Checks authentication, arity and permissions.
    fn admit(
        _dispatch: &mut Dispatch<Self>,
        command: &'static Command,
        arguments: &[Bytes],
    ) -> Result<(), Value> {
        command.check_arity(arguments)
    }

    /// The token that the replicas store for a write with `IDEMPOTENT`.
    fn idempotency_token(&self, token: &Bytes, command: &Command, arguments: &[Bytes]) -> Bytes;

    /// Whether the client knows Redis Cluster. It then uses hash tags, and retries `TRYAGAIN`.
    fn is_cluster_aware(&self) -> bool {
        false
    }

    /// Whether the connection's commands take effect in order across `raft` groups.
    fn orders_pipelines(&self) -> bool;

    /// Whether the client may get `MOVED`.
    fn redirects(&self) -> bool {
        false
    }

    /// The `MOVED` for a command on one partition, if this node should not forward it.
    fn redirection(&self, _command: &'static Command, _arguments: &[Bytes]) -> Option<Value> {
        None
    }

    /// The partitions whose slots `DBSIZE`, `KEYS` and `SCAN` cover, if not all.
    fn scan_scope(&self) -> Option<BTreeSet<PartitionId>> {
        None
    }

    /// The number of keys on this node.
    fn key_count(&self) -> u64 {
        0
    }

    /// Whether writes cause keyspace notifications.
    fn has_notifications(&self) -> bool {
        false
    }
}

/// What the connection's user may do, and what the node can serve now.
pub trait Admission {
    fn is_authenticated(&self) -> bool {
        true
    }

    fn is_killed(&self) -> bool {
        false
    }

    fn permit(
        &self,
        _command: &'static Command,
        _arguments: &[Bytes],
        _in_transaction: bool,
    ) -> Result<(), Value> {
        Ok(())
    }

    /// Returns a check of the current user's permissions, as they are when it is called.
    fn permit_later(&self) -> impl Fn(&'static Command, &[Bytes]) -> Option<Refusal> + use<Self> {
        |_, _| None
    }

    /// Whether [`Admission::permit`] would succeed. It logs no denial.
    fn permits(&self, command: &'static Command, arguments: &[Bytes]) -> bool {
        self.permit(command, arguments, false).is_ok()
    }

    /// False while each command must be measured, or may have to wait.
    fn allows_runs(&self) -> bool {
        true
    }

    /// Whether the connection is that of an import to its own node.
    fn belongs_to_import(&self) -> bool {
        false
    }

    fn check_serves_keys(&self) -> Result<(), Value> {
        Ok(())
    }

    /// Whether a growing write would be refused now. The leader decides again.
    fn is_out_of_memory(&self) -> bool {
        false
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScriptPlace {
    Alone,
    /// With its index among the commands that are sent.
    Transaction(usize),
    /// [`Diagnostics::on_run`] follows.
    Run,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunStage {
    /// The whole run is about to become a request.
    Submitted,
    /// Reads were answered in place, perhaps after waiting for a worker or a leader.
    Answered { has_waited: bool },
}

/// Prepares scripts for the leader of their keys. Other commands pass unchanged.
pub trait Scripts {
    /// Expands a call by digest or function name into a full `EVAL`, with a key that routes it.
    fn expand_script(
        &self,
        command: &'static Command,
        _arguments: &mut Vec<Bytes>,
    ) -> Result<&'static Command, Value> {
        Ok(command)
    }

    /// Asks a script for a report of its commands.
    fn request_report(&self, _command: &Command, _arguments: &mut [Bytes], _place: ScriptPlace) {}

    /// Attaches the user's permissions to a script, because its commands and keys are not known in advance.
    fn attach_key_rules(&self, _command: &'static Command, _arguments: &mut [Bytes], _place: ScriptPlace) {}
}

/// Follows commands through dispatch.
pub trait Diagnostics {
    type Row: Copy + PartialEq;

    /// Returns a map from keys to their rows of the statistics. The commands of a run share one.
    fn rows(&self) -> impl Fn(&[u8]) -> Self::Row + use<Self>;

    fn end_turn(&mut self, _commands: u64) {}

    /// A command is about to be admitted.
    fn on_command(&mut self, _command: &'static Command, _arguments: &[Bytes], _now_ms: u64) {}

    /// It is refused, or runs by itself.
    fn on_single(&mut self, _command: &'static Command, _arguments: &[Bytes]) {}

    /// The line that `MONITOR` shows for an admitted command.
    fn monitor_line(
        &self,
        _database: u16,
        _command: &'static Command,
        _arguments: &[Bytes],
    ) -> Option<String> {
        None
    }

    /// A command is about to run or to be queued.
    fn on_admitted(
        &self,
        _transaction: &Transaction,
        _command: &'static Command,
        _arguments: &[Bytes],
        _now_ms: u64,
    ) {
    }

    fn on_routed(&self, _command: &Command, _arguments: &[Bytes]) {}

    fn on_exec(&self, _transaction: &Transaction) {}

    fn on_transaction_routed(&self, _commands: &[(&'static Command, Vec<Bytes>)]) {}

    /// The node itself has answered the current command, unless that has taken a slot.
    fn on_answer(&mut self, _reply: &Value, _has_run: bool) {}

    fn on_reads_sent(&mut self) {}

    /// These members have been answered in place. The pipeline is borrowed meanwhile.
    fn on_reads_answered(&self, _reads: (&Run, Range<usize>), _replies: &[u8]) {}

    /// These members are about to take a slot or to get their answer.
    fn on_run(&mut self, _run: &Arc<Run>, _members: Range<usize>, _stage: RunStage, _now_ms: u64) {}

    fn on_error(&self, _text: &str) {}

    fn on_protocol_error(&self) {}

    /// The connection closes because it sent HTTP.
    fn on_http(&self) {}
}
