//! What commands say in channels: `PUBLISH`, and scripts and transactions with it.
//!
//! Whoever hears it may look for what the commands before it did. So it is said when all of those are answered, in the order of its connection, and only if
//! the command was done.

use std::fmt::Debug;
use std::sync::Arc;

use consort_resp::Value;

use crate::state::pubsub::Said;

/// Says something to all who listen, at any node.
pub trait Speaks: Debug {
    /// Returns how many hear it at this node.
    fn say(&self, said: &Said) -> usize;
}

/// Where a reply says how many have heard it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Count {
    /// Nowhere: a script was told before that nobody has.
    Untold,
    /// It is the reply.
    Whole,
    /// There among the replies of a transaction.
    At(usize),
}

/// What is to be said when its turn comes.
#[derive(Debug)]
pub struct Saying {
    speaker: Arc<dyn Speaks>,
    said: Vec<(Count, Said)>,
}

impl Saying {
    /// Of `PUBLISH`.
    pub fn one(speaker: Arc<dyn Speaks>, said: Said) -> Saying {
        Saying { speaker, said: vec![(Count::Whole, said)] }
    }

    /// Of a script, with its reply.
    pub fn of_script(speaker: Arc<dyn Speaks>, reply: Value) -> (Value, Option<Saying>) {
        let mut said = Vec::new();
        let reply = of_script(reply, &mut said);
        (reply, (!said.is_empty()).then_some(Saying { speaker, said }))
    }

    /// What it holds in memory, about.
    pub fn bytes(&self) -> usize {
        self.said.iter().map(|(_, said)| said.channel.len() + said.text.len() + size_of::<Said>()).sum()
    }

    /// Says it, and puts into the reply who has heard it.
    pub fn say(self, reply: &mut Value) {
        for (count, said) in self.said {
            let heard = Value::Integer(self.speaker.say(&said) as i64);
            match (count, &mut *reply) {
                (Count::Whole, reply) => *reply = heard,
                (Count::At(place), Value::Array(replies)) => {
                    if let Some(reply) = replies.get_mut(place) {
                        *reply = heard;
                    }
                }
                _ => {}
            }
        }
    }
}

fn of_script(reply: Value, said: &mut Vec<(Count, Said)>) -> Value {
    let (reply, wanted) = consort_data::script::said(reply);
    said.extend(
        wanted.into_iter().map(|(in_shard, channel, text)| (Count::Untold, Said { in_shard, channel, text })),
    );
    reply
}

/// What a transaction may say.
#[derive(Debug)]
pub struct Says {
    /// To whom.
    pub speaker: Arc<dyn Speaks>,
    /// The places of scripts that may say something, rising.
    pub scripts: Vec<usize>,
    /// What `PUBLISH` says, with its places, rising.
    pub said: Vec<(usize, Said)>,
}

impl Says {
    /// The transaction was done, with these replies: what is to be said, in the order of its commands.
    pub fn by(self, replies: &mut [Value]) -> Saying {
        let mut said = Vec::with_capacity(self.said.len());
        let mut published = self.said.into_iter().peekable();
        for place in self.scripts {
            while let Some((before, what)) = published.next_if(|(other, _)| *other < place) {
                said.push((Count::At(before), what));
            }
            if let Some(reply) = replies.get_mut(place) {
                *reply = of_script(std::mem::replace(reply, Value::Null), &mut said);
            }
        }
        said.extend(published.map(|(place, what)| (Count::At(place), what)));
        Saying { speaker: self.speaker, said }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use bytes::Bytes;
    use consort_replication::model::request::Reply;
    use consort_resp::Protocol;

    use super::*;
    use crate::worker::replies::{Finish, Manner, Pipeline};

    const LOUD: Manner = Manner { protocol: Protocol::Resp3, silent: false };

    /// Remembers the texts; one more hears each.
    #[derive(Debug, Default)]
    struct Heard(Mutex<Vec<Bytes>>);

    impl Speaks for Heard {
        fn say(&self, said: &Said) -> usize {
            let mut heard = self.0.lock().unwrap();
            heard.push(said.text.clone());
            heard.len()
        }
    }

    impl Heard {
        fn texts(&self) -> Vec<Bytes> {
            std::mem::take(&mut *self.0.lock().unwrap())
        }
    }

    fn said(text: &'static str) -> Said {
        Said { in_shard: false, channel: Bytes::from("c"), text: Bytes::from(text) }
    }

    /// The reply of a script that has said this.
    fn of_script(text: &'static str) -> Value {
        let said = Value::Array(vec![Value::Integer(0), Value::bulk("c"), Value::bulk(text)]);
        Value::Map(vec![(Value::Null, Value::Integer(7)), (Value::Null, Value::Array(vec![said]))])
    }

    #[test]
    fn nothing_is_said_before_what_stands_before_it_is_answered() {
        let heard = Arc::<Heard>::default();
        let mut pipeline = Pipeline::default();
        let publish = |text| Saying::one(heard.clone(), said(text));
        pipeline.say(LOUD, Value::Null, publish("a"));
        assert_eq!(heard.texts(), ["a"]);
        let write = pipeline.wait(LOUD, Finish::Plain, 1, true, 0);
        let script = pipeline.wait(LOUD, Finish::Script(heard.clone()), 1, true, 0);
        pipeline.say(Manner { silent: true, ..LOUD }, Value::Null, publish("c"));
        pipeline.complete(script, 0, Reply::Done(of_script("b")));
        assert!(heard.texts().is_empty());
        pipeline.complete(write, 0, Reply::Done(Value::OK));
        assert_eq!(heard.texts(), ["b", "c"]);
        assert!(pipeline.is_empty());
    }

    #[test]
    fn what_was_done_is_said_though_nobody_waits_for_the_answer() {
        let heard = Arc::<Heard>::default();
        let mut pipeline = Pipeline::default();
        let script = pipeline.wait(LOUD, Finish::Script(heard.clone()), 1, true, 0);
        pipeline.say(LOUD, Value::Null, Saying::one(heard.clone(), said("b")));
        pipeline.abandon();
        assert!(heard.texts().is_empty());
        pipeline.complete(script, 0, Reply::Done(of_script("a")));
        assert_eq!(heard.texts(), ["a", "b"]);
        assert_eq!((pipeline.len(), pipeline.reply_bytes()), (0, 0));
    }

    #[test]
    fn a_transaction_speaks_in_the_order_of_its_commands_and_leaves_maps_as_they_are() {
        let heard = Arc::<Heard>::default();
        let map = Value::Map(vec![(Value::bulk("f"), Value::bulk("v"))]);
        let says =
            || Says { speaker: heard.clone(), scripts: vec![2], said: vec![(1, said("a")), (3, said("c"))] };
        let mut replies = vec![map.clone(), Value::Null, of_script("b"), Value::Null];
        let saying = says().by(&mut replies);
        let mut reply = Value::Array(replies);
        saying.say(&mut reply);
        assert_eq!(reply, Value::Array(vec![map, Value::Integer(1), Value::Integer(7), Value::Integer(3)]));
        assert_eq!(heard.texts(), ["a", "b", "c"]);
        let mut pipeline = Pipeline::default();
        let finish = Finish::Transaction { local: Vec::new(), says: Some(Box::new(says())) };
        let place = pipeline.wait(LOUD, finish, 1, true, 0);
        pipeline.complete(place, 0, Reply::Done(Value::NullArray));
        assert!(heard.texts().is_empty(), "it was not done");
    }

    #[test]
    fn who_waits_for_an_element_hears_what_it_listens_for() {
        let mut pipeline = Pipeline::default();
        let place = pipeline.wait(LOUD, Finish::Plain, 1, true, 0);
        let message = || Value::Push(vec![Value::bulk("message")]);
        pipeline.tell(Protocol::Resp3, message(), false, true);
        assert_eq!(pipeline.len(), 1, "it is on its way");
        pipeline.ready(LOUD, Value::Push(vec![Value::bulk("subscribe")]));
        pipeline.tell(Protocol::Resp3, message(), false, true);
        assert_eq!(pipeline.len(), 3, "nothing is told before the client knows that it listens");
        pipeline.complete(place, 0, Reply::Done(Value::Null));
        assert!(pipeline.is_empty());
    }
}
