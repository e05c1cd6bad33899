//! Tests of appending, committing and log repair.

use bytes::Bytes;
use consort_types::{EntryKind, Write};

use super::group::{Group, ids, voters};
use crate::*;

fn entry(index: u64, term: u64, payload: &'static str) -> Entry {
    Entry { index, term, kind: EntryKind::Normal, payload: Bytes::from_static(payload.as_bytes()) }
}

fn append(term: u64, previous: (u64, u64), commit: u64, entries: Vec<Entry>) -> Message {
    let (prev_index, prev_term) = previous;
    Message::Append { term, round: 1, prev_index, prev_term, commit, admitted: 0, entries }
}

fn replies(group: &mut Group) -> Vec<Message> {
    group.settle();
    let sent = group.take_sent();
    sent.into_iter().filter(|(from, _, _)| *from == 2).map(|(_, _, message)| message).collect()
}

/// A follower (2) with entries 1..=3 of term 1 and 4..=5 of term 2, committed up to 2. No real leader exists.
fn follower() -> Group {
    let mut group = Group::new(3);
    group.isolate(1);
    let first = vec![entry(1, 1, "a"), entry(2, 1, "b"), entry(3, 1, "c")];
    group.deliver(1, 2, append(1, (0, 0), 2, first));
    group.deliver(3, 2, append(2, (3, 1), 2, vec![entry(4, 2, "d"), entry(5, 2, "e")]));
    replies(&mut group);
    group
}

#[test]
fn append_is_accepted_or_rejected_with_a_hint() {
    // (previous index and term, entries, expected reply)
    let cases: Vec<((u64, u64), Vec<Entry>, Result<u64, (u64, u64)>)> = vec![
        ((5, 2), vec![entry(6, 3, "f")], Ok(6)),
        ((5, 2), vec![], Ok(5)),
        ((3, 1), vec![entry(4, 3, "x")], Ok(4)),
        ((4, 2), vec![entry(5, 2, "e")], Ok(5)),
        ((7, 3), vec![entry(8, 3, "h")], Err((5, 2))),
        ((5, 3), vec![entry(6, 3, "f")], Err((5, 2))),
        ((5, 1), vec![entry(6, 3, "f")], Err((3, 1))),
        ((0, 0), vec![entry(1, 1, "a"), entry(2, 1, "b")], Ok(2)),
        ((1, 1), vec![entry(2, 1, "b"), entry(3, 1, "c")], Ok(3)),
    ];
    for (previous, entries, expected) in cases {
        let mut group = follower();
        group.deliver(1, 2, append(3, previous, 0, entries));
        let got = match replies(&mut group).last() {
            Some(Message::AppendOk { match_index, .. }) => Ok(*match_index),
            Some(Message::AppendReject { hint_index, hint_term, .. }) => Err((*hint_index, *hint_term)),
            other => panic!("{other:?}"),
        };
        assert_eq!(got, expected, "after {previous:?}");
    }
}

#[test]
fn duplicate_or_late_append_changes_nothing() {
    let mut group = follower();
    let late = append(2, (3, 1), 3, vec![entry(4, 2, "d")]);
    group.deliver(3, 2, late.clone());
    group.deliver(3, 2, late);
    replies(&mut group);
    assert_eq!(group.raft(2).last_index(), 5, "later entries are kept");
    assert_eq!(group.raft(2).commit(), 3);
}

#[test]
fn commit_index_is_capped_at_the_matched_index() {
    let mut group = follower();
    group.deliver(1, 2, append(3, (3, 1), 9, vec![]));
    replies(&mut group);
    assert_eq!(group.raft(2).commit(), 3, "entries 4 and 5 may contradict the leader's");
}

#[test]
fn malformed_appends_are_ignored() {
    for entries in [
        vec![entry(7, 3, "gap")],
        vec![entry(6, 9, "of a later term")],
        vec![entry(6, 3, "x"), entry(7, 2, "falling term")],
        vec![Entry { kind: EntryKind::Membership, ..entry(6, 3, "no membership") }],
    ] {
        let mut group = follower();
        group.deliver(1, 2, append(3, (5, 2), 0, entries));
        assert_eq!(replies(&mut group), [], "no answer");
        assert_eq!(group.raft(2).last_index(), 5);
    }
}

#[test]
fn an_acknowledgement_waits_until_the_entries_are_durable() {
    let mut group = follower();
    group.replicas.get_mut(&2).expect("a replica").slow_disk = true;
    group.deliver(3, 2, append(2, (5, 2), 2, vec![entry(6, 2, "f")]));
    assert_eq!(replies(&mut group), []);
    group.replicas.get_mut(&2).expect("a replica").slow_disk = false;
    assert!(matches!(replies(&mut group).as_slice(), [Message::AppendOk { match_index: 6, .. }]));
}

#[test]
fn token_does_not_cover_entries_rewritten_after_it() {
    let membership = voters(&[1, 2, 3]);
    let initial =
        Initial { snapshot: SnapshotMeta { membership, ..SnapshotMeta::default() }, ..Initial::default() };
    let now = Time(0);
    let mut raft = Raft::new(NodeId(2), PartitionId(0), Options::default(), initial, 1, now);
    let mut effects = Effects::default();
    raft.step(NodeId(1), append(1, (0, 0), 0, vec![entry(1, 1, "a"), entry(2, 1, "b")]), now);
    raft.finish(now, &mut effects);
    let first = effects.persist_token.expect("entries were submitted");
    raft.step(NodeId(3), append(2, (1, 1), 0, vec![entry(2, 2, "c"), entry(3, 2, "d")]), now);
    raft.finish(now, &mut effects);
    let second = effects.persist_token.expect("entries were submitted");
    raft.persisted(first, now);
    assert_eq!(raft.durable_index(), 1, "the new entry 2 is not durable yet");
    raft.persisted(second, now);
    assert_eq!(raft.durable_index(), 3);
}

#[test]
fn the_leader_counts_its_own_copy_only_when_durable() {
    let mut group = Group::led_by_1(3);
    group.isolate(3);
    group.replicas.get_mut(&1).expect("a replica").slow_disk = true;
    group.propose(1, "a").expect("it leads");
    assert_eq!(group.applied(1), [""; 0], "durable on one of three");
    group.replicas.get_mut(&1).expect("a replica").slow_disk = false;
    group.settle();
    assert_eq!(group.applied(1), ["a"]);
}

#[test]
fn two_followers_commit_ahead_of_a_leader_with_a_slow_disk() {
    let mut group = Group::led_by_1(3);
    group.replicas.get_mut(&1).expect("a replica").slow_disk = true;
    group.propose(1, "a").expect("it leads");
    for id in 1..=3 {
        assert_eq!(group.applied(id), ["a"]);
    }
}

#[test]
fn proposals_of_one_batch_go_in_one_append() {
    let mut group = Group::led_by_1(3);
    group.take_sent();
    let now = group.now;
    for payload in ["a", "b", "c"] {
        group.raft(1).propose(Bytes::from_static(payload.as_bytes()), now).expect("it leads");
    }
    group.settle();
    let appends: Vec<usize> = group
        .take_sent()
        .into_iter()
        .filter_map(|(_, to, message)| match message {
            Message::Append { entries, .. } if to == 2 => Some(entries.len()),
            _ => None,
        })
        .collect();
    assert_eq!(appends, [3]);
}

#[test]
fn pipelining_respects_the_window() {
    let options = Options { max_append_bytes: 100, max_inflight_bytes: 300, ..Options::default() };
    let mut group = Group::with_options(3, options);
    group.elect(1);
    group.replicas.get_mut(&2).expect("a replica").slow_disk = true;
    group.take_sent();
    let now = group.now;
    for _ in 0..50 {
        group.raft(1).propose(Bytes::from_static(&[0; 50]), now).expect("it leads");
    }
    group.settle();
    let to_2 = |sent: Vec<(u64, u64, Message)>| -> usize {
        let appended = sent.into_iter().filter(|(_, to, _)| *to == 2);
        appended
            .map(|(_, _, m)| if let Message::Append { entries, .. } = m { entries.len() } else { 0 })
            .sum()
    };
    assert_eq!(to_2(group.take_sent()), 5, "sending stops after the append that exceeds the limit");
    group.replicas.get_mut(&2).expect("a replica").slow_disk = false;
    group.settle();
    assert_eq!(group.applied(2).len(), 50);
}

#[test]
fn lost_append_or_reply_is_repaired_after_a_heartbeat() {
    for cut in [(1, 3), (3, 1)] {
        let mut group = Group::led_by_1(3);
        group.cut.insert(cut);
        group.propose(1, "a").expect("it leads");
        group.heal();
        group.advance_ms(70);
        assert_eq!(group.applied(3), ["a"], "cut {cut:?}");
        assert_eq!(group.raft(1).match_index(NodeId(3)), Some(2), "cut {cut:?}");
    }
}

#[test]
fn a_follower_far_behind_is_served_from_disk() {
    let options = Options { memory_tail_bytes: 100, max_append_bytes: 200, ..Options::default() };
    let mut group = Group::with_options(3, options);
    group.elect(1);
    group.isolate(3);
    for _ in 0..40 {
        group.propose(1, "something of some length").expect("it leads");
    }
    group.heal();
    group.advance_ms(200);
    assert_eq!(group.applied(3).len(), 40);
    assert_eq!(group.replicas[&1].needs_snapshot, []);
}

#[test]
fn follower_behind_the_log_gets_one_snapshot_and_resumes() {
    let options = Options { memory_tail_bytes: 0, ..Options::default() };
    let mut group = Group::with_options(3, options);
    group.elect(1);
    group.isolate(3);
    for _ in 0..10 {
        group.propose(1, "a").expect("it leads");
    }
    group.raft(1).compact(8);
    group.settle();
    assert_eq!(group.raft(1).log_start(), 8);
    group.heal();
    group.advance_ms(300);
    assert_eq!(group.replicas[&1].needs_snapshot, [NodeId(3)]);
    let meta = group.raft(1).meta_at(9).expect("it is in the log");
    let now = group.now;
    assert!(group.raft(3).restore(&meta, now));
    assert!(!group.raft(3).restore(&meta, now), "the snapshot is already installed");
    group.raft(1).snapshot_delivered(NodeId(3), Some(9), now);
    group.settle();
    assert_eq!(group.raft(3).commit(), 11);
    assert_eq!(group.applied(3), ["a", "a"], "only entries after the snapshot are applied");
}

#[test]
fn a_snapshot_that_failed_is_reported_again() {
    let options = Options { memory_tail_bytes: 0, ..Options::default() };
    let mut group = Group::with_options(3, options);
    group.elect(1);
    group.isolate(3);
    for _ in 0..10 {
        group.propose(1, "a").expect("it leads");
    }
    group.raft(1).compact(8);
    group.heal();
    group.advance_ms(300);
    let now = group.now;
    group.raft(1).snapshot_delivered(NodeId(3), None, now);
    group.settle();
    assert_eq!(group.replicas[&1].needs_snapshot, [NodeId(3), NodeId(3)]);
}

#[test]
fn snapshot_keeps_a_matching_longer_log() {
    let mut group = follower();
    let meta = SnapshotMeta { index: 4, term: 2, ..SnapshotMeta::default() };
    let now = group.now;
    assert!(group.raft(2).restore(&meta, now));
    assert_eq!((group.raft(2).commit(), group.raft(2).last_index()), (4, 5), "entry 5 was acknowledged");
    let contradicting = SnapshotMeta { index: 5, term: 7, ..SnapshotMeta::default() };
    assert!(group.raft(2).restore(&contradicting, now));
    assert_eq!((group.raft(2).commit(), group.raft(2).last_index()), (5, 5));
    group.settle();
    assert!(group.replicas[&2].log.is_empty(), "the log on disk is reset");
}

#[test]
fn startup_resets_a_log_that_does_not_match_the_snapshot() {
    let meta = SnapshotMeta { index: 3, term: 2, exact_at: 3, ..SnapshotMeta::default() };
    // (terms of entries 1.., last index after startup, whether the log on disk is reset)
    let cases: [(&[u64], u64, bool); 4] =
        [(&[1, 1], 3, true), (&[1, 1, 1, 1], 3, true), (&[1, 1, 2, 2, 2], 5, false), (&[], 3, true)];
    for (terms, last, resets) in cases {
        let entries = terms.iter().zip(1..).map(|(&term, index)| entry(index, term, "x")).collect();
        let initial = Initial { snapshot: meta.clone(), entries, ..Initial::default() };
        let mut raft = Raft::new(NodeId(1), PartitionId(0), Options::default(), initial, 1, Time(0));
        let mut effects = Effects::default();
        raft.finish(Time(0), &mut effects);
        assert_eq!((raft.last_index(), raft.commit()), (last, 3), "{terms:?}");
        let reset = effects.persist.iter().any(|write| matches!(write, Write::Reset { .. }));
        assert_eq!(reset, resets, "{terms:?}");
    }
}

#[test]
fn replication_pauses_while_the_followers_disk_is_full() {
    let mut group = Group::led_by_1(3);
    group.raft(3).set_disk_full(true);
    group.propose(1, "a").expect("a majority has room");
    assert_eq!(group.applied(1), ["a"]);
    group.advance_ms(100);
    group.take_sent();
    group.advance_ms(500);
    let has_appends = |sent: &[(u64, u64, Message)]| {
        sent.iter().any(|(_, to, message)| *to == 3 && matches!(message, Message::Append { .. }))
    };
    assert!(!has_appends(&group.take_sent()), "no entries are sent to it");
    group.raft(3).set_disk_full(false);
    group.advance_ms(130);
    assert_eq!(group.applied(3), ["a"]);
}

#[test]
fn voter_that_lost_its_log_is_not_flooded_with_probes() {
    let mut group = Group::led_by_1(3);
    group.propose(1, "a").expect("a leader takes it");
    group.replicas.remove(&3);
    group.add(3, voters(&[1, 2, 3]));
    group.take_sent();
    group.propose(1, "b").expect("a majority holds it");
    group.advance_ms(500);
    let sent = group.take_sent();
    let count = |wanted: fn(&Message) -> bool| {
        sent.iter().filter(|(_, to, message)| *to == 3 && wanted(message)).count()
    };
    let appends = count(|message| matches!(message, Message::Append { .. }));
    let heartbeats = count(|message| matches!(message, Message::Heartbeat { .. }));
    assert!((1..=heartbeats + 2).contains(&appends), "{appends} appends, {heartbeats} heartbeats");
    assert_eq!(group.applied(1), ["a", "b"]);
}

#[test]
fn a_leader_with_a_full_disk_reads_and_refuses_to_write() {
    let mut group = Group::led_by_1(3);
    group.raft(1).set_disk_full(true);
    assert_eq!(group.propose(1, "a"), Err(ProposeRefused::DiskFull));
    group.read(1, 1);
    assert!(matches!(group.replicas[&1].reads.as_slice(), [(1, Ok(_))]));
    group.advance_ms(1_000);
    assert!(group.raft(1).is_leader());
}

#[test]
fn a_group_restarts_with_everything_that_was_committed() {
    let mut group = Group::led_by_1(3);
    group.propose(1, "a").expect("it leads");
    group.propose(1, "b").expect("it leads");
    for id in 1..=3 {
        group.restart(id);
    }
    group.advance_ms(2_000);
    assert_eq!(group.leaders().len(), 1);
    for id in 1..=3 {
        assert_eq!(group.applied(id), ["a", "b"]);
    }
}

/// A single voter commits through its own disk alone, so it writes exactly the entries it has released.
#[test]
fn batched_entries_are_not_written_or_committed_until_released() {
    let membership = voters(&[1]);
    let initial =
        Initial { snapshot: SnapshotMeta { membership, ..SnapshotMeta::default() }, ..Initial::default() };
    let now = Time(0);
    let mut raft = Raft::new(NodeId(1), PartitionId(0), Options::default(), initial, 1, now);
    let mut effects = Effects::default();
    raft.campaign(now);
    let mut settle = |raft: &mut Raft| {
        let mut appended = 0;
        loop {
            raft.finish(now, &mut effects);
            let writes = effects.persist.iter();
            appended += writes.filter(|write| matches!(write, Write::Append { .. })).count();
            let Some(token) = effects.persist_token else { return appended };
            raft.persisted(token, now);
        }
    };
    settle(&mut raft);
    assert!(raft.is_leader() && raft.commit() == raft.last_index(), "its first entry does not wait");
    raft.set_deferral(Deferral::Entries, Deferral::Nothing);
    raft.propose(Bytes::from_static(b"a"), now).expect("it leads");
    raft.propose(Bytes::from_static(b"b"), now).expect("it leads");
    assert_eq!((settle(&mut raft), raft.commit_backlog()), (0, Backlog { unsent: 2, ..Backlog::default() }));
    assert_eq!(raft.durable_index() + 2, raft.last_index());
    raft.set_deferral(Deferral::Nothing, Deferral::Nothing);
    assert_eq!((settle(&mut raft), raft.commit_backlog()), (2, Backlog::default()));
    assert_eq!((raft.commit(), raft.durable_index()), (raft.last_index(), raft.last_index()));
}

#[test]
fn restarted_replica_recovers_a_recent_commit_index() {
    let options = Options { max_apply_entries: 100, ..Options::default() };
    let mut group = Group::with_options(3, options);
    group.elect(1);
    for _ in 0..2000 {
        group.propose(1, "a").expect("it leads");
    }
    let committed = group.raft(2).commit();
    assert_eq!(committed, 2001);
    for id in [1, 2, 3] {
        group.restart(id);
        let now = group.now;
        let raft = group.raft(id);
        // Without any contact with a leader, the commit index may lag.
        let known = raft.commit();
        assert!((committed - 600..=committed).contains(&known), "{id} recovered commit index {known}");
        let (mut effects, mut applied) = (Effects::default(), 0);
        while raft.has_more_to_apply() {
            raft.finish(now, &mut effects);
            applied += effects.committed.len() as u64;
        }
        assert_eq!(applied, known);
    }
    // Entries that it later learns are committed are applied in batches.
    let now = group.now;
    let raft = group.raft(2);
    let (term, known, last) = (raft.term(), raft.commit(), raft.last_index());
    assert!(known + 100 < last);
    raft.step(NodeId(1), Message::Commit { term, commit: last }, now);
    let (mut effects, mut applied) = (Effects::default(), known);
    while raft.has_more_to_apply() {
        raft.finish(now, &mut effects);
        assert!(effects.committed.len() <= 100);
        applied += effects.committed.len() as u64;
    }
    assert_eq!(applied, last);
}

/// The disk may still hold a former leader's entries at indexes that are now committed.
#[test]
fn persisted_commit_index_never_exceeds_the_durable_index() {
    let membership = voters(&[1, 2, 3]);
    let initial =
        Initial { snapshot: SnapshotMeta { membership, ..SnapshotMeta::default() }, ..Initial::default() };
    let now = Time(1_000_000_000);
    let mut raft = Raft::new(NodeId(1), super::group::PARTITION, Options::default(), initial, 1, now);
    let mut written = |from: u64, commit: u64, durable: bool| {
        let entries = (from + 1..=from + 300).map(|index| entry(index, 1, "a")).collect();
        let prev_term = u64::from(from > 0);
        raft.step(NodeId(2), append(1, (from, prev_term), commit, entries), now);
        let mut effects = Effects::default();
        raft.finish(now, &mut effects);
        assert_eq!(raft.commit(), commit);
        if durable {
            raft.persisted(effects.persist_token.expect("something was written"), now);
        }
        effects.persist.into_iter().find_map(|write| match write {
            Write::State { state, .. } => HardState::decode(&state).map(|state| state.commit),
            _ => None,
        })
    };
    assert_eq!(written(0, 300, false), Some(0), "the term goes to disk, and nothing is durable yet");
    assert_eq!(written(300, 600, true), None, "nothing was durable when the batch was submitted");
    assert_eq!(written(600, 900, false), Some(600));
}

/// A leader whose log is mostly on disk only, with learners that joined earlier and were isolated.
fn leader_with_a_long_log(entries: usize, learners: &[u64]) -> Group {
    let options = Options { memory_tail_bytes: 1_000, ..Options::default() };
    let mut group = Group::with_options(1, options);
    group.elect(1);
    add_learners(&mut group, learners);
    learners.iter().for_each(|&learner| group.isolate(learner));
    for _ in 0..entries {
        let now = group.now;
        group.raft(1).propose(Bytes::from_static(&[0; 1000]), now).expect("it leads");
    }
    group.settle();
    group
}

fn add_learners(group: &mut Group, learners: &[u64]) {
    learners.iter().for_each(|&learner| group.add(learner, Membership::default()));
    if !learners.is_empty() {
        let membership = Membership { learners: ids(learners), ..voters(&[1]) };
        let now = group.now;
        group.raft(1).propose_membership(membership, now).expect("it leads");
        group.advance_ms(200);
    }
}

#[test]
fn fetched_entries_are_sent_to_new_members() {
    const ENTRIES: usize = 8_000;
    let mut group = leader_with_a_long_log(ENTRIES, &[2, 3, 4]);
    group.raft(1).set_copy_rate(8 << 20);
    // They reconnect one after another, so each is at a different index.
    for back in [2, 3, 4] {
        group.cut.retain(|(from, to)| *from != back && *to != back);
        group.advance_ms(200);
    }
    group.advance_ms(4_000);
    for new in [2, 3, 4] {
        assert_eq!(group.applied(new).len(), ENTRIES);
    }
    assert_eq!(group.replicas[&1].needs_snapshot, [], "they lack only a part");
    let fetched = group.replicas[&1].fetched_entries;
    assert!(fetched < 4 * ENTRIES, "{fetched} entries were read to send three times {ENTRIES}");
}

#[test]
fn empty_member_gets_a_snapshot_instead_of_entries_from_disk() {
    let mut group = leader_with_a_long_log(100, &[]);
    add_learners(&mut group, &[2]);
    assert_eq!(group.replicas[&1].needs_snapshot, [NodeId(2)]);
    assert_eq!(group.replicas[&1].fetched_entries, 0);
    let mut short = leader_with_a_long_log(0, &[]);
    add_learners(&mut short, &[2]);
    assert_eq!(short.replicas[&1].needs_snapshot, [], "the log is in memory");
}

#[test]
fn deferred_commit_is_sent_to_readers_first() {
    let mut group = Group::with_leases(3);
    group.replicas.values_mut().for_each(|replica| replica.slow_disk = true);
    group.propose(1, "a").expect("it leads");
    group.raft(1).set_deferral(Deferral::EntriesAndCommit, Deferral::Nothing);
    group.replicas.values_mut().for_each(|replica| replica.slow_disk = false);
    group.settle();
    let applied = |group: &Group| [1, 2, 3].map(|id| group.applied(id).len());
    assert_eq!((applied(&group), group.raft(1).commit_backlog().unnotified), ([1, 0, 0], 2));
    group.read(2, 7);
    assert_eq!(applied(&group), [1, 1, 0]);
    group.raft(1).set_deferral(Deferral::Nothing, Deferral::Nothing);
    group.settle();
    assert_eq!((applied(&group), group.raft(1).commit_backlog()), ([1, 1, 1], Backlog::default()));
}
