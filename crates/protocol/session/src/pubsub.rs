//! Publish/subscribe. A message is sent once to each node with subscribers, which delivers it to them.
//!
//! Messages are not stored: as in Redis Cluster, a subscriber that is disconnected or cut off misses them.
//! Messages from one connection arrive in order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use consort_data::glob::matches;
use consort_resp::{Protocol, Value};
use consort_types::planted;

use crate::bug::Bug;
use crate::client::Client;

/// The kind of a subscription. Each kind has its own namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChannelKind {
    Channels = 0,
    Patterns = 1,
    Shards = 2,
    /// `MONITOR`, whose only name is the empty one.
    Monitor = 3,
}

impl ChannelKind {
    pub fn of_message(is_sharded: bool) -> ChannelKind {
        if is_sharded { ChannelKind::Shards } else { ChannelKind::Channels }
    }

    /// The words that confirm subscribing and unsubscribing.
    pub fn confirmations(self) -> [&'static str; 2] {
        match self {
            ChannelKind::Channels => ["subscribe", "unsubscribe"],
            ChannelKind::Patterns => ["psubscribe", "punsubscribe"],
            ChannelKind::Shards => ["ssubscribe", "sunsubscribe"],
            ChannelKind::Monitor => ["monitor", "reset"],
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Publication {
    pub sharded: bool,
    pub channel: Bytes,
    pub payload: Bytes,
}

impl Publication {
    pub fn encode(&self, out: &mut BytesMut) {
        out.put_u8(self.sharded.into());
        out.put_u32_le(self.channel.len() as u32);
        out.extend_from_slice(&self.channel);
        out.extend_from_slice(&self.payload);
    }

    pub fn decode(mut bytes: Bytes) -> Option<Publication> {
        if bytes.len() < 5 {
            return None;
        }
        let sharded = bytes.get_u8() == 1;
        let length = bytes.get_u32_le() as usize;
        if length > bytes.len() {
            return None;
        }
        let channel = bytes.split_to(length);
        Some(Publication { sharded, channel, payload: bytes })
    }
}

#[derive(Debug)]
pub struct Channels<C> {
    topics: RwLock<TopicMap<C>>,
    /// The subscriber counts that other nodes have yet to be told.
    changes: Mutex<BTreeMap<Topic, usize>>,
    /// The number of topics, indexed by `ChannelKind`.
    topic_counts: [AtomicUsize; 4],
    pub planted: Option<Bug>,
}

impl<C> Default for Channels<C> {
    fn default() -> Self {
        Channels {
            topics: RwLock::default(),
            changes: Mutex::default(),
            topic_counts: Default::default(),
            planted: None,
        }
    }
}

pub type Topic = (ChannelKind, Bytes);

pub const MONITOR_TOPIC: Topic = (ChannelKind::Monitor, Bytes::new());

/// Subscribers are keyed by connection id, because each gets one delivery per topic.
type TopicMap<C> = BTreeMap<Topic, BTreeMap<u64, Arc<C>>>;

#[derive(Debug)]
pub struct Push<C> {
    pub subscriber: Arc<C>,
    /// The subscription that matched; `None` delivers regardless of subscriptions.
    pub topic: Option<Topic>,
    pub message: Value,
}

impl<C: Client> Channels<C> {
    fn topics(&self) -> RwLockReadGuard<'_, TopicMap<C>> {
        self.topics.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn deliveries_for(&self, publication: &Publication) -> Vec<Push<C>> {
        let topics = self.topics();
        let mut deliveries = Vec::new();
        let channel = || Value::Bulk(publication.channel.clone());
        let text = || Value::Bulk(publication.payload.clone());
        let (kind, word) = if publication.sharded {
            (ChannelKind::Shards, "smessage")
        } else {
            (ChannelKind::Channels, "message")
        };
        let topic = (kind, publication.channel.clone());
        let subscribers = topics.get(&topic).into_iter().flat_map(BTreeMap::values);
        deliveries.extend(subscribers.map(|subscriber| Push {
            subscriber: subscriber.clone(),
            topic: Some(topic.clone()),
            message: Value::Push(vec![Value::bulk(word), channel(), text()]),
        }));
        let patterns =
            topics.range((ChannelKind::Patterns, Bytes::new())..(ChannelKind::Shards, Bytes::new()));
        for (name, subscribers) in patterns.filter(|_| !publication.sharded) {
            if matches(&name.1, &publication.channel) {
                let message = || {
                    let pattern = Value::Bulk(name.1.clone());
                    Value::Push(vec![Value::bulk("pmessage"), pattern, channel(), text()])
                };
                deliveries.extend(subscribers.values().map(|subscriber| Push {
                    subscriber: subscriber.clone(),
                    topic: Some(name.clone()),
                    message: message(),
                }));
            }
        }
        deliveries
    }

    /// Checked for every command.
    pub fn has_monitors(&self) -> bool {
        self.topic_count(ChannelKind::Monitor) > 0
    }

    pub fn topic_count(&self, kind: ChannelKind) -> usize {
        self.topic_counts[kind as usize].load(Ordering::Relaxed)
    }

    pub fn monitor_deliveries(&self, line: String) -> Vec<Push<C>> {
        let topics = self.topics();
        let (topic, line) = (MONITOR_TOPIC, Value::Simple(line.into()));
        let subscribers = topics.get(&topic).into_iter().flat_map(BTreeMap::values).cloned();
        subscribers
            .map(|subscriber| Push { subscriber, topic: Some(topic.clone()), message: line.clone() })
            .collect()
    }

    /// Whether a push that has reached its connection may still be sent. A client that has unsubscribed
    /// meanwhile would mistake it for the reply to its next command.
    pub fn is_expected(&self, Push { subscriber, topic, .. }: &Push<C>) -> bool {
        match topic {
            _ if planted!(self, Bug::MessageAfterUnsubscribe) => true,
            Some(topic) => self.topics().get(topic).is_some_and(|all| all.contains_key(&subscriber.id())),
            None => subscriber.protocol() == Protocol::Resp3,
        }
    }

    pub fn topics_by_client(&self) -> BTreeMap<u64, Vec<Topic>> {
        let mut by_client = BTreeMap::<u64, Vec<Topic>>::new();
        for (topic, subscribers) in self.topics().iter() {
            subscribers.keys().for_each(|client| by_client.entry(*client).or_default().push(topic.clone()));
        }
        by_client
    }

    /// The subscribed names of one kind, with their subscriber counts.
    pub fn names(&self, kind: ChannelKind) -> Vec<(Bytes, usize)> {
        let topics = self.topics();
        let of_kind = topics.range((kind, Bytes::new())..).take_while(|((other, _), _)| *other == kind);
        of_kind.map(|((_, name), subscribers)| (name.clone(), subscribers.len())).collect()
    }

    pub fn subscriber_count(&self, kind: ChannelKind, name: &Bytes) -> usize {
        let topics = self.topics();
        topics.get(&(kind, name.clone())).map_or(0, BTreeMap::len)
    }

    /// The deliveries that a message would cause on this node.
    pub fn receiver_count(&self, kind: ChannelKind, channel: &Bytes) -> usize {
        let topics = self.topics();
        let patterns =
            topics.range((ChannelKind::Patterns, Bytes::new())..(ChannelKind::Shards, Bytes::new()));
        let matching = patterns
            .take_while(|_| kind == ChannelKind::Channels)
            .filter(|((_, pattern), _)| matches(pattern, channel));
        matching
            .chain(topics.get_key_value(&(kind, channel.clone())))
            .map(|(_, subscribers)| subscribers.len())
            .sum()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.topics().is_empty()
    }

    pub(crate) fn counts_from<T>(
        &self,
        first: &Topic,
        read: impl FnOnce(&mut dyn Iterator<Item = (Topic, usize)>) -> T,
    ) -> T {
        read(&mut self.topics().range(first..).map(|(topic, subscribers)| (topic.clone(), subscribers.len())))
    }

    pub(crate) fn take_changes(&self) -> BTreeMap<Topic, usize> {
        std::mem::take(&mut self.changes.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn change(&self, topic: Topic, change: impl FnOnce(&mut BTreeMap<u64, Arc<C>>)) {
        let mut topics = self.topics.write().unwrap_or_else(PoisonError::into_inner);
        let others = topics.len();
        let subscribers = topics.entry(topic.clone()).or_default();
        change(subscribers);
        let count = subscribers.len();
        if count == 0 {
            topics.remove(&topic);
        }
        self.topic_counts[topic.0 as usize].fetch_add(topics.len().wrapping_sub(others), Ordering::Relaxed);
        self.changes.lock().unwrap_or_else(PoisonError::into_inner).insert(topic, count);
    }
}

/// Limits on one connection.
const MAX_SUBSCRIPTIONS: usize = 1_000_000;
const MAX_NAME_BYTES: usize = 64 << 20;

/// One connection's subscriptions, which are removed on drop.
#[derive(Debug)]
pub struct Subscriptions<C: Client> {
    channels: Arc<Channels<C>>,
    subscriber: Arc<C>,
    names: BTreeSet<Topic>,
    name_bytes: usize,
    /// About how many of its topics had no subscriber before.
    new_topics: usize,
    /// Indexed by `ChannelKind`.
    counts: [usize; 4],
}

impl<C: Client> Subscriptions<C> {
    pub fn new(channels: Arc<Channels<C>>, subscriber: Arc<C>) -> Self {
        Subscriptions {
            channels,
            subscriber,
            names: BTreeSet::new(),
            name_bytes: 0,
            new_topics: 0,
            counts: [0; 4],
        }
    }

    /// Whether there is any subscription other than `MONITOR`.
    pub fn has_any(&self) -> bool {
        self.counts[..3] != [0; 3]
    }

    pub fn total(&self) -> usize {
        self.names.len()
    }

    /// Approximate; includes the node's index.
    #[inline]
    pub fn memory_bytes(&self) -> usize {
        const SUBSCRIPTION_BYTES: usize = 112;
        const TOPIC_BYTES: usize = 304;
        self.name_bytes
            + self.names.len() * SUBSCRIPTION_BYTES
            + self.new_topics.min(self.names.len()) * TOPIC_BYTES
    }

    /// Fails if subscribing to all of `names` would exceed the connection's limits.
    pub fn check_room(&self, kind: ChannelKind, names: &[Bytes]) -> Result<(), Value> {
        let new: BTreeSet<&Bytes> =
            names.iter().filter(|&name| !self.names.contains(&(kind, name.clone()))).collect();
        let bytes = self.name_bytes + new.iter().map(|name| name.len()).sum::<usize>();
        if self.names.len() + new.len() <= MAX_SUBSCRIPTIONS && bytes <= MAX_NAME_BYTES {
            return Ok(());
        }
        Err(Value::error(format!(
            "ERR a connection may have at most {MAX_SUBSCRIPTIONS} subscriptions, with {} MiB of names",
            MAX_NAME_BYTES >> 20
        )))
    }

    /// Subscribes and returns the subscription count for the reply.
    pub fn subscribe(&mut self, kind: ChannelKind, name: &Bytes) -> usize {
        // Copy the name so that it does not pin the whole read buffer.
        let name = Bytes::copy_from_slice(name);
        if self.names.insert((kind, name.clone())) {
            self.counts[kind as usize] += 1;
            self.name_bytes += name.len();
            let subscriber = self.subscriber.clone();
            self.channels.change((kind, name), |subscribers| {
                self.new_topics =
                    (self.new_topics + usize::from(subscribers.is_empty())).min(self.names.len());
                subscribers.insert(subscriber.id(), subscriber);
            });
        }
        self.count(kind)
    }

    /// Unsubscribes and returns the subscription count for the reply.
    pub fn unsubscribe(&mut self, kind: ChannelKind, name: &Bytes) -> usize {
        let topic = (kind, name.clone());
        if self.names.remove(&topic) {
            self.counts[kind as usize] -= 1;
            self.name_bytes -= name.len();
            self.channels.change(topic, |subscribers| drop(subscribers.remove(&self.subscriber.id())));
        }
        self.count(kind)
    }

    pub fn names(&self, kind: ChannelKind) -> Vec<Bytes> {
        self.names.iter().filter(|(other, _)| *other == kind).map(|(_, name)| name.clone()).collect()
    }

    pub fn unsubscribe_all(&mut self) {
        for topic in std::mem::take(&mut self.names) {
            self.channels.change(topic, |subscribers| drop(subscribers.remove(&self.subscriber.id())));
        }
        (self.counts, self.name_bytes) = ([0; 4], 0);
        self.subscriber.on_subscriptions(self.counts);
    }

    /// Channels and patterns are counted together, as in Redis.
    fn count(&self, kind: ChannelKind) -> usize {
        self.subscriber.on_subscriptions(self.counts);
        let [channels, patterns, shards, _] = self.counts;
        if kind == ChannelKind::Shards { shards } else { channels + patterns }
    }
}

impl<C: Client> Drop for Subscriptions<C> {
    fn drop(&mut self) {
        self.unsubscribe_all();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::TestClient;

    fn publication(channel: &str, sharded: bool) -> Publication {
        Publication { sharded, channel: Bytes::from(channel.to_owned()), payload: Bytes::from("text") }
    }

    #[test]
    fn subscriptions_are_bounded() {
        let kind = ChannelKind::Channels;
        let client = Arc::new(TestClient(1));
        let mut own = Subscriptions::new(Arc::default(), client);
        let (long, short) = ([Bytes::from(vec![0; MAX_NAME_BYTES])], [Bytes::from("a")]);
        own.subscribe(kind, &long[0]);
        assert!(own.check_room(kind, &long).is_ok() && own.check_room(kind, &short).is_err());
        own.unsubscribe(kind, &long[0]);
        assert!(own.check_room(kind, &short).is_ok());
        let many: Vec<Bytes> =
            (0..=MAX_SUBSCRIPTIONS).map(|number| number.to_be_bytes().to_vec().into()).collect();
        assert!(own.check_room(kind, &many).is_err());
    }

    #[test]
    fn subscriber_gets_one_delivery_per_matching_subscription() {
        let channels = Arc::<Channels<_>>::default();
        let [mut one, mut other] = [1, 2].map(|id| {
            let client = Arc::new(TestClient(id));
            Subscriptions::new(channels.clone(), client)
        });
        assert_eq!(one.subscribe(ChannelKind::Channels, &Bytes::from("news")), 1);
        assert_eq!(one.subscribe(ChannelKind::Channels, &Bytes::from("news")), 1);
        assert_eq!(one.subscribe(ChannelKind::Patterns, &Bytes::from("n*")), 2);
        assert_eq!(one.subscribe(ChannelKind::Shards, &Bytes::from("news")), 1);
        other.subscribe(ChannelKind::Patterns, &Bytes::from("*s"));
        assert_eq!(channels.topic_count(ChannelKind::Patterns), 2);
        assert_eq!(channels.deliveries_for(&publication("news", false)).len(), 3);
        assert_eq!(channels.deliveries_for(&publication("news", true)).len(), 1);
        assert_eq!(channels.deliveries_for(&publication("old", false)).len(), 0);
        assert_eq!(one.unsubscribe(ChannelKind::Channels, &Bytes::from("news")), 1);
        assert_eq!(channels.deliveries_for(&publication("news", false)).len(), 2);
        drop((one, other));
        assert!(channels.topics().is_empty() && channels.topic_count(ChannelKind::Channels) == 0);
    }

    proptest! {
        #[test]
        fn message_round_trips(sharded: bool, channel: Vec<u8>, text: Vec<u8>) {
            let publication = Publication { sharded, channel: channel.into(), payload: text.into() };
            let mut bytes = BytesMut::new();
            publication.encode(&mut bytes);
            prop_assert_eq!(Publication::decode(bytes.freeze()), Some(publication));
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(bytes: Vec<u8>) {
            let _ = Publication::decode(bytes.into());
        }
    }
}
