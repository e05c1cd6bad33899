//! `consort redis-server`, and Unix sockets.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use consort_resp::Value;
use consort_testing::client::{bulk, elements, is_error, request, text_of};
use consort_testing::redis::{Redis, programs};
use consort_testing::{Client, Daemon, Folder, eventually, free_ports};

/// A directory, and the port of its server.
struct Site(Folder, u16);

impl Site {
    fn new() -> Site {
        Site(Folder::new("as-redis"), free_ports(1)[0])
    }

    fn write(&self, name: &str, text: impl AsRef<[u8]>) {
        fs::create_dir_all(self.0.join(name).parent().unwrap()).unwrap();
        fs::write(self.0.join(name), text).unwrap();
    }

    fn command(&self, line: &str) -> Command {
        let mut command = crate::command();
        command.args(line.split_whitespace()).current_dir(self.0.path()).env("TMPDIR", self.0.path());
        command
    }

    fn run(&self, line: &str) -> (bool, String) {
        let mut process = self.spawn(line);
        (process.wait().success(), process.log())
    }

    fn spawn(&self, line: &str) -> Daemon {
        self.spawn_command(&mut self.command(line))
    }

    fn spawn_command(&self, command: &mut Command) -> Daemon {
        let _ = fs::remove_file(self.0.join("output"));
        Daemon::spawn(command, self.0.join("output"))
    }

    fn line(&self, arguments: &str) -> String {
        let port = if arguments.contains("--port") { String::new() } else { format!("--port {}", self.1) };
        format!("redis-server {arguments} {port} --bind 127.0.0.1 -::1")
    }

    fn start(&self, arguments: &str) -> Daemon {
        self.start_command(&mut self.command(&self.line(arguments)))
    }

    fn start_command(&self, command: &mut Command) -> Daemon {
        let mut server = self.spawn_command(command);
        let is_ready = |server: &Daemon| server.log().contains("* Ready to accept connections");
        eventually("the start", || is_ready(&server) || server.exit_status().is_some());
        assert!(is_ready(&server), "{}", server.log());
        server
    }

    fn refuses(&self, arguments: &str, expected: &str) {
        let (is_done, printed) = self.run(&self.line(arguments));
        assert!(!is_done && printed.contains(expected), "{arguments}: {printed}");
        assert!(!printed.contains("hunter2") && !printed.contains("Ready"), "{printed}");
    }

    /// The reply to the last command.
    fn call(&self, commands: &str) -> Value {
        let commands = Vec::from_iter(commands.split("; ").map(String::from));
        Client::connect(self.1).unwrap().pipeline(&commands).pop().unwrap()
    }

    fn get(&self, login: &str, name: &str) -> String {
        text_of(&elements(&self.call(&format!("{login}; CONFIG GET {name}")))[1])
    }

    fn shut_down(&self, mut server: Daemon, command: &str) {
        assert!(Client::connect(self.1).unwrap().try_call(command).is_err(), "{command} has no reply");
        assert!(server.wait().success(), "{}", server.log());
    }

    fn data(&self) -> PathBuf {
        self.0.join(format!("consort-{}", self.1))
    }

    fn socket(&self) -> Client<UnixStream> {
        Client::over(eventually("the socket", || UnixStream::connect(self.0.join("socket")).ok()))
    }
}

#[test]
fn settings_apply_from_the_first_client_until_they_are_removed() {
    let site = Site::new();
    site.write("redis.conf", b"\xef\xbb\xbf# caf\xe9\r\nHZ 10\r\nhz 9\r\ndir data\r\ninclude d/*.conf\r\n");
    site.write("data/d/1.conf", "requirepass old\nmaxmemory 1gb\nmaxmemory-policy allkeys-lru");
    site.write("data/d/2.conf", "\trequirepass \"a\\x23b\"\nuser ann on >pw ~a* +get");
    let server = site.start("redis.conf --save 60 1 --maxmemory 2gb");
    assert!(server.log().contains("ignored: hz, save\n"), "{}", server.log());
    let get = |name: &str| site.get("AUTH a#b", name);
    let names = ["maxmemory", "maxmemory-policy", "cluster-enabled"];
    assert_eq!(names.map(get), ["2147483648", "allkeys-lru", "no"]);
    assert!(is_error(&site.call("GET a"), "NOAUTH") && is_error(&site.call("AUTH ann pw; GET b"), "NOPERM"));
    assert_eq!(site.call("AUTH a#b; ACL SETUSER bob on >pw ~* +get; SET a 1"), Value::OK);
    let _second = site.start("--port 0 --dir data --unixsocket ../socket");
    assert_eq!(site.socket().call("INCR a"), Value::Integer(1));
    drop(server);

    site.write("data/users.acl", "user default on >it's ~* +@all\n");
    let server = site.start("--dir data --aclfile users.acl");
    assert!(is_error(&site.call("AUTH ann pw"), "WRONGPASS"));
    assert_eq!([site.call("AUTH it's; GET a"), site.call("AUTH bob pw; GET a")], [bulk("1"), bulk("1")]);
    drop(server);
    let _server = site.start("--dir data --requirepass a#b");
    assert_eq!(get("maxmemory-policy"), "noeviction");
}

#[test]
fn no_restart_leaves_a_protected_server_open() {
    let site = Site::new();
    site.write("redis.conf", "user default on nopass ~* +@all");
    drop(site.start("redis.conf"));
    for (arguments, login, rules) in [
        ("", "PING", ">a"),
        ("", "AUTH a", "nopass"),
        ("--requirepass b", "AUTH b", "resetpass >c"),
        ("--requirepass d", "AUTH d", "on"),
    ] {
        let _server = site.start(arguments);
        assert_eq!(is_error(&site.call("GET k"), "NOAUTH"), login != "PING", "{login}");
        assert_eq!(site.call(&format!("{login}; ACL SETUSER default {rules}")), Value::OK);
    }
}

#[test]
fn acl_save_and_load_use_the_file_and_a_restart_undoes_no_command() {
    let site = Site::new();
    site.write("redis.conf", "aclfile users.acl\nrequirepass old\nuser inline on >i +ping");
    site.write(
        "users.acl",
        "user ann on >a1 ~* +get (~b* +set)\nuser bob on >b ~* +get\nuser cy on >c +ping",
    );
    let admits = |login: &str| site.call(&format!("AUTH {login}")) == Value::OK;
    let server = site.start("redis.conf");
    let changes = "AUTH old; ACL SETUSER ann resetpass >a2; ACL DELUSER bob; CONFIG SET requirepass new";
    assert_eq!(site.call(&format!("{changes}; ACL SAVE")), Value::OK);
    let saved = fs::read_to_string(site.0.join("users.acl")).unwrap();
    assert!(saved.contains("user ann on #") && !saved.contains("bob"), "{saved}");
    assert_eq!(site.call("AUTH new; ACL DELUSER cy"), Value::Integer(1));
    drop(server);

    let server = site.start("redis.conf");
    assert_eq!(["ann a1", "bob b", "cy c", "old"].map(admits), [false; 4]);
    assert_eq!(["ann a2", "inline i", "new"].map(admits), [true; 3]);
    let mut ann = Client::connect(site.1).unwrap();
    assert_eq!(ann.call("AUTH ann a2"), Value::OK);
    for wrong in ["user dan on >hunter2 +nonsense", "user inline on", "dan >hunter2"] {
        site.write("users.acl", format!("user eve on >e\n{wrong}"));
        let reply = site.call("AUTH new; ACL LOAD");
        assert!(is_error(&reply, "ERR") && !format!("{reply:?}").contains("hunter2"), "{reply:?}");
        assert_eq!(["ann a2", "eve e"].map(admits), [true, false], "{wrong}");
    }
    site.write("users.acl", format!("{saved}user dan on >d"));
    assert_eq!(site.call("AUTH new; ACL SETUSER extra on >x; ACL LOAD"), Value::OK);
    assert_eq!(["dan d", "cy c", "inline i", "extra x"].map(admits), [true, true, true, false]);
    assert_eq!(ann.call("SET b 1"), Value::OK);
    assert_eq!(site.call("AUTH new; ACL DELUSER dan"), Value::Integer(1));
    drop(server);
    let _server = site.start("redis.conf");
    assert!(!admits("dan d"));
    site.write("users.acl", "");
    assert_eq!(site.call("AUTH new; ACL LOAD"), Value::OK);
    assert!(!admits("ann a2") && is_error(&site.call("GET b"), "NOAUTH"));
}

#[test]
fn config_rewrite_makes_settings_last_with_and_without_persistence() {
    for save in ["save 60 1", "save \"\""] {
        let site = Site::new();
        let file = format!("# note\n{save}\nTIMEOUT 50\nlua-time-limit 7\nrequirepass old\nuser bob on >b");
        site.write("redis.conf", &file);
        let server = site.start("redis.conf");
        let set = "CONFIG SET timeout 60 busy-reply-threshold 8 maxmemory 30% maxmemory-policy allkeys-lru \
                   request-timeout 5s requirepass n\"w";
        let users = "ACL DELUSER bob; ACL SETUSER ann on >a ~it's +get (~b* +set)";
        assert_eq!(site.call(&format!("AUTH old; {set}; {users}; CONFIG REWRITE")), Value::OK);
        let names = ["timeout", "lua-time-limit", "maxmemory-policy", "request-timeout", "maxmemory"];
        let values = || names.map(|name| site.get("AUTH n\"w", name));
        let before = values();
        assert_eq!(before[..4], ["60", "8", "allkeys-lru", "5000"]);
        drop(server);
        let _server = site.start("redis.conf");
        assert_eq!(values(), before, "{save}");
        assert!(site.call("AUTH old").is_error() && site.call("AUTH bob b").is_error(), "{save}");
        assert_eq!(
            ["GET it's", "SET b 1"].map(|it| site.call(&format!("AUTH ann a; {it}"))),
            [Value::Null, Value::OK]
        );
        let text = fs::read_to_string(site.0.join("redis.conf")).unwrap();
        assert!(text.starts_with("# note\n") && (text == file) == (save == "save 60 1"), "{text}");
    }
    let site = Site::new();
    let _server = site.start("--save");
    assert!(is_error(&site.call("CONFIG REWRITE"), "ERR The server is running without a config file"));
    assert!(is_error(&site.call("ACL SAVE"), "ERR This Redis instance is not configured to use an ACL file"));
}

#[test]
fn leftovers_of_earlier_settings_are_named() {
    let site = Site::new();
    site.write("appendonly.aof", request("SET deleted 1"));
    let first = site.start("--appendonly no --requirepass pw");
    assert!(first.log().contains("appendonly.aof is not loaded"));
    // This waits until the password is stored.
    assert_eq!(site.call("AUTH pw; CONFIG SET requirepass pw"), Value::OK);
    drop(first);
    let server = site.start("");
    assert!(server.log().contains("CONFIG SET requirepass"), "{}", server.log());
    assert_eq!(site.call("AUTH pw; GET deleted"), Value::Null);
    let secret = site.0.join(format!("consort-{}/peer-secret", site.1));
    assert_eq!(secret.metadata().unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn an_empty_requirepass_removes_the_password() {
    let site = Site::new();
    for login in ["AUTH pw; CONFIG SET requirepass pw", "AUTH pw; ACL SETUSER default >other"] {
        let first = site.start("--requirepass pw");
        assert_eq!(site.call(login), Value::OK);
        drop(first);
        let mut command = site.command(&site.line(""));
        let _open = site.start_command(command.args(["--requirepass", ""]).env("CONSORT_PASSWORD", "pw"));
        assert_eq!(site.call("GET a"), Value::Null, "after {login}");
    }
}

/// Other systems have no loopback addresses but 127.0.0.1.
#[cfg(target_os = "linux")]
#[test]
fn the_page_leads_to_three_nodes_that_outlive_the_first() {
    let (site, peer_port) = (Site::new(), free_ports(1)[0].to_string());
    let settings = format!("port {}\nrequirepass pw\nappendonly yes", site.1);
    site.write("redis.conf", format!("{settings}\nmaxmemory 64mb\ntimeout 900\ndatabases 32"));
    site.write("appendonly.aof", request("SET k outdated"));
    let alone = site.start("redis.conf");
    assert_eq!(site.call("AUTH pw; SET k v"), Value::OK);
    drop(alone);
    let page = crate::deployed::pages::sections()["redis-server.md: Replicate a single server"]
        .replace("192.0.2.", "127.0.1.")
        .replace(":6379", &format!(":{}", site.1));
    let [token, server] = [0, 1].map(|line| page.lines().nth(line).unwrap().trim_start_matches("consort "));
    // The default peer port may be another test's.
    let with_peer = |word: &str| match word.split_once(':') {
        Some((host, _)) => format!("{word}/{host}:{peer_port}"),
        None => word.into(),
    };
    assert!(site.run(&Vec::from_iter(token.split(' ').map(with_peer)).join(" ")).0);
    for node in [2, 3] {
        site.write(&format!("{node}/token"), fs::read(site.0.join("token")).unwrap());
        // They must get the limits from the cluster.
        site.write(&format!("{node}/redis.conf"), &settings);
    }
    // The nodes share this machine, so each needs its name and its own addresses.
    let start_with = |node: usize, flags: &[&str]| {
        let (folder, own) = if node == 1 { (".".into(), "127.0.0.1") } else { (node.to_string(), "") };
        let mut command = site.command(&server.replace("0.0.0.0", &format!("127.0.1.{node} {own}")));
        command.args(flags).current_dir(site.0.join(folder)).env("CONSORT_NAME", format!("n{node}"));
        Daemon::spawn(&mut command, site.0.join(format!("{node}.log")))
    };
    let start = |node| start_with(node, &[]);
    let await_status_as = |password: &str, expected: &[&str]| {
        eventually("the status", || {
            let (_, text) =
                site.run(&format!("ctl --addr 127.0.1.2:{} --password {password} status", site.1));
            if expected.iter().all(|part| text.contains(part)) { Ok(()) } else { Err(text) }
        })
    };
    let await_status = |expected: &[&str]| await_status_as("pw", expected);
    let at_first = |commands: &str| {
        let mut client = eventually("the first node", || Client::connect(site.1).ok());
        commands.split("; ").for_each(|command| drop(client.call_until_success(command)));
    };
    let (first, second) = (start(1), start(2));
    await_status(&["loses data: add a third node\n"]);
    drop(second);
    at_first("AUTH pw; ACL SETUSER without-the-second");
    let others = [start(2), start(3)];
    await_status(&["tolerated: 1 of 1", "no alarms"]);
    drop(first);
    let mut client = Client::connect_to("127.0.1.3", site.1).unwrap();
    assert!(is_error(&client.call("GET k"), "NOAUTH"));
    ["AUTH pw", "SET later 1"].iter().for_each(|command| client.call_until_ok(command));
    assert_eq!(client.call_until_success("GET k"), bulk("v"));
    let limits = ["databases", "32", "maxmemory", "67108864", "timeout", "900"].map(bulk);
    assert_eq!(
        elements(&client.call("CONFIG GET databases maxmemory timeout")),
        limits,
        "a new node gets the settings"
    );
    await_status(&["n3 cannot reach n1"]);
    let (is_done, text) =
        site.run(&format!("ctl --addr 127.0.1.1:{0},127.0.1.3:{0} --password pw node", site.1));
    assert!(is_done, "the second address answers: {text}");
    assert!(is_error(&client.call("NODE REMOVE n2"), "ERR"), "two copies would need the dead node");
    let first = start(1);
    await_status(&["tolerated: 1 of 1", "no alarms"]);

    // Only a changed file overrides the cluster.
    client.call_until_ok("ACL SETUSER default resetpass >new");
    drop(first);
    site.write(
        "redis.conf",
        format!("port {}\nrequirepass pw\nappendonly yes\nuser ann on >a +ping", site.1),
    );
    let first = start(1);
    at_first("AUTH ann a; AUTH new; SET k w");
    assert!(is_error(&site.call("AUTH pw"), "WRONGPASS"));

    // The first node loses its folder while its peers are silent. Redis' old file is still there.
    drop((first, others));
    fs::remove_dir_all(site.data()).unwrap();
    let first = start(1);
    eventually("the wait", || first.log().contains("appendonly.aof is not loaded, because this node"));
    #[allow(clippy::disallowed_methods)]
    std::thread::sleep(std::time::Duration::from_secs(1));
    assert!(Client::connect(site.1).is_err());
    let others = [start(2), start(3)];
    at_first("AUTH new; GET later");
    assert_eq!(site.call("AUTH new; GET k"), bulk("w"));
    assert!(is_error(&site.call("AUTH pw"), "WRONGPASS"), "its file is older than the cluster's password");
    await_status_as("new", &["tolerated: 1 of 1", "no alarms"]);

    // Another node goes on alone, and the first is told to rebuild itself.
    drop((first, others));
    let survivor = start_with(2, &["--force-new-cluster"]);
    eventually("the recovery", || survivor.log().contains("forced a new cluster"));
    let mut first = start(1);
    assert!(!first.wait().success() && first.log().contains("start the node with --rebuild"));
    let (first, third) = (start_with(1, &["--rebuild"]), start_with(3, &["--rebuild"]));
    at_first("AUTH new; GET later");
    await_status_as("new", &["tolerated: 1 of 1", "no alarms"]);

    drop((first, survivor, third));
    let survivor = start(1);
    at_first("AUTH new; CONSORT STATUS");
    drop(survivor);
    let _survivor = start_with(1, &["--force-new-cluster"]);
    at_first("AUTH new; SET alone 1");
    assert_eq!(site.call("AUTH new; GET later"), bulk("1"));
}

/// As release 0.5.0 started the first of several nodes, whose secret was in its folder.
#[test]
fn server_with_a_peer_address_founds_nothing_on_an_empty_folder() {
    let site = Site::new();
    site.write("appendonly.aof", request("SET k outdated"));
    let peer = format!("127.0.0.1:{}", free_ports(1)[0]);
    let mut command = site.command(&site.line("--appendonly yes"));
    let mut server = site.spawn_command(command.env("CONSORT_LISTEN_PEER", &peer));
    assert!(!server.wait().success() && server.log().contains("founds no cluster"), "{}", server.log());

    // Not even `consort init` founds a cluster that would hide Redis' data.
    let server = site.spawn_command(command.env("CONSORT_PEER_SECRET", "s"));
    let mut init = site.command(&format!("init --set peer_secret=s --set listen.peer={peer}"));
    let init = Daemon::spawn(&mut init, site.0.join("init.log"));
    eventually("the refusal", || init.log().contains("would lack the data in appendonly.aof"));
    drop((init, server));
    let _alone = site.start("--appendonly yes");
    assert_eq!(site.call("GET k"), bulk("outdated"));
}

#[test]
fn settings_that_cannot_be_kept_are_refused() {
    let site = Site::new();
    for (line, expected) in [
        ("rename-command FLUSHALL \"\"", "-flushall"),
        ("replicaof hunter2 1", "KEYSPACE IMPORT"),
        ("cluster-enabled yes", "consort dev"),
        ("requirepas hunter2", "line 1: unknown setting"),
        ("rename_command CONFIG hunter2", "unknown setting"),
        ("requirepass = hunter2", "one value"),
        ("requirepass \"hunter2", "unbalanced quotes"),
        ("include redis.conf", "include each other"),
        ("aclfile absent", "cannot read absent"),
        ("user default on >hunter2 +nonsense", "+nonsense"),
        ("user ann on >hunter2 db=1", "some databases"),
        ("client-default-resp 3", "HELLO 3"),
        ("daemonize yes\ntimeout soon", "'timeout'"),
    ] {
        site.write("redis.conf", line);
        site.refuses("redis.conf", expected);
    }
}

#[test]
fn debians_file_runs_as_a_daemon() {
    let site = Site::new();
    symlink(crate::binary(), site.0.join("redis-server")).unwrap();
    let version = Command::new(site.0.join("redis-server")).arg("--version").output().unwrap();
    assert!(version.stdout.starts_with(b"Redis server v=7."));
    let file = fs::read("/etc/redis/redis.conf").inspect_err(|it| eprintln!("skipped: Debian's file: {it}"));
    site.write("redis.conf", file.unwrap_or("daemonize yes".into()));
    let flags = format!("redis.conf --dir {} --pidfile pid --logfile log", site.0.path().display());
    assert_eq!(site.run(&site.line(&flags)), (true, String::new()));
    let pid = fs::read_to_string(site.0.join("pid")).unwrap();
    let reply = site.call("SET a 1");
    consort_testing::signal("-TERM", pid.trim().parse().unwrap());
    assert_eq!(reply, Value::OK);
    eventually("the stop", || !site.0.join("pid").exists());
    assert!(fs::read_to_string(site.0.join("log")).unwrap().contains("Ready to accept connections"));
}

#[test]
fn redis_files_are_loaded_whole_and_once() {
    let site = Site::new();
    let dump = b"REDIS0009\xfe\x01\x00\x01a\x01b\xff\0\0\0\0\0\0\0\0";
    site.write("dump.rdb", &dump[..15]);
    site.refuses("", "cannot load dump.rdb");
    site.write("dump.rdb", dump);
    site.write("appendonlydir/appendonly.aof.1.incr.aof", request("SET logged 1"));
    site.refuses("--appendonly yes", "manifest");
    site.write("appendonlydir/appendonly.aof.manifest", "file appendonly.aof.1.incr.aof seq 1 type i\n");
    // This start fails after it has written the key.
    site.refuses("--appendonly yes --maxmemory-policy soon", "restored 1 key");
    assert!(site.run(&format!("server --data consort-{}", site.1)).1.contains("partly loaded"));
    site.write("other/dump.rdb", dump);
    let [client, peer] = consort_testing::ephemeral_ports();
    let other =
        site.spawn(&format!("server --data other --set listen.client={client} --set listen.peer={peer}"));
    eventually("the warning", || other.log().contains("dump.rdb is not loaded"));
    drop(other);
    for expected in [bulk("b"), Value::Null] {
        let _server = site.start("--requirepass pw");
        assert_eq!(site.call("AUTH pw; GET logged"), Value::Null);
        assert_eq!(site.call("AUTH pw; SELECT 1; GETDEL a"), expected);
    }
    let _elsewhere = site.start("--port 0 --unixsocket socket --requirepass pw");
    let replies = site.socket().pipeline(&["AUTH pw", "SELECT 1", "GET a"].map(String::from));
    assert_eq!(replies, [Value::OK, Value::OK, Value::Null]);
    assert_eq!(fs::read(site.0.join("dump.rdb")).unwrap(), dump);
}

#[test]
fn the_tls_port_needs_a_certificate_and_the_password() {
    let (site, port) = (Site::new(), free_ports(1)[0]);
    ["ca", "node any", "client default"].iter().for_each(|kind| assert!(site.run(&format!("cert {kind}")).0));
    let files = "--tls-cert-file tls/any.pem --tls-key-file tls/any.key --tls-ca-cert-file tls/ca.pem";
    let _server = site.start(&format!("--tls-port {port} {files} --requirepass pw"));
    assert_eq!(site.call("AUTH pw; SET a 1"), Value::OK);
    let [ca, own, pw] =
        ["--cacert tls/ca.pem", "--cert tls/default.pem --key tls/default.key", "--password pw"];
    let admits = |flags: &[&str]| site.run(&format!("ctl --addr {port} {} catalogue", flags.join(" "))).0;
    assert!(admits(&[ca, own, pw]) && !admits(&[ca, own]) && !admits(&[ca, pw]) && !admits(&[pw]));
}

#[test]
fn protected_mode_admits_other_machines_only_with_a_password() {
    let site = Site::new();
    let script = "ip link set lo up && ip address add 192.0.2.1 dev lo && redis-cli -v >&2 || exit 9
        $0 redis-server --daemonize yes --pidfile pid; redis-cli -h 192.0.2.1 ping
        $0 ctl catalogue >&2 && redis-cli config set requirepass pw
        redis-cli -h 192.0.2.1 -a pw ping; kill -9 $(cat pid); echo ran";
    let mut command = Command::new("unshare");
    let output = command.args(["-n", "sh", "-c", script]).arg(crate::binary()).current_dir(&*site.0).output();
    match output.map(|output| String::from_utf8(output.stdout).unwrap()).unwrap_or_default() {
        text if text.is_empty() => eprintln!("skipped: protected mode: needs root, iproute2 and redis-cli"),
        text => assert!(text.starts_with("DENIED") && text.ends_with("OK\nPONG\nran\n"), "{text}"),
    }
}

#[test]
fn any_node_serves_a_unix_socket_and_takes_no_other_file() {
    let (site, ports) = (Site::new(), free_ports(2));
    let listen = format!("client = {}\npeer = {}\nunix = 'socket'\nunix_mode = 660", ports[0], ports[1]);
    site.write("file", format!("workers = 3\npartitions = 12\npassword = 'pw'\n[listen]\n{listen}"));
    let mut node = site.spawn("server -c file");
    assert!(is_error(&site.socket().call("GET a"), "NOAUTH"));
    ["socket", "file"].iter().for_each(|path| site.refuses(&format!("--unixsocket {path}"), "in use"));
    node.start(&mut site.command("server -c file"));
    let mut client = site.socket();
    ["AUTH pw", "SET a 1"].iter().for_each(|command| client.call_until_ok(command));
    let row = text_of(&client.call("CLIENT INFO"));
    assert!(row.contains(" addr=socket:0 ") && row.contains(" flags=U "), "{row}");
    assert_eq!(site.0.join("socket").metadata().unwrap().permissions().mode() & 0o777, 0o660);

    let report = site.command("ctl --addr ./socket --password pw report -").output().unwrap().stdout;
    let archive = std::io::read_to_string(flate2::read::MultiGzDecoder::new(&report[..])).unwrap();
    assert!(archive.contains("n1/status.json") && !site.0.join("-").exists());
    node.signal("-TERM");
    assert!(node.wait().success() && !site.0.join("socket").exists());
}

#[test]
fn a_backup_has_the_password_that_was_set_after_the_rules() {
    let (source, target) = (Site::new(), Site::new());
    let _servers = [source.start("--requirepass old"), target.start("")];
    assert_eq!(source.call("AUTH old; ACL SETUSER default -keys"), Value::OK);
    assert_eq!(source.call("AUTH old; CONFIG SET requirepass new"), Value::OK);
    assert!(source.run(&format!("backup create --addr {} --password new copy", source.1)).0);
    assert!(source.run(&format!("backup restore --addr {} copy", target.1)).0);
    assert!(target.call("AUTH old").is_error() && is_error(&target.call("AUTH new; KEYS *"), "NOPERM"));
}

/// Every file and folder in `folder`.
fn entries(folder: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).into_iter().flatten().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| entries(&path).into_iter().chain([path])).collect()
}

#[test]
fn only_the_owner_can_read_the_data_and_other_files_keep_their_modes() {
    let site = Site::new();
    let data = site.data();
    let mode = |path: &Path| Some(path.metadata().ok()?.permissions().mode() & 0o777);
    site.write("usual", "");
    for is_existing in [false, true] {
        let server = site.start("--pidfile pid --requirepass pw");
        assert_eq!(site.call("AUTH pw; SET a 1"), Value::OK);
        assert_eq!(mode(&site.0.join("pid")), mode(&site.0.join("usual")));
        let files = entries(&data);
        assert!(files.iter().any(|path| path.to_string_lossy().contains("shard-0/wal-")));
        for path in &files {
            let is_foreign = is_existing && path.ends_with("foreign.toml");
            let expected = if is_foreign {
                0o755
            } else if path.is_dir() {
                0o700
            } else {
                0o600
            };
            assert!(mode(path).is_none_or(|mode| mode == expected), "{path:?}");
        }
        drop(server);
        fs::write(data.join("foreign.toml"), "").unwrap();
        entries(&data)
            .iter()
            .for_each(|path| fs::set_permissions(path, PermissionsExt::from_mode(0o755)).unwrap());
    }
}

#[test]
fn data_belongs_to_its_files_and_not_to_the_address() {
    let site = Site::new();
    let count_at = |arguments: &str, socket: &str| {
        let _server = site.start(&format!("--port 0 --unixsocket {socket} {arguments}"));
        Client::over(UnixStream::connect(site.0.join(socket)).unwrap()).call("INCR count")
    };
    for (arguments, socket, expected) in [
        ("--dbfilename a.db", "socket", 1),
        ("--dbfilename b.db", "socket", 1),
        ("--dbfilename a.db", "socket", 2),
        ("--dbfilename b.db", "other", 2),
        ("--dbfilename a.db --appendonly yes", "socket", 3),
        ("--dbfilename a.db --appendonly yes --appendfilename other.aof", "socket", 1),
        ("--dbfilename c.db --appendonly yes", "third", 4),
    ] {
        assert_eq!(count_at(arguments, socket), Value::Integer(expected), "{arguments} at {socket}");
    }
    // Release 0.5.0 recorded no files.
    fs::remove_dir_all(site.0.join("consort-socket/redis-files")).unwrap();
    assert_eq!(count_at("--dbfilename a.db", "socket"), Value::Integer(5));
    let _first = site.start("--dbfilename b.db");
    site.refuses("--port 0 --unixsocket socket --dbfilename b.db", "its own dir or dbfilename");
}

#[test]
fn data_follows_a_renamed_file_and_not_a_copy() {
    let site = Site::new();
    let value_with = |arguments: &str| {
        let _server = site.start(arguments);
        site.call("GETSET a later")
    };
    let server = site.start("");
    assert_eq!(site.call("SET a saved; SAVE; SET a later"), Value::OK);
    drop(server);
    fs::rename(site.0.join("dump.rdb"), site.0.join("new.rdb")).unwrap();
    assert_eq!(value_with("--dbfilename new.rdb"), bulk("later"));
    fs::hard_link(site.0.join("new.rdb"), site.0.join("copy.rdb")).unwrap();
    assert_eq!(value_with("--dbfilename copy.rdb"), bulk("saved"));

    site.write("appendonlydir/appendonly.aof.manifest", "file appendonly.aof.1.incr.aof seq 1 type i\n");
    site.write("appendonlydir/appendonly.aof.1.incr.aof", request("SET a logged"));
    assert_eq!(value_with("--dbfilename none.rdb --appendonly yes"), bulk("logged"));
    fs::rename(site.0.join("appendonlydir"), site.0.join("logs")).unwrap();
    assert_eq!(value_with("--dbfilename none.rdb --appendonly yes --appenddirname logs"), bulk("later"));
}

#[test]
fn a_dir_outside_the_images_volume_holds_the_data() {
    let (site, of_image) = (Site::new(), Path::new("/var/lib/consort/data"));
    if !matches!(of_image.try_exists(), Ok(false)) {
        return println!("SKIPPED, since this machine has {}", of_image.display());
    }
    for count in 1..=2 {
        let _server = site.start_command(site.command(&site.line("")).env("CONSORT_DATA", of_image));
        assert_eq!(site.call("INCR count"), Value::Integer(count));
        assert!(site.data().exists() && !of_image.exists());
    }
}

#[test]
fn data_is_kept_if_redis_would_save_it_only_at_a_signal() {
    for signal in ["sigterm save", "sigint now SAVE"] {
        let site = Site::new();
        for count in 1..=2 {
            let _server = site.start(&format!("--save --shutdown-on-{signal}"));
            assert_eq!(site.call("INCR count"), Value::Integer(count), "{signal}");
        }
    }
}

#[test]
fn without_persistence_only_a_saved_dump_outlives_the_process() {
    let site = Site::new();
    let holds_value =
        |path: &PathBuf| fs::read(path).is_ok_and(|it| it.windows(7).any(|it| it == b"hunter2"));
    site.write("redis.conf", "save 60 1\nsave \"\"");
    for arguments in ["redis.conf", "--save --appendonly no"] {
        let server = site.start(arguments);
        assert_eq!([site.call("GET a"), site.call("SET a hunter2")], [Value::Null, Value::OK]);
        assert_eq!(site.get("PING", "appendonly"), "no");
        assert!(is_error(&site.call("CONFIG SET appendonly yes"), "ERR"));
        assert!(is_error(&site.call("SET b 1; WAITAOF 1 0 0"), "ERR WAITAOF cannot be used"));
        assert_eq!(site.call("SET b 1; WAITAOF 0 0 0"), Value::Array(vec![Value::Integer(0); 2]));
        // Snapshots are written, renamed and removed too.
        assert!(!site.call("BGREWRITEAOF").is_error());
        eventually("the rewrite", || text_of(&site.call("INFO")).contains("aof_rewrite_in_progress:0"));
        drop(server);
        assert_eq!(entries(site.0.path()).into_iter().find(holds_value), None);
    }
    let server = site.start("redis.conf");
    assert_eq!(site.call("SET a saved; SAVE; SET a later"), Value::OK);
    site.shut_down(server, "SHUTDOWN");
    let mut left = entries(site.0.path());
    left.sort();
    assert_eq!(left, ["dump.rdb", "output", "redis.conf"].map(|name| site.0.join(name)));
    let server = site.start("redis.conf");
    assert_eq!(site.call("GET a"), bulk("saved"));
    drop(server);

    // A folder that has data is never hidden.
    let durable = site.start("");
    assert_eq!(site.call("SET a kept"), Value::OK);
    drop(durable);
    let server = site.start("redis.conf");
    assert_eq!(site.call("GET a"), bulk("kept"));
    assert!(server.log().contains("until you remove it"), "{}", server.log());
}

#[test]
fn each_kind_of_save_writes_a_dump_that_redis_loads() {
    let site = Site::new();
    let assert_saved = |expected: &str| {
        let dir = site.0.path().to_str().unwrap();
        let Some(redis) = Redis::start(&["--dir", dir, "--dbfilename", "my.rdb"]) else { return };
        assert_eq!(redis.client().pipeline(&["SELECT 2", "GET a"].map(String::from))[1], bulk(expected));
    };
    let server = site.start("--dbfilename my.rdb");
    assert_eq!(site.call("SELECT 2; SET a 1; SAVE"), Value::OK);
    assert_saved("1");
    assert!(matches!(site.call("LASTSAVE"), Value::Integer(2..)));
    fs::set_permissions(site.0.join("my.rdb"), PermissionsExt::from_mode(0o640)).unwrap();
    assert!(!site.call("SELECT 2; SET a 2; BGSAVE").is_error());
    eventually("the save", || text_of(&site.call("INFO")).contains("rdb_bgsave_in_progress:0"));
    assert_saved("2");
    assert_eq!(site.0.join("my.rdb").metadata().unwrap().permissions().mode() & 0o777, 0o640);

    fs::remove_file(site.0.join("my.rdb")).unwrap();
    site.write("my.rdb/obstacle", "");
    assert!(is_error(&site.call("SHUTDOWN SAVE"), "ERR Errors trying to SHUTDOWN"));
    fs::remove_dir_all(site.0.join("my.rdb")).unwrap();
    let mut writer = Client::connect(site.1).unwrap();
    assert_eq!([writer.call("SELECT 2"), writer.call("INCR a")], [Value::OK, Value::Integer(3)]);
    let writes = std::thread::spawn(move || {
        let count =
            || if let Ok(Value::Integer(count)) = writer.try_call("INCR a") { Some(count) } else { None };
        std::iter::from_fn(count).last().unwrap_or(3)
    });
    site.shut_down(server, "SHUTDOWN SAVE");
    assert_saved(&writes.join().unwrap().to_string());
    drop(site.start("--dbfilename my.rdb"));
}

#[test]
fn files_that_others_have_written_stop_the_start() {
    let site = Site::new();
    let server = site.start("");
    assert_eq!(site.call("SET a old; SAVE; SET a new"), Value::OK);
    drop(server);
    // The copy must get a later time than the dump, and file systems read a coarse clock.
    #[allow(clippy::disallowed_methods)]
    std::thread::sleep(std::time::Duration::from_millis(20));
    let dump = fs::read(site.0.join("dump.rdb")).unwrap();
    let refuses_then_serves = |arguments: &str, moved: PathBuf, expected: &str| {
        site.refuses(arguments, &format!("{} away", moved.file_name().unwrap().display()));
        fs::rename(&moved, moved.with_added_extension(expected)).unwrap();
        let _server = site.start(arguments);
        assert_eq!(site.call("GET a"), bulk(expected));
    };
    site.write("dump.rdb", &dump);
    refuses_then_serves("", site.0.join("dump.rdb"), "new");
    site.write("dump.rdb", &dump);
    refuses_then_serves("", site.data(), "old");
    site.write("appendonlydir/appendonly.aof.manifest", "file appendonly.aof.1.incr.aof seq 1 type i\n");
    for value in ["logged", "appended"] {
        site.write("appendonlydir/appendonly.aof.1.incr.aof", request(&format!("SET a {value}")));
        refuses_then_serves("--appendonly yes", site.data(), value);
    }
}

#[test]
fn a_dump_that_exceeds_maxmemory_is_loaded_before_the_limit_applies() {
    let site = Site::new();
    let server = site.start("--save");
    let value = "v".repeat(10_000);
    Client::connect(site.1).unwrap().load_ok((0..4000).map(|number| format!("SET k{number} {value}")));
    site.shut_down(server, "SHUTDOWN SAVE");
    let full = site.start("--save --maxmemory 30mb");
    assert_eq!(site.call("DBSIZE"), Value::Integer(4000));
    assert_eq!(site.get("PING", "maxmemory"), (30 << 20).to_string());
    eventually("the limit", || is_error(&site.call("SET k0 v"), "OOM"));
    drop(full);
    let _cache = site.start("--maxmemory 30mb --maxmemory-policy allkeys-lru");
    assert_eq!(site.call("SET new v"), Value::OK);
    eventually("the eviction", || matches!(site.call("DBSIZE"), Value::Integer(100..3200)));
}

#[test]
fn all_that_the_installed_servers_report_or_save_is_accepted() {
    for program in programs() {
        let site = Site::new();
        site.write("users.acl", "");
        let acl = site.0.join("users.acl");
        let redis = Redis::start_program(&[program.to_str().unwrap()], &["--aclfile", acl.to_str().unwrap()]);
        let mut source = redis.as_ref().unwrap().client();
        for category in elements(&source.call("ACL CAT")).iter().map(text_of) {
            assert_eq!(source.call(&format!("ACL SETUSER {category} +@{category}")), Value::OK);
        }
        assert_eq!(source.call("ACL SETUSER ann on >pw ~a* +get (~b* +set)"), Value::OK);
        assert_eq!(source.call("ACL SAVE"), Value::OK);
        let settings = Vec::from_iter(elements(&source.call("CONFIG GET *")).iter().map(text_of));
        let lines = settings.chunks(2).map(|pair| format!("{} \"{}\"\n", pair[0], pair[1]));
        site.write("redis.conf", String::from_iter(lines));
        let _server = site.start("redis.conf");
        assert_eq!(site.call("AUTH ann pw; SET b 1"), Value::OK, "{program:?}");
    }
}

#[test]
fn old_names_new_names_and_higher_limits_are_accepted() {
    let site = Site::new();
    let lines = "server_cpulist 0\nlua-replicate-commands yes\nlist-max-ziplist-entries 512\n\
        slave-priority 9\nbackupdirname b\nhash-min-template-entries 0\nproto-max-bulk-len 1gb\n\
        client-query-buffer-limit 2gb\nslowlog-max-len 1000000";
    site.write("redis.conf", lines);
    let server = site.start("redis.conf");
    assert!(server.log().contains("line 7: proto-max-bulk-len is lowered"), "{}", server.log());
    assert_eq!(site.get("PING", "proto-max-bulk-len"), (512 << 20).to_string());
}

#[test]
fn flags_override_the_images_variables_and_are_reported_without_passwords() {
    let site = Site::new();
    let flags = "--requirepass hunter2 --masterauth hunter2 --dbfilename my.rdb --unixsocket socket --hz 9";
    let mut command = site.command(&site.line(flags));
    command.env("CONSORT_PASSWORD_FILE", "absent").env("CONSORT_DATA", "data");
    command.env("CONSORT_NODES", format!("n1=127.0.0.1:6379/127.0.0.1:{}", free_ports(1)[0]));
    let server = site.start_command(&mut command);
    let get = |name| site.get("AUTH hunter2", name);
    assert_eq!(["dbfilename", "unixsocket", "aclfile", "hz"].map(get), ["my.rdb", "socket", "", "9"]);
    assert_eq!(Path::new(&get("dir")), site.0.path().canonicalize().unwrap());
    assert_eq!(site.call("AUTH hunter2; CONFIG SET dbfilename my.rdb"), Value::OK);
    assert!(is_error(&site.call("AUTH hunter2; CONFIG SET dbfilename other"), "ERR CONFIG SET failed"));
    assert_eq!(site.call("AUTH hunter2; CONFIG GET masterauth"), Value::Array(Vec::new()));
    site.write("usual/file", "");
    let mode = |name: &str| site.0.join(name).metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!(mode("socket"), mode("usual"), "as in Redis, the umask decides");
    if cfg!(target_os = "linux") {
        let shown = fs::read_to_string(format!("/proc/{}/cmdline", server.pid())).unwrap();
        let end = format!("redis-server\x00127.0.0.1:{}", site.1);
        assert!(shown.trim_end_matches('\0').ends_with(&end) && !shown.contains("hunter2"), "{shown:?}");
    }
}

/// Debian's `redis-server.service` kills a process at any call of the groups `@privileged` and `@resources`.
#[test]
fn saving_makes_no_system_call_that_debians_unit_forbids() {
    const FORBIDDEN: &str = "trace=/^(setpriority|nice|ioprio_set|sched_set.*|setrlimit|mbind|set_mempolicy|\
        m(igrate|ove)_pages|[fl]?chown.*|set(re|res|fs)?uid|setgroups|capset|chroot)$";
    let site = Site::new();
    if !Command::new("strace").arg("true").output().is_ok_and(|output| output.status.success()) {
        return eprintln!("skipped: system calls: needs strace");
    }
    let mut strace = Command::new("strace");
    consort_testing::nodes::clear_settings(&mut strace);
    // With -D the server is the process that the test holds.
    strace.args(["-Dfqq", "-o", "calls", "-e", "signal=none", "-e", FORBIDDEN]).arg(crate::binary());
    strace.args(site.line("").split_whitespace()).current_dir(site.0.path());
    let _server = site.start_command(strace.env("CONSORT_BACKUP_DESTINATION", "backups"));
    assert_eq!(site.call("SET a 1; SAVE"), Value::OK);
    assert!(site.0.join("dump.rdb").exists() && !entries(&site.0.join("backups")).is_empty());
    assert_eq!(fs::read_to_string(site.0.join("calls")).unwrap(), "");
}
