//! A background program that can be killed and started again, and its log.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

use crate::process::Process;
use crate::wait::Wait;

/// Killed when dropped. If the test has failed, it then prints the end of its log.
pub struct Daemon {
    log: PathBuf,
    logs_stdout: bool,
    process: Option<Process>,
}

impl Daemon {
    /// Every start appends its output to `log`.
    pub fn new(log: PathBuf) -> Daemon {
        Daemon { log, logs_stdout: true, process: None }
    }

    pub fn without_stdout(mut self) -> Daemon {
        self.logs_stdout = false;
        self
    }

    #[track_caller]
    pub fn spawn(command: &mut Command, log: PathBuf) -> Daemon {
        let mut daemon = Daemon::new(log);
        daemon.start(command);
        daemon
    }

    #[track_caller]
    pub fn start(&mut self, command: &mut Command) {
        self.try_start(command).unwrap_or_else(|error| panic!("{command:?} does not start: {error}"));
    }

    /// Kills any earlier process.
    pub fn try_start(&mut self, command: &mut Command) -> io::Result<()> {
        self.kill();
        let log = File::options().create(true).append(true).open(&self.log)?;
        let stdout = if self.logs_stdout { log.try_clone()?.into() } else { Stdio::null() };
        self.process = Some(Process(command.stdout(stdout).stderr(log).spawn()?));
        Ok(())
    }

    /// True until it is killed or waited for.
    pub fn is_started(&self) -> bool {
        self.process.is_some()
    }

    #[track_caller]
    pub fn pid(&self) -> u32 {
        self.process.as_ref().expect("the process was started").id()
    }

    /// See [`signal`](crate::signal).
    #[track_caller]
    pub fn signal(&self, name: &str) {
        crate::signal(name, self.pid());
    }

    pub fn pause(&self) {
        self.signal("-STOP");
    }

    pub fn resume(&self) {
        self.signal("-CONT");
    }

    pub fn kill(&mut self) {
        self.process = None;
    }

    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.process.as_mut()?.try_wait().expect("wait for the process")
    }

    /// Waits for the process to exit by itself.
    #[track_caller]
    pub fn wait(&mut self) -> ExitStatus {
        assert!(self.is_started(), "the process was started");
        let status =
            Wait { timeout_secs: 90, pause_ms: 20 }.until("the process to exit", || self.exit_status());
        self.process = None;
        status
    }

    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    pub fn log_tail(&self) -> String {
        log_tail(&self.log)
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() && self.log.exists() {
            eprint!("{}", self.log_tail());
        }
    }
}

/// The path and the last lines of a log.
pub fn log_tail(path: &Path) -> String {
    let text = String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
    let lines = Vec::from_iter(text.lines());
    format!("--- {}\n{}\n", path.display(), lines[lines.len().saturating_sub(30)..].join("\n"))
}
