//! What clients make of connections that break, and of servers that want each command to be of one slot.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpListener;

use consort_client::connection::Login;

use super::*;

/// A server that answers each request so, or breaks off. Returns its address.
fn server(answer: impl Fn(&str) -> Option<&'static str> + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut request = [0; 1000];
            while let Ok(length @ 1..) = stream.read(&mut request) {
                let Some(reply) = answer(&String::from_utf8_lossy(&request[..length])) else { break };
                stream.write_all(reply.as_bytes()).expect("somebody listens");
            }
        }
    });
    address
}

/// A node that knows what a session has seen, and breaks off when it is asked for a key.
fn unsteady(request: &str) -> Option<&'static str> {
    match request.contains("TOKEN") {
        true => Some("$4\r\nseen\r\n"),
        false => (request.contains("HELLO") || request.contains("RESUME")).then_some("+OK\r\n"),
    }
}

#[test]
fn a_session_whose_connection_broke_is_not_carried_on() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let target = Arc::new(Target::new(vec![server(unsteady)], Login::default(), 1_000_000));
    let load = Load {
        target: target.clone(),
        prefix: String::new(),
        histories: Shared::default(),
        recorder: Recorder::default(),
        kinds: vec![Kind::Sessions],
        stays: false,
        everywhere: true,
        carries: true,
        bounded: false,
        pace: Duration::ZERO,
        others: None,
        idempotent: false,
        repeats: false,
        seed: 1,
    };
    let mut worker = load.worker(1, 0, Arc::default());
    worker.token = "seen before".into();
    runtime.block_on(worker.carried(&mut [Client::through_one(&target, 0)]));
    assert_eq!(load.histories.lock().sessions.operations().len(), 1);
    assert!(worker.process.number != 1 && worker.token.is_empty(), "another session begins");
}

/// A server that deletes keys of one slot alone, as a Redis Cluster does.
fn strict(request: &str) -> Option<&'static str> {
    let keys = request.split("\r\n").filter(|word| word.contains("k:"));
    let slots: BTreeSet<&str> = keys.map(|key| braced(key).map_or(key, |(_, tag)| tag)).collect();
    Some(match slots.len() {
        0 => "+OK\r\n",
        1 => ":1\r\n",
        _ => "-CROSSSLOT Keys in request don't hash to the same slot\r\n",
    })
}

#[test]
fn keys_of_many_slots_are_deleted_where_each_command_is_of_one() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let target = Arc::new(Target::new(vec![server(strict)], Login::default(), 1_000_000));
    let keys = ["k:{1}a", "k:{1}b", "k:{2}a", "k:c"].map(str::to_owned);
    runtime.block_on(delete(&target, &keys)).expect("they are deleted");
}
