//! Child processes that do not outlive their test, and signals.

use std::fs;
use std::ops::{Deref, DerefMut};
use std::process::{Child, Command};

use crate::wait::eventually;

/// Killed with `SIGKILL` when dropped.
pub struct Process(pub Child);

impl Process {
    #[track_caller]
    pub fn spawn(command: &mut Command) -> Process {
        Process(command.spawn().unwrap_or_else(|error| panic!("{command:?} does not start: {error}")))
    }

    /// Sends `SIGKILL`, and waits for the exit.
    pub fn kill(&mut self) {
        // Both calls fail only if the process is already gone.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }

    #[track_caller]
    pub fn signal(&self, name: &str) {
        signal(name, self.id());
    }

    /// Sends a signal, and returns the exit code.
    #[track_caller]
    pub fn stop(mut self, signal: &str) -> Option<i32> {
        self.signal(signal);
        self.wait().expect("wait for the process").code()
    }
}

impl Deref for Process {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for Process {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// `name` is an option of `kill`, such as `-TERM`. With `-STOP`, it returns once the process has stopped.
#[track_caller]
pub fn signal(name: &str, pid: u32) {
    assert!(try_signal(name, pid), "kill {name} {pid} failed");
    if name == "-STOP" {
        // One thread receives the signal, and the others run until that one is scheduled.
        eventually("the process to stop", || is_stopped(pid));
    }
}

fn is_stopped(pid: u32) -> bool {
    let is_halted = |state: &str| state.trim_start().chars().next().is_none_or(|code| "TtZX".contains(code));
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else {
        let listed = Command::new("ps").args(["-o", "state=", "-p", &pid.to_string()]).output();
        return listed.ok().is_none_or(|output| is_halted(&String::from_utf8_lossy(&output.stdout)));
    };
    let mut stats =
        threads.flatten().filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
    stats.all(|stat| stat.rsplit_once(')').is_none_or(|(_, state)| is_halted(state)))
}

/// Like [`signal`], for a process that may have exited. Returns whether the signal was sent.
pub fn try_signal(name: &str, pid: u32) -> bool {
    // Use the shell's builtin `kill`, since the program is not installed everywhere.
    let status = Command::new("sh").args(["-c", &format!("kill {name} {pid} 2>/dev/null")]).status();
    status.is_ok_and(|status| status.success())
}
