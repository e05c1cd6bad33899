//! Backups while a node is killed, or the tool is paused.

use std::time::Duration;

use crate::backup::support::*;
use crate::clients::cluster::Cluster;

/// The tool talks to the first node.
fn create_while_killing(victim: usize) -> String {
    let (cluster, tool) = (Cluster::start_for_faults(&format!("backup-kill-{victim}")), Tool::default());
    let (relay, destination) = (Relay::to(cluster.nodes()[0].client), path(&cluster, "backups"));
    create_keyspaces(&cluster);
    write_keys(&cluster, 2, "a");
    write_large_keys(&cluster);
    let mut running = tool.spawn(&cluster, &["create", "--addr", &relay.address, &destination]);
    relay.wait_until_paused();
    eventually("the victim to lead", || match info(&cluster, victim, "partitions_led").as_str() {
        "0" => Err("it leads nothing".into()),
        _ => Ok(()),
    });
    cluster.kill(victim);
    eventually("the backup", || {
        // A second attempt may come through the relay too.
        relay.resume();
        if running.output().contains("restore point") { Ok(()) } else { Err(running.output()) }
    });
    assert!(running.wait().success());
    assert_eq!(tool.states(&destination), ["complete"]);
    assert_eq!(tool.keys_at(&destination, "now").unwrap().0, LARGE_KEYS + 4);
    running.output()
}

#[test]
#[ignore = "long: ./test survival"]
fn create_survives_the_death_of_its_node() {
    let output = create_while_killing(0);
    assert!(output.contains("continuing on any node") && !output.contains("starting again"), "{output}");
}

#[test]
#[ignore = "long: ./test survival"]
fn create_survives_the_death_of_another_leader() {
    create_while_killing(1);
}

#[test]
#[ignore = "long: ./test survival"]
fn follow_renews_expires_and_moves_to_another_node() {
    let (cluster, tool) = (Cluster::start_for_faults("backup-renew"), Tool::default());
    let (node, destination) = (address(&cluster, 0), path(&cluster, "backups"));
    create_keyspaces(&cluster);
    write_keys(&cluster, 2, "a");
    tool.run(&["create", "--addr", &node, &destination]).unwrap();
    let created = files(&destination).remove(0);
    let options = ["--interval", "100ms", "--base-every", "1s", "--retain", "2s"];
    let mut follower =
        tool.spawn(&cluster, &[&["follow", "--addr", &node, &destination][..], &options].concat());
    follower.wait_for("deleted");

    cluster.kill(0);
    follower.wait_for("continuing on any node");
    write_keys(&cluster, 2, "b");
    tool.wait_for_keys(&destination, 8);
    follower.terminate();
    tool.run(&["verify", &destination]).unwrap();
    assert!(created.join("manifest.json").exists());
}

#[test]
#[ignore = "long: ./test survival"]
fn follow_passes_over_all_queued_cuts_when_it_stops() {
    let (cluster, tool) = (Cluster::start("backup-queued"), Tool::default());
    let destination = path(&cluster, "backups");
    let mut follower = tool.spawn(&cluster, &["follow", "--addr", &address(&cluster, 0), &destination]);
    follower.wait_for("created");
    follower.signal("-STOP");
    // The node fills its queue with a cut per second.
    std::thread::sleep(Duration::from_secs(10));
    call::<()>(&cluster, 0, "SET last write");
    follower.interrupt();
    follower.signal("-CONT");
    let status = follower.wait();
    assert!(status.success(), "{status}");
    assert_eq!(tool.keys_at(&destination, "now").unwrap().0, 1);
}
