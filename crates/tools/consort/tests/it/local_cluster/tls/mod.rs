//! Clusters with TLS: the tools, client certificates, rotation, and the move from plain connections.

mod operations;
mod site;

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use consort_client::connection::Login;
use consort_testing::client::request;
use tokio::io::AsyncWriteExt;

use self::site::{Site, assert_has, flags};
use super::harness::{Dev, eventually};

const FILES: &str = "tls.cert_file=tls/n1.pem tls.key_file=tls/n1.key tls.ca_file=tls/ca.pem";

#[test]
fn incomplete_settings_never_give_a_plain_node() {
    let site = Site::new("tls-settings", 1);
    site.ok("consort cert ca --dir other");
    site.ok("consort cert client alice");
    for (settings, expected) in [
        ("tls.peer_mode=required", "also needs tls.cert_file"),
        ("tls.ca_file=tls/ca.pem", "also needs tls.cert_file and tls.key_file;"),
        ("tls.remote_key_file=tls/n1.key", "set both"),
        (&format!("{FILES} name=n2"), "does not name the node 'n2'"),
        (&format!("{FILES} tls.ca_file=other/ca.pem"), "is not signed by a trusted CA"),
        (&format!("{FILES} tls.cert_file=tls/alice.pem tls.key_file=tls/alice.key"), "is not issued for"),
        (&format!("{FILES} tls.mode=preferred tls.client_certificates=yes"), "accepts plain connections"),
    ] {
        assert_has(site.run(&format!("consort config {}", flags(settings))).unwrap_err(), expected);
    }
}

#[test]
fn tools_find_the_ca_of_a_dev_cluster() {
    let site = Site::new("tls-dev", 0);
    site.ok("rm -r tls");
    let dev = Dev::run(Dev::command(&site.folder, site.base, 3).arg("--tls"), &site.folder);
    dev.wait_until_ready();
    let large = "0123456789".repeat(100_000);
    site.wait_for(1, &format!("SET k {large}"), "OK");
    site.ok("consort ctl status");
    site.ok(&format!("consort backup create backups --addr localhost:{}", site.base + 2));
    site.wait_for(2, "FLUSHALL", "OK");
    site.ok("consort backup restore backups");
    assert!(site.call(3, "GET k") == large);
    assert_has(site.call_as(&Login::default(), 1, "PING"), "requires TLS; add --tls");
    let mut http = TcpStream::connect(("127.0.0.1", site.base + 2001)).unwrap();
    http.write_all(b"*1\r\n$4\r\nPING\r\n").unwrap();
    assert_has(BufReader::new(http).lines().next().unwrap().unwrap(), "400 Bad Request");
    let wrong_name = site.run(&format!("consort ctl status --addr {} --sni other", site.address(1)));
    assert_has(wrong_name.unwrap_err(), "does not list other");
    assert_eq!(dev.stop(), Some(0));
}

#[test]
fn cut_link_is_relayed_with_tls_between_its_ends() {
    let mut site = Site::new("tls-relay", 3);
    (1..=3).for_each(|node| site.start(node, "development.faults=yes"));
    site.wait_for(1, "SET k before", "OK");
    site.wait_for(1, "CONSORT FAULT CUT n2", "OK");
    site.wait_for_log(1, "node n1 reaches n2 only through n3");
    site.wait_for_log(2, "node n2 reaches n1 only through n3");
    (1..=3).for_each(|node| site.wait_for(node, &format!("SET k {node}"), "OK"));
}

#[test]
fn buffers_of_clients_that_do_not_read_are_not_data() {
    const CLIENTS: u64 = 40;
    let mut site = Site::new("tls-buffers", 1);
    site.start(1, "");
    site.wait_for(1, &format!("SET k {}", "v".repeat(50_000)), "OK");
    let data_and_client_bytes = || {
        let info = site.call(1, "INFO memory");
        let [used, clients] = ["used_memory:", "mem_not_counted_for_evict:"].map(|name| {
            info.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok()).expect(name)
        });
        (used.saturating_sub(clients), clients)
    };
    let (before, _) = data_and_client_bytes();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let connector = site.login(None).tls.connector().unwrap().unwrap();
    let connect = async || {
        let socket = tokio::net::TcpStream::connect(site.address(1)).await.unwrap();
        let mut stream = connector.connect(socket, "127.0.0.1", &[]).await.unwrap();
        stream.write_all(&request("GET k").repeat(160)).await.unwrap();
        stream
    };
    let _clients: Vec<_> = (0..CLIENTS).map(|_| runtime.block_on(connect())).collect();
    // TLS holds about 100 kB for each.
    eventually("unread replies, and no more data", || {
        let (data, clients) = data_and_client_bytes();
        clients > CLIENTS << 20 && data.abs_diff(before) < CLIENTS * 40_000
    });
}

#[test]
fn certificates_log_in_enabled_users_only_on_request() {
    let mut site = Site::new("tls-users", 1);
    for line in ["client default", "client alice", "ca --dir other", "client alice --dir other"] {
        site.ok(&format!("consort cert {line}"));
    }
    let [admin, alice, foreign] =
        ["tls/default", "tls/alice", "other/alice"].map(|name| site.login(Some(name)));
    site.start(1, "password=secret");
    let with_password = Login { password: Some("secret".into()), ..admin.clone() };
    site.wait_as(&with_password, 1, "SET k v", "OK");
    assert_has(site.call_as(&admin, 1, "GET k"), "NOAUTH");
    assert_has(site.call_as(&with_password, 1, "RESET; GET k"), "NOAUTH");

    site.start(1, "password=secret tls.certificate_login=yes");
    site.wait_as(&admin, 1, "SET k v", "OK");
    assert_has(site.call(1, "GET k"), "NOAUTH");
    assert_has(site.call_as(&alice, 1, "GET k"), "NOAUTH");
    assert_eq!(site.call_as(&admin, 1, "ACL SETUSER alice on ~k +get +acl"), "OK");
    assert_eq!(site.call_as(&alice, 1, "AUTH secret; ACL WHOAMI"), "default");
    assert_eq!(site.call_as(&alice, 1, "AUTH secret; RESET; ACL WHOAMI"), "alice");
    assert_has(site.call_as(&alice, 1, "SET k w"), "NOPERM");
    assert_has(site.call_as(&foreign, 1, "GET k"), "does not trust");

    let required = "tls.client_certificates=required tls.client_ca_file=other/ca.pem";
    site.start(1, &format!("password=secret tls.certificate_login=yes {required}"));
    site.wait_as(&foreign, 1, "GET k; ACL WHOAMI", "alice");
    assert_has(site.call_as(&foreign, 1001, "PING"), "does not trust");
    assert_has(site.call(1, "GET k"), "requires a certificate");
    site.wait_as(&admin, 1, "ACL SETUSER alice off", "OK");
    assert_has(site.call_as(&alice, 1, "GET k"), "NOAUTH");
}

#[test]
fn restore_checks_the_permissions_of_the_certificates_user() {
    let mut site = Site::new("tls-restore", 1);
    site.ok("consort cert client ops");
    site.start(1, "tls.certificate_login=yes");
    site.wait_for(1, "SET k v", "OK");
    site.wait_for(1, "ACL SETUSER ops on ~* +@all", "OK");
    let ops = site.login(Some("tls/ops"));
    site.wait_as(&ops, 1, "ACL SETUSER default off -@all", "OK");
    let target =
        format!("--addr {} --cacert tls/ca.pem --cert tls/ops.pem --key tls/ops.key", site.address(1));
    site.ok(&format!("consort backup create backups {target}"));
    site.wait_as(&ops, 1, "FLUSHALL", "OK");
    site.ok(&format!("consort backup restore backups {target}"));
    assert_eq!(site.call_as(&ops, 1, "GET k"), "v");
}

#[test]
fn ca_rotates_without_a_restart_and_bad_files_change_nothing() {
    let mut site = Site::new("tls-rotation", 3);
    (1..=3).for_each(|node| site.start(node, ""));
    site.wait_for(1, "SET k before", "OK");
    site.ok("consort cert ca --dir new");
    (1..=4).for_each(|node| drop(site.ok(&format!("consort cert node n{node} --days 5 --dir new"))));
    let install = |site: &Site, node| site.ok(&format!("cp new/n{node}.pem new/n{node}.key tls"));

    install(&site, 1);
    site.signal("-HUP", 1);
    site.wait_for_log(1, "reload failed");
    site.wait_for(
        1,
        "INFO tls",
        "tls_reload_failed:1\r\ntls_reload_error:tls.cert_file tls/n1.pem is not signed",
    );
    site.write("tls/ca.pem", &(site.read("tls/ca.pem") + &site.read("new/ca.pem")));
    (2..=4).for_each(|node| drop(install(&site, node)));
    (1..=3).for_each(|node| site.wait_for(node, "CONSORT STATUS", "certificate expires within 14 days"));
    site.ok("cp new/ca.pem tls");
    (1..=3).for_each(|node| site.wait_for(node, "INFO tls", "tls_ca_certificates:1"));
    assert_has(site.call(1, "INFO tls"), "tls_reload_failed:0");

    // A killed node and a new one make fresh handshakes with those that only reloaded.
    for node in [1, 4] {
        site.start(node, "");
        site.wait_for(node, "GET k", "before");
    }
}

#[test]
fn nodes_connect_only_in_adjacent_modes() {
    let mut site = Site::new("tls-modes", 2);
    let start = |site: &mut Site, node, mode| site.start(node, &format!("tls.peer_mode={mode}"));
    start(&mut site, 2, "off");
    // With two nodes, a write needs both.
    for (node, mode) in [(1, "allowed"), (2, "preferred"), (1, "required")] {
        start(&mut site, node, mode);
        site.wait_for(node, "SET k v", "OK");
    }
    assert_has(site.call(2, "CONSORT STATUS"), "still accept plain connections: peer;");
    start(&mut site, 2, "off");
    site.wait_for_log(2, "this peer port requires TLS");
    site.wait_for_log(1, "does not use TLS on this port");
}
