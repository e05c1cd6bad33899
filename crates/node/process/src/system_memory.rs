//! The memory that the system grants this process, and the part of it that is resident.

use std::fs;
use std::path::Path;

use rustix::process::{Resource, getrlimit};

/// The address space that holds no data: the program, stacks, and the C library's arena for each thread.
const RESERVED_ADDRESS_BYTES: u64 = 384 << 20;

/// The lowest of the machine's memory, the limits of the process's cgroup and its ancestors, `RLIMIT_AS` and
/// `RLIMIT_DATA`. `None` if none of them is known.
pub fn available_bytes() -> Option<u64> {
    let read = |path: &Path| fs::read_to_string(path).ok();
    let usable = |bytes: u64| bytes.saturating_sub(RESERVED_ADDRESS_BYTES).max(bytes / 8);
    let limits = [getrlimit(Resource::As).current.map(usable), getrlimit(Resource::Data).current];
    let machine = Some(total_bytes()).filter(|bytes| *bytes > 0);
    limits.into_iter().chain([machine, cgroup_limit(read)]).flatten().min()
}

/// The machine's memory; 0 without `/proc`.
#[cfg(target_os = "linux")]
pub fn total_bytes() -> u64 {
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:")).unwrap_or_default();
    line.split_whitespace().next().and_then(|number| number.parse::<u64>().ok()).unwrap_or(0) << 10
}

#[cfg(not(target_os = "linux"))]
pub fn total_bytes() -> u64 {
    // SAFETY: `sysconf` takes no pointers.
    #[allow(unsafe_code)]
    let read = |name| u64::try_from(unsafe { libc::sysconf(name) }).unwrap_or(0);
    read(libc::_SC_PHYS_PAGES) * read(libc::_SC_PAGESIZE)
}

/// The resident memory that no file backs, and that the kernel therefore cannot drop; 0 without `/proc`.
pub fn anonymous_bytes() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap_or_default();
    line.split_whitespace().next().and_then(|number| number.parse::<u64>().ok()).unwrap_or(0) << 10
}

fn cgroup_limit(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let (groups, mounts) = (read(Path::new("/proc/self/cgroup"))?, read(Path::new("/proc/self/mountinfo"))?);
    let has_memory = |list: &str| list.split(',').any(|name| name == "memory");
    let limit_under = |mount: &str| {
        let (location, filesystem) = mount.split_once(" - ")?;
        let mut location = location.split(' ').skip(3);
        let (root, mount_point) = (location.next()?, Path::new(location.next()?));
        let (is_v2, files) = match filesystem.split(' ').collect::<Vec<_>>()[..] {
            ["cgroup2", ..] => (true, &["memory.max", "memory.high"][..]),
            ["cgroup", _, options] if has_memory(options) => (false, &["memory.limit_in_bytes"][..]),
            _ => return None,
        };
        let group = groups.lines().find_map(|line| {
            let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
            (if is_v2 { controllers.is_empty() } else { has_memory(controllers) }).then_some(group)
        })?;
        // A container may see only its own part of the hierarchy.
        let below_root = Path::new(group).strip_prefix(root).unwrap_or(Path::new(""));
        let paths = below_root.ancestors().flat_map(|group| files.iter().map(move |file| group.join(file)));
        // An unlimited group holds `max` or a huge number.
        paths.filter_map(|path| read(&mount_point.join(path))?.trim().parse::<u64>().ok()).min()
    };
    mounts.lines().filter_map(limit_under).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(files: &[(&str, &str)]) -> Option<u64> {
        cgroup_limit(|path| files.iter().find(|(name, _)| Path::new(name) == path).map(|file| file.1.into()))
    }

    #[test]
    fn lowest_limit_among_the_ancestors_applies() {
        let v2 = [
            ("/proc/self/cgroup", "0::/a/b\n"),
            (
                "/proc/self/mountinfo",
                "1 0 8:1 / / rw - ext4 /dev/a rw\n2 1 0:2 / /cg rw shared:4 - cgroup2 none rw\n",
            ),
            ("/cg/a/b/memory.max", "max\n"),
            ("/cg/a/memory.max", "4096\n"),
            ("/cg/other/memory.max", "1\n"),
            ("/cg/a/b/memory.high", "2048\n"),
        ];
        assert_eq!([limit(&v2[..3]), limit(&v2[..5]), limit(&v2)], [None, Some(4096), Some(2048)]);
        assert_eq!(limit(&[]), None);
    }

    #[test]
    fn version_1_is_found_inside_a_container() {
        let v1 = [
            ("/proc/self/cgroup", "5:cpu,cpuacct:/x\n4:memory:/pods/7\n0::/\n"),
            ("/proc/self/mountinfo", "2 1 0:2 /pods/7 /cg/memory ro - cgroup cgroup rw,memory\n"),
            ("/cg/memory/memory.limit_in_bytes", "8192\n"),
        ];
        assert_eq!(limit(&v1), Some(8192));
    }
}
