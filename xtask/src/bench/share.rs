//! Limits each process or thread to a CPU share with its own control group (needs root).
//!
//! Nodes on one machine compete for CPU, unlike those of a real cluster: six nodes on two CPUs each get half
//! of what three would. With a limit that the machine can grant to all, each node gets the same regardless of
//! the others.

use std::fs;
use std::path::{Path, PathBuf};

/// The quota period. It is short, so that a process that has used its quota is not throttled for long.
const PERIOD_US: u64 = 10_000;

/// The percentage of a CPU per node that lets two CPUs run six nodes and the load generator.
const SHARE_OF_SIX: u64 = 20;

/// The default share per node for the growth benchmark, or 0 if this process may not create control groups.
pub fn default_for_growth() -> u64 {
    let paths = ["/sys/fs/cgroup/cgroup.subtree_control", "/sys/fs/cgroup/cpu/cgroup.procs"];
    let is_writable = |path: &&str| fs::OpenOptions::new().write(true).open(path).is_ok();
    if paths.iter().any(is_writable) { SHARE_OF_SIX } else { 0 }
}

/// Control groups that are removed on drop, provided that their processes have exited.
#[derive(Debug)]
pub struct CpuLimits {
    percent: u64,
    groups: Vec<(u32, PathBuf)>,
}

impl CpuLimits {
    /// Gives each process `percent` of one CPU; 0 means no limit.
    pub fn new(percent: u64) -> CpuLimits {
        CpuLimits { percent, groups: Vec::new() }
    }

    /// Skips processes that already have the limit.
    pub fn apply(&mut self, processes: impl IntoIterator<Item = u32>) -> Result<(), String> {
        if self.percent == 0 {
            return Ok(());
        }
        for process in processes {
            if self.groups.iter().all(|(limited, _)| *limited != process) {
                let group = create_group(process)?;
                set_quota(&group, self.percent)?;
                self.groups.push((process, group));
            }
        }
        Ok(())
    }

    /// Gives the share to each thread instead, as if it had a slow CPU to itself.
    pub fn apply_to_threads(&mut self, process: u32) -> Result<(), String> {
        let parent = create_group(process)?;
        self.groups.push((process, parent.clone()));
        let threads = fs::read_dir(format!("/proc/{process}/task"));
        for thread in threads.map_err(|error| format!("process {process}: {error}"))?.flatten() {
            let group = parent.join(thread.file_name());
            fs::create_dir_all(&group).map_err(|error| format!("{}: {error}", group.display()))?;
            self.groups.push((process, group.clone()));
            if is_unified() {
                write(&group.join("cgroup.type"), "threaded")?;
                write(&parent.join("cgroup.subtree_control"), "+cpu")?;
            }
            set_quota(&group, self.percent)?;
            let members = group.join(if is_unified() { "cgroup.threads" } else { "tasks" });
            let moved = write(&members, &thread.file_name().to_string_lossy());
            // The thread may have ended meanwhile.
            if thread.path().exists() {
                moved?;
            }
        }
        Ok(())
    }
}

impl Drop for CpuLimits {
    fn drop(&mut self) {
        for (_, group) in self.groups.iter().rev() {
            // This fails if the process is still running. The group then remains until reboot.
            let _ = fs::remove_dir(group);
        }
    }
}

/// Whether the control groups are of version 2.
fn is_unified() -> bool {
    Path::new("/sys/fs/cgroup/cgroup.controllers").exists()
}

fn create_group(process: u32) -> Result<PathBuf, String> {
    let root = Path::new(if is_unified() { "/sys/fs/cgroup" } else { "/sys/fs/cgroup/cpu" });
    if is_unified() {
        write(&root.join("cgroup.subtree_control"), "+cpu")?;
    }
    let group = root.join(format!("consort-bench-{process}"));
    fs::create_dir_all(&group).map_err(|error| format!("{}: {error}", group.display()))?;
    write(&group.join("cgroup.procs"), &process.to_string())?;
    Ok(group)
}

fn set_quota(group: &Path, percent: u64) -> Result<(), String> {
    let quota = PERIOD_US * percent / 100;
    if is_unified() {
        return write(&group.join("cpu.max"), &format!("{quota} {PERIOD_US}"));
    }
    write(&group.join("cpu.cfs_period_us"), &PERIOD_US.to_string())?;
    write(&group.join("cpu.cfs_quota_us"), &quota.to_string())
}

fn write(path: &Path, text: &str) -> Result<(), String> {
    fs::write(path, text).map_err(|error| format!("{}: {error}", path.display()))
}
