//! A node misses a move, and the others are lost before it has the new groups.

mod survival {
    use redis::Value;

    use crate::lost_quorum::{FLAG, assert_ctl, founded, plan, until_ok, wait_for_log, wait_until_healthy};
    use crate::releases::cluster::{Cluster, eventually, field, text};

    const KEYS: usize = 2000;
    const ELEMENTS: usize = 1000;
    const SURVIVOR: usize = 2;

    fn pipeline(cluster: &Cluster, node: usize, command: impl Fn(usize) -> redis::Cmd) -> Vec<Value> {
        let mut pipeline = redis::pipe();
        (0..KEYS).for_each(|key| _ = pipeline.add_command(command(key)));
        eventually("a pipeline", || {
            pipeline.query(&mut cluster.connect(node)?).map_err(|error| error.to_string())
        })
    }

    fn value(key: usize) -> String {
        format!("{key:0>100}")
    }

    fn await_text(cluster: &Cluster, node: usize, command: &str, is_expected: impl Fn(&str) -> bool) {
        eventually(command, || {
            let reply = text(&cluster.request(node, command)?);
            is_expected(&reply).then_some(()).ok_or(reply)
        });
    }

    /// Three nodes with the keys under `k:`, of which the survivor is down.
    fn filled(keyspaces: &[&str]) -> Cluster {
        let mut cluster = founded();
        keyspaces
            .iter()
            .for_each(|options| drop(until_ok(&cluster, 0, &format!("KEYSPACE CREATE {options}"))));
        let elements = Vec::from_iter((0..ELEMENTS).map(|element| element.to_string())).join(" ");
        until_ok(&cluster, 0, &format!("SADD k:set {elements}"));
        until_ok(&cluster, 0, "PEXPIREAT k:set 4000000000000");
        pipeline(&cluster, 0, |key| redis::Cmd::set(format!("k:{key}"), value(key)));
        eventually("the survivor's copy", || {
            let keys = text(field(field(&cluster.request(SURVIVOR, "CONSORT STATUS")?, "counters"), "keys"));
            (keys.parse::<usize>().unwrap() >= KEYS + 2).then_some(()).ok_or(keys)
        });
        wait_until_healthy(&cluster, 0);
        cluster.nodes[SURVIVOR].kill();
        cluster
    }

    /// Returns once the survivor shows the outcome. Its links are too slow to copy the keys by then.
    fn miss_move(cluster: &mut Cluster, change: &str, outcome: &str) {
        let has_moved = |list: &str| list.contains(outcome) && !list.contains("move=");
        until_ok(cluster, 0, &format!("KEYSPACE {change}"));
        await_text(cluster, 0, "KEYSPACE OF k:1", has_moved);
        // An ordered group then trims its log, and its snapshot takes many round trips.
        for _ in (0..4).filter(|_| ["primary-replica", "strategy=raft"].contains(&outcome)) {
            until_ok(cluster, 0, &format!("SET k:large {}", "x".repeat(1 << 20)));
        }
        until_ok(cluster, 0, "NODE SETTING move-bytes-per-second 1024");
        (0..2).for_each(|node| drop(until_ok(cluster, node, "CONSORT FAULT DELAY 100 n3")));
        cluster.start(SURVIVOR, &[]);
        await_text(cluster, SURVIVOR, "KEYSPACE OF k:1", has_moved);
    }

    fn assert_all_keys(cluster: &Cluster) {
        let values = pipeline(cluster, SURVIVOR, |key| redis::Cmd::get(format!("k:{key}")));
        assert_eq!(values.iter().enumerate().filter(|(key, found)| text(found) == value(*key)).count(), KEYS);
        assert_eq!(until_ok(cluster, SURVIVOR, "SCARD k:set"), Value::Int(ELEMENTS as i64));
        assert_eq!(until_ok(cluster, SURVIVOR, "PEXPIRETIME k:set"), Value::Int(4_000_000_000_000));
        await_text(cluster, SURVIVOR, "DBSIZE", |size| size == (KEYS + 2).to_string());
    }

    fn recover(cluster: &mut Cluster) {
        (0..2).for_each(|node| cluster.nodes[node].kill());
        let (plan, apply) = plan(cluster, SURVIVOR, "");
        assert!(plan.contains("keys of 'k:': those that no former copy holds"), "{plan}");
        assert_ctl(cluster, SURVIVOR, &apply);
    }

    #[test]
    #[ignore = "long: ./test survival"]
    fn purged_keys_outlast_a_restart() {
        let mut cluster = filled(&["k: STRATEGY raft"]);
        miss_move(
            &mut cluster,
            "ALTER k: STRATEGY primary-replica ACK sync MIN-IN-SYNC 2 GROUPS 1",
            "primary-replica",
        );
        eventually("the purge", || {
            let keys = text(field(field(&cluster.request(SURVIVOR, "CONSORT STATUS")?, "counters"), "keys"));
            (keys.parse::<usize>().unwrap() < KEYS / 4).then_some(()).ok_or(keys)
        });
        cluster.kill_all();
        cluster.start(SURVIVOR, &[FLAG]);
        wait_for_log(&cluster, SURVIVOR, "forced a new cluster");
        assert_all_keys(&cluster);
        assert!(cluster.nodes[SURVIVOR].log().contains("keys of 'k:': those that no former copy holds"));
    }

    #[test]
    #[ignore = "long: ./test survival"]
    fn adopted_keys_are_recovered() {
        let mut cluster = filled(&[]);
        miss_move(&mut cluster, "CREATE k: STRATEGY leaderless GROUPS 2 ADOPT", "leaderless");
        recover(&mut cluster);
        until_ok(&cluster, SURVIVOR, "KEYSPACE ALTER k: R 1 W 1");
        assert_all_keys(&cluster);
    }

    #[test]
    #[ignore = "long: ./test survival"]
    fn keys_that_were_handed_back_are_recovered() {
        let mut cluster = filled(&["k: STRATEGY primary-replica ACK sync"]);
        miss_move(&mut cluster, "DROP k: k: KEEP-KEYS", "strategy=raft");
        recover(&mut cluster);
        assert_all_keys(&cluster);
    }

    #[test]
    #[ignore = "long: ./test survival"]
    fn regrouped_keys_outlast_a_restart() {
        let mut cluster = filled(&["k: STRATEGY multi-primary"]);
        miss_move(&mut cluster, "ALTER k: GROUPS 3 FORCE", "groups=3");
        cluster.kill_all();
        cluster.start(SURVIVOR, &[]);
        await_text(&cluster, SURVIVOR, "KEYSPACE INFO k:", |info| info.contains("groups=3"));
        recover(&mut cluster);
        assert_all_keys(&cluster);
    }
}
