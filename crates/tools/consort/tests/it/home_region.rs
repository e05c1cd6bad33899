//! Strong data on two sites, with real processes and the commands of the manual.

mod survival {
    use consort_testing::FOUND;

    use crate::lost_quorum::{assert_ctl, ctl, plan, until_ok, wait_until_healthy};
    use crate::releases::cluster::{Cluster, eventually, field, name, text};

    const EAST: [usize; 2] = [0, 1];
    const WEST: [usize; 2] = [2, 3];

    fn start(cluster: &mut Cluster, nodes: [usize; 2], flags: &[&str]) {
        let region = if nodes == EAST { "region=east" } else { "region=west" };
        nodes.into_iter().for_each(|node| cluster.start(node, &[flags, &["--set", region]].concat()));
    }

    fn await_setting(cluster: &Cluster, name: &str, expected: &str) {
        eventually(name, || {
            let found = text(field(&cluster.request(0, "NODE SETTING")?, name));
            if found == expected { Ok(()) } else { Err(found) }
        });
    }

    fn protect(cluster: &Cluster) {
        until_ok(cluster, 0, "NODE SETTING ack-regions 2");
        await_setting(cluster, "ack-regions-in-force", "2");
    }

    #[test]
    #[ignore = "long: ./test survival"]
    fn switchover_waits_for_majorities_that_lack_room() {
        let mut cluster = Cluster::with_nodes(crate::binary(), 4);
        [EAST, WEST].into_iter().for_each(|nodes| start(&mut cluster, nodes, &[FOUND]));
        await_setting(&cluster, "home-region", "east");
        assert_ctl(&cluster, 0, "moves --wait");
        (0..64).for_each(|key| drop(until_ok(&cluster, 0, &format!("SETRANGE {key} 650000 v"))));
        let set_limit = |limit: &str| {
            WEST.into_iter().for_each(|node| {
                drop(until_ok(&cluster, node, &format!("CONFIG SET maxmemory {limit} LOCAL")))
            })
        };
        set_limit("40mb");
        eventually("the prediction", || {
            let status = ctl(&cluster, 0, "status").1;
            if status.contains("its repair would wait: node n") { Ok(()) } else { Err(status) }
        });
        let (has_ended, printed) = ctl(&cluster, 0, "switchover west --timeout 15s");
        assert!(!has_ended && printed.contains("no majority in west yet; node n"), "{printed}");
        set_limit("1gb");
        assert_ctl(&cluster, 0, "switchover west --timeout 90s");
        EAST.into_iter().for_each(|node| cluster.nodes[node].kill());
        (0..64).for_each(|key| drop(until_ok(&cluster, 2, &format!("SET {key} v"))));
    }

    #[test]
    #[ignore = "long: ./test survival"]
    fn home_goes_on_alone_when_told_and_its_loss_costs_no_write() {
        let mut cluster = Cluster::with_nodes(crate::binary(), 4);
        [EAST, WEST].into_iter().for_each(|nodes| start(&mut cluster, nodes, &[FOUND]));
        await_setting(&cluster, "home-region", "east");
        assert_ctl(&cluster, 0, "moves --wait");
        until_ok(&cluster, 0, "KEYSPACE CREATE k: STRATEGY raft REGIONS east=1,west=2 ACK-REGIONS 2");
        protect(&cluster);
        let drain = format!("NODE DRAIN {}", name(0));
        until_ok(&cluster, 0, &drain);
        until_ok(&cluster, 0, &drain.replace("DRAIN", "ACTIVATE"));
        assert!(
            cluster.request(0, "NODE SETTING home-region any").unwrap_err().contains("ack-regions 2 needs")
        );
        assert_ctl(&cluster, 0, "moves --wait");

        WEST.into_iter().for_each(|node| cluster.nodes[node].kill());
        eventually("a refusal", || match cluster.request(0, "SET alone 0").unwrap_err() {
            error if error.starts_with("NOREPLICAS") && error.contains("NODE SETTING ack-regions 1") => {
                Ok(())
            }
            error => Err(error),
        });
        until_ok(&cluster, 0, "NODE SETTING ack-regions 1");
        until_ok(&cluster, 0, "SET alone 1");
        start(&mut cluster, WEST, &[]);
        protect(&cluster);

        assert_ctl(&cluster, 0, "node setting home-region west --wait");
        wait_until_healthy(&cluster, 0);
        let status = ctl(&cluster, 0, "status").1;
        assert!(
            status.contains("without region west: writes stop everywhere; no acknowledged write"),
            "{status}"
        );
        (0..30).for_each(|key| drop(until_ok(&cluster, 2, &format!("MSET a{key} {key} k:{key} {key}"))));
        WEST.into_iter().for_each(|node| cluster.nodes[node].kill());
        let (plan, apply) = plan(&cluster, 0, "");
        assert!(plan.contains("nothing acknowledged") && !plan.contains("after log entry"), "{plan}");
        assert_ctl(&cluster, 0, &apply);
        assert_eq!(text(&until_ok(&cluster, 0, "GET alone")), "1");
        for (prefix, key) in (0..30).flat_map(|key| [("a", key), ("k:", key)]) {
            assert_eq!(text(&until_ok(&cluster, 0, &format!("GET {prefix}{key}"))), key.to_string());
        }
        assert!(cluster.request(0, "SET k:new 1").unwrap_err().starts_with("NOREPLICAS"));

        WEST.into_iter().for_each(|node| std::fs::remove_dir_all(cluster.folder.join(name(node))).unwrap());
        start(&mut cluster, WEST, &["--rebuild"]);
        until_ok(&cluster, 2, "SET k:new 1");
        await_setting(&cluster, "home-region", "east");
        protect(&cluster);
    }
}
