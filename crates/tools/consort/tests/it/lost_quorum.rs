//! Recovery from a lost quorum, with real processes and the commands of the manual.
#![allow(clippy::disallowed_methods)]

use std::path::Path;
use std::process::Stdio;

use consort_datadir::format;
use consort_datadir::roster::Roster;
use consort_server::config::{Sources, load};
use consort_testing::FOUND;
use redis::Value;

use crate::releases::cluster::{Cluster, eventually, field, name, request, text};

pub const FLAG: &str = "--force-new-cluster";
const KEYSPACES: [(&str, &str); 6] = [
    ("r:", "raft"),
    ("g:", "raft GROUPS 2"),
    ("p:", "primary-replica ACK sync MIN-IN-SYNC 1"),
    ("s:", "primary-replica ACK semi-sync 1 MIN-IN-SYNC 2"),
    ("m:", "multi-primary"),
    ("l:", "leaderless REPLICAS 3 R 2 W 3"),
];
const KEYS: usize = 12;

pub fn until_ok(cluster: &Cluster, node: usize, command: &str) -> Value {
    eventually(command, || cluster.request(node, command))
}

pub fn wait_for_log(cluster: &Cluster, node: usize, expected: &str) {
    eventually(expected, || cluster.nodes[node].log().contains(expected).then_some(()).ok_or(name(node)));
}

/// Returns whether it succeeded, and all that it printed.
pub fn ctl(cluster: &Cluster, node: usize, arguments: &str) -> (bool, String) {
    let mut command = crate::command();
    command.arg("ctl").args(arguments.split(' ')).env("CONSORT_ADDR", cluster.client_address(node));
    let output = command.env_remove("CONSORT_PASSWORD").output().unwrap();
    (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

pub fn wait_until_healthy(cluster: &Cluster, node: usize) {
    eventually("a status without alarms", || match ctl(cluster, node, "status") {
        (true, _) => Ok(()),
        (false, report) => Err(report),
    });
    assert!(ctl(cluster, node, "moves --wait").0);
}

/// Founds a cluster whose replicas all hold every key of every strategy.
fn filled(nodes: usize) -> Cluster {
    let mut cluster = Cluster::with_nodes(crate::binary(), nodes);
    (0..nodes).for_each(|node| cluster.start(node, &[FOUND]));
    for (prefix, strategy) in KEYSPACES {
        eventually("a keyspace", || {
            let created = cluster.request(0, &format!("KEYSPACE CREATE {prefix} STRATEGY {strategy}"));
            created.or_else(|error| if error.contains("exists") { Ok(Value::Okay) } else { Err(error) })
        });
        (0..KEYS).for_each(|key| drop(until_ok(&cluster, 0, &format!("SET {prefix}{key} {key}"))));
    }
    eventually("equal replicas", || {
        let (is_healthy, report) = ctl(&cluster, 0, "status");
        let keys = |node| Some(field(&cluster.request(node, "CONSORT STATUS").ok()?, "counters").clone());
        let count = |node| text(field(&keys(node)?, "keys")).parse::<usize>().ok();
        let total: usize = (0..nodes).filter_map(count).sum();
        (is_healthy && total >= 3 * KEYS * KEYSPACES.len()).then_some(()).ok_or(report)
    });
    cluster
}

fn assert_keys(cluster: &Cluster, node: usize, prefixes: &[&str]) {
    for (prefix, key) in prefixes.iter().flat_map(|prefix| (0..KEYS).map(move |key| (prefix, key))) {
        assert_eq!(
            text(&until_ok(cluster, node, &format!("GET {prefix}{key}"))),
            key.to_string(),
            "{prefix}"
        );
    }
}

fn log_files(cluster: &Cluster, node: usize) -> usize {
    std::fs::read_dir(cluster.folder.join(name(node)).join("shard-0")).unwrap().count()
}

/// Returns the plan, and the arguments of the `recover apply` that it prints.
pub fn plan(cluster: &Cluster, node: usize, login: &str) -> (String, String) {
    let plan = eventually("a plan", || match ctl(cluster, node, &format!("recover plan{login}")) {
        (true, plan) if plan.contains("recover apply") => Ok(plan),
        (_, error) => Err(error),
    });
    let apply = format!("{}{login}", plan.lines().last().unwrap().trim_start_matches("consort ctl "));
    (plan, apply)
}

pub fn assert_ctl(cluster: &Cluster, node: usize, arguments: &str) {
    let (is_done, output) = ctl(cluster, node, arguments);
    assert!(is_done, "{output}");
}

fn rebuild_empty(cluster: &mut Cluster, nodes: &[usize]) {
    for &node in nodes {
        std::fs::remove_dir_all(cluster.folder.join(name(node))).unwrap();
        cluster.start(node, &["--rebuild"]);
    }
    nodes.iter().for_each(|node| drop(until_ok(cluster, *node, "GET key")));
    wait_until_healthy(cluster, nodes[0]);
}

/// Founds three nodes, each of which has loaded the catalogue.
pub fn founded() -> Cluster {
    let mut cluster = Cluster::with_nodes(crate::binary(), 3);
    (0..3).for_each(|node| cluster.start(node, &[FOUND]));
    (0..3).for_each(|node| drop(until_ok(&cluster, node, "SET key 1")));
    cluster
}

#[test]
fn founder_that_has_not_seen_the_users_takes_no_recovery_orders() {
    let mut cluster = Cluster::with_nodes(crate::binary(), 3);
    let text = std::fs::read_to_string(cluster.config()).unwrap();
    let data = cluster.nodes[0].data();
    let flags = [("name".into(), name(0)), ("data".into(), data.display().to_string())];
    let config =
        load(Sources { file: Some(("file", &text)), environment: &[], flags: &flags }).unwrap().config;
    std::fs::create_dir(&data).unwrap();
    format::bootstrap(&config, &Roster::empty(&data), &Default::default()).unwrap();
    cluster.start(0, &[]);
    until_ok(&cluster, 0, "CONSORT STATUS");
    assert!(cluster.request(0, "CONSORT RECOVER").unwrap_err().starts_with("CLUSTERDOWN"));
}

mod survival {
    use super::*;
    use crate::releases::contents::{self, HINTED_KEY};

    #[test]
    #[ignore = "long: ./test survival"]
    fn flag_spares_running_members_and_keeps_their_password() {
        let mut cluster = founded();
        cluster.nodes[0].kill();
        cluster.start(0, &[FLAG, "--set", "peer_secret=not the secret of the others"]);
        wait_for_log(&cluster, 0, "ignored because another member answers");

        // A node that stalls for the whole listening period has not listened.
        cluster.kill_all();
        cluster.start(1, &[FLAG]);
        wait_for_log(&cluster, 1, "checking that no other member answers");
        cluster.nodes[1].signal("-STOP");
        cluster.start(2, &[]);
        std::thread::sleep(std::time::Duration::from_millis(4500));
        cluster.nodes[1].signal("-CONT");
        wait_for_log(&cluster, 1, "ignored because another member answers");

        // Only a dead node had the password in its settings.
        cluster.start(0, &[]);
        until_ok(&cluster, 0, "GET key");
        until_ok(&cluster, 2, "CONFIG SET requirepass secret");
        let is_closed = |cluster: &Cluster| match cluster.request(0, "GET key") {
            Err(error) if error.contains("NOAUTH") => Ok(()),
            other => Err(format!("{other:?}")),
        };
        eventually("the password", || is_closed(&cluster));
        cluster.kill_all();
        cluster.start(0, &[FLAG]);
        wait_for_log(&cluster, 0, "forced a new cluster");
        is_closed(&cluster).unwrap();
        cluster.nodes[0].kill();
        cluster.start(0, &[]);
        eventually("a login", || match ctl(&cluster, 0, "moves --password secret") {
            (true, _) => Ok(()),
            (false, error) => Err(error),
        });
        is_closed(&cluster).unwrap();
    }

    #[test]
    #[ignore = "long: ./test survival"]
    fn survivor_without_its_users_is_recovered_and_the_plan_is_used_only_once() {
        let mut cluster = founded();
        cluster.kill_all();
        let position = ["epoch", "index", "term"].map(|field| format!("{field} = \"{:016x}\"\n", 999));
        std::fs::write(cluster.folder.join(name(0)).join("catalogue.toml"), position.concat()).unwrap();
        cluster.start(0, &[]);
        eventually("a refusal", || match ctl(&cluster, 0, "recover plan") {
            (false, refusal) if refusal.contains("CLUSTERDOWN") => Ok(()),
            (_, other) => Err(other),
        });
        cluster.nodes[0].kill();
        cluster.start(0, &["--set", "password=secret"]);
        let (_, apply) = plan(&cluster, 0, " --password secret");
        assert_ctl(&cluster, 0, &apply);
        eventually("an open cluster", || {
            let url = format!("redis://:secret@{}", cluster.client_address(0));
            let connection = redis::Client::open(url).and_then(|client| client.get_connection());
            let mut connection = connection.map_err(|error| error.to_string())?;
            assert_eq!(text(&request(&mut connection, "GET key")?), "1");
            request(&mut connection, "CONFIG SET requirepass \"\"")
        });

        rebuild_empty(&mut cluster, &[1, 2]);
        [1, 2].into_iter().for_each(|node| cluster.nodes[node].kill());
        plan(&cluster, 0, "");
        let (is_done, refusal) = ctl(&cluster, 0, apply.trim_end_matches(" --password secret"));
        assert!(!is_done && refusal.contains("out of date"), "{refusal}");
    }

    #[test]
    #[ignore = "long: ./test survival"]
    fn plan_does_not_trust_the_quorums_of_a_catalogue_that_lost_changes() {
        let mut cluster = founded();
        until_ok(&cluster, 0, "KEYSPACE CREATE l: STRATEGY leaderless R 1 W 3");
        until_ok(&cluster, 0, "SET l:early 1");
        wait_until_healthy(&cluster, 0);
        cluster.nodes[0].kill();
        until_ok(&cluster, 1, "KEYSPACE ALTER l: R 2 W 2");
        cluster.kill_all();
        cluster.start(0, &[]);
        until_ok(&cluster, 0, "GET l:early");
        let (plan, _) = plan(&cluster, 0, "");
        assert!(
            plan.contains("writes that reached only dead nodes") && !plan.contains("nothing ack"),
            "{plan}"
        );
    }

    #[test]
    #[ignore = "long: ./test survival"]
    fn first_release_is_recovered_and_a_hint_reaches_the_surviving_replica() {
        recover_first_release(true);
    }

    #[test]
    #[ignore = "long: ./test survival"]
    fn first_release_is_recovered_with_a_hint_that_has_no_replica() {
        recover_first_release(false);
    }

    /// The fixture is of the first release and has every kind of keyspace. A fallback node survives with a
    /// hint, beside a replica that lacks the write or beside the other fallback node.
    fn recover_first_release(keeps_replica: bool) {
        let release = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/691f990");
        let mut cluster = Cluster::unpack(crate::binary(), &release.join("data.tar.gz"));
        let holds_hints = |cluster: &Cluster, node| {
            !text(&until_ok(cluster, node, "INFO consort")).contains("\\nhints:0\\r")
        };
        let wait_for_handoff = |cluster: &Cluster| {
            eventually("the handoff", || {
                (0..5).find(|node| holds_hints(cluster, *node)).map(name).map_or(Ok(()), Err)
            });
        };
        contents::start_and_expect_hints(&mut cluster);
        (0..5).for_each(|node| drop(until_ok(&cluster, node, "GET raft:counter")));
        wait_until_healthy(&cluster, 0);
        wait_for_handoff(&cluster);
        let replicas = contents::hinted_replicas(&cluster);
        wait_until_healthy(&cluster, 0);
        replicas[1..].iter().for_each(|node| cluster.nodes[*node].kill());
        until_ok(&cluster, replicas[0], &format!("SET {HINTED_KEY} again"));
        let mut survivors = Vec::from_iter((0..5).filter(|node| !replicas.contains(node)));
        // `INFO` shows the hints of another worker only after its next status update.
        eventually("a hint", || {
            survivors.sort_by_cached_key(|node| !holds_hints(&cluster, *node));
            holds_hints(&cluster, survivors[0]).then_some(()).ok_or(String::new())
        });
        if keeps_replica {
            survivors[1] = replicas[1];
        }
        cluster.kill_all();
        survivors.iter().for_each(|node| cluster.start(*node, &[]));
        let (plan, apply) = plan(&cluster, survivors[0], "");
        println!("{plan}");
        assert_ctl(&cluster, survivors[0], &apply);
        rebuild_empty(&mut cluster, &Vec::from_iter((0..5).filter(|node| !survivors.contains(node))));
        wait_for_handoff(&cluster);
        if keeps_replica {
            assert_eq!(text(&until_ok(&cluster, 0, &format!("GET {HINTED_KEY}"))), "again");
        }
        until_ok(&cluster, 0, &format!("SET {HINTED_KEY} last"));
        assert_eq!(text(&until_ok(&cluster, 4, &format!("GET {HINTED_KEY}"))), "last");

        for (prefix, _) in contents::KEYSPACES {
            let counter = until_ok(&cluster, 0, &format!("INCRBY {prefix}counter 1"));
            let is_lost = plan.lines().any(|line| {
                let group = if prefix == "raft:" { "partition".into() } else { format!("'{prefix}'") };
                line.contains(&group) && line.contains("everything")
            });
            assert!(counter == Value::Int(43) || is_lost, "{prefix} {counter:?}");
        }
        until_ok(&cluster, 0, "INCRBY bounded:new 5");
        assert_eq!(until_ok(&cluster, 4, "DECRBY bounded:new 5"), Value::Int(0));
        assert!(cluster.request(4, "DECRBY bounded:counter 44").is_err());
    }

    #[test]
    #[ignore = "long: ./test survival"]
    fn one_of_three_forces_a_new_cluster() {
        let mut cluster = filled(3);
        let mut session = cluster.connect(0).unwrap();
        eventually("a write", || request(&mut session, "SET r:0 0"));
        let token = text(&request(&mut session, "CLIENT SESSION TOKEN").unwrap());
        cluster.kill_all();

        // The flag takes effect although the first attempt is killed after it has fenced the others.
        cluster.start(0, &[FLAG]);
        wait_for_log(&cluster, 0, "these nodes are fenced out");
        cluster.nodes[0].kill();
        cluster.start(0, &[FLAG]);
        wait_for_log(&cluster, 0, "forced a new cluster");
        assert_keys(&cluster, 0, &["r:", "p:", "s:", "m:"]);
        ["r:", "p:", "m:"]
            .iter()
            .for_each(|prefix| drop(until_ok(&cluster, 0, &format!("SET {prefix}new 1"))));
        assert!(cluster.request(0, "SET s:new 1").unwrap_err().starts_with("NOREPLICAS"));
        assert!(cluster.request(0, "GET l:0").unwrap_err().starts_with("NOQUORUM"));
        let (is_healthy, report) = ctl(&cluster, 0, "status");
        let names = |prefix| report.contains(&format!("cannot serve keyspace '{prefix}': slots 0-16383: 1 "));
        assert!(!is_healthy && names("s:") && names("l:"), "{report}");
        assert!(cluster.nodes[0].log().contains("'l:' refuses reads and writes until it has 3 replicas"));
        until_ok(&cluster, 0, "KEYSPACE ALTER l: R 1 W 1");
        assert_keys(&cluster, 0, &["l:"]);
        until_ok(&cluster, 0, "KEYSPACE ALTER s: ACK sync MIN-IN-SYNC 1");
        until_ok(&cluster, 0, "SET s:new 1");
        let resumed = cluster.request(0, &format!("CLIENT SESSION RESUME {token}"));
        assert!(resumed.unwrap_err().contains("before a forced recovery"));

        // The old majority returns together, and stays out even while the survivor is down.
        for is_survivor_up in [true, false] {
            let files = [1, 2].map(|node| log_files(&cluster, node));
            [1, 2].into_iter().for_each(|node| cluster.start(node, &[]));
            for node in [1, 2] {
                if is_survivor_up {
                    assert!(!cluster.nodes[node].wait().success());
                } else {
                    wait_for_log(&cluster, node, "waiting for an operator");
                    assert!(cluster.connect(node).is_err());
                }
                assert!(
                    cluster.nodes[node]
                        .log()
                        .lines()
                        .last()
                        .unwrap()
                        .contains("declared dead in a forced recovery")
                );
            }
            assert!(log_files(&cluster, 1) >= files[0] && log_files(&cluster, 2) >= files[1]);
            if is_survivor_up {
                assert_eq!(text(&until_ok(&cluster, 0, "GET r:new")), "1");
                cluster.nodes[0].kill();
            }
        }

        // One node returns with its old files, the other with an empty folder. All keep the flag.
        cluster.start(0, &[FLAG]);
        let _ = std::fs::remove_file(cluster.folder.join(name(1)).join("unreplicated"));
        std::fs::remove_dir_all(cluster.folder.join(name(2))).unwrap();
        [1, 2].into_iter().for_each(|node| cluster.start(node, &["--rebuild", FLAG]));
        [1, 2].into_iter().for_each(|node| drop(until_ok(&cluster, node, "GET r:0")));
        wait_until_healthy(&cluster, 0);
        cluster.kill_all();
        cluster.start(1, &[FLAG]);
        wait_for_log(&cluster, 1, "no majority is reachable");
        assert!(!cluster.nodes[1].log().contains("fenced out"));
        cluster.start(2, &[FLAG]);
        assert_keys(&cluster, 1, &KEYSPACES.map(|(prefix, _)| prefix));
        assert_eq!(text(&until_ok(&cluster, 2, "GET p:new")), "1");
    }

    #[test]
    #[ignore = "long: ./test survival"]
    fn two_of_five_are_recovered_by_plan() {
        const LOGIN: &str = "--user admin --password secret";
        let mut cluster = filled(5);
        assert!(ctl(&cluster, 0, "recover plan").1.contains("nothing to recover"));
        until_ok(&cluster, 0, "ACL SETUSER admin on >secret ~* &* +@all");
        until_ok(&cluster, 0, "ACL SETUSER default off");
        eventually("the users on the other survivor", || match cluster.request(1, "PING") {
            Err(error) if error.contains("NOAUTH") => Ok(()),
            other => Err(format!("{other:?}")),
        });
        cluster.kill_all();
        [0, 1].into_iter().for_each(|node| cluster.start(node, &[]));
        wait_for_log(&cluster, 0, "run consort ctl recover plan");
        assert!(ctl(&cluster, 0, &format!("status {LOGIN}")).1.contains("recover plan"));
        let (is_done, refusal) = ctl(&cluster, 0, "recover plan");
        assert!(!is_done && refusal.contains("NOAUTH"), "{refusal}");
        let plan = eventually("a plan", || match ctl(&cluster, 0, &format!("recover plan {LOGIN}")) {
            (true, plan) => Ok(plan),
            (false, error) => Err(error),
        });
        println!("{plan}");
        assert!(plan.contains("the catalogue") && plan.contains("--dead n3,n4,n5"), "{plan}");
        let apply = format!("{} {LOGIN}", plan.lines().last().unwrap().trim_start_matches("consort ctl "));

        let (is_done, refusal) = ctl(&cluster, 0, &format!("recover apply --dead n3,n4,n5 --plan 1 {LOGIN}"));
        assert!(!is_done && refusal.contains("out of date"), "{refusal}");
        let (is_done, refusal) = ctl(&cluster, 0, &apply.replace("n3,", "n2,n3,"));
        assert!(!is_done && refusal.contains("n2 is declared dead but answers"), "{refusal}");

        // A survivor dies in the middle, and the same command finishes the job.
        let mut first = crate::command();
        let first = first.arg("ctl").args(apply.split(' ')).stdout(Stdio::null());
        let mut first = first.stderr(Stdio::null()).spawn().unwrap();
        wait_for_log(&cluster, 1, "these nodes are fenced out");
        cluster.nodes[1].kill();
        first.wait().unwrap();
        cluster.start(1, &[]);
        eventually("the recovery", || match ctl(&cluster, 0, &apply) {
            (true, _) => Ok(()),
            (false, error) => Err(error),
        });
        assert!(ctl(&cluster, 0, &apply).1.contains("nothing to recover"));
        assert!(ctl(&cluster, 0, "status").1.contains("NOAUTH"));
        eventually("the default user", || {
            let url = format!("redis://admin:secret@{}", cluster.client_address(0));
            let connection = redis::Client::open(url).and_then(|client| client.get_connection());
            request(&mut connection.map_err(|error| error.to_string())?, "ACL SETUSER default on")
        });

        (2..5).for_each(|node| cluster.start(node, &[]));
        for node in 2..5 {
            assert!(!cluster.nodes[node].wait().success());
            assert!(cluster.nodes[node].log().contains("declared dead in a forced recovery"));
        }
        std::fs::remove_dir_all(cluster.folder.join(name(2))).unwrap();
        cluster.start(2, &["--rebuild"]);
        until_ok(&cluster, 2, "GET r:0");
        wait_until_healthy(&cluster, 0);

        // A group is empty exactly if the plan said so.
        for (prefix, _) in KEYSPACES {
            let group = if prefix == "r:" { "partition".into() } else { format!("the keyspace '{prefix}'") };
            let lost = plan.lines().filter(|line| line.starts_with(&group) && line.contains("everything"));
            let slots = |line: &str| {
                let (first, last) = line.split("slots ").nth(1)?.split(' ').next()?.split_once('-')?;
                Some(first.parse::<u16>().ok()?..=last.parse().ok()?)
            };
            let lost: Vec<_> = lost.map(|line| slots(line).unwrap()).collect();
            for key in 0..KEYS {
                let slot = consort_data::slot::key_slot(format!("{prefix}{key}").as_bytes());
                let is_lost = lost.iter().any(|slots| slots.contains(&slot));
                let value = text(&until_ok(&cluster, 2, &format!("GET {prefix}{key}")));
                assert_eq!(
                    value,
                    if is_lost { "nil".into() } else { key.to_string() },
                    "{prefix}{key}\n{plan}"
                );
                until_ok(&cluster, 2, &format!("SET {prefix}{key} again"));
            }
        }
    }
}
