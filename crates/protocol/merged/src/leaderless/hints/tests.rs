//! Tests of hint storage on a fallback node.

use consort_cluster::contract::Output;
use consort_cluster::model::replica_set::{Conflict, Leaderless, Level, ReplicaSetMember};
use consort_data::crdt::HybridTime;

use super::*;

const GROUP: PartitionId = PartitionId(1 << 16);
const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

fn at(ms: u64) -> Now {
    Now { time: Time(ms * 1_000_000), wall_ms: 1_000_000 + ms }
}

fn replica_set() -> ReplicaSet {
    let options = Leaderless {
        replicas: 3,
        read: Level::Quorum,
        write: Level::Quorum,
        conflict: Conflict::Lww,
        sloppy: true,
        groups: 0,
    };
    let mut replica_set = ReplicaSet::founding_leaderless(&MEMBERS, (0, 99), options);
    for (node, member) in &mut replica_set.members {
        *member = ReplicaSetMember { origin: node.0, joined: true, ..ReplicaSetMember::default() };
    }
    replica_set
}

fn hints(hint_bytes: u64, recovered: Recovered) -> Hints {
    let options = Options { hint_bytes, ..Options::new(NodeId(9), 7, 0) };
    let mut hints = Hints::new(options, recovered, GROUP, at(0));
    hints.set_members(&replica_set());
    hints
}

fn vector(counters: &[(u64, u64)]) -> VersionVector {
    counters.iter().copied().collect()
}

fn mutation(origin: u64, counter: u64, after: &[(u64, u64)]) -> Bytes {
    let time = HybridTime { ms: 1_000_000, logical: counter as u32 };
    CrdtMutation { dot: Dot { origin, counter }, time, vector: vector(after), changes: Vec::new() }.encode()
}

#[derive(Debug, Default)]
struct Emitted {
    sent: Vec<(NodeId, Message)>,
    events: Vec<causal::Event>,
}

impl Emitted {
    fn last_ack(&self, node: NodeId) -> Option<(VersionVector, bool)> {
        self.sent.iter().rev().find_map(|(to, message)| match message {
            Message::HintAck { vector, accepts_more } if *to == node => Some((vector.clone(), *accepts_more)),
            _ => None,
        })
    }

    fn handed_off(&self, node: NodeId) -> Vec<Bytes> {
        let handed_off = self.sent.iter().filter_map(|(to, message)| match message {
            Message::Mutations(mutations) if *to == node => Some(mutations.clone()),
            _ => None,
        });
        handed_off.flatten().collect()
    }
}

fn finish(hints: &mut Hints, now: Now) -> Emitted {
    let mut outbox = Outbox::default();
    hints.finish(now, &mut outbox);
    collect_outputs(outbox)
}

fn collect_outputs(outbox: Outbox) -> Emitted {
    let mut emitted = Emitted::default();
    for output in outbox.outputs {
        match output {
            Output::Send { to, message: wire::Message::Causal { partition, message } } => {
                assert_eq!(partition, GROUP);
                emitted.sent.push((to, *message));
            }
            Output::Event(Event::Causal { event, .. }) => emitted.events.push(event),
            other => panic!("{other:?}"),
        }
    }
    emitted
}

fn receive(hints: &mut Hints, from: NodeId, message: Message, now: Now) -> Emitted {
    let mut outbox = Outbox::default();
    hints.receive(from, message, now, &mut outbox);
    collect_outputs(outbox)
}

fn hint(hints: &mut Hints, base: &[(u64, u64)], mutations: Vec<Bytes>, now: Now) {
    receive(hints, MEMBERS[0], Message::Hint { base: vector(base), mutations }, now);
}

fn report(hints: &mut Hints, node: NodeId, holds: &[(u64, u64)], now: Now) {
    let round = Round { incarnation: hint_incarnation(7), number: 1 };
    receive(hints, node, Message::QuorumReply { round, vector: vector(holds) }, now);
}

#[test]
fn hint_is_acknowledged_only_when_durable_and_causally_complete() {
    let mut hints = hints(1 << 20, Recovered::empty(GROUP.hints_id()));
    let base = [(1, 4), (2, 7)];
    // The second mutation arrives first.
    hint(&mut hints, &base, vec![mutation(1, 6, &[(1, 5), (2, 7)])], at(1));
    assert_eq!(hints.status().hints, 0);
    hint(&mut hints, &base, vec![mutation(1, 5, &base)], at(2));
    assert_eq!(hints.status().hints, 2);
    let emitted = finish(&mut hints, at(3));
    assert_eq!(emitted.last_ack(MEMBERS[0]), Some((vector(&base), true)), "it is not durable yet");
    assert_eq!(hints.dots().count(), 0);
    hints.persisted(PersistToken(2));
    let emitted = finish(&mut hints, at(4));
    assert_eq!(emitted.last_ack(MEMBERS[0]), Some((vector(&[(1, 6), (2, 7)]), true)));
    assert_eq!(hints.dots().count(), 2);
    // A duplicate, and another replica's mutation whose dependencies are missing.
    hint(&mut hints, &base, vec![mutation(1, 5, &base), mutation(2, 9, &[(2, 8)])], at(5));
    assert_eq!(hints.status().hints, 2);
}

#[test]
fn hint_is_handed_off_and_dropped_once_all_members_hold_it() {
    let mut hints = hints(1 << 20, Recovered::empty(GROUP.hints_id()));
    let (one, two) = (mutation(1, 1, &[]), mutation(1, 2, &[(1, 1)]));
    hint(&mut hints, &[], vec![one.clone(), two.clone()], at(0));
    finish(&mut hints, at(0));
    hints.persisted(PersistToken(2));
    let emitted = finish(&mut hints, at(500));
    assert!(matches!(emitted.sent[..], [.., (_, Message::QuorumQuery { .. })]), "{emitted:?}");
    report(&mut hints, MEMBERS[0], &[(1, 2)], at(501));
    report(&mut hints, MEMBERS[1], &[], at(501));
    assert!(
        finish(&mut hints, at(502)).handed_off(MEMBERS[1]).is_empty(),
        "its peers may be about to send them"
    );
    report(&mut hints, MEMBERS[1], &[], at(1600));
    assert_eq!(finish(&mut hints, at(1600)).handed_off(MEMBERS[1]), [one.clone(), two.clone()]);
    report(&mut hints, MEMBERS[1], &[(1, 2)], at(1650));
    finish(&mut hints, at(1650));
    assert_eq!(hints.status().hints, 2, "the third member has not reported");
    // The third member starts a quorum round for a client.
    let round = Round { incarnation: 1, number: 1 };
    let ask = Message::QuorumQuery { round, vector: vector(&[(1, 1)]) };
    let emitted = receive(&mut hints, MEMBERS[2], ask, at(1700));
    assert_eq!(emitted.handed_off(MEMBERS[2]), [two]);
    finish(&mut hints, at(1700));
    assert_eq!(hints.status().hints, 2, "its applied vector may not be durable");
    report(&mut hints, MEMBERS[2], &[(1, 2)], at(1800));
    finish(&mut hints, at(1800));
    assert_eq!(hints.status().hints, 0);
    assert!(!hints.is_done(at(1801)));
    finish(&mut hints, at(13_000));
    assert!(hints.is_done(at(25_000)), "no member relies on it any more");
}

#[test]
fn full_store_refuses_new_hints_and_keeps_existing_ones() {
    let bytes = mutation(1, 1, &[]).len() as u64;
    let mut hints = hints(bytes * 3, Recovered::empty(GROUP.hints_id()));
    let all: Vec<Bytes> = (1..=9).map(|counter| mutation(1, counter, &[(1, counter - 1)][..])).collect();
    hint(&mut hints, &[], all.clone(), at(0));
    finish(&mut hints, at(0));
    hints.persisted(PersistToken(9));
    let emitted = finish(&mut hints, at(1));
    let (holds, accepts_more) = emitted.last_ack(MEMBERS[0]).expect("an acknowledgement");
    assert!(!accepts_more && holds.get(1) < 4, "{holds:?}");
    let held = hints.status().hints;
    assert_eq!(held, holds.get(1));
    hint(&mut hints, &[], all.clone(), at(100_000));
    finish(&mut hints, at(100_000));
    assert_eq!(hints.status().hints, held, "hints are not dropped for size or age");
    for node in MEMBERS {
        report(&mut hints, node, &[(1, 9)], at(100_001));
    }
    finish(&mut hints, at(100_001));
    assert_eq!(hints.status().hints, 0);
    hint(&mut hints, &[(1, 9)], vec![mutation(1, 10, &[(1, 9)])], at(100_002));
    let emitted = finish(&mut hints, at(100_002));
    assert_eq!(
        emitted.last_ack(MEMBERS[0]).map(|(_, accepts_more)| accepts_more),
        Some(true),
        "there is room again"
    );
    hints.set_refusing(true);
    hint(&mut hints, &[(1, 9)], vec![mutation(1, 11, &[(1, 10)])], at(100_003));
    assert_eq!(hints.status().hints, 1, "a leaving node refuses hints");
}

#[test]
fn hints_survive_a_restart() {
    let entry = |index: u64, payload: Bytes| Entry { index, term: TERM, kind: EntryKind::Normal, payload };
    let entries = vec![entry(1, mutation(1, 5, &[(1, 4)])), entry(2, mutation(2, 8, &[(1, 5), (2, 7)]))];
    let recovered =
        Recovered { entries: entries.into_iter().collect(), ..Recovered::empty(GROUP.hints_id()) };
    let mut hints = hints(1 << 20, recovered);
    assert_eq!(hints.dots().count(), 2);
    hint(&mut hints, &[(1, 4)], vec![mutation(1, 6, &[(1, 5)])], at(1));
    let emitted = finish(&mut hints, at(2));
    assert_eq!(emitted.last_ack(MEMBERS[0]), Some((vector(&[(1, 5), (2, 8)]), true)));
    assert_eq!(hints.status().hints, 3);
}

/// The survivor was excluded, and holds only 3 of the 4 writes on which the hints of the dead depend.
#[test]
fn hints_that_depend_on_lost_writes_are_deleted_only_after_a_forced_recovery() {
    let remaining = |version, survivor_holds: u64| {
        let mut hints = hints(1 << 20, Recovered::empty(GROUP.hints_id()));
        hint(&mut hints, &[(1, 4)], vec![mutation(1, 5, &[(1, 4)]), mutation(1, 6, &[(1, 5)])], at(0));
        finish(&mut hints, at(0));
        hints.persisted(PersistToken(2));
        let mut recovered = ReplicaSet { version, ..replica_set() };
        recovered.members.retain(|node, _| *node == MEMBERS[2]);
        hints.set_members(&recovered);
        // Silence proves nothing.
        (0..60).for_each(|step| drop(finish(&mut hints, at(step * 500))));
        assert_eq!(hints.status().hints, 2);
        for step in 60..90 {
            report(&mut hints, MEMBERS[2], &[(1, survivor_holds)], at(step * 500));
            finish(&mut hints, at(step * 500));
        }
        (hints.status().hints, hints.durable.get(1))
    };
    let forced = consort_cluster::catalogue::first_of_generation(1);
    assert_eq!(remaining(forced, 3), (0, 0));
    assert_eq!(remaining(forced, 4), (2, 6), "the survivor can apply them");
    assert_eq!(remaining(7, 3), (2, 6), "nothing was recovered by force");
}
