//! Recovery from a lost quorum, with real processes and the commands of the manual.

use std::path::Path;
use std::process::{Command, Stdio};

use redis::Value;

use crate::releases::cluster::{Cluster, eventually, field, name, request, text};

const BINARY: &str = env!("CARGO_BIN_EXE_consort");
const KEYSPACES: [(&str, &str); 5] = [
    ("r:", "raft"),
    ("p:", "primary-replica ACK sync"),
    ("s:", "primary-replica ACK semi-sync 1 MIN-IN-SYNC 2"),
    ("m:", "multi-primary"),
    ("l:", "leaderless REPLICAS 3 R 2 W 3"),
];
const KEYS: usize = 12;

fn until_ok(cluster: &Cluster, node: usize, command: &str) -> Value {
    eventually(command, || cluster.request(node, command))
}

fn wait_for_log(cluster: &Cluster, node: usize, expected: &str) {
    eventually(expected, || cluster.log(node).contains(expected).then_some(()).ok_or(name(node)));
}

/// Returns whether it succeeded, and all that it printed.
fn ctl(cluster: &Cluster, node: usize, arguments: &str) -> (bool, String) {
    let mut command = Command::new(BINARY);
    command.arg("ctl").args(arguments.split(' ')).env("CONSORT_ADDR", cluster.client_address(node));
    let output = command.env_remove("CONSORT_PASSWORD").output().unwrap();
    (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

fn wait_until_healthy(cluster: &Cluster, node: usize) {
    eventually("a status without alarms", || match ctl(cluster, node, "status") {
        (true, _) => Ok(()),
        (false, report) => Err(report),
    });
    assert!(ctl(cluster, node, "moves --wait").0);
}

/// Founds a cluster whose replicas all hold every key of every strategy.
fn filled(nodes: usize) -> Cluster {
    let mut cluster = Cluster::with_nodes(Path::new(BINARY), nodes);
    (0..nodes).for_each(|node| cluster.start(node, &["--bootstrap"]));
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

mod survival {
    use super::*;

    #[test]
    #[ignore = "long: ./test survival"]
    fn one_of_three_forces_a_new_cluster() {
        const FLAG: &str = "--force-new-cluster";
        let mut cluster = filled(3);
        let mut session = cluster.connect(0).unwrap();
        eventually("a write", || request(&mut session, "SET r:0 0"));
        let token = text(&request(&mut session, "CLIENT SESSION TOKEN").unwrap());
        cluster.kill_all();

        // The flag takes effect although the first attempt is killed after it has fenced the others.
        cluster.start(0, &["--bootstrap", FLAG]);
        wait_for_log(&cluster, 0, "these nodes are fenced out");
        cluster.kill(0);
        cluster.start(0, &["--bootstrap", FLAG]);
        wait_for_log(&cluster, 0, "forced a new cluster");
        assert_keys(&cluster, 0, &["r:", "p:", "s:", "m:"]);
        ["r:", "p:", "m:"]
            .iter()
            .for_each(|prefix| drop(until_ok(&cluster, 0, &format!("SET {prefix}new 1"))));
        assert!(cluster.request(0, "SET s:new 1").unwrap_err().starts_with("NOREPLICAS"));
        assert!(cluster.request(0, "GET l:0").unwrap_err().starts_with("NOQUORUM"));
        assert!(cluster.log(0).contains("'l:' refuses reads and writes until it has 3 replicas"));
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
                assert!(!cluster.wait(node).success());
                assert!(
                    cluster.log(node).lines().last().unwrap().contains("declared dead in a forced recovery")
                );
            }
            assert!(log_files(&cluster, 1) >= files[0] && log_files(&cluster, 2) >= files[1]);
            if is_survivor_up {
                assert_eq!(text(&until_ok(&cluster, 0, "GET r:new")), "1");
                cluster.kill(0);
            }
        }

        // One node returns with its old files, the other with an empty folder. All keep the flag.
        cluster.start(0, &["--bootstrap", FLAG]);
        let _ = std::fs::remove_file(cluster.folder.join(name(1)).join("unreplicated"));
        std::fs::remove_dir_all(cluster.folder.join(name(2))).unwrap();
        [1, 2].into_iter().for_each(|node| cluster.start(node, &["--rebuild", FLAG]));
        [1, 2].into_iter().for_each(|node| drop(until_ok(&cluster, node, "GET r:0")));
        wait_until_healthy(&cluster, 0);
        cluster.kill_all();
        cluster.start(1, &[FLAG]);
        wait_for_log(&cluster, 1, "no majority is reachable");
        assert!(!cluster.log(1).contains("fenced out"));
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
        let mut first = Command::new(BINARY);
        let first = first.arg("ctl").args(apply.split(' ')).stdout(Stdio::null());
        let mut first = first.stderr(Stdio::null()).spawn().unwrap();
        wait_for_log(&cluster, 1, "these nodes are fenced out");
        cluster.kill(1);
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
            assert!(!cluster.wait(node).success());
            assert!(cluster.log(node).contains("declared dead in a forced recovery"));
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
                let slot = text(&until_ok(&cluster, 2, &format!("CLUSTER KEYSLOT {prefix}{key}")));
                let is_lost = lost.iter().any(|slots| slots.contains(&slot.parse().unwrap()));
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
