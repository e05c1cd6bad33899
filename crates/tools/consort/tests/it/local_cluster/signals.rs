//! Tests `consort server` with stray signals, and with a closed or unread log.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::process::Stdio;

use consort_testing::{Process, ephemeral_ports};

use crate::local_cluster::harness::{Folder, eventually, send, signal};
use crate::local_cluster::retry_until;

/// A single-node cluster; killed when dropped.
struct Server {
    child: Process,
    port: u16,
}

impl Server {
    fn start(folder: &Folder, stderr: Stdio) -> Server {
        let ports = ephemeral_ports();
        let [client, peer] = ports.map(|port| format!("127.0.0.1:{port}"));
        let config = folder.path().join("consort.toml");
        let node = format!("[[nodes]]\nname = \"n\"\nclient = \"{client}\"\npeer = \"{peer}\"\n");
        fs::write(&config, format!("cluster = \"test\"\nname = \"n\"\n{node}")).expect("it is writable");
        let mut command = crate::command();
        command.args(["server", "--config"]).arg(config);
        command.arg("--data").arg(folder.path().join("data")).stdin(Stdio::null()).stderr(stderr);
        let server = Server { child: Process::spawn(&mut command), port: ports[0] };
        retry_until(server.port, &["SET", "k", "v"], "+OK");
        server
    }

    /// Makes a worker thread log a line.
    fn create_keyspace(&self, prefix: &str) {
        let reply = send(self.port, &["KEYSPACE", "CREATE", prefix, "STRATEGY", "raft"]);
        assert_eq!(reply.as_deref(), Some("+OK"));
    }
}

#[test]
fn stray_signals_are_logged_and_ignored() {
    let folder = Folder::new("signals");
    let log = folder.path().join("log");
    let server = Server::start(&folder, File::create(&log).expect("it is writable").into());
    let has_logged = |text: &str| fs::read_to_string(&log).is_ok_and(|log| log.contains(text));
    signal("-PIPE", server.child.id());
    for name in ["HUP", "USR1", "USR2", "ALRM", "IO", "XCPU", "XFSZ"] {
        signal(&format!("-{name}"), server.child.id());
        eventually(&format!("SIG{name} is logged"), || {
            assert_eq!(send(server.port, &["GET", "k"]).as_deref(), Some("$v"), "after SIG{name}");
            has_logged(&format!("SIG{name}"))
        });
    }
    assert_eq!(server.child.stop("-QUIT"), Some(0));
    assert!(has_logged("SIGQUIT"));
}

#[test]
fn closed_log_does_not_stop_the_node() {
    let folder = Folder::new("closed-log");
    let mut server = Server::start(&folder, Stdio::piped());
    drop(server.child.stderr.take());
    server.create_keyspace("a:");
    retry_until(server.port, &["SET", "a:k", "v"], "+OK");
    assert_eq!(server.child.stop("-TERM"), Some(0));
}

#[test]
fn unread_log_does_not_stall_the_node() {
    let folder = Folder::new("full-log");
    let (reader, writer) = std::io::pipe().expect("a pipe");
    let mut filler = writer.try_clone().expect("a descriptor is free");
    // Blocks once the pipe is full, which is long before the node has started.
    std::thread::spawn(move || std::io::Write::write_all(&mut filler, &vec![b'\n'; 1 << 20]));
    let server = Server::start(&folder, writer.into());
    server.create_keyspace("a:");
    let is_notice = |line: &String| line.contains("log lines were dropped");
    let reading =
        std::thread::spawn(move || BufReader::new(reader).lines().map_while(Result::ok).find(is_notice));
    eventually("the dropped lines are reported", || {
        signal("-HUP", server.child.id());
        reading.is_finished()
    });
    assert!(reading.join().expect("it does not panic").is_some());
}
