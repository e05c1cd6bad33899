//! Tests of the workloads against broken connections, and against servers that reject cross-slot commands.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpListener;

use consort_client::connection::Login;

use super::*;

/// Starts a mock server that replies with `answer`, or disconnects on `None`. Returns its address.
fn server(answer: impl Fn(&str) -> Option<&'static str> + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut request = [0; 1000];
            while let Ok(length @ 1..) = stream.read(&mut request) {
                let Some(reply) = answer(&String::from_utf8_lossy(&request[..length])) else { break };
                stream.write_all(reply.as_bytes()).expect("the client is connected");
            }
        }
    });
    address
}

/// A node that supports session tokens but disconnects on any key access.
fn flaky(request: &str) -> Option<&'static str> {
    match request.contains("TOKEN") {
        true => Some("$4\r\nseen\r\n"),
        false => (request.contains("HELLO") || request.contains("RESUME")).then_some("+OK\r\n"),
    }
}

#[test]
fn session_restarts_after_a_broken_connection() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let target = Arc::new(Target::new(vec![server(flaky)], Login::default()));
    let load = Load {
        target: target.clone(),
        prefix: String::new(),
        histories: SharedHistories::default(),
        recorder: Recorder::default(),
        kinds: vec![WorkloadKind::Sessions],
        sticky_sessions: false,
        on_every_node: true,
        carry_sessions: true,
        bounded: false,
        pace: Duration::ZERO,
        wait_replicas: None,
        idempotent: false,
        durable_tokens: false,
        seed: 1,
    };
    let mut worker = load.worker(1, 0, Arc::default());
    worker.token = "seen before".into();
    runtime.block_on(worker.carried_session(&mut [Client::pinned_forwarding(&target, 0)]));
    assert_eq!(load.histories.lock().sessions.operations().len(), 1);
    assert!(worker.process.number != 1 && worker.token.is_empty(), "a new session begins");
}

/// A server that rejects cross-slot commands, like Redis Cluster.
fn strict(request: &str) -> Option<&'static str> {
    let keys = request.split("\r\n").filter(|word| word.contains("k:"));
    let slots: BTreeSet<&str> = keys.map(|key| split_hash_tag(key).map_or(key, |(_, tag)| tag)).collect();
    Some(match slots.len() {
        0 => "+OK\r\n",
        1 => ":1\r\n",
        _ => "-CROSSSLOT Keys in request don't hash to the same slot\r\n",
    })
}

#[test]
fn delete_avoids_cross_slot_commands() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let target = Arc::new(Target::new(vec![server(strict)], Login::default()));
    let keys = ["k:{1}a", "k:{1}b", "k:{2}a", "k:c"].map(str::to_owned);
    runtime.block_on(delete(&target, &keys)).expect("the keys are deleted");
}
