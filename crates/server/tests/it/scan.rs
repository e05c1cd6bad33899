//! `SCAN` over several partitions and keyspaces.

use consort_resp::Value;

use crate::support::Cluster;
use crate::support::client::{bulk, elements, text_of};

fn page(reply: &Value) -> (String, Vec<String>) {
    let [cursor, keys] = elements(reply) else { panic!("{reply:?}") };
    let mut keys: Vec<String> = elements(keys).iter().map(text_of).collect();
    keys.sort();
    (text_of(cursor), keys)
}

#[test]
fn one_call_covers_all_partitions_while_its_reply_has_room() {
    let cluster = Cluster::start(3, "");
    let mut client = cluster.client(1);
    client.call_until_ok("KEYSPACE CREATE m: STRATEGY multi-primary");
    client.call_until_ok("KEYSPACE CREATE p: STRATEGY primary-replica ACK sync");
    let three = ["a", "m:b", "p:c"].map(String::from).to_vec();
    three.iter().for_each(|key| client.call_until_ok(&format!("SET {key} 1")));
    client.call_until_success("DBSIZE");
    for command in ["SCAN 0 COUNT 1000", "SCAN 0"] {
        assert_eq!(page(&client.call(command)), ("0".into(), three.clone()), "{command}");
    }
    let replies = client
        .pipeline(&["SET d 1", "SCAN 0 MATCH ?", "DEL a d", "SCAN 0 MATCH ?", "ECHO end"].map(String::from));
    assert_eq!([page(&replies[1]).1.concat(), page(&replies[3]).1.concat()], ["ad", ""]);
    assert_eq!(replies[4], bulk("end"));

    client.call("SELECT 3");
    let mut all: Vec<String> = (0..100).map(|number| format!("k{number}")).collect();
    client.pipeline(&all.iter().map(|key| format!("SET {key} 1")).collect::<Vec<_>>());
    let (mut cursor, mut seen) = ("0".to_owned(), Vec::new());
    loop {
        let (next, keys) = page(&client.call(&format!("SCAN {cursor} COUNT 7")));
        assert!(keys.len() < 14, "{keys:?}");
        seen.extend(keys);
        cursor = next;
        if cursor == "0" {
            break;
        }
    }
    seen.sort();
    all.sort();
    assert_eq!(seen, all);
}
