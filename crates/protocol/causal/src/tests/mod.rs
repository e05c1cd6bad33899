//! Scripted cases of causal broadcast. Its seeded simulation is among the integration tests.

mod departed;
mod edits;
mod line;
mod memory;
mod regions;

use super::Bug;

/// Two replicas with instant delivery and instant durability.
struct Pair {
    replicas: [super::Causal; 2],
    file: Option<super::StateFile>,
    now_ms: u64,
}

fn write(replica: &mut super::Causal, text: &str, now: consort_types::Now) {
    let arguments: Vec<bytes::Bytes> =
        text.split(' ').map(|word| bytes::Bytes::copy_from_slice(word.as_bytes())).collect();
    let command = consort_data::Command::lookup(&arguments[0]).expect("a command");
    let stamp = consort_data::Stamp { time_ms: now.wall_ms, ..consort_data::Stamp::default() };
    let prepared =
        consort_data::prepare_merged(command, &arguments, replica.table(), replica.next_dot(), &stamp);
    replica.write(prepared.changes, usize::MAX, now).expect("there is no size limit");
}

impl Pair {
    fn now(&self) -> consort_types::Now {
        consort_types::Now {
            time: consort_types::Time(self.now_ms * 1_000_000),
            wall_ms: 1_000_000 + self.now_ms,
        }
    }

    fn write(&mut self, now_ms: usize, text: &str) {
        let now = self.now();
        write(&mut self.replicas[now_ms], text, now);
    }

    fn settle(&mut self) {
        for _ in 0..60 {
            self.now_ms += 50;
            let now = self.now();
            let files = exchange(&mut self.replicas, now, |_, _, _| true);
            self.file = files.into_iter().next().or(self.file.take());
        }
    }
}

/// A new replica writes while a received state is being persisted, and the donor gets that write before the
/// state is installed.
fn keeps_write_made_during_transfer(bug: Option<Bug>) -> bool {
    let replica = |origin: u64, members: &[(consort_types::NodeId, u64)]| {
        let options = super::Options { planted: bug, ..super::Options::new(origin) };
        super::Causal::new(options, members, super::Recovered::default(), consort_types::Now::default())
            .expect("an empty replica starts")
    };
    let (one, other) = ((consort_types::NodeId(1), 1), (consort_types::NodeId(2), 2));
    let mut pair = Pair { replicas: [replica(1, &[one]), replica(2, &[one, other])], file: None, now_ms: 0 };
    pair.write(0, "SET old 1");
    // Without peers, it retains nothing.
    pair.settle();
    pair.replicas[0].set_members(&[one, other]);
    pair.settle();
    assert!(pair.file.is_some(), "the state has arrived");
    pair.write(1, "SET new 1");
    pair.settle();
    assert!(pair.replicas[0].vector().get(2) == 1, "the donor has the write");
    pair.replicas[1].state_is_durable();
    pair.settle();
    let digests = pair.replicas.each_ref().map(|replica| replica.table().digest());
    digests[0] == digests[1] && pair.replicas[1].vector() == pair.replicas[0].vector()
}

/// Runs one batch on each replica, with instant durability. Returns the received states.
fn exchange(
    replicas: &mut [super::Causal],
    now: consort_types::Now,
    delivers: impl Fn(usize, usize, &super::Message) -> bool,
) -> Vec<super::StateFile> {
    let mut files = Vec::new();
    for from in 0..replicas.len() {
        let effects = replicas[from].finish(now);
        files.extend(effects.state);
        let last = replicas[from].last_index();
        replicas[from].persisted(last);
        for (to, message) in effects.send {
            let to = to.0 as usize - 1;
            let whole = match &message {
                super::Message::Abridged(abridged) => replicas[to].restore(abridged),
                _ => Some(message.clone()),
            };
            if delivers(from, to, &message)
                && let Some(whole) = whole
            {
                replicas[to].receive(consort_types::NodeId(from as u64 + 1), whole, now);
            }
        }
    }
    files
}

/// Node ids equal replica ids.
fn group<const COUNT: usize>(origins: [u64; COUNT]) -> [super::Causal; COUNT] {
    let members = origins.map(|number| (consort_types::NodeId(number), number));
    origins.map(|origin| {
        let options = super::Options::new(origin);
        super::Causal::new(options, &members, super::Recovered::default(), consort_types::Now::default())
            .expect("an empty replica starts")
    })
}

/// Advances 50 ms per call.
fn clock() -> impl FnMut() -> consort_types::Now {
    let mut at = 0;
    move || {
        at += 50;
        consort_types::Now { time: consort_types::Time(at * 1_000_000), wall_ms: 1_000_000 + at }
    }
}

/// An excluded replica increments a counter that its peers deleted after seeing its earlier increments.
fn counts_increment_made_while_excluded(bug: Option<Bug>) -> bool {
    let members = [1, 2, 3].map(|number| (consort_types::NodeId(number), number));
    let mut replicas = [1, 2, 3].map(|origin| {
        // Compact everything.
        let options = super::Options { planted: bug, recent_bytes: 0, ..super::Options::new(origin) };
        super::Causal::new(options, &members, super::Recovered::default(), consort_types::Now::default())
            .expect("an empty replica starts")
    });
    let mut now = clock();
    const EXCLUDED: usize = 2;
    // The peers receive the write, but their acknowledgements are lost.
    write(&mut replicas[EXCLUDED], "INCR c", now());
    (0..20).for_each(|_| drop(exchange(&mut replicas, now(), |_, to, _| to != EXCLUDED)));
    let alone = |from: usize, to: usize, _: &super::Message| from != EXCLUDED && to != EXCLUDED;
    replicas[..EXCLUDED]
        .iter_mut()
        .for_each(|replica| replica.set_excluded(|node| node.0 == EXCLUDED as u64 + 1));
    write(&mut replicas[0], "DEL c", now());
    (0..20).for_each(|_| drop(exchange(&mut replicas, now(), alone)));
    write(&mut replicas[EXCLUDED], "INCR c", now());
    (0..200).for_each(|_| drop(exchange(&mut replicas, now(), alone)));
    for _ in 0..200 {
        for file in exchange(&mut replicas, now(), |_, _, _| true) {
            drop(file);
            replicas[EXCLUDED].state_is_durable();
        }
    }
    let sum = |replica: &super::Causal| {
        replica.table().element(b"c", consort_data::crdt::CrdtKind::String, b"").sum()
    };
    let one = consort_data::crdt::bounded::print(sum(&replicas[0])) == "1";
    one && replicas.iter().all(|replica| sum(replica) == sum(&replicas[0]))
}

#[test]
fn only_increments_made_while_excluded_survive_a_delete() {
    assert!(counts_increment_made_while_excluded(None));
    assert!(
        !counts_increment_made_while_excluded(Some(Bug::RemovalContextDropped)),
        "the planted bug is detected"
    );
}

/// Found by the cluster simulator (`--focus merged --first-seed 391`).
#[test]
fn local_writes_stay_retained_after_restart_from_a_received_state() {
    let replica = |origin: u64, members: &[(consort_types::NodeId, u64)], recovered| {
        super::Causal::new(super::Options::new(origin), members, recovered, consort_types::Now::default())
            .expect("the replica starts")
    };
    let nothing = super::Recovered::default;
    let (one, other) = ((consort_types::NodeId(1), 1), (consort_types::NodeId(2), 2));
    let mut pair = Pair {
        replicas: [replica(1, &[one], nothing()), replica(2, &[other], nothing())],
        file: None,
        now_ms: 0,
    };
    pair.write(0, "SET old 1");
    pair.settle();
    pair.replicas.iter_mut().for_each(|replica| replica.set_members(&[one, other]));
    pair.write(1, "SET mine 1");
    // No mutations get through.
    for _ in 0..60 {
        pair.now_ms += 50;
        let now = pair.now();
        let delivers = |_, _, message: &super::Message| !matches!(message, super::Message::Mutations(_));
        let files = exchange(&mut pair.replicas, now, delivers);
        pair.file = files.into_iter().next().or(pair.file.take());
    }
    let super::StateFile { chunks, meta, .. } = pair.file.take().expect("a state has arrived");
    let mut state = super::state::State::default();
    chunks.iter().for_each(|chunk| state.load(chunk).expect("the chunk is valid"));
    let restarted = super::Recovered { state: Some((state, meta)), log: Vec::new() };
    pair.replicas[1] = replica(2, &[one, other], restarted);
    assert!(pair.replicas[1].retained() > 0, "the write that the peer lacks is retained");
    pair.settle();
    assert_eq!(pair.replicas[0].vector().get(2), 1, "the write reaches the peer");
    assert_eq!(pair.replicas[0].table().digest(), pair.replicas[1].table().digest());
}

#[test]
fn writes_during_a_state_transfer_are_reapplied() {
    assert!(keeps_write_made_during_transfer(None));
    assert!(
        !keeps_write_made_during_transfer(Some(Bug::TrimmedDuringTransfer)),
        "the planted bug is detected"
    );
}

#[test]
fn diverged_replica_is_detected_and_repaired_under_load() {
    let members = [1, 2, 3].map(|number| (consort_types::NodeId(number), number));
    let mut replicas = [1, 2, 3].map(|origin| {
        super::Causal::new(
            super::Options::new(origin),
            &members,
            super::Recovered::default(),
            consort_types::Now::default(),
        )
        .expect("an empty replica starts")
    });
    let mut random = consort_types::Random::new(5);
    let mut events = Vec::new();
    for turn in 0..800u64 {
        let at = turn * 50;
        let now = consort_types::Now { time: consort_types::Time(at * 1_000_000), wall_ms: 1_000_000 + at };
        for here in 0..3 {
            let replica = &mut replicas[here];
            if turn < 700 {
                write(replica, &format!("INCR k{}", random.below(3000)), now);
            }
            if turn == 300 && here == 1 {
                let wrong = consort_data::crdt::CrdtMutation {
                    dot: consort_data::crdt::Dot { origin: 3, counter: 1 },
                    time: consort_data::crdt::HybridTime::default(),
                    vector: consort_data::crdt::VersionVector::new(),
                    changes: consort_data::prepare_merged(
                        consort_data::Command::lookup(b"SET").expect("a command"),
                        &["SET", "k77", "bad"].map(bytes::Bytes::from),
                        &consort_data::crdt::MergedTable::new(),
                        consort_data::crdt::Dot { origin: 3, counter: 1 },
                        &consort_data::Stamp::default(),
                    )
                    .changes,
                };
                replica.table.apply(&wrong);
            }
            let effects = replica.finish(now);
            let last = replica.last_index();
            replica.persisted(last);
            if effects.state.is_some() {
                replica.state_is_durable();
            }
            if turn < 300 {
                assert_eq!(effects.events, [], "nothing is corrupted yet");
            }
            events.extend(effects.events.into_iter().map(|event| (here, event)));
            for (to, message) in effects.send {
                replicas[to.0 as usize - 1].receive(consort_types::NodeId(here as u64 + 1), message, now);
            }
        }
    }
    let differs = |replica: usize| {
        events
            .iter()
            .filter(|(here, event)| *here == replica && matches!(event, super::Event::DigestMismatch { .. }))
            .count()
    };
    // The replica may be repaired before the second peer checks the same keys.
    assert!(differs(0) + differs(2) > 0, "a peer detected the mismatch: {events:?}");
    let rebuilt: Vec<usize> = events
        .iter()
        .filter(|(_, event)| matches!(event, super::Event::Repaired { with_state: true, .. }))
        .map(|(here, _)| *here)
        .collect();
    assert!(rebuilt.contains(&1) && !rebuilt.contains(&0) && !rebuilt.contains(&2), "{rebuilt:?}");
    let digests = replicas.each_ref().map(|replica| replica.table().digest());
    assert!(digests[0] == digests[1] && digests[1] == digests[2], "the replicas converge again");
    assert_eq!(replicas[1].table().element(b"k77", consort_data::crdt::CrdtKind::String, b"").winner(), None);
}

/// Regression: a write was acknowledged on the copy of a leaving replica, which was then dropped.
#[test]
fn leaving_replica_reports_no_further_progress() {
    let mut replicas = group([1, 2]);
    let mut now = clock();
    let mut copies_of_a_write = |replicas: &mut [super::Causal; 2], text: &str| {
        let dot = replicas[0].next_dot();
        write(&mut replicas[0], text, now());
        (0..20).for_each(|_| drop(exchange(replicas, now(), |_, _, _| true)));
        assert!(replicas[1].durable().covers(dot), "the write has arrived");
        replicas[0].copies_of(dot)
    };
    assert_eq!(copies_of_a_write(&mut replicas, "SET before 1"), 2);
    replicas[1].set_leaving(true);
    assert_eq!(copies_of_a_write(&mut replicas, "SET meanwhile 1"), 1);
    replicas[1].set_leaving(false);
    assert_eq!(copies_of_a_write(&mut replicas, "SET after 1"), 2, "the replica is no longer leaving");
}

/// Regression: a replica that was removed and added again took its writes for sent, because it had sent as
/// many under its former id.
#[test]
fn writes_under_a_new_replica_id_are_sent() {
    let mut replicas = group([1, 2]);
    let mut now = clock();
    for number in 0..5 {
        write(&mut replicas[0], &format!("SET old{number} 1"), now());
    }
    (0..20).for_each(|_| drop(exchange(&mut replicas, now(), |_, _, _| true)));
    replicas[0].set_origin(3);
    replicas[1].set_members(&[(consort_types::NodeId(1), 3), (consort_types::NodeId(2), 2)]);
    let dot = replicas[0].next_dot();
    assert_eq!((dot.origin, dot.counter), (3, 1));
    write(&mut replicas[0], "SET new 1", now());
    (0..20).for_each(|_| drop(exchange(&mut replicas, now(), |_, _, _| true)));
    assert!(replicas[1].durable().covers(dot));
}

#[test]
fn version_is_confirmed_once_all_report_it_and_catch_up() {
    let mut replicas = group([1, 2, 3]);
    let others = [consort_types::NodeId(2), consort_types::NodeId(3)];
    let mut now = clock();
    replicas[0].set_applied_version(7);
    replicas[1].set_applied_version(7);
    (0..20).for_each(|_| drop(exchange(&mut replicas, now(), |_, _, _| true)));
    assert!(!replicas[0].is_version_confirmed(&others, 7), "the third replica has not applied it");
    // The third replica acknowledges a write and then reports the version.
    write(&mut replicas[2], "SET late 1", now());
    replicas[2].set_applied_version(7);
    let delivers = |from: usize, to: usize, message: &super::Message| {
        (from, to) == (2, 0) && matches!(message, super::Message::Progress(_)) || from == 0
    };
    (0..20).for_each(|_| drop(exchange(&mut replicas, now(), delivers)));
    assert!(!replicas[0].is_version_confirmed(&others, 7), "its write is on no other replica");
    (0..40).for_each(|_| drop(exchange(&mut replicas, now(), |_, _, _| true)));
    assert!(replicas[0].is_version_confirmed(&others, 7));
    assert!(!replicas[0].is_version_confirmed(&others, 8));
    assert!(
        !replicas[0].is_version_confirmed(&[consort_types::NodeId(2), consort_types::NodeId(4)], 7),
        "one member has never reported"
    );
}

#[test]
fn peers_lacking_the_same_writes_share_one_delta() {
    let members = [1, 2, 3].map(|number| (consort_types::NodeId(number), number));
    let mut replicas = [1, 2, 3].map(|origin| {
        // Compact everything.
        let options = super::Options { recent_bytes: 0, ..super::Options::new(origin) };
        super::Causal::new(options, &members, super::Recovered::default(), consort_types::Now::default())
            .expect("an empty replica starts")
    });
    const ALONE: usize = 2;
    let mut now = clock();
    (0..20).for_each(|_| drop(exchange(&mut replicas, now(), |_, _, _| true)));
    for number in 0..100 {
        write(&mut replicas[ALONE], &format!("SET alone{number} 1"), now());
        write(&mut replicas[0], &format!("SET other{number} 1"), now());
        exchange(&mut replicas, now(), |from, to, _| from != ALONE && to != ALONE);
    }
    let sent_pieces =
        std::cell::RefCell::new(std::collections::BTreeMap::<usize, Vec<(u64, *const u8)>>::new());
    for _ in 0..100 {
        exchange(&mut replicas, now(), |from, to, message| {
            if let super::Message::Piece { body: super::PieceBody::Delta { delta_id, bytes, .. }, .. } =
                message
                && from == ALONE
            {
                sent_pieces.borrow_mut().entry(to).or_default().push((*delta_id, bytes.as_ptr()));
            }
            true
        });
    }
    let sent_pieces = sent_pieces.into_inner();
    assert!(sent_pieces[&0].len() == 1 && sent_pieces[&0] == sent_pieces[&1], "{sent_pieces:?}");
    let digests = replicas.each_ref().map(|replica| replica.table().digest());
    assert!(digests[0] == digests[1] && digests[1] == digests[2], "the replicas converge");
}

/// A transfer over a slow link may take hours, while the same key is overwritten continuously.
#[test]
fn donor_bounds_its_retained_log_during_a_state_transfer() {
    let [mut donor, _] = group([1, 2]);
    let mut now = clock();
    write(&mut donor, "SET k v", now());
    let kind = super::RepairKind::State { from: super::state::START, read_id: 0, received: 0 };
    for _ in 0..200 {
        let request = super::RepairRequest { id: 1, vector: consort_data::crdt::VersionVector::new(), kind };
        let now = now();
        donor.receive(consort_types::NodeId(2), super::Message::RepairRequest(request), now);
        for _ in 0..5 {
            write(&mut donor, &format!("SET k {}", "x".repeat(100_000)), now);
        }
        donor.finish(now);
        donor.persisted(donor.last_index());
    }
    let limit = super::Options::new(1).recent_bytes_during_repair as u64 + 1_000_000;
    assert!(donor.retained_bytes() < limit, "{} bytes are retained", donor.retained_bytes());
}

/// A replica that crashes while logging a delta leaves pieces without an end marker.
#[test]
fn incompletely_logged_delta_is_ignored_on_recovery() {
    let members = [1, 2].map(|number| (consort_types::NodeId(number), number));
    let start = |origin, log, now| {
        // Compact everything, and send it in many pieces.
        let options = super::Options { recent_bytes: 0, slice_bytes: 60, ..super::Options::new(origin) };
        let recovered = super::Recovered { state: None, log };
        super::Causal::new(options, &members, recovered, now).expect("the replica starts")
    };
    let mut now = clock();
    let (mut donor, mut receiver) = (start(1, Vec::new(), now()), start(2, Vec::new(), now()));
    (0..30).for_each(|number| write(&mut donor, &format!("SET key{number} 1"), now()));
    // Returns the receiver's log entries until it matches the donor, which never learns of that progress.
    let mut take = |receiver: &mut super::Causal| {
        let mut log = Vec::new();
        while receiver.table().digest() != donor.table().digest() {
            let now = now();
            assert!(now.wall_ms < 1_100_000, "the repair does not finish");
            let gets_through = |(_, message): &(_, _)| !matches!(message, super::Message::Mutations(_));
            for (_, message) in donor.finish(now).send.into_iter().filter(gets_through) {
                receiver.receive(consort_types::NodeId(1), message, now);
            }
            donor.persisted(donor.last_index());
            let taken = receiver.finish(now);
            log.extend(taken.persist);
            taken
                .send
                .into_iter()
                .for_each(|(_, message)| donor.receive(consort_types::NodeId(2), message, now));
        }
        log
    };
    let mut log = take(&mut receiver);
    assert!(log.len() > 5, "several pieces and an end marker");
    log.pop();
    let later = consort_types::Now { time: consort_types::Time(0), wall_ms: 2_000_000 };
    let mut restarted = start(2, log.clone(), later);
    assert!(restarted.table().is_empty() && *restarted.vector() == consort_data::crdt::VersionVector::new());
    log.extend(take(&mut restarted));
    assert_eq!(start(2, log, later).table().digest(), restarted.table().digest());
}
