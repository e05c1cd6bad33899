//! A release's data folders after a fourth node has joined, and an encrypted, continued backup of them.
//!
//! They hold what cluster version 3 added: keyspaces that 0.3.0 made before its automatic split, a change
//! feed with a backlog, and the open intent of a committed transaction.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use age::secrecy::ExposeSecret;
use consort_testing::{FOUND, Process};

use super::backups::succeed;
use super::cluster::{Cluster, eventually, field, name, node_named, request, text};
use super::{contents, fixtures, interface, lines, write_lines};

const ARCHIVE: &str = "grown.tar.gz";
const INTERFACE: &str = "grown-interface.txt";
/// Names the node with the only replica of `own:`, which has the transaction's decision and the feed's
/// stream.
const HOME_FILE: &str = "home";
const NODES: usize = 4;
const REPLIES: &[&str] =
    &["CONSORT CATALOGUE", "CONSORT EVENTS", "KEYSPACE FEEDS", "KEYSPACE INFO job:", "NODE CAN-STOP n1"];
const TRANSACTION: &str = "IDEMPOTENT token MSET own:half new half new";
const BACKED_UP: [&str; 4] = [
    "LRANGE queue:due 0 -1 => [b]",
    "LRANGE job:taken 0 -1 => [a]",
    "MGET fed:base fed:changed fed:continued => [1 2 3]",
    "XPENDING own:changes nobody => [0 nil nil nil]",
];

fn start(cluster: &mut Cluster, node: usize, mode: &[&str]) {
    let settings = "partitions=auto workers=1";
    let settings = settings.split(' ').flat_map(|setting| ["--set", setting]);
    cluster.start(node, &Vec::from_iter(settings.chain(mode.iter().copied())));
}

fn expect(cluster: &Cluster, node: usize, lines: &[&str]) {
    contents::expect_on(cluster, node..node + 1, &Vec::from_iter(lines.iter().map(|line| line.to_string())));
}

/// Runs the continuous backup from the moment that it prints `began` until it has `write`.
fn follow(cluster: &Cluster, began: &str, write: &str) {
    let path = cluster.folder.join("follow.log");
    let log = fs::File::create(&path).unwrap();
    let mut tool = cluster.tool("backup follow encrypted --interval 1s --recipients-file recipient");
    let follower = Process::spawn(tool.stdout(log.try_clone().unwrap()).stderr(log));
    eventually(began, || {
        let printed = fs::read_to_string(&path).unwrap();
        if printed.contains(began) { Ok(()) } else { Err(printed) }
    });
    cluster.run(write);
    assert_eq!(follower.stop("-TERM"), Some(0));
}

#[allow(deprecated, reason = "X25519 is not post-quantum, but it is the default of age-keygen")]
#[test]
#[ignore = "a tool: records the fixture"]
fn record() {
    let (binary, release) = (&super::released_binary(), &release());
    assert!(!release.join(ARCHIVE).exists(), "a recorded release must not be overwritten");
    let mut cluster = Cluster::with_nodes(binary, NODES);
    let all_nodes = fs::read_to_string(cluster.config()).unwrap();
    fs::write(cluster.config(), all_nodes.rsplit_once("[[nodes]]").unwrap().0).unwrap();
    let founder = [FOUND, "--set", "membership.split_after=1s"];
    (0..NODES - 1).for_each(|node| start(&mut cluster, node, &founder));
    cluster.run("RPUSH queue:due a b");
    cluster.run("LMOVE queue:due job:taken LEFT LEFT");
    (0..NODES - 1).for_each(|node| expect(&cluster, node, &["DBSIZE => 2"]));
    fs::write(cluster.config(), all_nodes).unwrap();
    let seed = cluster.peer_address(0);
    start(&mut cluster, NODES - 1, &["--join", &seed, "--set", "membership.split_after=1s"]);
    eventually("the split", || {
        let count = field(&cluster.run("CONSORT CATALOGUE"), "partitions").as_sequence().unwrap().len();
        if count == 12 { Ok(()) } else { Err(count.to_string()) }
    });
    cluster.run("KEYSPACE CREATE own: STRATEGY raft GROUPS 1 REPLICAS 1");
    succeed(cluster.tool("ctl moves --wait"));
    cluster.run("KEYSPACE FEED fed: TO own:changes VALUES both ON-FULL refuse");
    cluster.run("XGROUP CREATE own:changes nobody 0");
    cluster.run("MSET own:half old half old fed:base 1");

    let key = age::x25519::Identity::generate();
    fs::write(cluster.folder.join("identity"), key.to_string().expose_secret()).unwrap();
    fs::write(cluster.folder.join("recipient"), key.to_public().to_string()).unwrap();
    follow(&cluster, "created", "SET fed:changed 2");
    follow(&cluster, "continued in", "SET fed:continued 3");
    expect(&cluster, 0, &["XLEN own:changes => 3"]);

    leave_an_intent_and_a_backlog(&cluster);
    cluster.kill_all();
    let entries = ["n1", "n2", "n3", "n4", "encrypted", "identity", "recipient", HOME_FILE];
    cluster.pack(&release.join(ARCHIVE), &entries);
    restore(binary, release);
    let interface = interface::stable(|| reopen(binary, release, &BTreeSet::new()));
    write_lines(&release.join(INTERFACE), interface);
}

/// Cuts off the home group's node while it syncs the decision.
fn leave_an_intent_and_a_backlog(cluster: &Cluster) {
    let home =
        (0..NODES).find(|node| cluster.nodes[*node].log().contains("became the leader keyspace=\"own:\""));
    let (home, other) = home.map(|home| (home, (home + 1) % NODES)).unwrap();
    fs::write(cluster.folder.join(HOME_FILE), name(home)).unwrap();
    let members = cluster.run("NODE LIST").into_sequence().unwrap();
    let others = members.iter().filter(|member| text(field(member, "name")) != name(home));
    let others = Vec::from_iter(others.map(|member| text(field(member, "id"))));
    cluster.request(home, "CONSORT FAULT DISK SLOW 2000").unwrap();
    // The node hands over the groups that have other replicas.
    (0..3).for_each(|_| drop(cluster.request(other, "SET own:slow 1")));
    std::thread::scope(|scope| {
        // The token makes the first key's group the home group.
        scope.spawn(|| cluster.request(other, TRANSACTION).unwrap_err());
        std::thread::sleep(Duration::from_secs(1));
        cluster.request(home, &format!("CONSORT FAULT CUT {}", others.join(" "))).unwrap();
    });
    cluster.request(other, "SET fed:waiting 4").unwrap();
}

/// Returns the interface, which must include `released`.
fn reopen(binary: &Path, release: &Path, released: &BTreeSet<String>) -> BTreeSet<String> {
    let mut cluster = Cluster::with_nodes(binary, NODES);
    cluster.extract(&release.join(ARCHIVE));
    // A backup can be continued only for an hour.
    let recorded = fs::metadata(cluster.folder.join(HOME_FILE)).unwrap().modified().unwrap();
    cluster.set_clocks(recorded + Duration::from_secs(30));
    let home = node_named(&fs::read_to_string(cluster.folder.join(HOME_FILE)).unwrap());
    let without = format!("membership.convert_without={}", name(home));
    let flags = if binary == crate::binary() { &["--set", &without][..] } else { &[] };
    (0..NODES).filter(|node| *node != home).for_each(|node| start(&mut cluster, node, flags));
    let other = (home + 1) % NODES;
    expect(
        &cluster,
        other,
        &["GET {half}free => nil", "CLIENT CONSISTENCY eventual => OK", "GET half => old"],
    );
    let mut connection = cluster.connect(other).unwrap();
    connection.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    request(&mut connection, "GET half").expect_err("the intent locks the key");

    start(&mut cluster, home, &[]);
    for node in 0..NODES {
        expect(&cluster, node, &BACKED_UP);
        expect(&cluster, node, &["MGET own:half half => [new new]", "XLEN own:changes => 4"]);
    }
    cluster.run("SET half newer");
    cluster.run(TRANSACTION);
    expect(&cluster, 0, &["GET half => newer", "KEYSPACE INFO job: | strategy groups => [raft 1]"]);
    assert_eq!(text(&cluster.run("LMOVE queue:due job:taken LEFT LEFT")), "b");

    follow(&cluster, "continued in", "SET fed:waiting 5");
    expect(&cluster, 0, &["XLEN own:changes => 5"]);
    let entry = text(&cluster.run("XREVRANGE own:changes + - COUNT 1"));
    assert!(["seq 5", "value 5", "old 4"].iter().all(|part| entry.contains(part)), "{entry}");
    cluster.run("DEL half");
    succeed(cluster.tool("backup restore encrypted --identity-file identity --keyspace half"));
    expect(&cluster, 0, &["GET half => newer"]);
    if binary == crate::binary() {
        let marks = [
            "KEYSPACE INFO job: | origin => [growth]",
            "KEYSPACE INFO \"\" | excluded_by_growth => [[job: queue:]]",
        ];
        expect(&cluster, 0, &marks);
        assert!(
            cluster.request(0, "KEYSPACE CREATE job: STRATEGY raft").unwrap_err().contains("0.3.0 made it")
        );
    }
    interface::survey_replies(&cluster, REPLIES, released)
}

fn restore(binary: &Path, release: &Path) {
    let mut cluster = Cluster::with_nodes(binary, 1);
    cluster.extract(&release.join(ARCHIVE));
    fs::remove_dir_all(cluster.folder.join("n1")).unwrap();
    start(&mut cluster, 0, &[FOUND]);
    expect(&cluster, 0, &["DBSIZE => 0"]);
    succeed(cluster.tool("backup restore encrypted --identity-file identity"));
    expect(&cluster, 0, &BACKED_UP);
    expect(&cluster, 0, &["MGET own:half half => [old old]"]);
}

/// No other release makes keyspaces by itself.
fn release() -> PathBuf {
    fixtures().join("b5d21a1")
}

#[test]
fn released_intent_feed_and_backup_continue_after_the_conversion() {
    let released = lines(&release().join(INTERFACE)).into_iter().collect();
    reopen(crate::binary(), &release(), &released);
}

#[test]
fn released_encrypted_backup_restores() {
    restore(crate::binary(), &release());
}
