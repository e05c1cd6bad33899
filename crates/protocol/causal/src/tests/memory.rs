//! The memory that a replica holds while it fetches or sends a full state.

use consort_types::{NodeId, Now};

use super::super::state::State;
use super::super::{Causal, Message, Options, Recovered, StateFile};
use super::{clock, exchange, write};

const MEMBERS: [(NodeId, u64); 2] = [(NodeId(1), 1), (NodeId(2), 2)];

fn start(origin: u64, recovered: Recovered, now: Now) -> Causal {
    let options = Options { slice_bytes: 500, ..Options::new(origin) };
    Causal::new(options, &MEMBERS, recovered, now).expect("the replica starts")
}

/// Returns a donor, and an excluded replica that has restarted with a log of 50 writes that the donor has and
/// one that it lacks. Its state transfer has begun.
fn returning(now: &mut impl FnMut() -> Now) -> [Causal; 2] {
    let [mut donor, mut receiver] = [1, 2].map(|origin| start(origin, Recovered::default(), now()));
    (0..50).for_each(|number| write(&mut receiver, &format!("INCR old{number}"), now()));
    write(&mut receiver, "INCR old0", now());
    let log = receiver.finish(now()).persist;
    let shared = log[..50].iter().map(|(_, bytes)| bytes.clone()).collect();
    donor.receive(NodeId(2), Message::Mutations(shared), now());
    donor.set_excluded(|_| true);
    (0..100).for_each(|number| write(&mut donor, &format!("SET new{number} v"), now()));
    for _ in 0..3 {
        donor.finish(now());
        donor.persisted(donor.last_index());
    }
    let mut replicas = [donor, start(2, Recovered { state: None, log }, now())];
    replicas[1].save_memory(Some(500));
    // A node that has just restarted discards nothing until it has read the current catalogue.
    replicas[1].set_knows_all_members(false);
    for _ in 0..100 {
        exchange(&mut replicas, now(), |_, _, message| !matches!(message, Message::Mutations(_)));
    }
    replicas[1].set_knows_all_members(true);
    replicas[1].finish(now());
    replicas
}

/// Takes one slice per round until the state is complete, and returns the whole file.
fn complete(replicas: &mut [Causal; 2], now: &mut impl FnMut() -> Now) -> StateFile {
    let mut slices = Vec::new();
    for _ in 0..1000 {
        slices.extend(replicas[1].take_slice(now()));
        assert!(!replicas[1].has_slice(), "one slice waits at most");
        let delivers = |_, _, message: &Message| !matches!(message, Message::Mutations(_));
        if let Some(mut file) = exchange(replicas, now(), delivers).pop() {
            assert!(slices.len() > 5, "{} slices", slices.len());
            slices.append(&mut file.chunks);
            return StateFile { chunks: slices, ..file };
        }
    }
    panic!("the transfer does not finish");
}

#[test]
fn streamed_state_arrives_at_the_pace_of_the_disk() {
    let mut now = clock();
    let mut replicas = returning(&mut now);
    let StateFile { chunks, meta, .. } = complete(&mut replicas, &mut now);
    replicas[1].state_is_durable();
    let mut state = State::default();
    chunks.iter().for_each(|chunk| state.load(chunk).expect("the chunk is valid"));
    let restarted = start(2, Recovered { state: Some((state, meta)), log: Vec::new() }, now());
    assert_eq!((restarted.table().len(), restarted.table().digest()), (150, replicas[1].table().digest()));
}

#[test]
fn dropped_table_takes_the_recovered_log_with_it_except_for_writes_that_the_donor_lacks() {
    let mut now = clock();
    let mut replicas = returning(&mut now);
    assert_eq!(replicas[1].retained(), 51);
    replicas[1].drop_table();
    replicas[1].finish(now());
    assert_eq!(replicas[1].retained(), 1);
    complete(&mut replicas, &mut now);
    replicas[1].state_is_durable();
    (0..100).for_each(|_| drop(exchange(&mut replicas, now(), |_, _, _| true)));
    assert_eq!(replicas[0].vector().get(2), 51);
    assert_eq!(replicas[0].table().digest(), replicas[1].table().digest());
}

#[test]
fn donor_with_little_room_reads_smaller_slices() {
    let [usual, small] = [None, Some(100)].map(|max_bytes| {
        let mut now = clock();
        let mut replicas = returning(&mut now);
        replicas[0].save_memory(max_bytes);
        let file = complete(&mut replicas, &mut now);
        replicas[1].state_is_durable();
        assert_eq!(replicas[1].table().len(), 150);
        file.chunks.len()
    });
    assert!(small > usual * 3 / 2, "{small} and {usual} slices");
}

#[test]
fn donor_retains_nothing_once_the_receiver_has_caught_up() {
    let mut now = clock();
    let mut replicas = returning(&mut now);
    replicas[0].save_memory(Some(500));
    write(&mut replicas[0], "SET during 1", now());
    complete(&mut replicas, &mut now);
    write(&mut replicas[0], "SET after 1", now());
    exchange(&mut replicas, now(), |_, _, _| true);
    assert_eq!(replicas[0].retained.recent().count(), 2);
    replicas[1].state_is_durable();
    (0..60).for_each(|_| drop(exchange(&mut replicas, now(), |_, _, _| true)));
    assert_eq!(replicas[0].table().digest(), replicas[1].table().digest());
    assert!(!replicas[0].repairs.is_sending() && replicas[0].retained.recent().count() == 0);
}

#[test]
fn dropped_table_leaves_the_strings_of_edits_that_the_donor_lacks() {
    let mut now = clock();
    let mut replicas = returning(&mut now);
    write(&mut replicas[1], &format!("SET k {}", "v".repeat(5000)), now());
    let dot = super::edits::edit(&mut replicas[1], now());
    replicas[1].drop_table();
    complete(&mut replicas, &mut now);
    replicas[1].state_is_durable();
    assert_eq!(replicas[1].table().version_of(b"k", dot).map(<[u8]>::len), Some(5001));
}
