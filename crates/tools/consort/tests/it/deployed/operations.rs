//! The order of the pages, and what each must achieve.

use std::fs;

use consort_testing::eventually;

use super::pages;
use super::workstation::Workstation;
use crate::clients::tools;

/// The pages and sections whose commands are not run. Those of any other section must be.
const NOT_RUN: [&str; 23] = [
    // Other ways to install and secure a cluster.
    "deploy.md: Install the binary",
    "deploy.md: Form a cluster",
    "deploy.md: Debian package",
    "kubernetes.md",
    "redis-server.md",
    "membership.md: Start a node",
    "security.md: Secure a cluster",
    "security.md: Passwords",
    "security.md: Try TLS on one machine",
    "security.md: Use TLS",
    // These need Redis, S3 or age.
    "redis-migration.md",
    "backup.md: Back up and restore",
    "backup.md: Use S3",
    "backup.md: Encrypt backups",
    // These need five nodes.
    "recovery.md: Several survivors",
    "membership.md: Survive more failures",
    "partitions.md: Choose the number of groups",
    // These need faults that other tests cause.
    "backup.md: After a total loss",
    "partitions.md: Go on without a node",
    "recovery.md: Force a failover",
    "recovery.md: Recover lost writes",
    "membership.md: Remove a dead node",
    "recovery.md: Salvage keys from a data folder",
];

#[test]
#[ignore = "long: ./test operations"]
fn how_to_pages_run_in_sequence_on_the_secured_cluster() {
    if let Err(missing) = ["redis-cli", "curl", "openssl"].into_iter().try_for_each(tools::require_program) {
        return tools::skip("the how-to pages on a secured cluster", &missing);
    }
    let operator = &mut Workstation::new();
    deploy(operator);
    secure(operator);
    inspect(operator);
    manage_keyspaces(operator);
    back_up(operator);
    add_node(operator);
    undo_flushall(operator);
    remove_node(operator);
    restart_nodes(operator);
    replace_node(operator);
    recover_quorum(operator);
    operator.follow("partitions.md: Return to one group");
    assert_eq!(operator.run("redis-cli MSETNX one 1 two 2"), "1\n");

    let is_run = |section: &String| operator.sections_run.contains(section);
    let is_excused = |section: &String| NOT_RUN.iter().any(|name| section.starts_with(name));
    let left: Vec<_> = pages::sections().into_keys().filter(|it| !is_run(it) && !is_excused(it)).collect();
    assert!(left.is_empty(), "run these sections, or list them in NOT_RUN: {left:#?}");
}

#[track_caller]
fn assert_shows(output: &str, text: &str) {
    assert!(output.contains(text), "`{text}` is not in:\n{output}");
}

#[track_caller]
fn wait_for(operator: &mut Workstation, command: &str, text: &str) -> String {
    eventually(&format!("`{command}` shows `{text}`"), || {
        let output = operator.run(&format!("{command} || true"));
        if output.contains(text) { Ok(output) } else { Err(output) }
    })
}

#[track_caller]
fn assert_healthy(operator: &mut Workstation, members: usize) {
    eventually("no alarms and no warnings", || {
        let status = operator.run("consort ctl status || true");
        if status.contains("no alarms") && !status.contains("WARNING") { Ok(()) } else { Err(status) }
    });
    let nodes = operator.run("consort ctl node list");
    assert_eq!(nodes.lines().filter(|line| line.contains("127.0.2.")).count(), members, "{nodes}");
    assert_eq!(operator.run("redis-cli GET greeting; redis-cli GET likes:1"), "hello\n7\n");
}

/// The exit codes of a machine's node so far, one per line.
fn exits(operator: &Workstation, machine: u8) -> String {
    fs::read_to_string(operator.machine(machine).join("exits")).unwrap_or_default()
}

fn deploy(operator: &mut Workstation) {
    assert_shows(&operator.follow("deploy.md: Set up machines over SSH"), "no alarms");
    assert_eq!(operator.follow("deploy.md: The operator's shell"), "OK\nhello\n");
    operator.run("redis-cli SET likes:1 7");
    assert_shows(
        &operator.run("command redis-cli -h 192.0.2.1 --tls --cacert ca.pem PING || true"),
        "NOAUTH",
    );
    assert_healthy(operator, 3);
}

/// Comes first, so that every later page runs with the new secrets and certificates.
fn secure(operator: &mut Workstation) {
    operator.follow("security.md: Users");
    assert!(!operator.follow("security.md: Client certificates").contains("AUTH"));
    operator.follow("security.md: Renew certificates");
    operator.run("cp password old-password");
    for secret in ["token", "password", "admin-password"] {
        let choice = format!("secret={secret}");
        operator.follow_with("security.md: Rotate a secret", &[("secret=token", &choice)]);
    }
    wait_for(operator, "consort ctl node list --password-file old-password", "WRONGPASS");
    wait_for(operator, "on n3 cat journal", "reloaded the TLS files");
    assert_healthy(operator, 3);
    assert_shows(&operator.follow("security.md: The admin port"), "consort_catalogue_loaded");
}

fn inspect(operator: &mut Workstation) {
    for section in [
        "monitoring.md: Monitor a cluster",
        "monitoring.md: Logs",
        "sizing.md: Limit memory",
        "sizing.md: Client memory",
        "sizing.md: Size a cluster",
        "partitions.md: Grow a cluster of one partition",
        "partitions.md: See what each prefix needs",
    ] {
        operator.follow(section);
    }
    assert_shows(&operator.follow("recovery.md: Damaged files"), "damaged_files:0");
}

fn manage_keyspaces(operator: &mut Workstation) {
    operator.follow("partitions.md: Create or change a keyspace");
    operator.run("redis-cli SET cart:7 book");
    operator.follow("partitions.md: Switch primaries");
    operator.follow("partitions.md: Check first");
    operator.follow_with("partitions.md: Check first", &[(" --dry-run", "")]);
    // The first command returns when there is nothing left to cancel.
    operator.follow_with("partitions.md: Move", &[("consort ctl keyspace alter likes: --cancel", "")]);
    wait_for(operator, "redis-cli INFO persistence", "aof_rewrite_in_progress:0");
    operator.follow("sizing.md: Return space now");
}

fn back_up(operator: &mut Workstation) {
    operator.follow("backup.md: Create a backup");
    operator.follow("backup.md: Protect backups");
    assert_shows(&operator.follow("backup.md: List and verify"), "complete");
    operator.follow("backup.md: Write an RDB file");
    operator.run("redis-cli DEL greeting");
    operator.follow("backup.md: Restore");
    assert_eq!(operator.run("redis-cli GETDEL greeting"), "hello\n");
    let files = [
        ("/var/lib/redis/dump.rdb", "/srv/export/dump.rdb"),
        ("consort backup restore /var/lib/redis/appendonlydir", "#"),
    ];
    operator.follow_with("backup.md: Restore Redis' files", &files);
    assert_healthy(operator, 3);
    let follow =
        operator.commands("backup.md: Back up continuously", &[("s3://bucket/consort", "/srv/backups")]);
    let (follow, _comment) = follow.split_once('#').unwrap();
    operator.run(&format!("{follow} --user backup --password-file backup-password >follow.log 2>&1 &"));
    wait_for(operator, "cat follow.log", "restore point");
}

fn add_node(operator: &mut Workstation) {
    operator.follow_with("membership.md: Control the speed of moves", &[("moves 2", "moves 8")]);
    assert_shows(&operator.follow("membership.md: Add a node"), "n4");
    operator.follow("partitions.md: Balance the load");
    operator.follow_with("partitions.md: Split partitions", &[("partitions 36", "partitions 13")]);
    assert_shows(&operator.follow("monitoring.md: Incomplete copies"), "no moves");
    assert_eq!(operator.run("redis-cli -h 192.0.2.4 GET cart:7"), "book\n");
    assert_healthy(operator, 4);
}

fn undo_flushall(operator: &mut Workstation) {
    const SECTION: &str = "backup.md: Undo a FLUSHALL";
    // A client rewrites one key after the mistake.
    operator.run("redis-cli FLUSHALL; redis-cli SET cart:7 pen");
    let recipe = operator.commands(SECTION, &[]);
    let events = operator.run(recipe.lines().next().unwrap());
    assert_shows(&events, "default");
    assert_shows(&events, "FLUSHALL");
    let is_time = |word: &&str| word.contains('T') && word.ends_with('Z');
    let time = events.split_whitespace().find(is_time).unwrap_or_else(|| panic!("no time in:\n{events}"));
    let before = format!("$(date -u -d '{time} - 1 second' +%FT%TZ)");
    let output = operator.follow_with(SECTION, &[("2026-03-14T09:30:11Z", &before)]);
    assert_shows(&output, "would restore 2 keys");
    assert_shows(&output, "1 key ('cart:7')");
    assert_eq!(operator.run("redis-cli GET cart:7"), "pen\n");
    assert_healthy(operator, 4);
    operator.run("kill $!; wait $!");
    operator.follow("partitions.md: Drop a keyspace");
}

fn remove_node(operator: &mut Workstation) {
    let commands = operator.commands("membership.md: Remove a node", &[]);
    let (removal, cleanup) = commands.split_at(commands.find("on n4").unwrap());
    operator.run(removal);
    eventually("the unit stops", || !operator.machine(4).join("active").exists());
    assert_eq!(exits(operator, 4), "1\n");
    assert_shows(&operator.run("on n4 tail -1 journal"), "not starting: this node was removed");
    operator.run(cleanup);
    assert_healthy(operator, 3);
}

fn restart_nodes(operator: &mut Workstation) {
    operator.follow("deploy.md: Stop a node");
    // The first restart turned on login by certificate.
    assert_eq!([1, 2, 3].map(|machine| exits(operator, machine)), ["0\n0\n"; 3]);
    assert_healthy(operator, 3);
}

fn replace_node(operator: &mut Workstation) {
    let identity =
        |operator: &mut Workstation| operator.run("on n3 grep '^node\\ ' /var/lib/consort/node.toml");
    let first = identity(operator);
    operator.run("on n3 'systemctl poweroff --force --force; rm -r etc var'");
    operator.follow("recovery.md: Replace a lost disk");
    let second = identity(operator);
    operator.follow("recovery.md: Rebuild a node");
    let third = identity(operator);
    assert!(first != second && second != third, "{first}{second}{third}");
    assert!(!operator.machine(3).join("run/consort-once").exists(), "the next start would rebuild again");
    assert_healthy(operator, 3);
}

fn recover_quorum(operator: &mut Workstation) {
    operator.run("for node in n2 n3; do on $node systemctl poweroff --force --force; done");
    operator.follow("recovery.md: One survivor");
    wait_for(operator, "on n1 tail -300 journal", "forced a new cluster");
    operator.follow("recovery.md: Restore replication");
    assert_healthy(operator, 3);
}
