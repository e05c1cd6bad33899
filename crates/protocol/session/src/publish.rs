//! Deferred `PUBLISH`, including from scripts and transactions.
//!
//! A subscriber may look for the effects of the commands that preceded a message. Messages are therefore
//! published in connection order, once all earlier commands are answered, and only if their own command
//! was *done*.

use std::fmt::Debug;
use std::sync::Arc;

use consort_resp::Value;

use crate::pubsub::Publication;

/// A client publishes this much between two waits for the links, so a light one rarely meets a heavy one.
pub const UNCHECKED_PUBLISH_BYTES: usize = 16 << 10;

/// Publishes messages to subscribers on all nodes.
pub trait Publisher: Debug {
    /// Returns the reply to `PUBLISH`.
    fn publish(&self, message: &Publication) -> usize;

    /// [Tells](crate::receivers) the other nodes of changed subscriptions.
    fn announce(&self) {}
}

/// Where the subscriber count goes in the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CountTarget {
    /// Nowhere: the script has already been given a count.
    Discard,
    Whole,
    /// At this index in a transaction's replies.
    At(usize),
}

/// Messages to publish when their command's reply reaches the front of the queue.
#[derive(Debug)]
pub struct DeferredPublish {
    publisher: Arc<dyn Publisher>,
    messages: Vec<(CountTarget, Publication)>,
}

impl DeferredPublish {
    pub fn one(publisher: Arc<dyn Publisher>, message: Publication) -> DeferredPublish {
        DeferredPublish { publisher, messages: vec![(CountTarget::Whole, message)] }
    }

    /// Splits a script's result into its reply and its messages.
    pub fn from_script(publisher: Arc<dyn Publisher>, reply: Value) -> (Value, Option<DeferredPublish>) {
        let mut messages = Vec::new();
        let reply = of_script(reply, &mut messages);
        (reply, (!messages.is_empty()).then_some(DeferredPublish { publisher, messages }))
    }

    /// For a run with scripts, whose messages [`DeferredPublish::take_from_run`] adds.
    pub(crate) fn for_run(publisher: Arc<dyn Publisher>) -> DeferredPublish {
        DeferredPublish { publisher, messages: Vec::new() }
    }

    pub(crate) fn take_from_run(&mut self, reply: &mut Value) {
        let Value::Array(replies) = reply else { return };
        for reply in replies.iter_mut().filter(|reply| matches!(reply, Value::Map(_))) {
            *reply = of_script(std::mem::replace(reply, Value::Null), &mut self.messages);
        }
    }

    /// The approximate size in memory.
    pub fn bytes(&self) -> usize {
        self.messages
            .iter()
            .map(|(_, message)| message.channel.len() + message.payload.len() + size_of::<Publication>())
            .sum()
    }

    /// Publishes the messages and writes the subscriber counts into `reply`.
    pub fn publish(self, reply: &mut Value) {
        for (count, message) in self.messages {
            let received = Value::Integer(self.publisher.publish(&message) as i64);
            match (count, &mut *reply) {
                (CountTarget::Whole, reply) => *reply = received,
                (CountTarget::At(index), Value::Array(replies)) => {
                    if let Some(reply) = replies.get_mut(index) {
                        *reply = received;
                    }
                }
                _ => {}
            }
        }
    }
}

fn of_script(reply: Value, messages: &mut Vec<(CountTarget, Publication)>) -> Value {
    let (reply, published) = consort_data::script::split_messages(reply);
    messages.extend(published.into_iter().map(|(in_shard, channel, text)| {
        (CountTarget::Discard, Publication { sharded: in_shard, channel, payload: text })
    }));
    reply
}

/// The messages that a transaction may publish.
#[derive(Debug)]
pub struct TransactionPublishes {
    pub publisher: Arc<dyn Publisher>,
    /// The ascending indexes of scripts that may publish.
    pub scripts: Vec<usize>,
    /// The messages of `PUBLISH` commands, by ascending index.
    pub messages: Vec<(usize, Publication)>,
}

impl TransactionPublishes {
    /// Collects the messages of a completed transaction in command order, extracting those of scripts from
    /// `replies`.
    pub fn resolve(self, replies: &mut [Value]) -> DeferredPublish {
        let mut messages = Vec::with_capacity(self.messages.len());
        let mut published = self.messages.into_iter().peekable();
        for index in self.scripts {
            while let Some((before, message)) = published.next_if(|(other, _)| *other < index) {
                messages.push((CountTarget::At(before), message));
            }
            if let Some(reply) = replies.get_mut(index) {
                *reply = of_script(std::mem::replace(reply, Value::Null), &mut messages);
            }
        }
        messages.extend(published.map(|(index, message)| (CountTarget::At(index), message)));
        DeferredPublish { publisher: self.publisher, messages }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use bytes::Bytes;
    use consort_cluster::model::request::Reply;
    use consort_resp::Protocol;

    use super::*;
    use crate::replies::{Finisher, ReplyStyle};
    use crate::testing::Pipeline;

    const NORMAL: ReplyStyle = ReplyStyle { protocol: Protocol::Resp3, silent: false };

    /// Records payloads, and reports one more subscriber each time.
    #[derive(Debug, Default)]
    struct Recorder(Mutex<Vec<Bytes>>);

    impl Publisher for Recorder {
        fn publish(&self, message: &Publication) -> usize {
            let mut received = self.0.lock().unwrap();
            received.push(message.payload.clone());
            received.len()
        }
    }

    impl Recorder {
        fn texts(&self) -> Vec<Bytes> {
            std::mem::take(&mut *self.0.lock().unwrap())
        }
    }

    fn publication(text: &'static str) -> Publication {
        Publication { sharded: false, channel: Bytes::from("c"), payload: Bytes::from(text) }
    }

    /// The result of a script that published `text`.
    fn of_script(text: &'static str) -> Value {
        let messages = Value::Array(vec![Value::Integer(0), Value::bulk("c"), Value::bulk(text)]);
        Value::Map(vec![(Value::Null, Value::Integer(7)), (Value::Null, Value::Array(vec![messages]))])
    }

    #[test]
    fn publish_waits_for_earlier_replies() {
        let received = Arc::<Recorder>::default();
        let mut pipeline = Pipeline::default();
        let publish = |text| DeferredPublish::one(received.clone(), publication(text));
        pipeline.publish(NORMAL, Value::Null, publish("a"));
        assert_eq!(received.texts(), ["a"]);
        let write = pipeline.wait(NORMAL, Finisher::Plain, 1, true, 0);
        let script = pipeline.wait(NORMAL, Finisher::Script(received.clone()), 1, true, 0);
        pipeline.publish(ReplyStyle { silent: true, ..NORMAL }, Value::Null, publish("c"));
        pipeline.complete(script, 0, Reply::Done(of_script("b")));
        assert!(received.texts().is_empty());
        pipeline.complete(write, 0, Reply::Done(Value::OK));
        assert_eq!(received.texts(), ["b", "c"]);
        assert!(pipeline.is_empty());
    }

    #[test]
    fn abandoned_connection_still_publishes() {
        let received = Arc::<Recorder>::default();
        let mut pipeline = Pipeline::default();
        let script = pipeline.wait(NORMAL, Finisher::Script(received.clone()), 1, true, 0);
        pipeline.publish(NORMAL, Value::Null, DeferredPublish::one(received.clone(), publication("b")));
        pipeline.abandon();
        assert!(received.texts().is_empty());
        pipeline.complete(script, 0, Reply::Done(of_script("a")));
        assert_eq!(received.texts(), ["a", "b"]);
        assert_eq!((pipeline.len(), pipeline.reply_bytes()), (0, 0));
    }

    #[test]
    fn transaction_publishes_in_order_and_preserves_maps() {
        let received = Arc::<Recorder>::default();
        let map = Value::Map(vec![(Value::bulk("f"), Value::bulk("v"))]);
        let publishes = || TransactionPublishes {
            publisher: received.clone(),
            scripts: vec![2],
            messages: vec![(1, publication("a")), (3, publication("c"))],
        };
        let mut replies = vec![map.clone(), Value::Null, of_script("b"), Value::Null];
        let deferred = publishes().resolve(&mut replies);
        let mut reply = Value::Array(replies);
        deferred.publish(&mut reply);
        assert_eq!(reply, Value::Array(vec![map, Value::Integer(1), Value::Integer(7), Value::Integer(3)]));
        assert_eq!(received.texts(), ["a", "b", "c"]);
        let mut pipeline = Pipeline::default();
        let finish = Finisher::Transaction {
            local: Vec::new(),
            publishes: Some(Box::new(publishes())),
            is_held: false,
        };
        let slot = pipeline.wait(NORMAL, finish, 1, true, 0);
        pipeline.complete(slot, 0, Reply::Done(Value::NullArray));
        assert!(received.texts().is_empty(), "the transaction was aborted");
    }

    #[test]
    fn blocked_client_receives_pushes() {
        let mut pipeline = Pipeline::default();
        let slot = pipeline.wait(NORMAL, Finisher::Plain, 1, true, 0);
        let message = || Value::Push(vec![Value::bulk("message")]);
        pipeline.push_message(Protocol::Resp3, message(), false, true);
        assert_eq!(pipeline.len(), 1, "the message was encoded at once");
        pipeline.ready(NORMAL, Value::Push(vec![Value::bulk("subscribe")]));
        pipeline.push_message(Protocol::Resp3, message(), false, true);
        assert_eq!(pipeline.len(), 3, "a message must not overtake the subscription's confirmation");
        pipeline.complete(slot, 0, Reply::Done(Value::Null));
        assert!(pipeline.is_empty());
    }
}
