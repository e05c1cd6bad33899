//! Simulates power cuts by giving each node its own disk: an ext4 image mounted through a loop device, which
//! needs root. Unsynced data is in the mounted file system's page cache and not yet in the image, so a copy
//! of the image is the state after a power cut.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Images are sparse, so they use only the space written.
const IMAGE_BYTES: &str = "2G";

#[derive(Debug)]
pub struct Machine {
    image: PathBuf,
    mount: PathBuf,
    /// The file from which the node reads its boot id.
    pub boot: PathBuf,
    boots: u64,
}

impl Machine {
    pub fn new(folder: &Path) -> Result<Machine, String> {
        let (image, mount) = (folder.join("disk.img"), folder.join("disk"));
        fs::create_dir_all(&mount).map_err(|error| format!("cannot write {}: {error}", mount.display()))?;
        run(Command::new("truncate").args(["-s", IMAGE_BYTES]).arg(&image))?;
        run(Command::new("mkfs.ext4").args(["-q", "-E", "lazy_itable_init=0"]).arg(&image))?;
        let mut machine = Machine { image, mount, boot: folder.join("boot-id"), boots: 0 };
        machine.boot()?;
        Ok(machine)
    }

    pub fn data(folder: &Path) -> PathBuf {
        folder.join("disk").join("data")
    }

    /// Captures the disk's state at the power cut. The node must be paused.
    pub fn lose_power(&self) -> Result<(), String> {
        run(Command::new("cp").arg("--sparse=always").arg(&self.image).arg(self.image.with_extension("cut")))
    }

    /// Reboots from the captured image. The node's process must have exited.
    pub fn reboot(&mut self) -> Result<(), String> {
        run(Command::new("umount").arg(&self.mount))?;
        fs::rename(self.image.with_extension("cut"), &self.image)
            .map_err(|error| format!("cannot replace {}: {error}", self.image.display()))?;
        self.boot()
    }

    fn boot(&mut self) -> Result<(), String> {
        self.boots += 1;
        let id = format!("{:08}-0000-4000-8000-000000000000\n", self.boots);
        fs::write(&self.boot, id)
            .map_err(|error| format!("cannot write {}: {error}", self.boot.display()))?;
        run(Command::new("mount").args(["-o", "loop"]).args([&self.image, &self.mount]))
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // Unmount lazily: a process that was just killed may still hold files open.
        let _ = Command::new("umount").arg("-l").arg(&self.mount).output();
    }
}

pub fn unmount_leftovers(folder: &Path) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let mount = entry.path().join("disk");
        if mount.exists() {
            let _ = Command::new("umount").arg("-l").arg(&mount).output();
        }
    }
}

fn run(command: &mut Command) -> Result<(), String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.output().map_err(|error| format!("cannot run {name}: {error}"))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(format!("{name} failed: {}", String::from_utf8_lossy(&output.stderr).trim())),
    }
}
