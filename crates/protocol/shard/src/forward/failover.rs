//! Decides the requests that were in flight to a node that failed.
//!
//! A follower of a `raft` partition binds each forward to its leader's term, and the leader logs the reply
//! with the write. The follower's own log then gives the outcome: either it applies the write and answers
//! from it, or it applies an entry of a later term first, and the request can never take effect. Such a
//! request is retried, unless that could reorder its flow or stall the next leader.
//!
//! A node without a replica reads the others' logs (`outcomes`). Any other write to a lost node is unknown,
//! and any other read is refused.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use consort_cluster::contract::outbox::{LogOutcome, Outbox, Work, is_read};
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::Reply;
use consort_resp::ErrorCode;
use consort_types::{NodeId, PartitionId, Time};

use super::{DONE, Forwards, Sent};

/// A node that still sends messages this long after its link broke has not failed, so no election will decide
/// its requests.
const RECONNECTED_AFTER: Duration = Duration::from_millis(200);
/// A request may be the cause if its target was busy for this long before it failed.
const LONG_COMMAND: Duration = Duration::from_millis(250);
/// Not `TRYAGAIN`, which client libraries retry by themselves.
const LEADER_WAS_BUSY: Refusal = Refusal::constant(
    ErrorCode::Busy,
    "the leader was replaced during a long command, possibly this one; nothing was done",
);

impl Forwards {
    /// Forgets the groups and the nodes that are gone.
    pub fn follow(&mut self, placement: &consort_cluster::Placement) {
        self.acknowledged.follow(placement);
        self.streams.retain(|group, stream| {
            !placement.has_dropped(*group) || !stream.flows.is_empty() || !stream.queue.is_empty()
        });
        if !placement.members.is_empty() {
            let is_member = |node: &NodeId| placement.members.contains(node);
            self.broken_links.retain(|node, _| is_member(node));
            self.silent.retain(is_member);
            self.loads.retain(is_member);
            self.sent_scripts.retain(|(node, group)| is_member(node) && !placement.has_dropped(*group));
        }
    }

    /// Handles the loss of a target process, or of the link to it.
    pub fn lost(&mut self, node: NodeId, now: Time, outbox: &mut Outbox) {
        self.loads.lost(node);
        for sent in self.sent.values_mut().filter(|sent| sent.to == node) {
            (sent.is_lost, self.query_at) = (true, now);
        }
        self.end_lost(|sent| sent.work.options.term.is_none(), now, outbox);
    }

    pub fn on_link_lost(&mut self, node: NodeId, now: Time, outbox: &mut Outbox) {
        self.broken_links.insert(node, now);
        self.lost(node, now, outbox);
    }

    pub fn on_contact(&mut self, node: NodeId, has_restarted: bool, now: Time, outbox: &mut Outbox) {
        self.silent.remove(&node);
        if has_restarted {
            self.broken_links.remove(&node);
            self.lost(node, now, outbox);
        } else if self.broken_links.get(&node).is_some_and(|at| now >= *at + RECONNECTED_AFTER) {
            self.broken_links.remove(&node);
            self.end_lost(|sent| sent.to == node, now, outbox);
        }
    }

    /// Stops waiting for the selected requests, if they were sent before that time.
    pub fn abandon(
        &mut self,
        is_selected: impl Fn(PartitionId, NodeId, &Work) -> bool,
        sent_before: Time,
        now: Time,
        outbox: &mut Outbox,
    ) {
        for sent in self.sent.values_mut().filter(|sent| !sent.is_lost && sent.at < sent_before) {
            if is_selected(sent.partition, sent.to, &sent.work) {
                (sent.is_lost, self.query_at) = (true, now);
                self.loads.abandoned(sent.to);
            }
        }
        self.end_lost(|sent| sent.work.options.term.is_none(), now, outbox);
    }

    /// For `Bug::ForwardResentOnNewRoute`.
    pub fn resend_all(&mut self, node: NodeId, now: Time) {
        for sequence in self.sequences(|sent| sent.to == node && sent.twin.is_none()) {
            let Some(Sent { partition, work, .. }) = self.sent.remove(&sequence) else { continue };
            self.requeue(partition, work, now);
        }
    }

    /// Ends the selected requests whose replies are lost. They are not retried, since later requests of the
    /// connection may have been served. The exception is a flow of only weak reads.
    pub(super) fn end_lost(&mut self, selected: impl Fn(&Sent) -> bool, now: Time, outbox: &mut Outbox) {
        for sequence in self.sequences(|sent| sent.is_lost && selected(sent)) {
            self.on_read_values(sequence, None, now, outbox);
            let Some(Sent { partition, work, twin, received, .. }) = self.sent.remove(&sequence) else {
                continue;
            };
            if self.leave_to_twin(twin) {
                continue;
            }
            if self.may_reroute(partition, &work) {
                self.requeue(partition, work, now);
                continue;
            }
            self.stream(partition).abandoned(&work, now);
            let reply = if is_read(&work.call) {
                Reply::Refused(Refusal::try_again("the connection to the node that led the partition broke"))
            } else {
                let text = "the connection to the node that led the partition broke before it answered";
                super::run::unknown(text.into(), received)
            };
            outbox.answers.push((work.requester, reply));
        }
    }

    /// Acts on the entries that local replicas have applied.
    pub fn follow_logs(&mut self, now: Time, outbox: &mut Outbox) {
        let mut outcomes = std::mem::take(&mut outbox.log_outcomes);
        for outcome in outcomes.drain(..) {
            match outcome {
                LogOutcome::Applied { sequence, reply, position } => {
                    let Some(sent) = self.sent.get_mut(&sequence) else { continue };
                    if reply.is_empty() {
                        // The write is done, but only the leader has its reply.
                        sent.work.options.term = None;
                        self.end_lost(|sent| sent.work.options.term.is_none(), now, outbox);
                        continue;
                    }
                    let position =
                        if sent.work.options.wants_position { position.encode() } else { Bytes::new() };
                    let from = sent.to;
                    self.on_forwarded(from, sequence, DONE, (&reply, &position), now, outbox);
                }
                LogOutcome::Read { sequence, values } => self.on_read_values(sequence, values, now, outbox),
                LogOutcome::NewTerm { partition, term, skipped_to } => {
                    self.on_new_term(partition, term, skipped_to, now, outbox);
                }
            }
        }
        outbox.log_outcomes = outcomes;
    }

    fn on_new_term(
        &mut self,
        partition: PartitionId,
        term: u64,
        skipped_to: u64,
        now: Time,
        outbox: &mut Outbox,
    ) {
        if let Some(stream) = self.streams.get_mut(&partition) {
            stream.last_write.take_if(|(_, position)| position.term < term);
        }
        let in_flight = self.sent.iter().filter(|(_, sent)| sent.partition == partition);
        let newest_first: Vec<u64> = in_flight.map(|(sequence, _)| *sequence).rev().collect();
        // Connections with a later request that may have taken effect.
        let mut undecided = BTreeSet::new();
        for sequence in newest_first {
            let Some(mut sent) = self.sent.remove(&sequence) else { continue };
            let has_ended = sent.work.options.term.take_if(|bound| bound.get() < term).is_some();
            let is_void = has_ended && skipped_to <= sent.applied;
            let connection = sent.work.connection;
            let answered = self.stream(partition).flows.get(&connection).map_or(0, |flow| flow.answered);
            let is_last = answered < sent.work.arrival && !undecided.contains(&connection);
            if sent.has_outcome() {
                undecided.insert(connection);
                let kept = if has_ended && is_last { self.retry_last_reads(sent, now) } else { Some(sent) };
                self.sent.extend(kept.map(|sent| (sequence, sent)));
            } else if is_void && self.leave_to_twin(sent.twin) {
                self.loads.abandoned(sent.to);
            } else if is_void && sent.busy_for >= LONG_COMMAND {
                self.loads.abandoned(sent.to);
                self.stream(partition).ended(connection, now);
                outbox.answers.push((sent.work.requester, Reply::Refused(LEADER_WAS_BUSY)));
            } else if is_void && is_last && !sent.work.options.is_retry {
                // Only once, in case the request itself makes leaders fail.
                sent.work.options.is_retry = true;
                self.loads.abandoned(sent.to);
                self.requeue(partition, sent.work, now);
            } else if is_void && sent.is_lost {
                self.stream(partition).ended(connection, now);
                let refusal = Refusal::try_again("the leader failed before it answered, nothing was done");
                outbox.answers.push((sent.work.requester, Reply::Refused(refusal)));
            } else {
                undecided.insert(connection);
                self.sent.insert(sequence, sent);
            }
        }
        self.end_lost(|sent| sent.work.options.term.is_none(), now, outbox);
    }
}
