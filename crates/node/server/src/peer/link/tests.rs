//! Tests of framing and of the per-peer queues.

use bytes::{Buf, Bytes};
use consort_link::sender::SMALL_BYTES;
use consort_types::CATALOGUE;
use tokio::io::AsyncReadExt;

use super::outbound::send;
use super::queue::QUEUE_BYTES;
use super::*;
use crate::peer::frame::next_frame;

fn frames(buffer: &mut BytesMut) -> io::Result<Vec<Bytes>> {
    std::iter::from_fn(|| next_frame(buffer).transpose()).collect()
}

/// Makes n2 the only other member and returns its link.
fn link_to_n2(peers: &Peers) -> Arc<Link> {
    peers.set_members(vec![(NodeId(2), "n2".to_string(), Vec::new())]);
    peers.links().remove(0)
}

#[test]
fn frames_are_parsed_at_any_split() {
    let messages = [&b"abc"[..], b"", b"d"];
    let bytes: Vec<u8> =
        messages.iter().flat_map(|message| [&header(message)[..], message].concat()).collect();
    for cut in 0..bytes.len() {
        let mut buffer = BytesMut::from(&bytes[..cut]);
        let mut found = frames(&mut buffer).unwrap();
        buffer.extend_from_slice(&bytes[cut..]);
        found.extend(frames(&mut buffer).unwrap());
        assert_eq!(found, messages);
    }
}

/// Any flipped bit yields an error, never a message or a wait for more bytes.
#[test]
fn corruption_closes_the_connection() {
    let bytes = [&header(b"abc")[..], b"abc"].concat();
    for bit in 0..8 * bytes.len() {
        let mut damaged = bytes.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        let error = next_frame(&mut BytesMut::from(damaged.as_slice())).unwrap_err();
        assert!(error.to_string().ends_with("is damaged"), "bit {bit}: {error}");
    }
    let mut endless = [0xff; HEADER_BYTES];
    let sum = crc32fast::hash(&endless[..8]).to_le_bytes();
    endless[8..].copy_from_slice(&sum);
    assert!(next_frame(&mut BytesMut::from(&endless[..])).is_err());
}

#[test]
fn messages_buffered_before_a_membership_change_are_sent() {
    let (peers, stats, mut outbox) = (Peers::default(), Stats::default(), Outbox::default());
    let link = link_to_n2(&peers);
    link.connected.store(true, Ordering::Release);
    outbox.refresh(&peers, &stats);
    outbox.send(NodeId(2), &Message::Many(Vec::new()), &stats);
    assert!(Arc::ptr_eq(&link, &link_to_n2(&peers)), "the link is reused");
    outbox.refresh(&peers, &stats);
    outbox.send(NodeId(2), &Message::Many(Vec::new()), &stats);
    outbox.flush(&stats);
    let mut sent = BytesMut::new();
    link.take(&mut sent);
    assert_eq!((frames(&mut sent).unwrap().len(), stats.peer_drops.get()), (2, 0));
}

#[test]
fn queue_is_ordered_and_bounded() {
    let link = Link::new(NodeId(1), "n1".into(), Vec::new(), Arc::default());
    let stats = Stats::default();
    let piece = |byte: u8, length: usize| BytesMut::from(vec![byte; length].as_slice());
    assert!(link.push(&mut BytesMut::zeroed(QUEUE_BYTES + 1), &stats), "one piece always fits");
    assert!(!link.push(&mut piece(2, 1), &stats));
    let mut taken = BytesMut::new();
    link.take(&mut taken);
    assert_eq!(taken.len(), QUEUE_BYTES + 1);
    let mut pieces = [piece(1, 3), piece(2, 2), piece(3, 1)];
    for piece in &mut pieces {
        assert!(link.push(piece, &stats));
        assert!(piece.is_empty());
    }
    taken.clear();
    link.take(&mut taken);
    assert_eq!(taken[..], [1, 1, 1, 2, 2, 3]);
}

/// Large replies are slow to send, so they queue behind each other and other frames overtake them.
#[test]
fn large_replies_are_queued_separately() {
    let (peers, stats, mut outbox) = (Peers::default(), Stats::default(), Outbox::default());
    let link = link_to_n2(&peers);
    link.connected.store(true, Ordering::Release);
    outbox.refresh(&peers, &stats);
    let value = Bytes::from(vec![b'v'; 40 << 20]);
    for sequence in 0..3 {
        let (value, seen) = (value.clone(), Bytes::new());
        let answer =
            Message::Forwarded { sequence, sender_incarnation: 7, outcome: 0, value, position: seen };
        outbox.send(NodeId(2), &answer, &stats);
        outbox.send(NodeId(2), &Message::Many(Vec::new()), &stats);
        outbox.flush(&stats);
    }
    let (mut others, mut answers) = (BytesMut::new(), Vec::new());
    while let Some(answer) = link.take(&mut others) {
        answers.push(answer.bytes);
        if answers.len() == 1 {
            assert_eq!(frames(&mut others).unwrap().len(), 3, "all ordinary frames go with the first reply");
        }
    }
    assert!(answers.iter().all(|answer| answer.len() > value.len()));
    assert_eq!((answers.len(), stats.peer_drops.get()), (3, 0));
}

#[test]
fn large_message_without_room_is_dropped_alone() {
    let (peers, stats, mut outbox) = (Peers::default(), Stats::default(), Outbox::default());
    let link = link_to_n2(&peers);
    link.connected.store(true, Ordering::Release);
    outbox.refresh(&peers, &stats);
    assert!(link.push(&mut BytesMut::zeroed(QUEUE_BYTES / 2), &stats));
    let forward = |call: Bytes| Message::Forward {
        partition: CATALOGUE,
        receiver_incarnation: 7,
        sequence: 0,
        generation: 0,
        connection: 0,
        deadline_ms: 0,
        routing_counts: 0,
        call,
    };
    for length in [10, SMALL_BYTES, 10] {
        outbox.send(NodeId(2), &forward(Bytes::from(vec![0; length])), &stats);
    }
    outbox.flush(&stats);
    let mut sent = BytesMut::new();
    link.take(&mut sent);
    sent.advance(QUEUE_BYTES / 2);
    assert_eq!((frames(&mut sent).unwrap().len(), stats.peer_drops.get()), (2, 1));
}

#[tokio::test]
async fn direct_write_does_not_overtake_queued_frames() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (mut peer, _) = listener.accept().await.unwrap();
    let (link, stats) = (Link::new(NodeId(1), "n1".into(), Vec::new(), Arc::default()), Stats::default());
    let (_reader, writer) = Stream::from(stream).into_split();
    let exchange = async {
        // The long pieces exceed the socket buffer.
        let lengths = [1, 16 << 20, 1, 1, 16 << 20, 1];
        let mut received = vec![0; lengths.iter().sum()];
        let (mut expected, mut read) = (Vec::new(), 0);
        for (length, byte) in lengths.into_iter().zip(1..) {
            let piece = vec![byte; length];
            assert!(link.push(&mut piece[..].into(), &stats));
            assert!(stats.peer_bytes_out.get() > 0, "the first piece is written directly");
            expected.extend(piece);
            read += peer.read(&mut received[read..read + (1 << 20)]).await.unwrap();
        }
        peer.read_exact(&mut received[read..]).await.unwrap();
        assert!(received == expected);
    };
    tokio::select! {
        biased;
        error = send(writer, &link, &stats) => panic!("{error}"),
        () = exchange => {}
    }
    assert_eq!(peer.read(&mut [0]).await.unwrap(), 0, "the connection ends with its task");
}

#[tokio::test]
async fn heartbeats_to_a_distant_peer_overtake_data_and_appends_do_not() {
    use consort_raft::Message::{Append, Heartbeat};
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut peer = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let lane = Arc::new(control::ControlLane::new(
        Stream::from(listener.accept().await.unwrap().0).writer,
        Arc::default(),
    ));
    let (peers, stats, mut outbox) = (Peers::default(), Stats::default(), Outbox::default());
    let link = link_to_n2(&peers);
    link.connected.store(true, Ordering::Release);
    link.queue.lock().sender.path.is_distant = true;
    *link.control.lock() = Arc::downgrade(&lane);
    outbox.refresh(&peers, &stats);
    let heartbeat = Heartbeat { term: 1, round: 2, commit: 0, quiesced: false };
    let append = Append {
        term: 1,
        round: 1,
        prev_index: 0,
        prev_term: 0,
        commit: 0,
        admitted: 0,
        entries: Vec::new(),
    };
    let many = |messages: &[&consort_raft::Message]| {
        Message::Many(messages.iter().map(|message| (CATALOGUE, (*message).clone())).collect())
    };
    outbox.send(NodeId(2), &many(&[&append, &heartbeat]), &stats);
    outbox.flush(&stats);
    // Without the control lane, a heartbeat goes with the data.
    drop(lane);
    outbox.send(NodeId(2), &many(&[&heartbeat]), &stats);
    outbox.flush(&stats);

    let (mut control, mut data) = (BytesMut::new(), BytesMut::new());
    while peer.read_buf(&mut control).await.unwrap() > 0 {}
    link.take(&mut data);
    let decoded = |mut bytes| Vec::from_iter(frames(&mut bytes).unwrap().into_iter().flat_map(wire::decode));
    assert_eq!(decoded(control), [many(&[&heartbeat])]);
    assert_eq!(
        decoded(data),
        [Message::Raft { partition: CATALOGUE, message: append.clone() }, many(&[&heartbeat])]
    );
}

#[test]
fn large_buffer_is_freed_however_much_of_it_was_sent() {
    for (bytes, is_kept) in [(MAX_RETAINED_BYTES, true), (10 * MAX_RETAINED_BYTES, false)] {
        for sent in [0, bytes / 2, bytes - 1, bytes] {
            let mut buffer = BytesMut::zeroed(bytes);
            buffer.advance(sent);
            recycle(&mut buffer);
            assert!(buffer.is_empty());
            assert_eq!(buffer.try_reclaim(bytes), is_kept, "{sent} of {bytes}");
        }
    }
}
