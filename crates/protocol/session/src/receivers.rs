//! Tells other nodes how many subscribers each topic has, because a script needs the result of `PUBLISH`
//! while it runs and cannot wait for them. Needs cluster version 3.
//!
//! A node sends each peer numbered reports with absolute counts: first of all topics, a page per tick, and of
//! every change. A peer that misses one asks it to start again. Nobody waits for a report.

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_data::glob::matches;
use consort_types::{NodeId, planted};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::bug::Bug;
use crate::client::Client;
use crate::pubsub::{ChannelKind, Channels, Topic};

pub const TICK_MS: u64 = 100;
/// A node with subscribers reports at least this often.
const HEARTBEAT_TICKS: u64 = 10;
/// The subscribers of a node that is silent for this long no longer count.
const EXPIRY_TICKS: u64 = 50;
const PAGE_BYTES: usize = 256 << 10;
/// The memory of a count, apart from a pattern's text.
const ENTRY_BYTES: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Name {
    /// A hash, since there may be millions.
    Channel(u64),
    Pattern(Vec<u8>),
}

impl Name {
    fn of(kind: ChannelKind, name: &[u8]) -> Name {
        match kind {
            ChannelKind::Patterns => Name::Pattern(name.to_vec()),
            _ => Name::Channel(xxh3_64_with_seed(name, kind as u64)),
        }
    }

    fn bytes(&self) -> usize {
        ENTRY_BYTES + if let Name::Pattern(pattern) = self { pattern.len() } else { 0 }
    }
}

/// Postcard numbers the variants, so new ones go last.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Message {
    /// Report 0 discards the earlier counts.
    Report {
        incarnation: u64,
        number: u64,
        counts: Vec<(Name, u32)>,
    },
    StartAgain,
}

#[derive(Debug, Default)]
pub struct Receivers {
    incarnation: u64,
    ticks: u64,
    outgoing: BTreeMap<NodeId, Outgoing>,
    incoming: BTreeMap<NodeId, Incoming>,
}

#[derive(Debug)]
struct Outgoing {
    next: u64,
    /// The first topic of the next page.
    cursor: Option<Topic>,
}

impl Outgoing {
    fn new() -> Outgoing {
        Outgoing { next: 0, cursor: Some((ChannelKind::Channels, Bytes::new())) }
    }

    fn report(&mut self, incarnation: u64, counts: Vec<(Name, u32)>) -> Message {
        self.next += 1;
        Message::Report { incarnation, number: self.next - 1, counts }
    }
}

#[derive(Debug, Default)]
struct Incoming {
    /// The incarnation and number of the next report.
    expected: (u64, u64),
    has_gap: bool,
    heard_at_tick: u64,
    counts: BTreeMap<Name, u32>,
    bytes: usize,
}

fn take_page(topics: &mut dyn Iterator<Item = (Topic, usize)>) -> Vec<(Name, u32)> {
    let (mut page, mut bytes) = (Vec::new(), 0);
    while bytes < PAGE_BYTES
        && let Some(((kind, name), count)) = topics.next()
    {
        let name = Name::of(kind, &name);
        bytes += name.bytes();
        page.push((name, count as u32));
    }
    page
}

impl Receivers {
    /// The deliveries that a message would cause on other nodes.
    pub fn count(&self, kind: ChannelKind, channel: &[u8]) -> usize {
        let (name, mut total) = (Name::of(kind, channel), 0);
        for Incoming { counts, .. } in self.incoming.values() {
            let patterns =
                counts.range(Name::Pattern(Vec::new())..).take_while(|_| kind == ChannelKind::Channels);
            let matching = patterns
                .filter(|(name, _)| matches!(name, Name::Pattern(pattern) if matches(pattern, channel)));
            total +=
                matching.chain(counts.get_key_value(&name)).map(|(_, count)| *count as usize).sum::<usize>();
        }
        total
    }

    pub fn memory_bytes(&self) -> usize {
        self.incoming.values().map(|incoming| incoming.bytes).sum()
    }

    /// Reports the subscriptions that have changed.
    pub fn announce(&mut self, channels: &Channels<impl Client>, mut send: impl FnMut(NodeId, Message)) {
        let mut changes = channels.take_changes().into_iter();
        while changes.len() > 0 && !self.outgoing.is_empty() {
            let mut page = take_page(&mut changes);
            if planted!(channels, Bug::FormerSubscriberCounted) {
                page.retain(|(_, count)| *count > 0);
            }
            for (peer, outgoing) in &mut self.outgoing {
                send(*peer, outgoing.report(self.incarnation, page.clone()));
            }
        }
    }

    /// Call it every [`TICK_MS`], with the peers that understand these messages.
    pub fn tick(
        &mut self,
        incarnation: u64,
        peers: &[NodeId],
        channels: &Channels<impl Client>,
        mut send: impl FnMut(NodeId, Message),
    ) {
        (self.incarnation, self.ticks) = (incarnation, self.ticks + 1);
        self.outgoing.retain(|peer, _| peers.contains(peer));
        self.incoming.retain(|_, incoming| self.ticks < incoming.heard_at_tick + EXPIRY_TICKS);
        self.announce(channels, &mut send);
        let is_due = self.ticks.is_multiple_of(HEARTBEAT_TICKS);
        for peer in peers {
            let (outgoing, mut page) = (self.outgoing.entry(*peer).or_insert_with(Outgoing::new), Vec::new());
            if let Some(first) = &outgoing.cursor {
                (page, outgoing.cursor) = channels
                    .counts_from(first, |topics| (take_page(topics), topics.next().map(|(topic, _)| topic)));
            }
            if !page.is_empty() || (is_due && !channels.is_empty()) {
                send(*peer, outgoing.report(incarnation, page));
            }
            let has_gap = self.incoming.get(peer).is_some_and(|incoming| incoming.has_gap);
            if is_due && has_gap && !planted!(channels, Bug::MissedSubscriptionsIgnored) {
                send(*peer, Message::StartAgain);
            }
        }
    }

    pub fn on_message(&mut self, from: NodeId, message: Message) {
        let Message::Report { incarnation, number, counts } = message else {
            self.outgoing.remove(&from);
            return;
        };
        let incoming = self.incoming.entry(from).or_default();
        match number {
            0 => *incoming = Incoming::default(),
            _ => incoming.has_gap |= incoming.expected != (incarnation, number),
        }
        (incoming.expected, incoming.heard_at_tick) = ((incarnation, number.wrapping_add(1)), self.ticks);
        for (name, count) in counts {
            incoming.bytes -= incoming.counts.remove(&name).map_or(0, |_| name.bytes());
            if count > 0 {
                incoming.bytes += name.bytes();
                incoming.counts.insert(name, count);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::pubsub::Subscriptions;
    use crate::testing::TestClient;

    #[test]
    fn a_new_peer_gets_all_pages_and_forgets_a_silent_node() {
        let (channels, kind) = (Arc::<Channels<_>>::default(), ChannelKind::Channels);
        let mut client = Subscriptions::new(channels.clone(), Arc::new(TestClient(1)));
        let names: Vec<Bytes> =
            (0..=PAGE_BYTES / ENTRY_BYTES).map(|number| number.to_string().into()).collect();
        for name in &names {
            client.subscribe(kind, name);
        }
        let (mut own, mut peer) = (Receivers::default(), Receivers::default());
        (0..2).for_each(|_| {
            own.tick(1, &[NodeId(2)], &channels, |_, message| peer.on_message(NodeId(1), message))
        });
        assert!(names.iter().all(|name| peer.count(kind, name) == 1));
        (0..EXPIRY_TICKS).for_each(|_| peer.tick(1, &[], &channels, |_, _| ()));
        assert_eq!((peer.count(kind, b"0"), peer.memory_bytes()), (0, 0));
    }
}
