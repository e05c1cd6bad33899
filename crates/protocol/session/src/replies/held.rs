//! The reply of an `EXEC` whose commands on keys have run, and whose server commands have yet to.

use std::sync::Arc;

use bytes::BytesMut;
use consort_resp::{Protocol, Value};

use super::{Pipeline, Sink, State};

impl<S: Sink> Pipeline<S> {
    pub fn holds_transaction(&self) -> bool {
        self.entries.iter().any(|entry| matches!(entry.state, State::Held(_)))
    }

    /// The reply of the server command that the transaction has waited for.
    pub fn take_held_reply(&mut self) -> Option<Value> {
        self.held_reply.take().map(|reply| *reply)
    }

    /// Stores the reply of one server command. `protocol` is the connection's after that command.
    pub fn fill_transaction(&mut self, index: usize, mut reply: Value, protocol: Protocol) {
        for entry in &mut self.entries {
            let State::Held(Value::Array(replies)) = &mut entry.state else { continue };
            let before = std::mem::replace(&mut entry.style.protocol, protocol);
            if before != protocol {
                // As in Redis, `HELLO` changes the protocol in the middle of the reply.
                let unpinned = replies[self.held_pinned..index].iter_mut();
                unpinned.filter(|reply| !reply.is_error()).for_each(|reply| pin_protocol(reply, before));
                self.held_pinned = index;
            }
            reply.escape_error();
            replies[index] = reply;
            break;
        }
    }

    pub fn release_transaction(&mut self) {
        for entry in &mut self.entries {
            let State::Held(reply) = &mut entry.state else { continue };
            let reply = std::mem::replace(reply, Value::Null);
            if let Some(invocation) = entry.invocation.take() {
                self.sink.on_answer(invocation, &reply, true, entry.is_write);
            }
            self.ready_bytes += entry.become_ready(reply);
            break;
        }
        self.held_pinned = 0;
        self.advance();
    }
}

fn pin_protocol(reply: &mut Value, protocol: Protocol) {
    let mut encoded = BytesMut::new();
    consort_resp::encode(reply, protocol, &mut encoded);
    let encoded = encoded.freeze();
    *reply = Value::Encoded(Arc::new([encoded.clone(), encoded]));
}
