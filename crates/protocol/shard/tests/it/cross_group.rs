//! One group's part in transactions across groups, with the test as their coordinator.

use std::time::Duration;

use consort_cluster::bug::Bug;
use consort_cluster::export::{self, Export};
use consort_cluster::model::cross_group::{
    AttemptId, FinalShare, RunReply, RunSteps, TransactionRequest, Verb,
};
use consort_cluster::model::independent::{IndependentReply, IndependentSteps};
use consort_cluster::model::request::RequestId;
use consort_cluster::{Placement, Reply, Version};
use consort_data::cross_group::Step;
use consort_data::{MutationBuilder, Operation};
use consort_types::{NodeId, PartitionId, Time};

use crate::support::{Cluster, bulk, integer, ok};

const OTHER: PartitionId = PartitionId(7);
const SHARE: FinalShare = FinalShare { valid_steps: 1, begins_by_growing: true };
const PREPARE: Verb = Verb::Prepare { share: SHARE, home: OTHER };

fn start(planted: Option<Bug>) -> (Cluster, NodeId) {
    let mut cluster = Cluster::with(3, |options| options.raft.planted = planted.map(Bug::id));
    cluster.set_version(Version::OLDEST);
    let leader = cluster.leader();
    (cluster, leader)
}

fn send(cluster: &mut Cluster, (node, began_ms): (NodeId, u64), verb: Verb) -> RequestId {
    let id = AttemptId { began_ms, ..AttemptId::default() };
    cluster.send(node, TransactionRequest::new(id, verb).into_call(), false)
}

fn ask(cluster: &mut Cluster, to: (NodeId, u64), verb: Verb) -> Reply {
    let id = send(cluster, to, verb);
    cluster.wait(id)
}

fn run(command: &'static str) -> Verb {
    let steps = vec![Step::Run(command.split(' ').map(Into::into).collect())];
    Verb::Run(RunSteps { is_first: true, valid_steps: 0, steps, hold_ms: 500, token: None })
}

fn commit() -> Verb {
    Verb::Commit { share: SHARE, others: vec![OTHER], token: None }
}

/// Prepares the commands of several connections, which are numbered in turn. Returns those that have run.
fn run_independent(cluster: &mut Cluster, (node, began_ms): (NodeId, u64), commands: &[&[&str]]) -> Vec<u32> {
    let mut numbers = 0..;
    let mut step = |command: &&str| {
        (numbers.next().unwrap(), command.split(' ').map(|word| word.to_owned().into()).collect())
    };
    let connections = commands.iter().map(|own| own.iter().map(&mut step).collect()).collect();
    let verb = Verb::RunIndependent(IndependentSteps { connections, home: Some(OTHER), hold_ms: 500 });
    let Reply::Done(reply) = ask(cluster, (node, began_ms), verb) else { panic!("not done") };
    IndependentReply::from_value(reply).unwrap().steps.iter().map(|step| step.number).collect()
}

#[test]
fn independent_steps_end_at_each_connections_first_conflict_and_commit_in_part() {
    let (mut cluster, former) = start(None);
    cluster.set_version(Version::V6);
    assert_eq!(run_independent(&mut cluster, (former, 1), &[&["SET locked 1"]]), [0]);
    // A waiting request keeps later transactions from its other key too.
    let waiting = cluster.send_command(former, &["MSET", "locked", "2", "awaited", "2"]);
    cluster.step_node(former);
    let commands: [&[&str]; 3] =
        [&["SET a 1", "GET locked", "SET b 1"], &["SET awaited 1"], &["SET c 1", "SET d 1"]];
    assert_eq!(run_independent(&mut cluster, (former, 2), &commands), [0, 4, 5]);
    ask(&mut cluster, (former, 1), Verb::Resolve { commits: true });
    assert_eq!(cluster.wait(waiting), ok());
    cluster.kill(former);
    cluster.run_for(Duration::from_secs(3));
    let (leader, id) = (cluster.leader(), AttemptId { began_ms: 2, ..AttemptId::default() });
    let resolve = TransactionRequest::new(id, Verb::Resolve { commits: true });
    let resolve = TransactionRequest { dropped: vec![1..4, 5..6], ..resolve };
    let resolve = cluster.send(leader, resolve.into_call(), false);
    assert_eq!(cluster.wait(resolve), integer(1));
    for (key, count) in [("a", 1), ("b", 0), ("c", 1), ("d", 0)] {
        assert_eq!(cluster.execute(leader, &["EXISTS", key]), integer(count), "{key}");
    }
}

#[test]
fn decision_names_its_dropped_steps_after_a_failover() {
    for planted in [None, Some(Bug::DroppedStepsNotStored)] {
        let (mut cluster, former) = start(planted);
        cluster.set_version(Version::V6);
        ask(&mut cluster, (former, 1), run("SET a 1"));
        let (id, dropped) = (AttemptId { began_ms: 1, ..AttemptId::default() }, vec![0..1, 3..5]);
        let status = Reply::Done(consort_resp::Value::Bulk(consort_cluster::model::feed::encode(&dropped)));
        let commit = TransactionRequest { dropped, ..TransactionRequest::new(id, commit()) };
        let commit = cluster.send(former, commit.into_call(), false);
        assert_eq!(cluster.wait(commit), ok());
        cluster.kill(former);
        cluster.run_for(Duration::from_secs(3));
        let leader = cluster.leader();
        assert_eq!(cluster.execute(leader, &["EXISTS", "a"]), integer(0));
        assert_eq!(ask(&mut cluster, (leader, 1), Verb::Status) == status, planted.is_none());
    }
}

#[test]
fn listing_waits_for_the_intents_before_it_but_for_no_later_one() {
    let (mut cluster, leader) = start(None);
    cluster.set_version(Version::V6);
    run_independent(&mut cluster, (leader, 1), &[&["SET a 1"]]);
    let sizes = [leader, cluster.follower()].map(|node| cluster.send_command(node, &["DBSIZE"]));
    cluster.run_for(Duration::from_millis(200));
    assert!(sizes.iter().all(|size| cluster.reply(*size).is_none()));
    assert_eq!(run_independent(&mut cluster, (leader, 2), &[&["SET b 1"]]), [0]);
    ask(&mut cluster, (leader, 1), Verb::Resolve { commits: true });
    sizes.into_iter().for_each(|size| assert_eq!(cluster.wait(size), integer(1)));
}

#[test]
fn attempt_that_was_reported_as_aborted_never_commits() {
    for planted in [None, Some(Bug::CommitAfterAbort)] {
        let (mut cluster, leader) = start(planted);
        ask(&mut cluster, (leader, 1), run("SET a 1"));
        assert_eq!(ask(&mut cluster, (leader, 1), Verb::Status), integer(0));
        assert_eq!(ask(&mut cluster, (leader, 1), commit()) == ok(), planted.is_some());
    }
}

#[test]
fn read_finds_an_expired_key_absent_while_all_disks_are_full() {
    let (mut cluster, leader) = start(None);
    assert_eq!(cluster.execute(leader, &["SET", "a", "1", "PX", "300"]), ok());
    cluster.ids().into_iter().for_each(|node| cluster.set_disk_full(node, true));
    cluster.run_for(Duration::from_secs(1));
    let Reply::Done(reply) = ask(&mut cluster, (leader, 1), run("GET a")) else { panic!("not done") };
    let Some(RunReply::Ran { replies, .. }) = RunReply::from_value(reply) else { panic!("not run") };
    assert_eq!((&replies[0].value, replies[0].has_written), (&consort_resp::Value::Null, false));
    assert_eq!(ask(&mut cluster, (leader, 1), Verb::Confirm { releases: true }), ok());
}

#[test]
fn isolated_home_reports_no_outcome() {
    for planted in [None, Some(Bug::DeposedHomeDecides)] {
        let (mut cluster, leader) = start(planted);
        ask(&mut cluster, (leader, 1), run("SET a 1"));
        cluster.isolate(leader);
        send(&mut cluster, (leader, 1), commit());
        assert_eq!(matches!(ask(&mut cluster, (leader, 1), Verb::Status), Reply::Done(_)), planted.is_some());
    }
}

#[test]
fn older_attempt_wounds_and_younger_one_waits_until_the_holder_falls_silent() {
    let (mut cluster, leader) = start(None);
    ask(&mut cluster, (leader, 2), run("INCR a"));
    ask(&mut cluster, (leader, 1), run("INCR a"));
    assert!(matches!(ask(&mut cluster, (leader, 2), PREPARE), Reply::Refused(it) if it.invites_retry()));
    let younger = send(&mut cluster, (leader, 3), run("INCR a"));
    cluster.run_for(Duration::from_millis(300));
    assert_eq!(cluster.reply(younger), None);
    cluster.run_for(Duration::from_millis(400));
    assert!(matches!(cluster.reply(younger), Some(Reply::Done(_))));
    assert_eq!(ask(&mut cluster, (leader, 3), commit()), ok());
    assert_eq!(cluster.execute(leader, &["GET", "a"]), bulk("1"));
}

#[test]
fn intent_holds_back_reads_and_expiry_through_a_failover() {
    let (mut cluster, former) = start(None);
    cluster.execute(former, &["SET", "a", "1", "PX", "300"]);
    ask(&mut cluster, (former, 1), run("PERSIST a"));
    assert_eq!(ask(&mut cluster, (former, 1), PREPARE), ok());
    cluster.kill(former);
    cluster.run_for(Duration::from_secs(3));
    let leader = cluster.leader();
    cluster.restart(former);
    cluster.converge();
    let reads =
        Vec::from_iter(cluster.ids().into_iter().map(|node| cluster.send_command(node, &["GET", "a"])));
    assert_eq!(cluster.execute(leader, &["SET", "b", "1"]), ok());
    cluster.run_for(Duration::from_millis(200));
    assert!(reads.iter().all(|read| cluster.reply(*read).is_none()));
    assert_eq!(ask(&mut cluster, (leader, 1), Verb::Resolve { commits: true }), integer(1));
    reads.into_iter().for_each(|read| assert_eq!(cluster.wait(read), bulk("1")));
}

#[test]
fn write_waits_beyond_its_deadline_for_a_running_attempt_but_not_for_an_orphan() {
    for is_orphan in [false, true] {
        let (mut cluster, leader) = start(None);
        cluster.set_version(Version::OLDEST);
        ask(&mut cluster, (leader, 1), run("SET a 1"));
        let writes = [leader, cluster.follower()].map(|node| cluster.send_command(node, &["SET", "a", "2"]));
        for _ in 0..60 {
            cluster.run_for(Duration::from_millis(200));
            ask(&mut cluster, (leader, 1), run("SET a 1"));
        }
        assert!(writes.iter().all(|write| cluster.reply(*write).is_none()));
        assert_eq!(ask(&mut cluster, (leader, 1), if is_orphan { PREPARE } else { commit() }), ok());
        writes.into_iter().for_each(|write| assert_eq!(cluster.wait(write) != ok(), is_orphan));
    }
}

#[test]
fn staged_value_lasts_as_long_as_its_attempt() {
    for (is_prepared, fails_over) in [(false, false), (false, true), (true, true)] {
        let (mut cluster, mut leader) = start(None);
        cluster.set_version(Version::OLDEST);
        ask(&mut cluster, (leader, 1), run("GET a"));
        let piece = MutationBuilder::from_iter([Operation::SetRange { key: b"", offset: 0, bytes: b"x" }]);
        assert_eq!(
            ask(&mut cluster, (leader, 1), Verb::Stage { number: 1, piece: piece.finish().unwrap().0 }),
            ok()
        );
        if is_prepared {
            assert_eq!(ask(&mut cluster, (leader, 1), PREPARE), ok());
        }
        if fails_over {
            cluster.kill(leader);
        }
        cluster.run_for(Duration::from_secs(3));
        leader = cluster.leader();
        let keys = |cluster: &Cluster| cluster.shard(leader).table(PartitionId(0)).unwrap().len();
        assert_eq!(keys(&cluster), if is_prepared { 2 } else { usize::from(!fails_over) });
        ask(&mut cluster, (leader, 1), Verb::Resolve { commits: false });
        cluster.run_for(Duration::from_millis(200));
        assert_eq!(keys(&cluster), 0);
    }
}

#[test]
fn flush_waits_for_intents_and_spares_decisions() {
    let (mut cluster, leader) = start(None);
    for (attempt, command, last) in [(1, "SET a 1", commit()), (2, "SET b 1", PREPARE)] {
        ask(&mut cluster, (leader, attempt), run(command));
        assert_eq!(ask(&mut cluster, (leader, attempt), last), ok());
    }
    let flush = cluster.send_command(leader, &["FLUSHALL"]);
    cluster.run_for(Duration::from_millis(200));
    ask(&mut cluster, (leader, 2), Verb::Resolve { commits: true });
    assert_eq!(cluster.wait(flush), ok());
    assert_eq!(cluster.execute(leader, &["DBSIZE"]), integer(0));
    assert_eq!(ask(&mut cluster, (leader, 1), Verb::Status), integer(1));
    ask(&mut cluster, (leader, 1), Verb::Forget);
    cluster.run_for(Duration::from_millis(200));
    assert_eq!(cluster.shard(leader).table(PartitionId(0)).map(|table| table.len()), Some(0));
}

#[test]
fn group_names_the_homes_of_its_open_intents() {
    let (mut cluster, leader) = start(None);
    for (verb, depends) in [(run("SET a 1"), 0), (PREPARE, 1), (Verb::Resolve { commits: true }, 0)] {
        ask(&mut cluster, (leader, 1), verb);
        assert_eq!(ask(&mut cluster, (leader, 0), Verb::DependsOn(vec![OTHER])), integer(depends));
        assert_eq!(ask(&mut cluster, (leader, 0), Verb::DependsOn(vec![PartitionId(8)])), integer(0));
    }
}

#[test]
fn export_is_incomplete_while_an_intent_is_open() {
    let (mut cluster, leader) = start(None);
    ask(&mut cluster, (leader, 1), run("SET a 1"));
    assert_eq!(ask(&mut cluster, (leader, 1), PREPARE), ok());
    let placed = (Placement::with_equal_ranges(1).into(), Time::NEVER);
    let (mut export, mut now) = (Export::new(vec!["*".into()], usize::MAX, placed).unwrap(), Time(0));
    let mut follow = |cluster: &mut Cluster| {
        let mut steps = Vec::new();
        for _ in 0..6 {
            now = now + Duration::from_secs(1);
            for (group, call) in export.poll(now, true, &mut steps) {
                let id = cluster.send(leader, call, false);
                export.handle_reply(group, &cluster.wait(id), now, &mut steps).unwrap();
            }
        }
        steps
    };
    use export::Step::{Complete, Consistent, Copied, Key};
    assert_eq!(follow(&mut cluster), [Copied]);
    ask(&mut cluster, (leader, 1), Verb::Resolve { commits: true });
    let steps = follow(&mut cluster);
    assert!(matches!(steps[..], [Key(_, Some(_)), Complete(_), Complete(_), Consistent, ..]), "{steps:?}");
}

/// Returns the time at which the command has run.
fn run_at(cluster: &mut Cluster, node: NodeId, command: &'static str, time_ms: u64) -> u64 {
    let request = TransactionRequest {
        time_ms: Some(time_ms),
        ..TransactionRequest::new(AttemptId::default(), run(command))
    };
    let id = cluster.send(node, request.into_call(), false);
    let Reply::Done(reply) = cluster.wait(id) else { panic!("{command} has failed") };
    let Some(RunReply::Ran { validity, .. }) = RunReply::from_value(reply) else { panic!("it has not run") };
    validity.unwrap().from_ms
}

#[test]
fn time_advances_only_for_a_new_lock_on_a_key_that_was_used_since() {
    let (mut cluster, leader) = start(None);
    cluster.set_version(Version::OLDEST);
    let (node, read) = (cluster.follower(), "return redis.call('get', KEYS[1])");
    let mut time_ms = run_at(&mut cluster, node, "GET held", 0);
    for (other, own, advances) in [
        (&["SET", "a", "1"][..], "GET b", false),
        (&["SET", "c", "1", "PX", "300"], "GET a", true),
        (&["GET", "c"], "GET c", true),
        (&["EVAL_RO", read, "1", "d"], "SET d 1", true),
        (&["GET", "held"], "SET held 1", false),
        (&["SET", "e", "1"], "DBSIZE", true),
        (&["GET", "e"], "DBSIZE", false),
    ] {
        cluster.run_for(Duration::from_millis(400));
        assert!(matches!(cluster.execute(leader, other), Reply::Done(reply) if !reply.is_error()));
        let next_ms = run_at(&mut cluster, node, own, time_ms);
        assert_eq!(next_ms > time_ms, advances, "{own}");
        time_ms = next_ms;
    }
}

#[test]
fn wrong_clock_of_a_coordinator_expires_no_keys() {
    let (mut cluster, leader) = start(None);
    cluster.set_version(Version::OLDEST);
    cluster.execute(leader, &["SET", "a", "1", "PX", "2000"]);
    let mut time_ms = run_at(&mut cluster, leader, "GET a", 0);
    for _ in 0..5 {
        time_ms = run_at(&mut cluster, leader, "GET a", time_ms + 3_600_000);
    }
    assert_eq!(ask(&mut cluster, (leader, 0), commit()), ok());
    assert_eq!(cluster.execute(leader, &["GET", "a"]), bulk("1"));
}
