//! Publish and subscribe: what is said in a channel goes to every node once, and there to whoever listens.
//!
//! Nothing is kept. Who is not connected in that moment, or is cut off, has not heard it, as in Redis Cluster. What one connection says comes in its order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use consort_data::glob::matches;
use consort_resp::Value;

use crate::state::clients::Client;

/// A space of names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Space {
    /// `SUBSCRIBE`
    Channels = 0,
    /// `PSUBSCRIBE`: patterns of channels.
    Patterns = 1,
    /// `SSUBSCRIBE`
    Shards = 2,
    /// `MONITOR`: there is one name, which is empty.
    Commands = 3,
}

impl Space {
    /// What a client is told that has begun to listen, or does so no more.
    pub fn words(self) -> [&'static str; 2] {
        match self {
            Space::Channels => ["subscribe", "unsubscribe"],
            Space::Patterns => ["psubscribe", "punsubscribe"],
            Space::Shards => ["ssubscribe", "sunsubscribe"],
            Space::Commands => ["monitor", "reset"],
        }
    }
}

/// What was said.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Said {
    /// In a shard channel?
    pub in_shard: bool,
    /// The channel.
    pub channel: Bytes,
    /// The text.
    pub text: Bytes,
}

impl Said {
    /// The bytes for another node.
    pub fn encode(&self, out: &mut BytesMut) {
        out.put_u8(self.in_shard.into());
        out.put_u32_le(self.channel.len() as u32);
        out.extend_from_slice(&self.channel);
        out.extend_from_slice(&self.text);
    }

    /// What these bytes say; `None`: nothing.
    pub fn decode(mut bytes: Bytes) -> Option<Said> {
        if bytes.len() < 5 {
            return None;
        }
        let in_shard = bytes.get_u8() == 1;
        let length = bytes.get_u32_le() as usize;
        if length > bytes.len() {
            return None;
        }
        let channel = bytes.split_to(length);
        Some(Said { in_shard, channel, text: bytes })
    }
}

/// A connection that listens.
#[derive(Clone, Debug)]
pub struct Listener {
    /// The worker that has it.
    pub worker: usize,
    /// The connection.
    pub client: Arc<Client>,
}

/// Who listens to what at this node.
#[derive(Debug, Default)]
pub struct Channels {
    known: RwLock<Known>,
    /// Does anybody want to see commands?
    shows_commands: AtomicBool,
}

/// What somebody listens to.
pub type Name = (Space, Bytes);

/// What `MONITOR` listens to.
pub const COMMANDS: Name = (Space::Commands, Bytes::new());

/// By connection, since each is told once for each name.
type Known = BTreeMap<Name, BTreeMap<u64, Listener>>;

/// Somebody is to hear something.
#[derive(Clone, Debug)]
pub struct Told {
    /// Who.
    pub listener: Listener,
    /// Since it listens to this; `None`: whatever it listens to.
    pub name: Option<Name>,
    /// What.
    pub message: Value,
}

impl Channels {
    /// Whom to tell, for what name, and how.
    pub fn hear(&self, said: &Said) -> Vec<Told> {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        let mut told = Vec::new();
        let [channel, text] = [&said.channel, &said.text].map(|bytes| Value::Bulk(bytes.clone()));
        let (space, word) =
            if said.in_shard { (Space::Shards, "smessage") } else { (Space::Channels, "message") };
        let heard = (space, said.channel.clone());
        let listeners = known.get(&heard).into_iter().flat_map(BTreeMap::values);
        told.extend(listeners.map(|listener| Told {
            listener: listener.clone(),
            name: Some(heard.clone()),
            message: Value::Push(vec![Value::bulk(word), channel.clone(), text.clone()]),
        }));
        let patterns = known.range((Space::Patterns, Bytes::new())..(Space::Shards, Bytes::new()));
        for (name, listeners) in patterns.filter(|_| !said.in_shard) {
            if matches(&name.1, &said.channel) {
                let message = || {
                    let pattern = Value::Bulk(name.1.clone());
                    Value::Push(vec![Value::bulk("pmessage"), pattern, channel.clone(), text.clone()])
                };
                told.extend(listeners.values().map(|listener| Told {
                    listener: listener.clone(),
                    name: Some(name.clone()),
                    message: message(),
                }));
            }
        }
        told
    }

    /// Does anybody want to see commands? This is asked with each.
    pub fn shows_commands(&self) -> bool {
        self.shows_commands.load(Ordering::Relaxed)
    }

    /// Whom to show a command, as this line.
    pub fn show(&self, line: String) -> Vec<Told> {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        let (name, line) = (COMMANDS, Value::Simple(line.into()));
        let listeners = known.get(&name).into_iter().flat_map(BTreeMap::values).cloned();
        listeners.map(|listener| Told { listener, name: Some(name.clone()), message: line.clone() }).collect()
    }

    /// Does this connection still listen to that name?
    pub fn has(&self, name: &Name, client: u64) -> bool {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        known.get(name).is_some_and(|listeners| listeners.contains_key(&client))
    }

    /// What a connection listens to.
    pub fn heard_by(&self, client: u64) -> Vec<Name> {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        known
            .iter()
            .filter(|(_, listeners)| listeners.contains_key(&client))
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// The names that somebody listens to, and how many do.
    pub fn names(&self, space: Space) -> Vec<(Bytes, usize)> {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        let of_space = known.iter().filter(|((other, _), _)| *other == space);
        of_space.map(|((_, name), listeners)| (name.clone(), listeners.len())).collect()
    }

    /// How many listen to a name.
    pub fn listeners(&self, space: Space, name: &Bytes) -> usize {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        known.get(&(space, name.clone())).map_or(0, BTreeMap::len)
    }

    fn change(&self, change: impl FnOnce(&mut Known)) {
        let mut known = self.known.write().unwrap_or_else(PoisonError::into_inner);
        change(&mut known);
        self.shows_commands.store(known.contains_key(&COMMANDS), Ordering::Relaxed);
    }
}

/// What one connection listens to, until it ends.
#[derive(Debug)]
pub struct Listening {
    channels: Arc<Channels>,
    listener: Listener,
    names: BTreeSet<Name>,
    /// How many there are of each space.
    counts: [usize; 4],
}

impl Listening {
    /// Of a connection that listens to nothing yet.
    pub fn new(channels: Arc<Channels>, listener: Listener) -> Listening {
        Listening { channels, listener, names: BTreeSet::new(), counts: [0; 4] }
    }

    /// Does it listen to a channel?
    pub fn is_any(&self) -> bool {
        self.counts[..3] != [0; 3]
    }

    /// Listens to one name more. Returns to how many of such it does then.
    pub fn begin(&mut self, space: Space, name: &Bytes) -> usize {
        // The name stands in a buffer with all else that came with it.
        let name = Bytes::copy_from_slice(name);
        if self.names.insert((space, name.clone())) {
            self.counts[space as usize] += 1;
            let listener = self.listener.clone();
            self.channels.change(|known| {
                known.entry((space, name)).or_default().insert(listener.client.id, listener);
            });
        }
        self.count(space)
    }

    /// Listens to it no more. Returns to how many of such it still does.
    pub fn end(&mut self, space: Space, name: &Bytes) -> usize {
        let place = (space, name.clone());
        if self.names.remove(&place) {
            self.counts[space as usize] -= 1;
            self.channels.change(|known| leave(known, &place, self.listener.client.id));
        }
        self.count(space)
    }

    /// The names of a space.
    pub fn names(&self, space: Space) -> Vec<Bytes> {
        self.names.iter().filter(|(other, _)| *other == space).map(|(_, name)| name.clone()).collect()
    }

    /// Listens to nothing.
    pub fn end_all(&mut self) {
        let names = std::mem::take(&mut self.names);
        if !names.is_empty() {
            self.channels.change(|known| {
                names.iter().for_each(|place| leave(known, place, self.listener.client.id));
            });
        }
        self.counts = [0; 4];
        self.note();
    }

    /// Channels and patterns are counted together, as in Redis.
    fn count(&self, space: Space) -> usize {
        self.note();
        let [channels, patterns, shards, _] = self.counts;
        if space == Space::Shards { shards } else { channels + patterns }
    }

    /// What `CLIENT LIST` shows.
    fn note(&self) {
        for (shown, count) in self.listener.client.listens.iter().zip(self.counts) {
            shown.store(count, Ordering::Relaxed);
        }
    }
}

impl Drop for Listening {
    fn drop(&mut self) {
        self.end_all();
    }
}

fn leave(known: &mut Known, place: &Name, client: u64) {
    if let Some(listeners) = known.get_mut(place) {
        listeners.remove(&client);
        if listeners.is_empty() {
            known.remove(place);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn said(channel: &str, in_shard: bool) -> Said {
        Said { in_shard, channel: Bytes::from(channel.to_owned()), text: Bytes::from("text") }
    }

    #[test]
    fn who_listens_is_told_once_for_each_name_that_fits() {
        let channels = Arc::<Channels>::default();
        let somewhere = std::net::SocketAddr::from(([127, 0, 0, 1], 1));
        let [mut one, mut other] = [1, 2].map(|id| {
            let client = Arc::new(Client::new(id, somewhere, somewhere, 0));
            Listening::new(channels.clone(), Listener { worker: 0, client })
        });
        assert_eq!(one.begin(Space::Channels, &Bytes::from("news")), 1);
        assert_eq!(one.begin(Space::Channels, &Bytes::from("news")), 1);
        assert_eq!(one.begin(Space::Patterns, &Bytes::from("n*")), 2);
        assert_eq!(one.begin(Space::Shards, &Bytes::from("news")), 1);
        other.begin(Space::Patterns, &Bytes::from("*s"));
        assert_eq!(channels.hear(&said("news", false)).len(), 3);
        assert_eq!(channels.hear(&said("news", true)).len(), 1);
        assert_eq!(channels.hear(&said("old", false)).len(), 0);
        assert_eq!(one.end(Space::Channels, &Bytes::from("news")), 1);
        assert_eq!(channels.hear(&said("news", false)).len(), 2);
        drop((one, other));
        assert!(channels.known.read().unwrap().is_empty());
    }

    proptest! {
        #[test]
        fn what_was_said_goes_to_others_whole(in_shard: bool, channel: Vec<u8>, text: Vec<u8>) {
            let said = Said { in_shard, channel: channel.into(), text: text.into() };
            let mut bytes = BytesMut::new();
            said.encode(&mut bytes);
            prop_assert_eq!(Said::decode(bytes.freeze()), Some(said));
        }

        #[test]
        fn no_bytes_are_too_odd(bytes: Vec<u8>) {
            let _ = Said::decode(bytes.into());
        }
    }
}
