//! A cluster whose programs combine slots gets another member, and its operator pastes the status' advice.
#![allow(clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::time::Duration;

use consort_testing::{Process, eventually};
use redis::{FromRedisValue, Value};

use crate::clients::cluster::Cluster;
use crate::clients::moves::join_command;
use crate::clients::tools;

const SETTINGS: [&str; 4] =
    ["partitions=auto", "replication_factor=1", "membership.split_after=1s", "storage.segment_bytes=1MiB"];
/// Each call depends on the previous reply, so across groups it would time out.
const DRAIN: &str = "for id = 1, 1000 do redis.call('rpush', KEYS[1], id) end \
                     for _ = 1, 1000 do redis.call('hset', 'job:' .. redis.call('lpop', KEYS[1]), 'due', 1) end";
/// It needs quotes, `--literal` and `--`.
const ODD: &str = "-it's $HOME*:";

fn call<T: FromRedisValue>(cluster: &Cluster, words: &[&str]) -> T {
    let client = redis::Client::open(format!("redis://{}", cluster.addresses())).unwrap();
    eventually(words[0], || {
        let reply = redis::cmd(words[0]).arg(&words[1..]).query(&mut client.get_connection().unwrap());
        reply.map_err(|error| error.to_string())
    })
}

fn shell(line: &str) -> Result<String, String> {
    let folder = crate::binary().parent().unwrap();
    let output = Command::new("/bin/sh").env_clear().env("PATH", folder).args(["-c", line]).output().unwrap();
    if output.status.success() { Ok(tools::text(&output)) } else { Err(tools::text(&output)) }
}

#[test]
fn pasted_advice_moves_only_the_independent_prefixes() {
    let cluster = Cluster::start_single("growth-advice", &SETTINGS);
    let run = |words: &[&str]| call::<()>(&cluster, words);
    run(&["KEYSPACE", "ALTER", "", "READ", "bounded", "500"]);
    run(&["KEYSPACE", "CREATE", "own:", "STRATEGY", "raft"]);
    let value = "v".repeat(1 << 20);
    for prefix in ["job:", "own:", "tagged:", ODD] {
        run(&["SET", &format!("{prefix}large"), &value]);
    }
    run(&["EVAL", DRAIN, "1", "queue:due"]);
    run(&["MSET", "own:a", "1", "own:b", "1"]);
    run(&["SUNION", "tagged:{a}", "other:{a}"]);
    let status = |part: &str| {
        eventually(part, || {
            let text = shell(&format!("consort ctl status --addr {}", cluster.addresses()))
                .unwrap_or_else(|text| text);
            if text.contains(part) { Ok(text) } else { Err(text) }
        })
    };
    assert!(!status("MSET").contains("advice"), "one node has nowhere to move keys to");

    let (_, join) = join_command(&cluster, 2);
    let settings = SETTINGS.iter().flat_map(|setting| ["--set", setting]);
    let _joined =
        Process::spawn(Command::new(&join[0]).args(&join[1..]).args(settings).stderr(Stdio::null()));
    let advice = status("leave 'job:' 'other:' 'queue:' 'tagged:' where they are");
    // Lets `membership.split_after` pass.
    std::thread::sleep(Duration::from_secs(1));
    for line in advice.lines().filter(|line| line.starts_with("  consort ")) {
        assert!(line.contains(&cluster.addresses()), "{line}");
        shell(line).unwrap();
    }

    status("no large prefix");
    let keyspaces: Vec<BTreeMap<String, Value>> = call(&cluster, &["KEYSPACE", "LIST"]);
    let found = keyspaces.iter().map(|row| ["prefix", "groups", "read"].map(|name| row.get(name).cloned()));
    let text = |text: &str| Some(Value::BulkString(text.into()));
    let expected = [("", None, "bounded 500"), (ODD, Some(12), "bounded 500"), ("own:", Some(1), "strong")]
        .map(|(prefix, groups, read)| [text(prefix), groups.map(Value::Int), text(read)]);
    assert_eq!(Vec::from_iter(found), expected, "{advice}");
    run(&["EVAL", DRAIN, "1", "queue:due"]);
    assert_eq!(call::<usize>(&cluster, &["STRLEN", &format!("{ODD}large")]), value.len());
    assert!(call::<String>(&cluster, &["INFO", "everything"]).contains("cross_group_transactions:0"));
}
