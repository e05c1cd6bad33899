//! Child processes that do not outlive their test, and signals.

use std::ops::{Deref, DerefMut};
use std::process::{Child, Command};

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

/// `name` is an option of `kill`, such as `-TERM`.
#[track_caller]
pub fn signal(name: &str, pid: u32) {
    assert!(try_signal(name, pid), "kill {name} {pid} failed");
}

/// Like [`signal`], for a process that may have exited. Returns whether the signal was sent.
pub fn try_signal(name: &str, pid: u32) -> bool {
    // Use the shell's builtin `kill`, since the program is not installed everywhere.
    let status = Command::new("sh").args(["-c", &format!("kill {name} {pid} 2>/dev/null")]).status();
    status.is_ok_and(|status| status.success())
}
