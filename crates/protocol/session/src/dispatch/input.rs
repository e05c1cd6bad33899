//! Takes commands from a connection's input, one at a time.

use bytes::{Bytes, BytesMut};
use consort_cluster::model::admission::OVERLOADED;
use consort_data::Command;
use consort_data::registry::Kind;
use consort_resp::{RequestDecoder, Value};

use super::{Deferred, Dispatch, Host};
use crate::node::ShardAccess;
use crate::replies::ReplyStyle;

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

pub(super) fn overloaded() -> Value {
    Value::error(OVERLOADED.to_string())
}

impl<H: Host> Dispatch<H> {
    /// Runs the deferred steps that are due, and then the next command, or several on the short path. Call
    /// [`Dispatch::end_turn`] before waiting for anything.
    #[inline]
    pub fn run_next(
        &mut self,
        decoder: &mut RequestDecoder,
        input: &mut BytesMut,
        shard: impl ShardAccess,
    ) -> Progress {
        self.sequence.is_in_turn = true;
        if !self.accepts_more() {
            return self.refuse_next(decoder, input);
        }
        if !self.inspects_replicas
            && decoder.is_between_requests()
            && self.try_short_path(input, decoder.limits(), shard)
        {
            return Progress::Ran;
        }
        decoder.set_authenticated(self.host.is_authenticated());
        match decoder.decode(input) {
            Ok(Some(mut arguments)) => {
                if H::holds_for_scripts(self, &mut arguments) {
                    return Progress::Ran;
                }
                let is_cluster = |name: &Bytes| name.eq_ignore_ascii_case(b"cluster");
                match self.inspects_replicas && !arguments.first().is_some_and(is_cluster) {
                    true => self.deferred.push_back(Deferred::Run(arguments)),
                    false => self.run(arguments, !input.is_empty()),
                }
            }
            Ok(None) => return Progress::NeedsInput,
            Err(error) => return self.on_malformed(&error, decoder, input),
        }
        Progress::Ran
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
            && !self.has_deferred()
    }

    #[cold]
    fn refuse_next(&mut self, decoder: &mut RequestDecoder, input: &mut BytesMut) -> Progress {
        if !self.refuses_more() {
            return Progress::Stopped;
        }
        self.drop_reads();
        decoder.set_authenticated(self.host.is_authenticated());
        match decoder.decode(input) {
            Ok(Some(arguments)) => self.refuse_for_overload(arguments),
            Ok(None) => return Progress::NeedsInput,
            Err(error) => return self.on_malformed(&error, decoder, input),
        }
        Progress::Ran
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
        self.refuse(command, &arguments, overloaded());
    }
}
