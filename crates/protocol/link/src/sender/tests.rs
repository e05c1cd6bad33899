//! A sender on a serial link, in steps of a millisecond.

use bytes::Bytes;
use consort_cluster::contract::wire::Message;
use consort_types::PartitionId;

use super::*;

const MILLISECOND: Duration = Duration::from_millis(1);
const COPY: (Stream, Priority) = (Stream::PUBLICATIONS, Background);
const LARGE: (Stream, Priority) = (Stream::REPLIES, Client);

#[derive(Default)]
struct Line {
    sender: Sender,
    bytes_per_ms: u32,
    now: Time,
    free_at: Time,
    markers: VecDeque<(Time, Time)>,
    sent: BTreeMap<Stream, usize>,
}

impl Line {
    fn new(bytes_per_ms: u32, round_trip_ms: u32) -> Line {
        let path =
            Path { has_flow_control: true, round_trip: MILLISECOND * round_trip_ms, ..Path::default() };
        Line { sender: Sender { path, ..Sender::default() }, bytes_per_ms, ..Line::default() }
    }

    fn carry(&mut self, bytes: usize, marker: Option<Time>) {
        self.free_at = self.free_at.max(self.now) + MILLISECOND * bytes as u32 / self.bytes_per_ms;
        self.markers.extend(marker.map(|marker| (self.free_at + self.sender.path.round_trip, marker)));
    }

    /// Small messages fill the link's queue up to `queue_ms`. Returns the longest queue.
    fn run(&mut self, ms: u32, queue_ms: u32) -> Duration {
        self.sent.clear();
        let step = |_| {
            self.now = self.now + MILLISECOND;
            while let Some((_, marker)) = self.markers.pop_front_if(|(at, _)| *at <= self.now) {
                self.sender.on_returned(marker, self.now);
            }
            let bytes = if self.free_at.since(self.now) < MILLISECOND * queue_ms { 5000 } else { 0 };
            let marker = self.sender.on_sent(bytes, self.now);
            self.carry(bytes, marker);
            while let Some(chunk) = self.sender.poll(self.now) {
                *self.sent.entry(chunk.stream).or_default() += chunk.bytes.len();
                self.carry(chunk.bytes.len(), chunk.marker);
            }
            self.free_at.since(self.now)
        };
        (0..ms).map(step).max().unwrap()
    }

    /// Queues endless messages. Returns the settled percentage of the first, and the longest queue.
    fn share(mut self, streams: &[(Stream, Priority)], queue_ms: u32) -> (usize, u128) {
        let bytes_per_ms = self.bytes_per_ms as usize;
        streams
            .iter()
            .for_each(|it| self.sender.queue(*it, BytesMut::zeroed(bytes_per_ms * 20_000), self.now));
        self.run(8000, queue_ms);
        let longest = self.run(4000, queue_ms);
        (self.sent.get(&streams[0].0).unwrap_or(&0) / (bytes_per_ms * 40), longest.as_millis())
    }
}

fn forward(sequence: u64) -> Message {
    Message::Forward {
        partition: PartitionId(0),
        receiver_incarnation: 0,
        sequence,
        generation: 0,
        connection: 0,
        deadline_ms: 0,
        routing_counts: 0,
        call: Bytes::new(),
    }
}

#[test]
fn one_message_fills_a_link_and_holds_others_up_briefly() {
    for (stream, bytes_per_ms, round_trip_ms, max_ms) in
        [(COPY, 1000, 0, 80), (COPY, 25_000, 0, 80), (LARGE, 1000, 0, 140), (COPY, 10_000, 200, 400)]
    {
        let (percent, longest_ms) = Line::new(bytes_per_ms, round_trip_ms).share(&[stream], 0);
        assert!(percent >= 95 && longest_ms <= max_ms, "{percent} %, {longest_ms} ms at {bytes_per_ms}");
    }
}

#[test]
fn every_backlog_has_its_share_of_a_full_link() {
    for (streams, queue_ms, expected) in [
        (&[COPY][..], 250, 11..=13),
        (&[COPY, LARGE], 0, 11..=13),
        (&[LARGE], 250, 48..=52),
        (&[LARGE, (Stream::PUBLICATIONS, Client)], 0, 48..=52),
        (&[(Stream::JOBS, Background)], 250, 48..=52),
    ] {
        let (percent, _) = Line::new(1000, 0).share(streams, queue_ms);
        assert!(expected.contains(&percent), "{percent} % for {streams:?}");
    }
}

#[test]
fn message_waits_only_for_the_window_or_its_own_stream() {
    let mut line = Line::new(1000, 0);
    let mut batch = line.sender.begin_batch(Time::default);
    assert_eq!(batch.backlog_for(&forward(0x100), 1 << 20), None);
    let backlog = batch.backlog_for(&forward(0x200), 8 << 20).unwrap();
    line.sender.queue(backlog, BytesMut::zeroed(8 << 20), line.now);
    line.run(1, 0);
    for mut batch in [batch, line.sender.begin_batch(Time::default)] {
        assert_eq!(batch.backlog_for(&forward(0x300), 10), Some(backlog));
        assert_eq!(batch.backlog_for(&forward(0x301), SMALL_BYTES), None);
    }
}

#[test]
fn lost_markers_do_not_close_the_window_for_good() {
    let mut line = Line::new(100_000, 0);
    line.sender.queue(LARGE, BytesMut::zeroed(8 << 20), line.now);
    line.run(1, 0);
    line.markers.clear();
    line.run(500, 0);
    assert!(!line.sender.has_backlog());
}

#[test]
fn older_peer_gets_neither_pieces_nor_markers() {
    let mut sender = Sender::default();
    sender.queue(LARGE, BytesMut::zeroed(8 << 20), Time(0));
    assert_eq!(sender.on_sent(1 << 20, Time(0)), None);
    assert_eq!(sender.begin_batch(Time::default).backlog_for(&forward(0), 8 << 20), None);
    assert!(sender.poll(Time(0)).is_some_and(|chunk| !chunk.is_piece && chunk.marker.is_none()));
}
