//! Tests that `consort verify --cluster` passes on a healthy cluster and leaves nothing behind.

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use consort_testing::Client;

use super::harness::{Dev, Folder, eventually, free_base_port, send, signal};

fn verify(node: &str, out: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_consort"));
    command.args(["verify", "--cluster", node, "--rate", "300", "--out"]).arg(out);
    command
}

/// Deletes its keys at the end.
fn write_until(is_over: &AtomicBool, node: &str) {
    let mut client = Client::over(TcpStream::connect(node).expect("it listens"));
    let mut send_line = |command: String| {
        client.send(command.as_bytes()).and_then(|()| client.read()).expect("it answers");
    };
    let keys = 0..100;
    for key in keys.clone().cycle().take_while(|_| !is_over.load(Ordering::Relaxed)) {
        send_line(format!("SET others-{key} 1\r\n"));
    }
    keys.for_each(|key| send_line(format!("DEL others-{key}\r\n")));
}

#[test]
#[ignore = "long: ./test verify"]
fn external_cluster_is_checked_and_left_unchanged() {
    let (folder, out) = (Folder::new("verified"), Folder::new("verified-report"));
    let base = free_base_port(3);
    let mut dev = Dev::command(&folder, base, 3);
    let dev = Dev::run(dev.args(["--set", "redirect=always", "--set", "partitions=12"]), &folder);
    let nodes = dev.wait_until_ready();
    let keys = || send(base + 1, &["DBSIZE"]);
    let evidence = out.path().join("nodes").join("evidence");
    fs::create_dir_all(&evidence).expect("a folder");

    let weaker: [&[&str]; 3] = [
        &["cache:", "STRATEGY", "raft"],
        &["cart:", "STRATEGY", "leaderless"],
        &["all:", "STRATEGY", "multi-primary"],
    ];
    for keyspace in weaker {
        let create = [&["KEYSPACE", "CREATE"], keyspace, &["READ", "eventual"]].concat();
        assert_eq!(send(base + 1, &create).as_deref(), Some("+OK"));
    }

    // Only one node is named, clients are redirected, and other clients keep writing to all partitions.
    let is_over = AtomicBool::new(false);
    let output = std::thread::scope(|scope| {
        for node in &nodes {
            scope.spawn(|| write_until(&is_over, &node.client));
        }
        let output = verify(&nodes[0].client, out.path()).args(["--minutes", "0.05"]).output();
        is_over.store(true, Ordering::Relaxed);
        output.expect("it runs")
    });
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.contains("every guarantee held"), "{text}");
    assert!(evidence.exists(), "files from other runs are kept");
    assert_eq!(keys().as_deref(), Some(":0"));

    // Interrupt the run during a fault.
    let fault = out.path().join("in-force");
    let file = fault.to_str().expect("a path");
    let (begin, end) = (format!("x=touch {file}"), format!("x=rm {file}"));
    let mut verify = verify(&nodes[0].client, out.path())
        .args(["--minutes", "10", "--faults", "x", "--fault", &begin, "--undo", &end])
        .stdout(Stdio::null())
        .spawn()
        .expect("it runs");
    eventually("the fault is active", || fault.exists());
    signal("-INT", verify.id());
    assert_eq!(verify.wait().expect("can be waited for").code(), Some(130));
    assert!(!fault.exists(), "the fault is undone");
    assert_eq!(keys().as_deref(), Some(":0"));
    assert_eq!(dev.stop(), Some(0));
}
