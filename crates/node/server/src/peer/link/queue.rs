//! What waits for a link's socket: frames that it has not taken yet, and the backlog of the [`Sender`].

use std::sync::atomic::Ordering;

use bytes::{Buf, BytesMut};
use consort_link::sender::{Batch, Chunk, Sender};
use consort_link::stream::{Priority, Stream};
use consort_process::charge::TransitCharge;
use consort_process::clock::monotonic_ms;
use consort_process::stats::Stats;
use consort_tls::WriteHalf;
use consort_types::{NodeId, Time};

use super::congestion::now;
use super::{Link, Peers, ping, recycle};

/// The limit on the frames, and on the backlog of requests and replicated data.
pub const QUEUE_BYTES: usize = 256 << 20;
/// The limit on large replies, and on published messages; any more would arrive too late to be useful.
const UNORDERED_BYTES: usize = 512 << 20;
/// Publishers do not wait for a peer that has received nothing for this long.
const SILENT_AFTER_MS: u64 = 500;

#[derive(Debug, Default)]
pub struct Queue {
    pub frames: BytesMut,
    pub sender: Sender,
    /// The socket, while the link's task is not writing to it.
    pub idle: Option<WriteHalf>,
    /// The client memory in `frames`, in the backlog, and in what the link's task has taken.
    frames_charge: TransitCharge,
    backlog_charge: TransitCharge,
    pub taken_charge: TransitCharge,
    /// An estimate of the keyspace notifications among the waiting published messages.
    notification_bytes: u64,
}

impl Queue {
    fn published_bytes(&self) -> u64 {
        self.sender.held_bytes(|stream| stream == Stream::PUBLICATIONS) as u64
    }

    /// Writers do not wait for a backlog that publishers have caused.
    pub fn has_late_notifications(&self) -> bool {
        self.sender.is_behind(Stream::PUBLICATIONS) && self.notification_bytes > self.published_bytes() / 4
    }

    fn charge_backlog(&mut self) {
        self.backlog_charge.set(self.sender.held_bytes(Stream::is_client_memory));
    }
}

#[derive(Clone, Copy, Debug)]
pub struct ReplyBacklog {
    pub held_bytes: usize,
    /// All that the link has ever sent.
    pub sent_bytes: u64,
}

impl Peers {
    /// If published messages pile up for peers that count, returns a test of whether those still wait.
    pub fn publication_backlog<F: Fn(NodeId) -> bool>(
        &self,
        counts: F,
    ) -> Option<impl Fn() -> bool + use<F>> {
        let (mut links, began) = (self.links(), now());
        let delivers = |link: &Link| monotonic_ms() < link.acknowledged_ms.get() + SILENT_AFTER_MS;
        links.retain(|link| link.queue.lock().sender.is_behind(Stream::PUBLICATIONS));
        links.retain(|link| delivers(link) && counts(link.id));
        let oldest = |link: &Link| link.queue.lock().sender.waits_since(Stream::PUBLICATIONS);
        (!links.is_empty()).then_some(move || {
            links.iter().any(|link| delivers(link) && oldest(link).is_some_and(|since| since <= began))
        })
    }

    pub fn reply_backlog(&self, to: NodeId) -> Option<ReplyBacklog> {
        let link = self.get(to)?;
        let held_bytes = link.queue.lock().sender.held_bytes(Stream::is_client_memory);
        Some(ReplyBacklog { held_bytes, sent_bytes: link.sent_bytes.get() })
    }
}

impl Link {
    pub(super) fn begin_batch(&self) -> Batch {
        self.queue.lock().sender.begin_batch(now)
    }

    pub(super) fn marker_frame(&self, marker: Time) -> BytesMut {
        self.marked.notify_one();
        ping::Frame::Marker(marker.0).encode()
    }

    /// Sends or queues `frames`, leaving it empty. Returns false if the queue was full.
    pub(super) fn push(&self, frames: &mut BytesMut, stats: &Stats) -> bool {
        self.traffic_bytes.fetch_add(frames.len() as u64, Ordering::Relaxed);
        let mut queue = self.queue.lock();
        if !queue.frames.is_empty() && queue.frames.len() + frames.len() > QUEUE_BYTES {
            recycle(frames);
            return false;
        }
        if let Some(marker) = queue.sender.on_sent(frames.len(), now()) {
            frames.extend_from_slice(&self.marker_frame(marker));
        }
        if !queue.frames.is_empty() {
            queue.frames.extend_from_slice(frames);
        } else if !frames.is_empty() {
            // Write directly: the link's task would only run after all client replies are sent. The task gets
            // any remainder, and will hit any error again.
            let idle = queue.idle.as_ref().filter(|_| !self.fault.is_narrow());
            let sent = idle.and_then(|idle| idle.try_write(frames).ok()).unwrap_or(0);
            self.count_sent(sent, stats);
            if sent < frames.len() {
                frames.advance(sent);
                std::mem::swap(&mut queue.frames, frames);
            }
        }
        let has_more = !queue.frames.is_empty() || queue.sender.has_backlog();
        drop(queue);
        recycle(frames);
        if has_more {
            self.notify.notify_one();
        }
        true
    }

    /// Queues a frame and writes as much of the queue as the socket takes, without the link's task.
    pub(super) fn push_now(&self, frame: &[u8]) {
        let mut queue = self.queue.lock();
        let Queue { frames, idle, .. } = &mut *queue;
        if frames.len() + frame.len() <= QUEUE_BYTES {
            frames.extend_from_slice(frame);
        }
        let idle = idle.as_ref().filter(|_| !self.fault.is_narrow());
        let sent = idle.and_then(|idle| idle.write_now(frames).ok());
        frames.advance(sent.unwrap_or(0));
        if frames.is_empty() {
            recycle(frames);
        } else {
            self.notify.notify_one();
        }
    }

    /// Returns false if the backlog was full, or has more than `max_bytes` of replies or published messages.
    pub(super) fn push_backlog(
        &self,
        backlog: (Stream, Priority),
        frames: BytesMut,
        max_bytes: usize,
    ) -> bool {
        let mut queue = self.queue.lock();
        let is_unordered = |stream| matches!(stream, Stream::REPLIES | Stream::PUBLICATIONS);
        let is_full = if is_unordered(backlog.0) {
            let waiting = queue.sender.waiting_bytes(backlog.0);
            waiting > 0 && waiting + frames.len() > max_bytes.min(UNORDERED_BYTES)
        } else {
            queue.sender.held_bytes(|stream| !is_unordered(stream)) > QUEUE_BYTES
        };
        if !is_full {
            queue.sender.queue(backlog, frames, now());
            queue.charge_backlog();
            drop(queue);
            self.notify.notify_one();
        }
        !is_full
    }

    /// Queues a frame in order with the published messages.
    pub(super) fn push_published(&self, frame: &[u8], max_queued_bytes: usize, is_notification: bool) {
        let mut queue = self.queue.lock();
        queue.notification_bytes += if is_notification { frame.len() as u64 } else { 0 };
        if queue.sender.try_append(Stream::PUBLICATIONS, frame) {
            return queue.charge_backlog();
        }
        drop(queue);
        self.push_backlog((Stream::PUBLICATIONS, Priority::Client), frame.into(), max_queued_bytes);
    }

    /// Swaps the queued frames with the empty buffer `into`, and returns what may follow of the backlog.
    pub(super) fn take(&self, into: &mut BytesMut) -> Option<Chunk> {
        let queue = &mut *self.queue.lock();
        std::mem::swap(&mut queue.frames, into);
        let (before, chunk) = (queue.published_bytes(), queue.sender.poll(now()));
        queue.notification_bytes =
            queue.notification_bytes.min(before) * queue.published_bytes() / before.max(1);
        let left_bytes = queue.backlog_charge.bytes() - queue.sender.held_bytes(Stream::is_client_memory);
        queue.taken_charge.set(queue.frames_charge.bytes() + left_bytes);
        queue.frames_charge.set(0);
        queue.charge_backlog();
        chunk.inspect(|chunk| _ = self.traffic_bytes.fetch_add(chunk.bytes.len() as u64, Ordering::Relaxed))
    }

    pub(super) fn on_returned(&self, marker: Time) {
        let sender = &mut self.queue.lock().sender;
        sender.on_returned(marker, now());
        if sender.has_backlog() {
            self.notify.notify_one();
        }
    }

    /// Charges requests and replies that were just pushed, and the space that they may have added.
    pub(super) fn charge_clients(&self, bytes: usize) {
        let Queue { frames, frames_charge, .. } = &mut *self.queue.lock();
        if !frames.is_empty() {
            let spare_bytes = frames.capacity() - frames.len();
            frames_charge.set((frames_charge.bytes() + bytes + spare_bytes).min(frames.capacity()));
        }
    }

    pub(super) fn reset(&self) {
        let mut queue = self.queue.lock();
        queue.sender.reset();
        *queue = Queue { sender: std::mem::take(&mut queue.sender), ..Queue::default() };
    }
}
