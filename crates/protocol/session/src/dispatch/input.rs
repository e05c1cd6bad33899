//! Takes commands from a connection's input, one at a time.

use bytes::{Bytes, BytesMut};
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
            return Progress::Stopped;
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
            Err(error) => {
                self.host.on_protocol_error();
                let Some(oversized) = decoder.skip_oversized(input) else {
                    let style = ReplyStyle { protocol: self.host.state().protocol, silent: false };
                    self.pipeline.borrow_mut().ready(style, Value::error(format!("ERR {error}")));
                    return Progress::Malformed;
                };
                self.refuse_oversized(&oversized, decoder.limits());
            }
        }
        Progress::Ran
    }
}
