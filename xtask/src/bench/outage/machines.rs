//! Three simulated machines: each is a network namespace on one bridge, and may have a disk of its own. The
//! clients sit on the bridge, so no fault between the machines affects their connections.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

pub const NODES: usize = 3;
pub const DISK_BYTES: u64 = 1 << 30;

pub fn address(node: usize) -> Ipv4Addr {
    Ipv4Addr::new(192, 0, 2, node as u8 + 1)
}

pub fn create() -> Result<(), String> {
    for kind in ["net", "mnt"] {
        let of = |process: u32| {
            fs::read_link(format!("/proc/{process}/ns/{kind}")).map_err(|error| error.to_string())
        };
        if of(std::process::id())? == of(std::os::unix::process::parent_id())? {
            return Err("a case needs namespaces of its own; run cargo xtask outages".into());
        }
    }
    // `ip netns` keeps its names here.
    run("mount -t tmpfs none /run")?;
    run("ip link add switch up type bridge")?;
    run("ip address add 192.0.2.100/24 dev switch")?;
    for node in 0..NODES {
        run(&format!("ip netns add n{node}"))?;
        run(&format!("ip link add port{node} up master switch type veth peer name eth0 netns n{node}"))?;
        run(&format!("ip -n n{node} address add {}/24 dev eth0", address(node)))?;
        run(&format!("ip -n n{node} link set eth0 up"))?;
        run(&format!("ip -n n{node} link set lo up"))?;
    }
    Ok(())
}

#[derive(Clone, Copy)]
pub enum Direction {
    Outbound,
    Inbound,
}

/// Limits what a machine sends to the other two, or receives from them. `None` lifts the limit.
pub fn narrow(node: usize, direction: Direction, mbit: Option<u32>) -> Result<(), String> {
    let (tc, device, peer) = match direction {
        Direction::Outbound => (format!("tc -n n{node}"), "eth0".to_owned(), "dst"),
        Direction::Inbound => ("tc".to_owned(), format!("port{node}"), "src"),
    };
    let Some(mbit) = mbit else { return run(&format!("{tc} qdisc delete dev {device} root")) };
    // `htb` only tells the machines' packets from the clients', which bypass the limit.
    run(&format!("{tc} qdisc add dev {device} root handle 1: htb"))?;
    run(&format!("{tc} class add dev {device} parent 1: classid 1:1 htb rate 1gbit"))?;
    run(&format!("{tc} qdisc add dev {device} parent 1:1 tbf rate {mbit}mbit burst 32kb latency 50ms"))?;
    run(&format!("{tc} filter add dev {device} protocol ip u32 match ip {peer} 192.0.2.0/30 flowid 1:1"))
}

/// The folder for a machine's data. It is in memory, because on one real disk the cases would stall each
/// other.
pub fn create_folder(node: usize, on_own_disk: bool) -> Result<PathBuf, String> {
    let folder = PathBuf::from(format!("/run/n{node}"));
    fs::create_dir(&folder).map_err(|error| format!("{}: {error}", folder.display()))?;
    if on_own_disk { mount_disk(node, &folder) } else { Ok(folder) }
}

/// Mounts a new ext4 file system whose image lies in `folder`, and returns its root.
fn mount_disk(node: usize, folder: &Path) -> Result<PathBuf, String> {
    let (image, root) = (folder.join("disk.img"), disk(node));
    let created = fs::create_dir(&root).and_then(|()| File::create(&image)?.set_len(DISK_BYTES));
    created.map_err(|error| format!("{}: {error}", image.display()))?;
    finish(Command::new("mkfs.ext4").args(["-q", "-m", "0", "-E", "lazy_journal_init=1"]).arg(&image))?;
    finish(Command::new("mount").args(["-o", "loop,noinit_itable"]).args([&image, &root]))?;
    Ok(root)
}

/// Exists only after [`mount_disk`], so a fault can never reach another file system.
pub fn disk(node: usize) -> PathBuf {
    format!("/run/disk{node}").into()
}

pub fn command_on(node: usize, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/run/netns/n{node}")).arg(program);
    command
}

/// Runs a command whose words are separated by spaces.
pub fn run(line: &str) -> Result<(), String> {
    let mut words = line.split(' ');
    finish(Command::new(words.next().unwrap_or_default()).args(words))
}

pub fn finish(command: &mut Command) -> Result<(), String> {
    let output = command.output().map_err(|error| format!("{command:?}: {error}"))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr).trim())),
    }
}
