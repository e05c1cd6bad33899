//! A real Redis or Valkey on a Unix socket, in a folder of its own.

use std::collections::BTreeSet;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use consort_resp::Value;
use consort_testing::{Client, Folder, Process};

use super::words;

/// Says so if there are none.
pub fn programs() -> BTreeSet<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let candidates = std::env::split_paths(&path)
        .flat_map(|folder| ["redis-server", "valkey-server"].map(|name| folder.join(name)));
    // Debian's link leads to a program that acts according to its name.
    let mut targets = BTreeSet::new();
    let found: BTreeSet<_> =
        candidates.filter(|path| path.canonicalize().is_ok_and(|target| targets.insert(target))).collect();
    if found.is_empty() {
        let is_required = std::env::var_os("CONSORT_REQUIRE_CLIENTS").is_some_and(|value| !value.is_empty());
        assert!(!is_required, "redis-server is not on the PATH");
        println!("skipped: redis-server is not on the PATH");
    }
    found
}

pub fn folder_with(files: &[(&str, &[u8])]) -> Folder {
    let folder = Folder::new("redis");
    files.iter().for_each(|(name, bytes)| std::fs::write(folder.join(name), bytes).unwrap());
    folder
}

pub struct Server {
    pub program: PathBuf,
    client: Client<UnixStream>,
    _process: Process,
}

impl Server {
    /// `None` if the program exits, as it does on files that it cannot load.
    pub fn start(program: &Path, folder: &Folder, options: &str) -> Option<Server> {
        let socket = folder.join("socket");
        let mut command = Command::new(program);
        command.args(["--port", "0", "--save", "", "--appendfsync", "no", "--sanitize-dump-payload", "yes"]);
        command
            .arg("--dir")
            .arg(folder.path())
            .arg("--unixsocket")
            .arg(&socket)
            .args(options.split_whitespace());
        let mut process = Process::spawn(command.stdout(Stdio::null()));
        while process.try_wait().unwrap().is_none() {
            if let Ok(mut client) = UnixStream::connect(&socket).map(Client::over)
                && client.try_call("DBSIZE").is_ok_and(|reply| !reply.is_error())
            {
                return Some(Server { program: program.into(), client, _process: process });
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        None
    }

    pub fn request(&mut self, arguments: &[Bytes]) -> Value {
        self.client.try_call_args(arguments).expect("the server is running")
    }

    /// Runs one command per line. Each must succeed.
    #[track_caller]
    pub fn run(&mut self, lines: &str) {
        for line in lines.lines() {
            let reply = self.request(&words(line.trim_start()));
            assert!(!reply.is_error(), "{}: {line:.80}: {reply:?}", self.program.display());
        }
    }

    pub fn has(&mut self, command: &str) -> bool {
        let reply = self.request(&words(&format!("COMMAND INFO {command}")));
        matches!(reply, Value::Array(rows) if matches!(rows[0], Value::Array(_)))
    }

    pub fn rewrite(&mut self) {
        self.run("BGREWRITEAOF");
        loop {
            let Value::Bulk(info) = self.request(&words("INFO persistence")) else { panic!("no INFO") };
            let has = |line| String::from_utf8_lossy(&info).contains(line);
            if has("aof_rewrite_in_progress:0") && has("aof_rewrite_scheduled:0") {
                return assert!(has("aof_last_bgrewrite_status:ok"));
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
