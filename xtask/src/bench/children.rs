//! Ensures that a benchmark's processes and temporary folder do not outlive it.
//!
//! A reaper process (this program, run as `bench-keeper`) receives every process id and folder over a pipe.
//! When the pipe closes, because the benchmark finished, panicked, was interrupted or was killed, the reaper
//! kills those processes by id and removes the folders. Like the servers it runs in its own process group, so
//! Ctrl-C reaches only the benchmark. A process that has exited is removed from the list, because its id may
//! be reused.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead, Write};
use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{env, io, thread};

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
    child: Child,
    name: String,
    log: PathBuf,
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
        let log = self.folder.join(format!("{name}.log"));
        let output = File::options().create(true).append(true).open(&log);
        let output = output.map_err(|error| format!("{}: {error}", log.display()))?;
        let errors = output.try_clone().map_err(|error| format!("{}: {error}", log.display()))?;
        let child = command
            .stdin(Stdio::null())
            .stdout(output)
            .stderr(errors)
            .process_group(0)
            .spawn()
            .map_err(|error| format!("{name} ({}): {error}", command.get_program().to_string_lossy()))?;
        lock(&self.reaper).send("process", &child.id().to_string())?;
        Ok(Server { child, name: name.into(), log, reaper: self.reaper.clone() })
    }
}

impl Server {
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    pub fn check(&mut self) -> Result<(), String> {
        match self.child.try_wait() {
            Ok(None) => Ok(()),
            Ok(Some(status)) => Err(format!("{} exited ({status}):\n{}", self.name, tail(&self.log))),
            Err(error) => Err(format!("{}: {error}", self.name)),
        }
    }

    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    pub fn log_tail(&self) -> String {
        tail(&self.log)
    }
}

impl Server {
    pub fn stop(mut self) -> Result<(), String> {
        const TIMEOUT: Duration = Duration::from_secs(30);
        let signalled = Command::new("sh").args(["-c", &format!("kill -TERM {}", self.id())]).status();
        signalled.map_err(|error| format!("{}: {error}", self.name))?;
        let started = Instant::now();
        while started.elapsed() < TIMEOUT {
            match self.child.try_wait() {
                Ok(Some(status)) if status.success() => return Ok(()),
                Ok(None) => thread::sleep(Duration::from_millis(20)),
                Ok(Some(_)) => return self.check(),
                Err(error) => return Err(format!("{}: {error}", self.name)),
            }
        }
        Err(format!("{} did not stop:\n{}", self.name, tail(&self.log)))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Both calls fail only if the process is already gone.
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = lock(&self.reaper).send("gone", &self.child.id().to_string());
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
    for id in &processes {
        // Use the shell's builtin `kill`, since the program is not installed everywhere.
        let _ = Command::new("sh").args(["-c", &format!("kill -KILL {id} 2>/dev/null")]).status();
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

fn tail(log: &Path) -> String {
    let text = fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(20)..].join("\n")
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
