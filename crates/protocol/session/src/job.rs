//! The requests that a [coordinator](crate::coordinator) runs.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use bytes::Bytes;
use consort_cluster::model::request::{Call, Reply, RequestOptions};
use consort_data::script::is_script_command;

/// Limits how many keys a batch locks, and for how long. A script counts as several commands.
pub(crate) const MAX_BATCH_COMMANDS: usize = 512;
/// The same for the [parts](Job::parts) of a batch, whose locks last for only one round trip.
pub(crate) const MAX_PART_COMMANDS: usize = 4096;
const COMMANDS_PER_SCRIPT: usize = 4;
const BYTES_PER_COMMAND: usize = 8 << 10;

/// A request whose keys are all in `raft` groups.
#[derive(Clone, Debug)]
pub(crate) struct Job {
    pub call: Call,
    pub options: Option<Box<RequestOptions>>,
    /// Its only group has found that it needs others.
    pub was_refused: bool,
    /// It stands for several requests, which run separately if it is refused.
    pub is_batch: bool,
    /// Those requests, if each group may commit its own without the others.
    pub parts: Vec<Rc<Part>>,
}

impl Job {
    pub fn new(call: Call, options: Option<Box<RequestOptions>>) -> Job {
        Job { call, options, was_refused: false, is_batch: false, parts: Vec::new() }
    }

    /// Whether it is a [run](consort_cluster::model::run).
    pub fn is_coalesced(&self) -> bool {
        self.options.as_ref().is_some_and(|options| options.is_coalesced)
    }
}

/// A request for one group in a pipeline with scripts.
#[derive(Debug)]
pub(crate) struct Part {
    pub job: Job,
    pub state: Cell<PartState>,
    /// Its group has refused a commit, while others may have committed later requests.
    pub is_overtaken: Cell<bool>,
    reply: RefCell<Option<Reply>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PartState {
    /// For the next batch.
    Waiting,
    RunsAlone,
    LeavesSlots,
}

impl Part {
    pub fn new(job: Job) -> Rc<Part> {
        let (is_overtaken, reply) = Default::default();
        Rc::new(Part { job, state: PartState::Waiting.into(), is_overtaken, reply })
    }

    pub fn leaves_slots(&self) -> bool {
        self.state.get() == PartState::LeavesSlots
    }

    pub fn answer(&self, reply: Reply) {
        self.reply.replace(Some(reply));
    }

    pub fn take_reply(&self) -> Option<Reply> {
        self.reply.take()
    }
}

/// A call's share of [`MAX_BATCH_COMMANDS`].
pub(crate) fn weight_of(call: &Call) -> usize {
    let weight = |(command, arguments): (_, &[Bytes])| {
        let bytes: usize = arguments.iter().map(|word| word.len() + size_of::<Bytes>()).sum();
        bytes / BYTES_PER_COMMAND + if is_script_command(command) { COMMANDS_PER_SCRIPT } else { 1 }
    };
    call.commands().map(weight).sum()
}
