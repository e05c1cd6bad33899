//! A connection's commands have the effect that they have one after another, however they are sent.
//!
//! Any program of commands runs twice on keys of its own: once each command waits for the answer to the one before, once all
//! of them come in pipelines that are cut anywhere. Both have to be answered alike. What makes that hard is what waits for
//! others: `WATCH`, `WAIT`, `BLPOP`, reads at a weaker level, and primaries that change meanwhile.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use consort_resp::Value;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, TestRunner};

use crate::support::client::bulk;
use crate::support::{Client, Cluster, eventually, request};

/// Stands for the name of the run in the names of keys.
const RUN: &str = "~";
/// After so long an answer is missing: far more than it takes, and short enough to look for the least program that shows it.
const PATIENCE: Duration = Duration::from_secs(20);

/// Programs that were answered otherwise once, or never.
const KEPT: &[&[&str]] = &[
    // The question of `WATCH` was held, too, and forgotten.
    &["CLIENT CONSISTENCY session", "MGET p:{1}~s0 p:{2}~s0", "WATCH r:{3}~s0", "GET r:{3}~s0"],
    // What stood behind the command that waits was done before it.
    &["SET p:{1}~s0 1", "BLPOP p:{1}~l0 0.02", "RPUSH p:{1}~l0 1"],
];

/// Commands that stand together, and whether they are answered.
#[derive(Clone)]
struct Piece {
    commands: Vec<String>,
    is_answered: bool,
}

impl std::fmt::Debug for Piece {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.commands.join("; "))
    }
}

fn piece(commands: Vec<String>) -> Piece {
    Piece { commands, is_answered: true }
}

/// Where keys are: a keyspace, and one of a few slots.
fn place() -> impl Strategy<Value = String> {
    (select(vec!["r:", "p:", "s:", "m:", "l:"]), 0..4)
        .prop_map(|(prefix, slot)| format!("{prefix}{{{slot}}}{RUN}"))
}

/// A command about one key of that place.
fn about(place: &str, which: usize, key: usize, value: usize) -> String {
    match which {
        0 => format!("SET {place}s{key} {value}"),
        1 => format!("GET {place}s{key}"),
        2 => format!("APPEND {place}s{key} {value}"),
        3 => format!("DEL {place}s{key}"),
        4 => format!("INCR {place}c{key}"),
        5 => format!("RPUSH {place}l{key} {value}"),
        6 => format!("LPOP {place}l{key}"),
        _ => format!("LRANGE {place}l{key} 0 -1"),
    }
}

fn one() -> impl Strategy<Value = (usize, usize, usize)> {
    (0..8_usize, 0..2_usize, 0..10_usize)
}

fn pieces() -> impl Strategy<Value = Piece> {
    let single = (place(), one())
        .prop_map(|(place, (which, key, value))| piece(vec![about(&place, which, key, value)]));
    let several = (place(), place(), select(vec!["MGET", "EXISTS", "DEL"]))
        .prop_map(|(one, other, name)| piece(vec![format!("{name} {one}s0 {other}s0 {one}s1")]));
    let waits = (place(), 0..3).prop_map(|(place, which)| {
        piece(vec![match which {
            0 => format!("BLPOP {place}l0 {place}l1 0.02"),
            1 => format!("BLMOVE {place}l0 {place}l1 LEFT RIGHT 0.02"),
            _ => "WAIT 1 50".into(),
        }])
    });
    let transaction = (place(), any::<bool>(), any::<bool>(), prop::collection::vec(one(), 1..4));
    let transaction = transaction.prop_map(|(place, watches, spoils, queued)| {
        let mut commands = Vec::new();
        if watches {
            commands.push(format!("WATCH {place}s0"));
        }
        if spoils {
            commands.push(format!("APPEND {place}s0 x"));
        }
        commands.push("MULTI".into());
        commands.extend(queued.into_iter().map(|(which, key, value)| about(&place, which, key, value)));
        commands.push("EXEC".into());
        piece(commands)
    });
    let session = select(vec![
        "CLIENT CONSISTENCY strong",
        "CLIENT CONSISTENCY session",
        "CLIENT CONSISTENCY bounded 5000",
        "CLIENT CONSISTENCY default",
        "CLIENT SESSION TOKEN",
        "HELLO 3",
        "HELLO 2",
        "KEYSPACE FAILOVER p:",
        "KEYSPACE FAILOVER s:",
    ])
    .prop_map(|command| piece(vec![command.into()]));
    let silent = place().prop_map(|place| Piece {
        commands: vec!["CLIENT REPLY SKIP".into(), format!("INCR {place}c0")],
        is_answered: false,
    });
    prop_oneof![12 => single, 2 => several, 3 => waits, 3 => transaction, 3 => session, 1 => silent]
}

/// What is the same however the command was sent.
fn comparable(command: &str, answer: &Value, run: &str) -> String {
    let varies = ["WAIT", "CLIENT SESSION", "HELLO", "KEYSPACE"].iter().any(|name| command.starts_with(name));
    match answer {
        answer if !varies => format!("{answer:?}").replace(run, RUN),
        Value::Error(_) if !command.starts_with("KEYSPACE") => format!("{answer:?}"),
        _ => "an answer".into(),
    }
}

/// Was something refused because nodes had too much to do? Then what comes behind it may be answered otherwise, too.
fn is_disturbed(answers: &[String]) -> bool {
    let refusals = ["UNKNOWN", "TRYAGAIN", "CLUSTERDOWN", "NOREPLICAS", "NOQUORUM", "STALE"];
    answers.iter().any(|answer| refusals.iter().any(|refusal| answer.contains(&format!("Error(\"{refusal}"))))
}

/// The commands that are answered.
fn answered(program: &[Piece]) -> impl Iterator<Item = &String> {
    program.iter().filter(|piece| piece.is_answered).flat_map(|piece| &piece.commands)
}

/// The first transaction that was given up once and not the other time, in either protocol's word for nil.
fn given_up_once(program: &[Piece], answers: &[String], expected: &[String]) -> Option<usize> {
    let is_nil = |answer: &String| answer == "NullArray" || answer == "Null";
    let mut all = answered(program).zip(answers.iter().zip(expected));
    all.position(|(command, (one, other))| command == "EXEC" && is_nil(one) != is_nil(other))
}

/// Was a transaction given up in one go only, since a `WATCH` before it was refused? Whoever has heard that has none that it depends on.
fn is_given_up_unheard(program: &[Piece], answers: &[String], expected: &[String]) -> bool {
    let is_given_up = |answer: &String| answer.contains("EXECABORT");
    answered(program)
        .zip(answers)
        .any(|(command, answer)| command.starts_with("WATCH") && answer.starts_with("Error"))
        && answers.iter().zip(expected).any(|(one, other)| is_given_up(one) && !is_given_up(other))
}

/// Each command waits for the answer to the one before.
fn one_by_one(client: &mut Client, program: &[Piece], run: &str) -> Vec<String> {
    let mut answers = Vec::new();
    for piece in program {
        for command in &piece.commands {
            client.send(&request(&command.replace(RUN, run))).expect("the connection holds");
            if piece.is_answered {
                answers.push(comparable(command, &client.read().expect("an answer"), run));
            }
        }
    }
    answers
}

/// Everything is sent in pieces of these sizes, over and over, while answers come.
fn in_pipelines(client: &mut Client, program: &[Piece], run: &str, sizes: &[usize]) -> Vec<String> {
    let commands = program.iter().flat_map(|piece| &piece.commands);
    let bytes: Vec<u8> = commands.flat_map(|command| request(&command.replace(RUN, run))).collect();
    client.stream.set_read_timeout(Some(PATIENCE)).expect("a time that is not zero");
    let mut sender = client.stream.try_clone().expect("a second handle");
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let (mut rest, mut sizes) = (&bytes[..], sizes.iter().cycle());
            while let (false, Some(size)) = (rest.is_empty(), sizes.next()) {
                let (now, later) = rest.split_at(rest.len().min(*size));
                std::io::Write::write_all(&mut sender, now).expect("the connection holds");
                rest = later;
            }
        });
        let mut answers = Vec::new();
        for command in answered(program) {
            match client.read() {
                Ok(answer) => answers.push(comparable(command, &answer, run)),
                Err(error) => {
                    answers.push(format!("{command}: {error}"));
                    break;
                }
            }
        }
        answers
    })
}

#[test]
fn commands_say_the_same_in_pipelines_as_one_by_one() {
    let cluster = Cluster::start(3, "");
    let mut client = cluster.client(0);
    for keyspace in [
        "p: STRATEGY primary-replica ACK async",
        "s: STRATEGY primary-replica ACK sync",
        "m: STRATEGY multi-primary",
        "l: STRATEGY leaderless",
    ] {
        eventually("the keyspace", || {
            (client.call(&format!("KEYSPACE CREATE {keyspace}")) == Value::OK).then_some(())
        });
        let prefix = keyspace.split(' ').next().unwrap_or_default();
        for slot in 0..4 {
            let set = format!("SET {prefix}{{{slot}}} 1");
            (0..3).for_each(|node| {
                eventually(&set, || (cluster.client(node).call(&set) == Value::OK).then_some(()))
            });
        }
    }
    let config =
        Config { cases: 100, max_shrink_time: 180_000, failure_persistence: None, ..Config::default() };
    let programs = prop::collection::vec(pieces(), 1..50);
    let sizes = prop::collection::vec(prop_oneof![1..400_usize, Just(usize::MAX)], 1..5);
    let runs = std::cell::Cell::new(0);
    let is_same = |program: &[Piece], sizes: &[usize], one: usize, other: usize| {
        runs.set(runs.get() + 1);
        let leadership = || (0..3).map(|node| cluster.roles_and_terms(node)).collect::<Vec<_>>();
        let before = leadership();
        let mut expected = one_by_one(&mut cluster.client(one), program, &format!("a{}.", runs.get()));
        let mut answers =
            in_pipelines(&mut cluster.client(other), program, &format!("b{}.", runs.get()), sizes);
        prop_assume!(!is_disturbed(&answers) && !is_disturbed(&expected));
        // A new leader does not know what was changed before it led, and gives up transactions that watch a key since then. It may have been asked for by
        // this program, by the one before, or by nobody.
        if let Some(alike) = given_up_once(program, &answers, &expected)
            && leadership() != before
        {
            answers.truncate(alike);
            expected.truncate(alike);
        }
        prop_assume!(!is_given_up_unheard(program, &answers, &expected));
        prop_assert_eq!(answers, expected);
        Ok(())
    };
    for program in KEPT {
        let program = [piece(program.iter().map(|command| command.to_string()).collect())];
        eventually("undisturbed nodes", || match is_same(&program, &[usize::MAX], 0, 1) {
            Ok(()) => Some(()),
            Err(TestCaseError::Reject(_)) => None,
            Err(failure) => panic!("{program:?}: {failure}"),
        });
    }
    let ran = TestRunner::new(config)
        .run(&(programs, sizes, 0..3_usize, 0..3_usize), |(program, sizes, one, other)| {
            is_same(&program, &sizes, one, other)
        });
    ran.unwrap_or_else(|failure| panic!("{failure}"));
}

/// A pipeline that makes a keyspace or a user, and then uses it.
#[test]
fn what_stands_behind_a_change_of_the_catalogue_goes_by_it() {
    let cluster = Cluster::start(3, "");
    let mut other = cluster.client(2);
    for (number, strategy) in
        ["primary-replica ACK async", "multi-primary", "leaderless"].into_iter().enumerate()
    {
        let commands = [
            format!("SET k{number}:before 1"),
            format!("DEL k{number}:before"),
            format!("KEYSPACE CREATE k{number}: STRATEGY {strategy}"),
            format!("SET k{number}:a 1"),
        ];
        let answers = cluster.client(number).pipeline(&commands);
        assert_eq!(answers, [Value::OK, Value::Integer(1), Value::OK, Value::OK], "{strategy}");
        // Replicas of some strategies hear of it a moment later; of a key that is hidden nobody ever does.
        let get = format!("GET k{number}:a");
        eventually(&format!("{get} where the key belongs"), || (other.call(&get) == bulk("1")).then_some(()));

        let again = other.call(&format!("KEYSPACE CREATE k{number}: STRATEGY {strategy}"));
        assert!(matches!(&again, Value::Error(text) if text.contains("already")), "{again:?}");

        let hides = [format!("SET h{number}:a 1"), format!("KEYSPACE CREATE h{number}: STRATEGY {strategy}")];
        let answers = cluster.client(number).pipeline(&hides);
        assert!(answers[1].is_error(), "{strategy}: it hides what was written before it");
        assert_eq!(other.call(&format!("GET h{number}:a")), bulk("1"));

        let user = [
            &format!("ACL SETUSER u{number} on >secret ~* +@all"),
            &format!("AUTH u{number} secret"),
            "ACL WHOAMI",
        ];
        let answers = cluster.client(number).pipeline(&user.map(|command| command.to_string()));
        assert_eq!(answers, [Value::OK, Value::OK, bulk(&format!("u{number}"))]);
    }
}

#[test]
fn a_key_that_is_written_while_its_keyspace_is_made_is_not_hidden_in_silence() {
    let cluster = Cluster::start(3, "");
    let (mut maker, mut reader) = (cluster.client(0), cluster.client(1));
    for round in 0..40 {
        let is_made = AtomicBool::new(false);
        let mut writer = cluster.client(2);
        let (answer, written) = thread::scope(|scope| {
            let writes = scope.spawn(|| {
                // Into the moments in which the maker has looked for such keys and others do not know of the keyspace yet.
                thread::sleep(Duration::from_micros(300 * round));
                let mut written = Vec::new();
                for key in (0..).map(|number| format!("k{round}:{number}")) {
                    match writer.call(&format!("SET {key} v")) {
                        Value::Simple(_) => written.push(key),
                        refused => assert!(refused.is_error(), "{refused:?}"),
                    }
                    if is_made.load(Ordering::Relaxed) {
                        return written;
                    }
                }
                unreachable!("keys have no end")
            });
            let answer = maker.call(&format!("KEYSPACE CREATE k{round}: STRATEGY primary-replica ACK sync"));
            is_made.store(true, Ordering::Relaxed);
            (answer, writes.join().unwrap())
        });
        match &answer {
            Value::Error(text) if text.contains("is made") => {
                let key = text.split('\'').nth(1).unwrap();
                assert_eq!(reader.call(&format!("GET {key}")), Value::Null, "{answer:?}");
                assert_eq!(maker.call(&format!("KEYSPACE DROP k{round}: k{round}:")), Value::OK);
                assert_eq!(reader.call(&format!("GET {key}")), bulk("v"), "it is seen again");
            }
            Value::Error(_) | Value::Simple(_) => {
                for key in written {
                    assert_eq!(reader.call(&format!("GET {key}")), bulk("v"), "{key} after {answer:?}");
                }
                if answer == Value::OK {
                    assert_eq!(maker.call(&format!("KEYSPACE DROP k{round}: k{round}:")), Value::OK);
                }
            }
            other => panic!("{other:?}"),
        }
    }
}
