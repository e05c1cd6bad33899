//! Lists the programmatic interface of a running cluster and its binary, one name per line.

use std::collections::BTreeSet;
use std::process::Command;

use redis::Value;

use crate::releases::cluster::{Cluster, NODES, eventually, request, text};
use crate::releases::contents::{KEYSPACES, leave_a_hint};
use crate::releases::renamed::present_name;

/// Commands whose replies have named fields.
const REPLIES: &[&str] = &[
    "ACL GETUSER shop",
    "CLIENT TRACKINGINFO",
    "CLUSTER LINKS",
    "CLUSTER PARTITIONS",
    "CLUSTER SHARDS",
    "CONFIG GET *",
    "CONFLICTS LOG siblings:",
    "SIBLINGS siblings:conflict",
    "CONSORT CATALOGUE",
    "CONSORT STATUS",
    "FUNCTION LIST",
    "FUNCTION STATS",
    "HELLO 3",
    "KEYSPACE IMPORT raft:",
    "KEYSPACE LIST",
    "KEYSPACE LOST async:",
    "MEMORY STATS",
    "NODE LIST",
    "NODE MOVES",
    "NODE SETTING",
    "NODE UPGRADE STATUS",
    "SENTINEL MASTERS",
    "SENTINEL REPLICAS mymaster",
    "SENTINEL SENTINELS mymaster",
    "XINFO STREAM sync:tail:producers",
    "RIGHTS bounded:counter",
    "XINFO STREAM sync:tail:stream",
    "XINFO GROUPS sync:tail:stream",
    "XINFO CONSUMERS sync:tail:stream g",
];

/// Commands that fail. Their error codes are part of the interface.
const ERRORS: &[&str] = &[
    "AUTH shop wrong",
    "EVALSHA 0000000000000000000000000000000000000000 0",
    "HELLO 9",
    "LPUSH sync:counter a",
    "NODE DRAIN nobody",
    "RENAME a b",
    "RESTORE sync:counter 0 x",
    "XADD multi:stream * f v",
    "XGROUP CREATE sync:tail:stream g 0",
    "XREADGROUP GROUP none c STREAMS sync:tail:stream >",
    "SELECT 99999",
    "SCRIPT KILL",
    "SENTINEL MASTER nobody",
    "BACKUP NEXT",
    "DECRBY bounded:counter 1000",
];

/// Commands whose replies have more fields during a keyspace move, or with regions.
pub const MOVE_REPLIES: &[&str] = &[
    "CONSORT CATALOGUE",
    "KEYSPACE ALTER placed: GROUPS 2 DRY-RUN",
    "KEYSPACE EXPLAIN placed: IF REGION eu FAILS",
    "KEYSPACE INFO moving:",
    "KEYSPACE INFO placed:",
    "KEYSPACE PREFIXES",
    "NODE LIST",
    "NODE MOVES",
];

/// The names that were removed on purpose. The changelog says what replaces each.
const REMOVED: [&str; 13] = [
    // Only clusters below version 3 refused this, and they are now converted.
    "error RENAME a b: CROSSSLOT",
    "flag config --auto",
    "flag server --auto",
    "flag server --bootstrap",
    "flag server --join",
    "setting auto",
    "setting membership.split_after",
    "setting ordered_pipelines",
    "setting scan_scope",
    "reply CONFIG GET *: cluster-scan-scope",
    "setting tokens.limit",
    "field INFO everything: tokens_limit_per_partition",
    "metric consort_tokens_limit_per_partition",
];

const JSON_TOOLS: [&str; 7] =
    ["status", "events", "catalogue", "moves", "prefixes", "node list", "keyspace list"];

fn check_released(released: &BTreeSet<String>, found: &BTreeSet<String>) -> Result<(), String> {
    // The field `growth` and all within it described the automatic split.
    let is_removed = |name: &str| REMOVED.contains(&name) || name.contains(": growth");
    let kept = released.difference(found).filter(|name| !is_removed(name));
    let missing =
        Vec::from_iter(kept.filter_map(|name| present_name(name)).filter(|name| !found.contains(name)));
    if missing.is_empty() { Ok(()) } else { Err(format!("missing: {missing:#?}")) }
}

/// The names that several surveys have in common, since some appear only by chance.
pub fn stable(survey: impl Fn() -> BTreeSet<String>) -> BTreeSet<String> {
    (0..3).map(|_| survey()).reduce(|common, found| &common & &found).unwrap()
}

/// Like [`survey`], for these commands, the tools and the routes in the present state.
pub fn survey_replies(cluster: &Cluster, commands: &[&str], released: &BTreeSet<String>) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    // After a smooth start the dashboard has no event whose fields could be seen.
    cluster.nodes[1].signal("-STOP");
    eventually("an event", || {
        http(&cluster.admin_address(0), &mut found);
        found.contains("json /api/state: events what").then_some(()).ok_or_else(String::new)
    });
    cluster.nodes[1].signal("-CONT");
    eventually("the released interface", || {
        for command in commands {
            fields(&format!("reply {command}:"), &cluster.request(0, command)?, &mut found);
        }
        for tool in JSON_TOOLS {
            let output = cluster.tool(&format!("ctl {tool} --json")).output().unwrap();
            json_fields(
                &format!("json ctl {tool}:"),
                &serde_json::from_slice(&output.stdout).unwrap(),
                &mut found,
            );
        }
        // Latencies are reported only for recent commands.
        cluster.request(0, "GET moving:counter")?;
        http(&cluster.admin_address(0), &mut found);
        check_released(released, &found)
    });
    found
}

/// Lists the interface in several cluster states, and asserts that it includes `released`.
pub fn survey(cluster: &mut Cluster, released: &BTreeSet<String>) -> BTreeSet<String> {
    leave_a_hint(cluster);
    let mut found = eventually("a hint in INFO", || {
        let found = list(cluster);
        let has_hints = found.iter().any(|line| line.contains("hints_keyspace"));
        if has_hints { Ok(found) } else { Err("INFO has no line about hints".into()) }
    });
    // The two nodes that return show the interface of the other mode.
    cluster.is_cluster_mode = true;
    cluster.start_all();
    flags(cluster, &[], &mut found);
    settings(cluster, &mut found);
    start_import_and_move(cluster);
    // Some fields appear only once a group has a leader or a move has begun.
    eventually("the released interface", || {
        found.extend(list(cluster));
        check_released(released, &found)?;
        found.contains("reply NODE MOVES: to").then_some(()).ok_or_else(|| "no move has begun".to_owned())
    });
    found
}

fn start_import_and_move(cluster: &Cluster) {
    // The source is an unused port on this cluster's own address.
    let import = format!("KEYSPACE IMPORT raft: FROM redis://{}:6399", cluster.nodes[0].host);
    for command in [&import, "NODE SETTING move-bytes-per-second 1", "NODE SETTING replication-factor 4"] {
        eventually(command, || cluster.request(0, command));
    }
}

fn list(cluster: &Cluster) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for node in (0..NODES).filter(|node| cluster.nodes[*node].is_started()) {
        let mut connection = eventually("a connection", || cluster.connect(node));
        commands(&request(&mut connection, "COMMAND").unwrap(), &mut found);
        replies(&mut connection, &mut found);
        info(&mut connection, &mut found);
        http(&cluster.admin_address(node), &mut found);
    }
    found
}

fn commands(table: &Value, found: &mut BTreeSet<String>) {
    for row in table.as_sequence().unwrap() {
        let row = row.as_sequence().unwrap();
        found.insert(format!("command {}", text(&row[0])));
        commands(&row[9], found);
    }
}

fn replies(connection: &mut redis::Connection, found: &mut BTreeSet<String>) {
    let keyspace_commands = KEYSPACES.iter().flat_map(|(prefix, _)| {
        ["INFO @", "OF @key", "EXPLAIN @", "EXPLAIN @ IF NODE n1 FAILS"]
            .map(|words| format!("KEYSPACE {}", words.replace('@', prefix)))
    });
    for command in REPLIES.iter().map(|command| command.to_string()).chain(keyspace_commands) {
        if let Ok(reply) = request(connection, &command) {
            fields(&format!("reply {command}:"), &reply, found);
        }
    }
    for command in ERRORS {
        let error = request(connection, command).err().unwrap_or_default();
        found.insert(format!("error {command}: {}", error.split(' ').next().unwrap()));
    }
}

fn fields(path: &str, value: &Value, found: &mut BTreeSet<String>) {
    match value {
        Value::Map(pairs) => {
            for (key, value) in pairs {
                let path = format!("{path} {}", text(key));
                fields(&path, value, found);
                found.insert(path);
            }
        }
        Value::Array(items) | Value::Set(items) => items.iter().for_each(|item| fields(path, item, found)),
        _ => {}
    }
}

fn json_fields(path: &str, value: &serde_json::Value, found: &mut BTreeSet<String>) {
    for (key, value) in value.as_object().into_iter().flatten() {
        let path = format!("{path} {}", mask_digits(key));
        json_fields(&path, value, found);
        found.insert(path);
    }
    value.as_array().into_iter().flatten().for_each(|item| json_fields(path, item, found));
}

/// `keyspace3_group1` becomes `keyspace#_group#`.
fn mask_digits(name: &str) -> String {
    let mut characters: Vec<char> = name.chars().map(|c| if c.is_ascii_digit() { '#' } else { c }).collect();
    characters.dedup_by(|next, previous| *next == '#' && *previous == '#');
    characters.into_iter().collect()
}

fn info(connection: &mut redis::Connection, found: &mut BTreeSet<String>) {
    let mut lines = |command: &str| -> Vec<String> {
        let Ok(reply) = request(connection, command) else { return Vec::new() };
        let reply: String = redis::from_redis_value(reply).unwrap();
        reply.lines().map(str::to_owned).collect()
    };
    for command in ["INFO everything", "CLUSTER INFO"] {
        for line in lines(command) {
            let Some((name, value)) = line.split_once(':') else { continue };
            // These fields exist only for errors that happen to have occurred.
            if name.starts_with("errorstat_") {
                continue;
            }
            // These exist for each command that happens to have run.
            let per_command = ["cmdstat_", "latency_percentiles_usec_"];
            let name = per_command.into_iter().find(|start| name.starts_with(start)).unwrap_or(name);
            let parts = value.split(',').filter_map(|part| part.split_once('='));
            found.extend(parts.map(|(part, _)| format!("field {command}: {} {part}", mask_digits(name))));
            let name = if value.contains('=') { mask_digits(name) } else { name.to_owned() };
            found.insert(format!("field {command}: {name}"));
        }
    }
    let client = lines("CLIENT INFO").join(" ");
    let names = client.split(' ').filter_map(|part| part.split_once('='));
    found.extend(names.map(|(name, _)| format!("field CLIENT INFO: {name}")));
}

fn http(address: &str, found: &mut BTreeSet<String>) {
    for route in [
        "/",
        "/api/state",
        "/metrics",
        "/health/live",
        "/health/ready",
        "/health/serving",
        "/api/history/5m",
        "/api/history/1h",
        "/api/history/24h",
        "/api/prefixes",
        "/api/top",
    ] {
        let response = consort_testing::http::get(address, route).unwrap();
        let (status, body) = (response.status().expect("a status"), response.body());
        // A node that is receiving a replica is not ready.
        if !matches!(status, 200 | 503) {
            continue;
        }
        found.insert(format!("route {route}"));
        match route {
            "/api/state" => json_fields("json /api/state:", &serde_json::from_str(body).unwrap(), found),
            "/metrics" => {
                body.lines().filter(|line| !line.starts_with('#')).for_each(|line| metric(line, found))
            }
            _ => {}
        }
    }
}

fn metric(line: &str, found: &mut BTreeSet<String>) {
    let name = line.split(['{', ' ']).next().unwrap();
    found.insert(format!("metric {name}"));
    let labels = line[name.len()..].split(['{', ',']).filter_map(|label| label.split_once("=\""));
    found.extend(labels.map(|(label, _)| format!("metric {name} {label}")));
}

fn output(command: &mut Command) -> String {
    String::from_utf8(command.output().unwrap().stdout).unwrap()
}

/// Lists the flags of a subcommand and of all below it.
fn flags(cluster: &Cluster, subcommand: &[&str], found: &mut BTreeSet<String>) {
    let help = output(Command::new(&cluster.binary).args(subcommand).arg("-h"));
    for line in help.lines().filter(|line| line.starts_with("  -") || line.starts_with("      --")) {
        let flags = line.split([' ', ',']).filter(|word| !word.is_empty());
        let flags = flags.take_while(|word| word.starts_with('-'));
        found.extend(flags.map(|flag| [&["flag"], subcommand, &[flag]].concat().join(" ")));
    }
    let listed = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    let names = listed.map_while(|line| line.strip_prefix("  ")?.split(' ').next());
    for name in names.filter(|name| !["", "help"].contains(name)) {
        flags(cluster, &[subcommand, &[name]].concat(), found);
    }
}

fn settings(cluster: &Cluster, found: &mut BTreeSet<String>) {
    let mut config = Command::new(&cluster.binary);
    config.args(["config", "--name", "n1", "--data", "unused", "--config"]).arg(cluster.config());
    let mut table = String::new();
    for line in output(&mut config).lines() {
        let secret = line.strip_prefix("# ").and_then(|rest| rest.strip_suffix(" is not shown"));
        if let Some(name) = line.split_once(" = ").map(|(name, _)| name).or(secret) {
            found.insert(format!("setting {table}{name}"));
        } else if line.starts_with('[') {
            table = format!("{}.", line.trim_matches(['[', ']']));
        }
    }
}
