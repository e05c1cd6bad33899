//! `consort verify --cluster`: what it says of a sound cluster, and what it leaves behind.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use super::harness::{Dev, Folder, ask, eventually, free_base_port, signal};

fn verify(node: &str, out: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_consort"));
    command.args(["verify", "--cluster", node, "--rate", "300", "--out"]).arg(out);
    command
}

/// Writes at a node what that leads, one key after the other until it is over, and removes it.
fn write_until(is_over: &AtomicBool, node: &str) {
    let mut stream = BufReader::new(TcpStream::connect(node).expect("it listens"));
    let mut ask = |command: String| {
        stream.get_mut().write_all(command.as_bytes()).expect("it listens");
        assert!(stream.read_line(&mut String::new()).expect("it answers") > 0);
    };
    let keys = 0..100;
    for key in keys.clone().cycle().take_while(|_| !is_over.load(Ordering::Relaxed)) {
        ask(format!("SET others-{key} 1\r\n"));
    }
    keys.for_each(|key| ask(format!("DEL others-{key}\r\n")));
}

#[test]
fn a_cluster_of_others_is_judged_whole_and_left_as_it_was() {
    let (folder, out) = (Folder::new("verified"), Folder::new("verified-report"));
    let base = free_base_port(3);
    let mut dev = Dev::command(&folder, base, 3);
    let dev = Dev::run(dev.args(["--set", "redirect=always"]), &folder);
    let nodes = dev.wait_until_ready();
    let keys = || ask(base + 1, &["DBSIZE"]);
    let evidence = out.path().join("nodes").join("evidence");
    fs::create_dir_all(&evidence).expect("a folder");

    let weaker: [&[&str]; 3] = [
        &["cache:", "STRATEGY", "raft"],
        &["cart:", "STRATEGY", "leaderless"],
        &["all:", "STRATEGY", "multi-primary"],
    ];
    for keyspace in weaker {
        let create = [&["KEYSPACE", "CREATE"], keyspace, &["READ", "eventual"]].concat();
        assert_eq!(ask(base + 1, &create).as_deref(), Some("+OK"));
    }

    // One of its nodes is named, clients are sent from node to node, and others write to all partitions all the time.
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
    assert!(output.status.success() && text.contains("every promise held"), "{text}");
    assert!(evidence.exists(), "what is not of this run stays");
    assert_eq!(keys().as_deref(), Some(":0"));

    // Interrupted in the middle of a fault.
    let fault = out.path().join("in-force");
    let file = fault.to_str().expect("a path");
    let (begin, end) = (format!("x=touch {file}"), format!("x=rm {file}"));
    let mut verify = verify(&nodes[0].client, out.path())
        .args(["--minutes", "10", "--faults", "x", "--fault", &begin, "--undo", &end])
        .stdout(Stdio::null())
        .spawn()
        .expect("it runs");
    eventually("the fault is in force", || fault.exists());
    signal("-INT", verify.id());
    assert_eq!(verify.wait().expect("can be waited for").code(), Some(130));
    assert!(!fault.exists(), "the fault is undone");
    assert_eq!(keys().as_deref(), Some(":0"));
    assert_eq!(dev.stop(), Some(0));
}
