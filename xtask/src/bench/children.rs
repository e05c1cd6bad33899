//! Ensures that a benchmark's processes and temporary folder do not outlive it.
//!
//! A reaper process (this program, run as `bench-keeper`) receives every process id and folder over a pipe.
//! When the pipe closes, because the benchmark finished, panicked, was interrupted or was killed, the reaper
//! kills those processes by id and removes the folders. Like the servers it runs in its own process group, so
//! Ctrl-C reaches only the benchmark. A process that has exited is removed from the list, because its id may
//! be reused.

use std::collections::BTreeSet;
use std::io::{BufRead, Write};
use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{env, fs, io, thread};

use consort_testing::{Daemon, try_signal};

/// Starts servers and ensures their cleanup. Clones share one reaper.
#[derive(Clone)]
pub struct Supervisor {
    reaper: Arc<Mutex<Reaper>>,
    folder: PathBuf,
}

struct Reaper {
    child: Child,
    pipe: Option<ChildStdin>,
}

/// A server process; killed when dropped.
pub struct Server {
    daemon: Daemon,
    id: u32,
    reaper: Arc<Mutex<Reaper>>,
}

impl Supervisor {
    pub fn new(parent: &Path) -> Result<Self, String> {
        let folder = parent.join(format!("run-{}", std::process::id()));
        fs::create_dir_all(&folder).map_err(|error| format!("{}: {error}", folder.display()))?;
        let program =
            env::current_exe().map_err(|error| format!("cannot find the current executable: {error}"))?;
        let mut child = Command::new(program)
            .arg("bench-keeper")
            .stdin(Stdio::piped())
            .process_group(0)
            .spawn()
            .map_err(|error| format!("keeper: {error}"))?;
        let pipe = child.stdin.take();
        let mut reaper = Reaper { child, pipe };
        reaper.send("folder", &folder.display().to_string())?;
        Ok(Supervisor { reaper: Arc::new(Mutex::new(reaper)), folder })
    }

    pub fn folder(&self, name: &str) -> Result<PathBuf, String> {
        let folder = self.folder.join(name);
        fs::create_dir_all(&folder).map_err(|error| format!("{}: {error}", folder.display()))?;
        Ok(folder)
    }

    pub fn start(&self, name: &str, command: &mut Command) -> Result<Server, String> {
        let mut daemon = Daemon::new(self.folder.join(format!("{name}.log")));
        let started = daemon.try_start(command.stdin(Stdio::null()).process_group(0));
        started.map_err(|error| format!("{name} ({}): {error}", command.get_program().to_string_lossy()))?;
        lock(&self.reaper).send("process", &daemon.pid().to_string())?;
        Ok(Server { id: daemon.pid(), daemon, reaper: self.reaper.clone() })
    }
}

impl Server {
    pub fn id(&self) -> u32 {
        self.id
    }

    pub fn check(&mut self) -> Result<(), String> {
        self.daemon.exit_status().map_or(Ok(()), |status| Err(self.exited(status)))
    }

    pub fn log(&self) -> String {
        self.daemon.log()
    }

    pub fn log_tail(&self) -> String {
        self.daemon.log_tail()
    }

    pub fn stop(mut self) -> Result<(), String> {
        self.daemon.signal("-TERM");
        let status = self.daemon.wait();
        if status.success() { Ok(()) } else { Err(self.exited(status)) }
    }

    fn exited(&self, status: ExitStatus) -> String {
        format!("a server exited ({status}):\n{}", self.log_tail())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.daemon.kill();
        let _ = lock(&self.reaper).send("gone", &self.id.to_string());
    }
}

impl Reaper {
    fn send(&mut self, kind: &str, name: &str) -> Result<(), String> {
        let Some(pipe) = &mut self.pipe else { return Ok(()) };
        writeln!(pipe, "{kind} {name}").map_err(|error| format!("keeper: {error}"))
    }
}

impl Drop for Reaper {
    fn drop(&mut self) {
        self.pipe = None;
        let _ = self.child.wait();
    }
}

pub fn run_reaper() -> Result<(), String> {
    let (mut processes, mut folders) = (BTreeSet::new(), BTreeSet::new());
    for line in io::stdin().lock().lines() {
        let line = line.map_err(|error| format!("keeper: {error}"))?;
        match line.split_once(' ') {
            Some(("process", id)) => processes.insert(id.to_string()),
            Some(("gone", id)) => processes.remove(id),
            Some(("folder", path)) => folders.insert(PathBuf::from(path)),
            _ => return Err(format!("keeper: unexpected line {line:?}")),
        };
    }
    for id in processes.iter().filter_map(|id| id.parse().ok()) {
        try_signal("-KILL", id);
    }
    for folder in &folders {
        remove(folder);
    }
    Ok(())
}

/// Removes a folder, retrying in case a process that was just killed is still writing to it.
fn remove(folder: &Path) {
    for _ in 0..50 {
        if fs::remove_dir_all(folder).is_ok() || !folder.exists() {
            return;
        }
        thread::sleep(Duration::from_millis(20));
    }
}

fn lock(reaper: &Mutex<Reaper>) -> std::sync::MutexGuard<'_, Reaper> {
    reaper.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

pub fn free_ports(count: usize) -> Result<Vec<u16>, String> {
    let listeners: Result<Vec<_>, _> = (0..count).map(|_| TcpListener::bind(("127.0.0.1", 0))).collect();
    let listeners = listeners.map_err(|error| format!("no free port: {error}"))?;
    let ports = listeners.iter().map(|listener| listener.local_addr().map(|address| address.port()));
    ports.collect::<Result<_, _>>().map_err(|error| format!("no free port: {error}"))
}

/// Calls `ready` until it succeeds, checking that `servers` keep running.
pub fn wait_until<T>(
    name: &str,
    servers: &mut [Server],
    mut ready: impl FnMut() -> Result<T, String>,
) -> Result<T, String> {
    const TIMEOUT: Duration = Duration::from_secs(60);
    let started = Instant::now();
    loop {
        let error = match ready() {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        for server in servers.iter_mut() {
            server.check()?;
        }
        if started.elapsed() > TIMEOUT {
            let logs: Vec<String> = servers.iter().map(Server::log_tail).collect();
            return Err(format!("{name} is not ready: {error}\n{}", logs.join("\n")));
        }
        thread::sleep(Duration::from_millis(20));
    }
}
