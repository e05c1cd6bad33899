//! Limits each process to a CPU share with its own control group (needs root).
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
                self.groups.push((process, limit_process(process, self.percent)?));
            }
        }
        Ok(())
    }
}

impl Drop for CpuLimits {
    fn drop(&mut self) {
        for (_, group) in &self.groups {
            // This fails if the process is still running. The group then remains until reboot.
            let _ = fs::remove_dir(group);
        }
    }
}

fn limit_process(process: u32, percent: u64) -> Result<PathBuf, String> {
    let quota = PERIOD_US * percent / 100;
    let name = format!("consort-bench-{process}");
    let (group, limits) = match Path::new("/sys/fs/cgroup/cgroup.controllers").exists() {
        true => {
            write(Path::new("/sys/fs/cgroup/cgroup.subtree_control"), "+cpu")?;
            (Path::new("/sys/fs/cgroup").join(name), vec![("cpu.max", format!("{quota} {PERIOD_US}"))])
        }
        false => {
            let limits =
                vec![("cpu.cfs_period_us", PERIOD_US.to_string()), ("cpu.cfs_quota_us", quota.to_string())];
            (Path::new("/sys/fs/cgroup/cpu").join(name), limits)
        }
    };
    fs::create_dir_all(&group).map_err(|error| format!("{}: {error}", group.display()))?;
    for (file, text) in limits {
        write(&group.join(file), &text)?;
    }
    write(&group.join("cgroup.procs"), &process.to_string())?;
    Ok(group)
}

fn write(path: &Path, text: &str) -> Result<(), String> {
    fs::write(path, text).map_err(|error| format!("{}: {error}", path.display()))
}
