//! The tools on a cluster with secret files, the admin port's password, and the security warnings.

use std::fs;

use consort_testing::http;

use super::harness::{Dev, Folder, eventually, free_base_port, send};

fn consort(arguments: &[&str], environment: &[(&str, &str)]) -> (bool, String) {
    let mut command = crate::command();
    let output = command.args(arguments).envs(environment.iter().copied()).output().expect("it starts");
    (
        output.status.success(),
        String::from_utf8([output.stdout, output.stderr].concat()).expect("it is UTF-8"),
    )
}

fn get(port: u16, path: &str, authorization: &str) -> String {
    let sent = http::send(("127.0.0.1", port), path, "1.0", &[&format!("Authorization: {authorization}")]);
    sent.and_then(http::receive).expect("a response").text
}

#[test]
fn tools_and_admin_port_use_secret_files() {
    let (folder, base) = (Folder::new("secret-files"), free_base_port(1));
    let file = |name: &str, text: &str| {
        fs::write(folder.path().join(name), text).unwrap();
        folder.path().join(name).display().to_string()
    };
    let (password, admin) = (file("password", "\u{feff}hunter2\r\n"), file("admin", "first\n"));
    let mut command = Dev::command(&folder, base, 1);
    command.args([
        "--set",
        &format!("password_file={password}"),
        "--set",
        &format!("admin_password_file={admin}"),
    ]);
    let dev = Dev::run(&mut command, &folder);
    let address = dev.wait_until_ready().remove(0).client;
    assert!(send(base + 1, &["GET", "k"]).is_some_and(|reply| reply.starts_with("-NOAUTH")));

    let (rotating, empty) = (file("rotating", "next\nhunter2\n"), file("empty", "\n"));
    let (variable, file_variable) = ("CONSORT_PASSWORD", "CONSORT_PASSWORD_FILE");
    let succeeds = "WARNING: node n1: password has fewer than 16 characters";
    for (flags, environment, expected) in [
        (&["--password-file", &password][..], &[(variable, "wrong")][..], succeeds),
        (&[], &[(file_variable, &*rotating)], succeeds),
        (&["--password", "hunter2"], &[(file_variable, &*empty)], succeeds),
        (&["--password", "hunter2", "--password-file", &password], &[], "give only one"),
        (&[], &[(variable, "hunter2"), (file_variable, &*password)], "set only one"),
        (&["--password-file", &empty], &[], "is empty"),
        (&["--password-file", &admin], &[], "WRONGPASS"),
    ] {
        let (is_success, output) =
            consort(&[&["ctl", "--addr", &address, "status"], flags].concat(), environment);
        assert_eq!(is_success, expected == succeeds, "{flags:?}: {output}");
        assert!(output.contains(expected) && !output.contains("hunter2"), "{flags:?}: {output}");
    }
    let backup = folder.path().join("backup").display().to_string();
    let (is_success, output) =
        consort(&["backup", "create", &backup, "--addr", &address, "--password-file", &password], &[]);
    assert!(is_success, "{output}");

    let port = base + 2001;
    let is_served =
        |path: &str, authorization: &str| get(port, path, authorization).starts_with("HTTP/1.0 200");
    for path in ["/", "/api/state", "/metrics", "/health/../metrics"] {
        assert!(!is_served(path, "") && !is_served(path, "Bearer hunter2"), "{path}");
    }
    assert!(get(port, "/", "").contains("www-authenticate: Basic"));
    // The credentials are `a:first`.
    assert!(is_served("/metrics", "Basic YTpmaXJzdA==") && is_served("/", "Bearer first"));
    assert!(is_served("/health/live", "") && is_served("/health/serving", ""));
    file("admin", "second");
    eventually("the new admin password", || is_served("/metrics", "Bearer second"));
    assert!(!is_served("/metrics", "Bearer first"));
}

#[test]
fn open_ports_are_reported_in_the_log_and_in_ctl_status() {
    let (folder, base) = (Folder::new("open-ports"), free_base_port(1));
    // The system resolves this short form to 127.0.0.1, but the node takes it for a host name.
    let [client, peer] = [base + 1, base + 1001].map(|port| format!("127.1:{port}"));
    let mut command = Dev::command(&folder, base, 1);
    command.args(["--set", &format!("listen.client={client}"), "--set", &format!("listen.peer={peer}")]);
    command.args(["--set", "protected_mode=no"]);
    let dev = Dev::run(&mut command, &folder);
    let address = dev.wait_until_ready().remove(0).client;
    let warnings =
        [format!("the client port {client} has no auth"), format!("the peer port {peer} has no auth")];
    let shown = |text: &str| warnings.each_ref().map(|warning| text.matches(warning).count());
    let log = || fs::read_to_string(folder.path().join("n1").join("log")).expect("there is a log");
    eventually("the warnings are logged", || shown(&log()) == [1, 1]);
    let (is_success, output) = consort(&["ctl", "--addr", &address, "status"], &[]);
    assert!(is_success && shown(&output) == [1, 1], "{output}");

    assert_eq!(send(base + 1, &["CONFIG", "SET", "requirepass", "p"]).as_deref(), Some("+OK"));
    let (_, output) = consort(&["ctl", "--addr", &address, "--password", "p", "status", "--json"], &[]);
    let report: serde_json::Value = serde_json::from_str(&output).expect("it is JSON");
    assert_eq!(shown(&report["warnings"].to_string()), [0, 1], "{output}");
}
