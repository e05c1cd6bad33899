//! The two safeguards of `--rebuild` that live in the data folder.
//!
//! - The file `unreplicated` exists while the node has `multi-primary` or `leaderless` writes that no other
//!   replica holds. The catalogue cannot know that, and a rebuild would lose them, so it is refused.
//! - An admitted rebuild moves the old files to `before-rebuild-<new id>`, which is itself a data folder. It
//!   is deleted when the new copies are complete, or when the disk has no room for both.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::Error;

const UNREPLICATED: &str = "unreplicated";
const OLD_FILES: &str = "before-rebuild-";

/// Assumes that a folder last used by the first release has unreplicated writes, until the running node finds
/// otherwise.
pub fn mark_untracked(data: &Path) -> Result<(), Error> {
    let marker = data.join(UNREPLICATED);
    crate::unclean_shutdown::after_first_release(data, || {
        create_marker(data).map_err(Error::io("write", &marker))
    })
}

fn create_marker(data: &Path) -> io::Result<()> {
    // Empty, so that it fits on a full disk.
    fs::File::create(data.join(UNREPLICATED))?;
    fs::File::open(data)?.sync_all()
}

/// Refuses to rebuild a node that may hold the only copy of some writes.
pub fn check_replicated(data: &Path) -> Result<(), Error> {
    if !data.join(UNREPLICATED).exists() {
        return Ok(());
    }
    Err(Error::Refused(format!(
        "this node may have multi-primary or leaderless writes that no other replica holds, and a rebuild \
         would lose them. Start it without --rebuild until the file {} is gone, and stop it with SIGTERM. \
         If it cannot start, remove that file to discard those writes",
        data.join(UNREPLICATED).display()
    )))
}

/// Moves the old files out of the way of the node with id `new_id`, if the disk has room for both. Calling
/// it again after a crash finishes the job. Whatever stays behind is deleted by the formatting that follows.
pub fn set_aside(data: &Path, new_id: u64) {
    let folder = data.join(format!("{OLD_FILES}{new_id:016x}"));
    let free = rustix::fs::statvfs(data).map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize));
    match move_files(data, &folder, free) {
        Ok(()) => {
            tracing::info!(folder = %folder.display(), "keeping the old files until the rebuild is done")
        }
        Err(error) => {
            tracing::warn!(%error, "the old files cannot be kept during the rebuild");
            let _ = fs::remove_dir_all(&folder);
        }
    }
}

fn move_files(data: &Path, folder: &Path, free_bytes: u64) -> io::Result<()> {
    let shards = entries(data, |name| name.starts_with("shard-"))?;
    if !folder.exists() {
        let mut needed = 0;
        for shard in &shards {
            for file in fs::read_dir(shard)? {
                needed += file?.metadata()?.len();
            }
        }
        if needed > free_bytes {
            let text = format!("the new copies need about {needed} bytes, and {free_bytes} are free");
            return Err(io::Error::new(io::ErrorKind::StorageFull, text));
        }
        fs::DirBuilder::new().mode(0o700).create(folder)?;
    }
    let beside = |path: &Path| folder.join(path.file_name().unwrap_or_default());
    // Copied, not moved: an interrupted rebuild reads them again. `asked.toml` is the new node's.
    for file in entries(data, |name| name.ends_with(".toml") && name != "asked.toml")? {
        fs::copy(&file, beside(&file))?;
        fs::File::open(beside(&file))?.sync_all()?;
    }
    for shard in &shards {
        fs::rename(shard, beside(shard))?;
    }
    fs::File::open(folder)?.sync_all()?;
    fs::File::open(data)?.sync_all()
}

fn entries(folder: &Path, matches: impl Fn(&str) -> bool) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(&matches) {
            found.push(entry.path());
        }
    }
    Ok(found)
}

pub fn old_files(data: &Path) -> Vec<PathBuf> {
    entries(data, |name| name.starts_with(OLD_FILES)).unwrap_or_default()
}

/// Creates or removes the marker. `None` leaves it as it is.
pub fn record_unreplicated(data: &Path, unreplicated: Option<bool>) {
    let path = data.join(UNREPLICATED);
    let recorded = match unreplicated.filter(|unreplicated| *unreplicated != path.exists()) {
        Some(true) => create_marker(data),
        Some(false) => fs::remove_file(&path),
        None => Ok(()),
    };
    if let Err(error) = recorded {
        tracing::warn!(%error, file = %path.display(), "cannot record whether all writes are replicated");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_files_are_kept_only_if_the_disk_has_room() {
        let folder = consort_testing::Folder::default();
        let (data, aside) = (folder.path(), folder.path().join("aside"));
        for shard in ["shard-0", "shard-1"] {
            fs::create_dir(data.join(shard)).unwrap();
            fs::write(data.join(shard).join("wal-00000001"), [0; 500]).unwrap();
        }
        fs::write(data.join("node.toml"), "old").unwrap();
        assert_eq!(move_files(data, &aside, 999).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert!(!aside.exists() && data.join("shard-0").exists());

        move_files(data, &aside, 1000).unwrap();
        // As after a crash between two shards.
        fs::rename(aside.join("shard-1"), data.join("shard-1")).unwrap();
        move_files(data, &aside, 0).unwrap();
        for shard in ["shard-0", "shard-1"] {
            assert!(aside.join(shard).join("wal-00000001").exists() && !data.join(shard).exists());
        }
        assert_eq!(fs::read(aside.join("node.toml")).unwrap(), b"old");
    }
}
