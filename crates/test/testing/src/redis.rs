//! A real Redis or Valkey. Without one on the PATH a test prints a notice and passes, unless
//! `CONSORT_REQUIRE_CLIENTS` is set.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::Command;

use crate::{Client, Daemon, Folder, Wait, free_ports};

pub struct Redis {
    pub port: u16,
    daemon: Daemon,
    command: Command,
    _folder: Folder,
}

#[derive(Debug)]
pub enum StartError {
    NotInstalled,
    /// With the end of its log.
    Exited(String),
}

impl Redis {
    /// Returns `None` if Redis is not installed and the test should be skipped.
    pub fn start(arguments: &[&str]) -> Option<Redis> {
        Redis::start_program(&["redis-server"], arguments)
    }

    /// Starts each of the [`programs`].
    pub fn start_all() -> Vec<Redis> {
        programs().iter().filter_map(|program| Redis::start_program(&[program.to_str()?], &[])).collect()
    }

    /// `program` may be followed by the arguments that have to come first.
    pub fn start_program(program: &[&str], arguments: &[&str]) -> Option<Redis> {
        match Redis::try_start(program, arguments) {
            Ok(redis) => return Some(redis),
            Err(StartError::NotInstalled) => skip(),
            Err(StartError::Exited(log)) => panic!("{program:?} has exited:\n{log}"),
        }
        None
    }

    /// Returns once the server has loaded its files.
    pub fn try_start(program: &[&str], arguments: &[&str]) -> Result<Redis, StartError> {
        loop {
            let (port, folder) = (free_ports(1)[0], Folder::new("redis"));
            let mut command = Command::new(program[0]);
            command.args(&program[1..]).args(["--port", &port.to_string(), "--bind", "127.0.0.1"]);
            command.args(["--save", "", "--repl-diskless-sync-delay", "0", "--dir"]).arg(folder.path());
            let mut daemon = Daemon::new(folder.join("log"));
            match daemon.try_start(command.args(arguments)) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Err(StartError::NotInstalled),
                started => started.expect("the server starts"),
            }
            // Whoever accepts a connection may be another test that has taken the port meanwhile.
            let is_ready = |log: String| log.contains("Ready to accept") || log.contains("Sentinel ID is");
            Wait { timeout_secs: 60, pause_ms: 5 }
                .until("Redis to serve or exit", || daemon.exit_status().is_some() || is_ready(daemon.log()));
            if daemon.exit_status().is_none() {
                return Ok(Redis { port, daemon, command, _folder: folder });
            } else if !daemon.log().contains(&format!("{port}: bind")) {
                return Err(StartError::Exited(daemon.log_tail()));
            }
        }
    }

    /// Kills the server, which returns with what it last saved.
    pub fn restart(&mut self) {
        self.daemon.start(&mut self.command);
        let serves = || Client::connect(self.port)?.try_call("DBSIZE");
        crate::eventually("Redis to serve", || serves().is_ok_and(|reply| !reply.is_error()));
    }

    /// `name` is such as `STOP`.
    pub fn signal(&self, name: &str) {
        self.daemon.signal(&format!("-{name}"));
    }

    pub fn client(&self) -> Client {
        Client::connect(self.port).expect("the server accepts connections")
    }
}

/// Every Redis and Valkey on the PATH, in its order.
pub fn programs() -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let candidates = std::env::split_paths(&path)
        .flat_map(|folder| ["redis-server", "valkey-server"].map(|name| folder.join(name)));
    // Debian's link leads to a program that acts according to its name.
    let mut targets = BTreeSet::new();
    let found = Vec::from_iter(
        candidates.filter(|path| path.canonicalize().is_ok_and(|target| targets.insert(target))),
    );
    if found.is_empty() {
        skip();
    }
    found
}

fn skip() {
    let is_required = std::env::var_os("CONSORT_REQUIRE_CLIENTS").is_some_and(|value| !value.is_empty());
    assert!(!is_required, "redis-server is not on the PATH");
    println!("skipped: redis-server is not on the PATH");
}
