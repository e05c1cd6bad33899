//! Sends, resends and relays mutations and progress reports to peers.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use consort_raft::distance::extra_window_bytes;
use consort_raft::window::Window;
use consort_types::{NodeId, Now, Time, planted};

use super::regions::REPORT_DELAY;
use super::retention::LoggedMutation;
use super::{Bug, Causal, MAX_RESEND_TIMEOUT, Message, Options, Peer, ReplicaProgress};

/// The least window of a peer, to which its distance adds.
const WINDOW_BYTES: usize = 1 << 20;
/// The least window and the size of a message during congestion.
const CONGESTED_WINDOW_BYTES: usize = 64 << 10;
const CONGESTED_BATCH_BYTES: usize = 16 << 10;

/// The local mutations on their way to a peer. A backlog stays in the retained log, where it does not delay
/// the messages of other groups.
#[derive(Debug, Default)]
pub(super) struct InFlight {
    window: Window,
    /// The last counter and the size of each message.
    messages: VecDeque<(u64, usize)>,
    /// Whether the window holds mutations back.
    pub has_backlog: bool,
}

impl InFlight {
    pub fn bytes(&self) -> usize {
        self.window.in_flight_bytes()
    }

    /// The peer holds the mutations up to `durable`, and those after `sent` will be sent again.
    fn update(&mut self, durable: u64, sent: u64, now: Time) {
        while let Some((_, bytes)) = self.messages.pop_front_if(|(last, _)| *last <= durable) {
            self.window.on_completed(bytes, now);
        }
        while let Some((_, bytes)) = self.messages.pop_back_if(|(last, _)| *last > sent) {
            self.window.on_failed(bytes);
        }
        self.has_backlog = false;
    }
}

impl Peer {
    /// The counter after which it is sent the local mutations next.
    pub(super) fn position(&self, origin: u64) -> u64 {
        self.sent.max(self.durable.get(origin))
    }

    fn report_at(&self, options: &Options) -> Time {
        let interval = if self.site.owes_report { REPORT_DELAY } else { options.report_interval };
        self.last_report_at.map_or(Time::default(), |reported_at| reported_at + interval)
    }

    /// Notes the acknowledged mutations, and goes back to those if the resend timer has expired.
    fn review_sent(&mut self, options: &Options, now: Now) {
        let durable = self.durable.get(options.origin);
        if self.resend_at(options) <= now.time {
            (self.sent, self.waiting_since) = (durable, None);
            let timeout = options.resend_timeout().max(self.resend_timeout) * 2;
            self.resend_timeout =
                if self.is_silent(now) { Duration::ZERO } else { timeout.min(MAX_RESEND_TIMEOUT) };
            self.site.on_resend(now.time);
        }
        self.in_flight.update(durable, self.position(options.origin), now.time);
    }
}

impl Options {
    /// The size limit of a message, which during congestion is that of so many small ones. Relays and read
    /// repairs pass the window, and may only repeat what is on its way.
    pub(super) fn message_bytes(&self, while_congested: usize) -> usize {
        match self.queue_delay.is_zero() {
            true => self.batch_bytes,
            false => self.batch_bytes.min(CONGESTED_BATCH_BYTES * while_congested),
        }
    }
}

/// Includes the mutation that reaches `max_bytes`.
pub(super) fn first_batch<'a>(
    entries: impl Iterator<Item = &'a LoggedMutation>,
    max_bytes: usize,
) -> Vec<Bytes> {
    let mut bytes = 0;
    let fits = |entry: &&LoggedMutation| {
        let has_room = bytes < max_bytes;
        bytes += entry.bytes.len();
        has_room
    };
    entries.take_while(fits).map(|entry| entry.bytes.clone()).collect()
}

impl Causal {
    pub fn set_round_trip(&mut self, round_trip: Duration) {
        self.options.round_trip = round_trip;
    }

    pub fn set_congestion(&mut self, queue_delay: Duration, window_span: Duration) {
        if !planted!(self.options, Bug::ResentWhileQueued) {
            (self.options.queue_delay, self.options.window_span) = (queue_delay, window_span);
        }
    }

    pub fn round_trip(&self) -> Duration {
        self.options.round_trip
    }

    /// How many applied mutations each peer lacks. Until it reports, it is assumed to hold the stable ones.
    pub fn replica_lag(&self) -> Vec<(NodeId, u64)> {
        let lag = |durable: &consort_data::crdt::VersionVector| {
            self.vector.iter().map(|dot| dot.counter.saturating_sub(durable.get(dot.origin))).sum()
        };
        let peers = self.peers.iter();
        peers
            .map(|(node, peer)| {
                (*node, lag(if peer.has_reported { &peer.durable } else { self.retained.replicated_base() }))
            })
            .collect()
    }

    /// Returns when to call [`Causal::finish`] if no input arrives.
    pub fn wake_at(&self) -> Time {
        let has_more = self.buffered() > 0 || self.retained.is_shrinking();
        let mut at = if has_more { self.inbox.retry_at() } else { Time::NEVER };
        for peer in self.peers.values().filter(|peer| !peer.quiesced && !peer.unrecorded) {
            at = at.min(peer.report_at(&self.options)).min(peer.resend_at(&self.options));
        }
        let hint_at = self.fallbacks.values().map(|fallback| fallback.wake_at(&self.options)).min();
        at = at.min(hint_at.unwrap_or(Time::NEVER));
        let anti_entropy_at = if self.peers.is_empty() { Time::NEVER } else { self.anti_entropy.wake_at() };
        at.min(self.repair_at()).min(anti_entropy_at)
    }

    pub(super) fn ship(&mut self, now: Now) {
        let nodes: Vec<NodeId> =
            self.peers.iter().filter(|(_, peer)| !peer.unrecorded).map(|(node, _)| *node).collect();
        for peer in self.peers.values_mut().filter(|peer| !peer.unrecorded) {
            peer.review_sent(&self.options, now);
        }
        let mut served = Vec::new();
        for node in nodes {
            self.report_progress(node, now);
            if !served.contains(&node) {
                let others = self.served_by(node, now);
                self.send_own(node, &others, now);
                served.extend(others);
            }
            self.relay(node, now);
        }
    }

    /// The pair quiesces once the peer holds the same mutations and the report has been sent twice; a peer
    /// that received neither copy requests another.
    fn report_progress(&mut self, node: NodeId, now: Now) {
        let early = planted!(self.options, Bug::ReportedBeforeDurable);
        let holds = if early { &self.vector } else { self.log.durable() };
        let holds = self.membership.progress_to_report(holds);
        let is_exact = *self.log.durable() == self.vector && *holds == self.vector;
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let is_new =
            peer.last_report != *holds || peer.last_report_version != self.membership.applied_version();
        let wants_report =
            !peer.has_reported || peer.suspected || peer.durable != *holds || self.membership.awaits(peer);
        if is_new || wants_report {
            peer.unquiesce(now);
        }
        peer.site.owes_report = is_new
            && self.options.uses_relays
            && peer.site.is_abroad()
            && peer.last_report.get(peer.origin) == holds.get(peer.origin)
            && peer.last_report_version == self.membership.applied_version();
        let is_due = peer.report_at(&self.options) <= now.time;
        if (is_new && !peer.site.owes_report) || (is_due && !peer.quiesced) {
            peer.site.owes_report = false;
            peer.quiesced = !is_new && !wants_report && peer.last_report_at.is_some() && is_exact;
            peer.last_report.clone_from(holds);
            peer.last_report_version = self.membership.applied_version();
            peer.last_report_at = Some(now.time);
            let holds = ReplicaProgress {
                vector: holds.clone(),
                base: self.retained.base.clone(),
                compacted: self.retained.repair_only.clone(),
                digest: (is_exact && self.has_table()).then(|| self.table.digest()),
                applied_version: self.membership.applied_version(),
                wants_report,
            };
            self.effects.send.push((node, Message::Progress(holds)));
        }
    }

    /// `node` passes the mutations on to the `others`.
    fn send_own(&mut self, node: NodeId, others: &[NodeId], now: Now) {
        let (own_origin, durable) = (self.options.origin, self.log.durable().get(self.options.origin));
        let durable = if planted!(self.options, Bug::SentBeforeDurable) {
            self.vector.get(own_origin)
        } else {
            durable
        };
        let Some(peer) = self.peers.get_mut(&node) else { return };
        // A silent peer still gets an occasional small batch, in case the link fails in only one direction.
        let is_silent = peer.is_silent(now);
        let window = if is_silent { self.options.window / 16 } else { self.options.window };
        let timeout = if is_silent { self.options.resend_after * 9 } else { Duration::ZERO };
        let from = peer.position(own_origin);
        // Compacted mutations must be requested by the peer.
        if from >= durable
            || (peer.has_reported && peer.durable.get(own_origin) < self.retained.repair_only.get(own_origin))
        {
            return;
        }
        let mut up_to = durable.min(peer.durable.get(own_origin).saturating_add(window));
        let min_bytes = match self.options.queue_delay.is_zero() {
            true => WINDOW_BYTES + extra_window_bytes(self.options.round_trip),
            false => CONGESTED_WINDOW_BYTES,
        };
        let room = peer.in_flight.window.room(min_bytes, self.options.window_span, now.time);
        peer.in_flight.has_backlog = room == 0;
        if from >= up_to || room == 0 {
            return;
        }
        // Search from the end, because the retained log may be long.
        let own = self.retained.mutations().rev().filter(|entry| entry.dot.origin == own_origin);
        let unsent = own.take_while(|entry| entry.dot.counter > from);
        let mut entries: Vec<_> = unsent.filter(|entry| entry.dot.counter <= up_to).collect();
        entries.reverse();
        let (mut rest, mut all_bytes, mut messages) = (&entries[..], 0, Vec::new());
        while !rest.is_empty() && all_bytes < room {
            let batch =
                first_batch(rest.iter().copied(), self.options.message_bytes(1).clamp(1, room - all_bytes));
            let bytes = batch.iter().map(Bytes::len).sum();
            messages.push((rest[batch.len() - 1].dot.counter, bytes));
            (rest, all_bytes) = (&rest[batch.len()..], all_bytes + bytes);
            let message = match others {
                [] => Message::Mutations(batch),
                _ => Message::Relay { mutations: batch, to: others.to_vec() },
            };
            self.effects.send.push((node, message));
        }
        if let Some(next) = rest.first() {
            (up_to, peer.in_flight.has_backlog) = (next.dot.counter - 1, true);
        }
        for node in others.iter().chain([&node]) {
            let Some(peer) = self.peers.get_mut(node) else { continue };
            peer.in_flight.window.on_send(all_bytes);
            peer.in_flight.messages.extend(&messages);
            // Assume that any usable link carries at least one byte per microsecond.
            peer.resend_timeout =
                peer.resend_timeout.max(Duration::from_micros(all_bytes as u64)).min(MAX_RESEND_TIMEOUT);
            peer.sent = up_to;
            peer.exposed.iter_mut().for_each(|exposed| exposed.raise(own_origin, up_to));
            peer.waiting_since.get_or_insert(now.time + timeout);
        }
    }

    fn relay(&mut self, node: NodeId, now: Now) {
        if planted!(self.options, Bug::NothingRelayed) {
            return;
        }
        let (own_origin, relay_after) = (
            self.options.origin,
            self.options.relay_after + self.options.round_trip * 2 + self.options.queue_delay * 8,
        );
        let Some(peer) = self.peers.get_mut(&node) else { return };
        // A peer that has never reported may be down, and relaying is rate-limited.
        if peer.relay_at > now.time || !peer.has_reported {
            return;
        }
        // Delay the next scan even if this one finds nothing, so that it does not run on every batch.
        peer.relay_at = now.time + if peer.is_silent(now) { relay_after * 8 } else { relay_after / 4 };
        if peer.exposed.is_some() && !peer.durable.includes(&self.retained.repair_only) {
            // The peer is silent and needs a repair first.
            return;
        }
        // A backlog that is arriving by itself would only share the peer's link with its copy.
        let mut arriving = Vec::new();
        if !self.options.queue_delay.is_zero() {
            peer.relay_at = peer.relay_at.max(now.time + relay_after);
            arriving
                .extend(peer.durable.iter().filter(|dot| !peer.relayed.covers(*dot)).map(|dot| dot.origin));
        }
        peer.relayed.merge(&peer.durable);
        let late = self.retained.mutations().take_while(|entry| entry.at + relay_after <= now.time);
        let entries = late.filter(|entry| {
            entry.dot.origin != own_origin
                && entry.dot.origin != peer.origin
                && entry.index <= self.log.persisted()
                && !peer.durable.covers(entry.dot)
                && !arriving.contains(&entry.dot.origin)
        });
        let mut dots = Vec::new();
        let batch =
            first_batch(entries.inspect(|entry| dots.push(entry.dot)), self.options.message_bytes(16));
        dots[..batch.len()].iter().for_each(|dot| peer.relayed.raise(dot.origin, dot.counter));
        if !batch.is_empty() {
            peer.exposed.iter_mut().for_each(|exposed| exposed.merge(&self.vector));
            peer.relay_at = peer.relay_at.max(now.time + relay_after);
            self.effects.send.push((node, Message::Mutations(batch)));
        }
    }
}
