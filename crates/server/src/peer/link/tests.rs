//! Frames, and what waits for a peer.

use super::*;

fn frames(buffer: &mut BytesMut) -> io::Result<Vec<Bytes>> {
    std::iter::from_fn(|| next_frame(buffer).transpose()).collect()
}

#[test]
fn frames_are_found_however_the_bytes_come() {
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

/// Whichever bit is wrong, no message comes of it, and nothing is waited for.
#[test]
fn damage_ends_the_connection() {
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
fn what_was_said_before_members_changed_is_sent() {
    let (peers, stats, mut outbox) = (Peers::default(), Stats::default(), Outbox::default());
    let two = || vec![(NodeId(2), "n2".to_string(), Vec::new())];
    let link = peers.follow(two()).remove(0);
    link.connected.store(true, Ordering::Release);
    outbox.refresh(&peers, &stats);
    outbox.send(NodeId(2), &Message::Many(Vec::new()), &stats);
    assert!(peers.follow(two()).is_empty(), "it is the same way");
    outbox.refresh(&peers, &stats);
    outbox.send(NodeId(2), &Message::Many(Vec::new()), &stats);
    outbox.flush(&stats);
    let mut sent = BytesMut::new();
    link.take(&mut sent);
    assert_eq!((frames(&mut sent).unwrap().len(), stats.peer_drops.get()), (2, 0));
}

#[test]
fn a_queue_keeps_the_order_and_takes_no_more_than_its_bound() {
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

/// They take long on their way: several wait for one another, and all else goes before them.
#[test]
fn long_answers_wait_apart_and_take_nothing_with_them() {
    let (peers, stats, mut outbox) = (Peers::default(), Stats::default(), Outbox::default());
    let link = peers.follow(vec![(NodeId(2), "n2".to_string(), Vec::new())]).remove(0);
    link.connected.store(true, Ordering::Release);
    outbox.refresh(&peers, &stats);
    let value = Bytes::from(vec![b'v'; 40 << 20]);
    for sequence in 0..3 {
        let (value, seen) = (value.clone(), Bytes::new());
        let answer = Message::Forwarded { sequence, sender_incarnation: 7, outcome: 0, value, seen };
        outbox.send(NodeId(2), &answer, &stats);
        outbox.send(NodeId(2), &Message::Many(Vec::new()), &stats);
        outbox.flush(&stats);
    }
    let (mut others, mut answers) = (BytesMut::new(), Vec::new());
    while let Some(answer) = link.take(&mut others) {
        answers.push(answer);
        if answers.len() == 1 {
            assert_eq!(frames(&mut others).unwrap().len(), 3, "all of them go with the first");
        }
    }
    assert!(answers.iter().all(|answer| answer.len() > value.len()));
    assert_eq!((answers.len(), stats.peer_drops.get()), (3, 0));
}

#[test]
fn a_long_message_without_room_is_lost_alone() {
    let (peers, stats, mut outbox) = (Peers::default(), Stats::default(), Outbox::default());
    let link = peers.follow(vec![(NodeId(2), "n2".to_string(), Vec::new())]).remove(0);
    link.connected.store(true, Ordering::Release);
    outbox.refresh(&peers, &stats);
    assert!(link.push(&mut BytesMut::zeroed(QUEUE_BYTES / 2), &stats));
    let forward = |call: Bytes| Message::Forward {
        partition: CATALOGUE,
        receiver_incarnation: 7,
        sequence: 0,
        generation: 0,
        origin: 0,
        deadline_ms: 0,
        layout: 0,
        call,
    };
    for length in [10, LONG_BYTES, 10] {
        outbox.send(NodeId(2), &forward(Bytes::from(vec![0; length])), &stats);
    }
    outbox.flush(&stats);
    let mut sent = BytesMut::new();
    link.take(&mut sent);
    sent.advance(QUEUE_BYTES / 2);
    assert_eq!((frames(&mut sent).unwrap().len(), stats.peer_drops.get()), (2, 1));
}

#[tokio::test]
async fn what_is_sent_at_once_overtakes_nothing_that_had_to_wait() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (mut peer, _) = listener.accept().await.unwrap();
    let (link, stats) = (Link::new(NodeId(1), "n1".into(), Vec::new(), Arc::default()), Stats::default());
    let talk = async {
        // The long ones are more than a socket takes.
        let lengths = [1, 16 << 20, 1, 1, 16 << 20, 1];
        let mut heard = vec![0; lengths.iter().sum()];
        let (mut said, mut read) = (Vec::new(), 0);
        for (length, byte) in lengths.into_iter().zip(1..) {
            let piece = vec![byte; length];
            assert!(link.push(&mut piece[..].into(), &stats));
            assert!(stats.peer_bytes_out.get() > 0, "the first needs no task");
            said.extend(piece);
            read += peer.read(&mut heard[read..read + (1 << 20)]).await.unwrap();
        }
        peer.read_exact(&mut heard[read..]).await.unwrap();
        assert!(heard == said);
    };
    tokio::select! {
        biased;
        error = send(stream, &link, &stats) => panic!("{error}"),
        () = talk => {}
    }
    assert_eq!(peer.read(&mut [0]).await.unwrap(), 0, "the connection ends with its task");
}
