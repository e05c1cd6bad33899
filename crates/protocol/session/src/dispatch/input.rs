//! Takes commands from a connection's input.

use std::cell::Cell;
use std::collections::VecDeque;
use std::ops::Range;

use bytes::{Bytes, BytesMut};
use consort_cluster::admission::OVERLOADED;
use consort_data::Command;
use consort_data::registry::Kind;
use consort_resp::{ProtocolError, RequestDecoder, Value};

use super::{Deferred, Dispatch, Host};
use crate::node::ShardAccess;
use crate::replies::ReplyStyle;
use crate::run::Run;

/// An idle connection keeps no room for more returned commands.
const RETAINED_COMMANDS: usize = 4;

/// A request keeps its list of arguments, so a reused one must be short.
const MAX_SPARE_ARGUMENTS: usize = 3;

thread_local! {
    /// The empty list of the last command that began a run.
    static SPARE: Cell<Vec<Bytes>> = const { Cell::new(Vec::new()) };
}

/// The result of [`Dispatch::run_next`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    Ran,
    /// No command is accepted until replies arrive or are sent.
    Stopped,
    NeedsInput,
    /// The client gets an error, and the connection must close.
    Malformed,
}

pub(super) struct Input<'a> {
    decoder: &'a mut RequestDecoder,
    pub bytes: &'a mut BytesMut,
    /// Decoded commands that precede the bytes.
    pub returned: VecDeque<Vec<Bytes>>,
}

impl Input<'_> {
    pub fn is_empty(&self) -> bool {
        self.returned.is_empty() && self.bytes.is_empty()
    }

    #[inline]
    fn next(&mut self) -> Result<Option<Vec<Bytes>>, ProtocolError> {
        if self.bytes.is_empty() || !self.returned.is_empty() {
            return self
                .returned
                .pop_front()
                .map_or_else(|| self.decoder.decode(self.bytes), |it| Ok(Some(it)));
        }
        let mut arguments = SPARE.take();
        Ok(self.decoder.decode_into(self.bytes, &mut arguments)?.then_some(arguments))
    }

    /// Appends the next command, if there is one. Malformed input fails again when its turn comes.
    #[inline(always)]
    pub fn next_into(&mut self, list: &mut Vec<Bytes>) -> bool {
        match self.returned.pop_front() {
            Some(mut next) => {
                list.append(&mut next);
                if next.capacity() <= MAX_SPARE_ARGUMENTS {
                    SPARE.set(next);
                }
            }
            None => {
                return !self.bytes.is_empty()
                    && matches!(self.decoder.decode_into(self.bytes, list), Ok(true));
            }
        }
        true
    }

    /// They are admitted again in their turn, which may be much later.
    pub fn put_back(&mut self, run: &Run, members: Range<usize>) {
        members.rev().for_each(|index| self.returned.push_front(run.list.request(index).into_owned()));
    }
}

pub(super) fn overloaded() -> Value {
    Value::error(OVERLOADED.to_string())
}

impl<H: Host> Dispatch<H> {
    /// Runs the deferred steps that are due, and then the next command or [run](crate::run). Call
    /// [`Dispatch::end_turn`] before waiting for anything.
    #[inline]
    pub fn run_next(
        &mut self,
        decoder: &mut RequestDecoder,
        bytes: &mut BytesMut,
        shard: impl ShardAccess,
    ) -> Progress {
        self.sequence.is_in_turn = true;
        let accepts_more = self.accepts_more();
        if !accepts_more && !self.refuses_more() {
            self.lone_requests *= u8::from(bytes.is_empty());
            return Progress::Stopped;
        }
        decoder.set_authenticated(self.host.is_authenticated());
        let mut input = Input { decoder, bytes, returned: std::mem::take(&mut self.returned) };
        let outcome =
            if accepts_more { self.take_next(&mut input, shard) } else { self.refuse_next(&mut input) };
        if !input.returned.is_empty() || input.returned.capacity() <= RETAINED_COMMANDS {
            self.returned = input.returned;
        }
        outcome.unwrap_or_else(|error| self.on_malformed(&error, decoder, bytes))
    }

    #[inline]
    fn take_next(
        &mut self,
        input: &mut Input<'_>,
        shard: impl ShardAccess,
    ) -> Result<Progress, ProtocolError> {
        let is_taken = if self.reads.is_open() {
            self.continue_reads(input, shard)
        } else {
            let indexed = self.take_indexed_input(input.bytes.len());
            let Some(mut arguments) = input.next()? else { return Ok(Progress::NeedsInput) };
            self.has_more_input = !input.is_empty();
            let Some(command) = self.admit_new(&mut arguments) else { return Ok(Progress::Ran) };
            if !self.may_begin_run(command, &arguments) {
                self.execute(command, arguments);
                return Ok(Progress::Ran);
            }
            input.returned.push_front(arguments);
            self.collect_positions();
            if self.may_read_in_place(command) {
                self.begin_reads(indexed, input, shard)
            } else {
                self.submit_next_run(input)
            }
        };
        if let Some(arguments) = input.returned.pop_front_if(|_| !is_taken) {
            self.run(arguments, !input.is_empty() || self.reads.is_open());
        }
        Ok(Progress::Ran)
    }

    /// Like [`Dispatch::admit`], for a command that has not waited yet.
    fn admit_new(&mut self, arguments: &mut Vec<Bytes>) -> Option<&'static Command> {
        if H::holds_for_scripts(self, arguments) {
            return None;
        }
        if self.inspects_replicas && !arguments[0].eq_ignore_ascii_case(b"cluster") {
            self.deferred.push_back(Deferred::Run(std::mem::take(arguments)));
            return None;
        }
        self.admit(arguments)
    }

    #[cold]
    fn on_malformed(
        &mut self,
        error: &dyn std::fmt::Display,
        decoder: &mut RequestDecoder,
        input: &mut BytesMut,
    ) -> Progress {
        self.host.on_protocol_error();
        let Some(oversized) = decoder.skip_oversized(input) else {
            let style = ReplyStyle { protocol: self.host.state().protocol, silent: false };
            self.pipeline.borrow_mut().ready(style, Value::error(format!("ERR {error}")));
            return Progress::Malformed;
        };
        self.refuse_oversized(&oversized, decoder.limits());
        Progress::Ran
    }

    pub(super) fn is_refusing(&self) -> bool {
        self.pipeline.borrow().is_refusing()
    }

    /// Whether the connection takes input only to refuse it. Once it has none, it must
    /// [stop](crate::replies::Pipeline::stop_refusing).
    pub fn refuses_more(&self) -> bool {
        let pipeline = self.pipeline.borrow();
        pipeline.is_refusing()
            && pipeline.in_flight() == 0
            && pipeline.reply_bytes() < self.max_reply_bytes
            && !self.closing
            && self.deferred.is_empty()
            && self.reads.awaited_workers == 0
    }

    #[cold]
    fn refuse_next(&mut self, input: &mut Input<'_>) -> Result<Progress, ProtocolError> {
        self.drop_reads(input);
        let Some(arguments) = input.next()? else { return Ok(Progress::NeedsInput) };
        self.refuse_for_overload(arguments);
        Ok(Progress::Ran)
    }

    /// Commands about the connection still run, since later ones must not run without them.
    pub(super) fn refuse_for_overload(&mut self, arguments: Vec<Bytes>) {
        let is_covered = |it: &&Command| {
            it.kind != Kind::Server
                || matches!(
                    it.name,
                    "exec" | "watch" | "publish" | "spublish" | "idempotent" | "swapdb" | "migrate"
                )
        };
        let Some(command) = arguments.first().and_then(|name| Command::lookup(name)).filter(is_covered)
        else {
            return self.run(arguments, true);
        };
        let now_ms = self.begin_turn();
        self.host.on_command(command, &arguments, now_ms);
        self.host.on_single(command, &arguments);
        self.refuse(command, &arguments, overloaded());
    }
}
