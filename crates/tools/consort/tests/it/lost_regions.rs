//! Three nodes in `us` and two in `eu`, which are lost with the keyspaces that only they may hold.

mod survival {
    use std::path::Path;

    use redis::Value;

    use crate::lost_quorum::{FLAG, assert_ctl, ctl, plan, until_ok, wait_for_log};
    use crate::releases::cluster::{Cluster, eventually, field, name, text};

    const KEYSPACES: [(&str, &str); 4] =
        [("r:", "raft"), ("p:", "primary-replica ACK sync"), ("m:", "multi-primary"), ("l:", "leaderless")];
    const SECRET: &str = "only-on-disks-in-eu";

    fn start(cluster: &mut Cluster, node: usize, flag: &str) {
        cluster.start(node, &[flag, "--set", if node < 3 { "region=us" } else { "region=eu" }]);
    }

    fn filled() -> Cluster {
        let mut cluster = Cluster::new(crate::binary());
        (0..5).for_each(|node| start(&mut cluster, node, consort_testing::FOUND));
        for (prefix, strategy) in KEYSPACES {
            until_ok(&cluster, 0, &format!("KEYSPACE CREATE {prefix} STRATEGY {strategy} REGIONS eu=2"));
            until_ok(&cluster, 0, &format!("SET {prefix}old {SECRET}"));
        }
        cluster
    }

    fn has_secret(path: &Path) -> bool {
        match std::fs::read_dir(path) {
            Ok(entries) => entries.flatten().any(|entry| has_secret(&entry.path())),
            Err(_) => std::fs::read(path)
                .is_ok_and(|bytes| bytes.windows(SECRET.len()).any(|part| part == SECRET.as_bytes())),
        }
    }

    fn assert_refused(cluster: &Cluster, announcement: &str) {
        let (is_healthy, status) = ctl(cluster, 0, "status");
        for (prefix, _) in KEYSPACES {
            for command in [format!("SET {prefix}new {SECRET}"), format!("GET {prefix}old")] {
                let error = cluster.request(0, &command).unwrap_err();
                assert!(error.starts_with("CLUSTERDOWN") && error.contains("REGIONS eu=2"), "{error}");
            }
            let note = format!("'{prefix}' refuses requests until it has a node in REGIONS eu=2");
            assert!(announcement.contains(&note), "{announcement}");
            assert!(
                !is_healthy && status.contains(&format!("'{prefix}' has no node in its regions")),
                "{status}"
            );
        }
        for command in
            ["SET other 1", "DBSIZE", "KEYS *", "SCAN 0 COUNT 9999", "INFO everything", "NODE MOVES"]
        {
            until_ok(cluster, 0, command);
        }
    }

    #[test]
    #[ignore = "long: ./test survival"]
    fn keyspaces_wait_for_their_region_and_a_move_there_rolls_back() {
        let mut cluster = filled();
        until_ok(&cluster, 0, "KEYSPACE CREATE k: STRATEGY raft REGIONS us=3");
        (0..100).for_each(|key| drop(until_ok(&cluster, 0, &format!("SET k:{key} {key:0>2000}"))));
        until_ok(&cluster, 0, "NODE SETTING move-bytes-per-second 1024");
        until_ok(&cluster, 0, "KEYSPACE ALTER k: STRATEGY primary-replica ACK sync REGIONS eu=2");
        (3..5).for_each(|node| cluster.nodes[node].kill());
        eventually("a refusal", || match cluster.request(0, "NODE REMOVE n4 FORCE").unwrap_err() {
            error if error.contains("alter REGIONS first") => Ok(()),
            error => Err(error),
        });

        let (plan, apply) = plan(&cluster, 0, "");
        assert_ctl(&cluster, 0, &apply);
        assert_refused(&cluster, &plan);
        assert!(plan.contains("the move of 'k:' is rolled back"), "{plan}");
        let info = until_ok(&cluster, 0, "KEYSPACE INFO k:");
        assert_eq!(["move", "regions"].map(|name| text(field(&info, name))), ["rolled-back", "us=3"]);
        assert_eq!(until_ok(&cluster, 0, "DBSIZE"), Value::Int(101));
        let (address, backups) = (cluster.client_address(0), cluster.folder.join("backups"));
        for verb in [&["create", "--addr", &address][..], &["verify"][..]] {
            let output = crate::command().arg("backup").args(verb).arg(&backups).output().unwrap();
            assert!(output.status.success(), "{output:?}");
        }

        for node in 3..5 {
            std::fs::remove_dir_all(cluster.folder.join(name(node))).unwrap();
            start(&mut cluster, node, "--rebuild");
        }
        KEYSPACES
            .iter()
            .for_each(|(prefix, _)| drop(until_ok(&cluster, 0, &format!("SET {prefix}new {SECRET}"))));
        let holders = (0..5).filter(|node| has_secret(&cluster.folder.join(name(*node))));
        assert_eq!(Vec::from_iter(holders), [3, 4]);
    }

    #[test]
    #[ignore = "long: ./test survival"]
    fn lone_survivor_serves_the_keyspaces_once_they_are_altered() {
        let mut cluster = filled();
        cluster.kill_all();
        start(&mut cluster, 0, FLAG);
        wait_for_log(&cluster, 0, "forced a new cluster");
        assert_refused(&cluster, &cluster.nodes[0].log());
        assert!(!has_secret(&cluster.folder.join(name(0))));
        for (prefix, _) in KEYSPACES {
            until_ok(&cluster, 0, &format!("KEYSPACE ALTER {prefix} REGIONS us=1"));
            until_ok(&cluster, 0, &format!("SET {prefix}new 1"));
        }
    }
}
