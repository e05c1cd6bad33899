//! Detects whether the machine crashed since this node last ran. Unsynced writes are then lost, and replicas
//! that acknowledged them must be informed ([`consort_raft::Options::losses`]).
//!
//! `boot.toml` in the data folder records the boot id of the last run, whether that run shut down cleanly,
//! and the number of unclean shutdowns followed by a reboot. A killed process loses nothing, because the
//! kernel has its writes. After a failed sync the kernel may have dropped them, so that counts as a machine
//! crash.
//!
//! A failing disk may not record its failure, so a marker in `/dev/shm` does too. A missing marker proves
//! nothing if `/dev/shm` was emptied meanwhile, as by systemd's `RemoveIPC` or in a new container. An unclean
//! shutdown then also counts as a machine crash.

use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::identity::replace_in_place;
use crate::{Error, read_toml};

/// Linux's boot id. Without it, every start after an unclean shutdown counts as a loss.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// Files here can be written regardless of disk failures.
const TMPFS_DIR: &str = "/dev/shm";

const FILE_BYTES: usize = 256;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BootRecord {
    /// The boot id of the current or last run. Empty if that run's writes cannot be trusted.
    boot: String,
    /// Whether the node shut down cleanly, with everything synced.
    stopped: bool,
    /// The number of times that unsynced writes may have been lost.
    losses: u64,
    /// The last process kept the marker of [`crate::rebuild`] up to date. The first release does
    /// not, and drops this field when it starts.
    #[serde(default)]
    tracks_writes: bool,
    /// The [`tmpfs_id`] of the current or last run. Releases before 0.3.0 ignore and drop this field.
    tmpfs: Option<String>,
}

impl BootRecord {
    fn new(boot: String, stopped: bool, losses: u64) -> BootRecord {
        BootRecord { boot, stopped, losses, tracks_writes: true, tmpfs: None }
    }
}

pub fn path(data: &Path) -> PathBuf {
    data.join("boot.toml")
}

/// The path of an in-memory marker for a failed sync. The failing disk may reject the update to `boot.toml`
/// too, and work again at the next start.
fn failed_sync_marker(data: &Path) -> PathBuf {
    let data = fs::canonicalize(data).unwrap_or_else(|_| data.to_owned());
    let name = hash(data.as_os_str().as_encoded_bytes());
    Path::new(TMPFS_DIR).join(format!("consort-distrusted-{name}"))
}

fn hash(bytes: &[u8]) -> String {
    Sha256::digest(bytes)[..16].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// An id that changes whenever `marker` may have been lost, or `None` if no marker can be written. It is
/// derived from an empty file in `tmpfs`, which all nodes of a user share so that killed ones leave no files.
fn tmpfs_id(tmpfs: &Path, marker: &Path) -> Option<String> {
    let user = rustix::process::geteuid().as_raw();
    let mut options = fs::OpenOptions::new();
    // Any user can put a link or a pipe there.
    options.create(true).append(true).mode(0o600).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK);
    let file = options.open(tmpfs.join(format!("consort-user-{user}"))).ok()?.metadata().ok()?;
    let id = format!("{} {} {} {}", file.ino(), file.ctime(), file.ctime_nsec(), marker.display());
    (file.uid() == user).then(|| hash(id.as_bytes()))
}

fn boot_id() -> String {
    fs::read_to_string(BOOT_ID).map(|id| id.trim().to_owned()).unwrap_or_default()
}

/// If the first release was the last to use this folder, calls `migrate` and records that it ran.
pub(crate) fn after_first_release(
    data: &Path,
    migrate: impl FnOnce() -> Result<(), Error>,
) -> Result<(), Error> {
    // `record_start` reports a damaged file; a rebuild does not need it.
    let before =
        fs::read_to_string(path(data)).ok().and_then(|text| toml::from_str::<BootRecord>(&text).ok());
    let Some(before) = before.filter(|before| !before.tracks_writes) else { return Ok(()) };
    migrate()?;
    write(data, &BootRecord { tracks_writes: true, ..before })
}

/// Durably records a start and returns the number of times this node may have lost unsynced writes.
pub fn record_start(data: &Path) -> Result<u64, Error> {
    record_start_on(data, boot_id(), Path::new(TMPFS_DIR))
}

fn record_start_on(data: &Path, current_boot: String, tmpfs: &Path) -> Result<u64, Error> {
    let before = read_toml(&path(data))?.unwrap_or(BootRecord { stopped: true, ..BootRecord::default() });
    let marker = failed_sync_marker(data);
    let is_marked = marker.exists();
    let tmpfs = tmpfs_id(tmpfs, &marker);
    let is_same_boot = !current_boot.is_empty() && before.boot == current_boot;
    let is_same_tmpfs = tmpfs.is_some() && before.tmpfs == tmpfs;
    let is_intact = (before.stopped || (is_same_boot && is_same_tmpfs)) && !is_marked;
    let losses = before.losses + u64::from(!is_intact);
    if !is_intact && is_same_boot {
        tracing::warn!(losses, "a sync may have failed in the last run; unsynced writes may be lost");
    } else if !is_intact {
        tracing::warn!(losses, "the machine crashed while this node was running; unsynced writes are lost");
    }
    write(data, &BootRecord { tmpfs, ..BootRecord::new(current_boot, false, losses) })?;
    if let Err(error) = fs::remove_file(&marker)
        && error.kind() != io::ErrorKind::NotFound
    {
        // The next start then counts another loss, which costs only time.
        tracing::warn!(%error, file = %marker.display(), "cannot remove the failed-sync marker");
    }
    Ok(losses)
}

/// Everything must have been synced. If this fails, the next start may assume a loss that did not happen.
pub fn record_clean_shutdown(data: &Path, losses: u64) -> Result<(), Error> {
    write(data, &BootRecord::new(boot_id(), true, losses))
}

/// Records a failed sync, so that the next start does not trust the kernel's cache of the log.
pub fn record_failed_sync(data: &Path, losses: u64) {
    let marked = fs::write(failed_sync_marker(data), b"");
    let boot = BootRecord::new(String::new(), false, losses);
    if let (Err(error), Err(_)) = (write(data, &boot), marked) {
        tracing::error!(error = error.to_string(), "cannot record the failed sync");
    }
}

fn write(data: &Path, boot: &BootRecord) -> Result<(), Error> {
    let text = toml::to_string(boot)?;
    replace_in_place(&path(data), &text, FILE_BYTES)
}

#[cfg(test)]
mod tests {
    use consort_testing::Folder;

    use super::*;

    #[test]
    fn only_machine_crashes_count_as_losses() {
        let folder = Folder::default();
        let start = |boot: &str| record_start_on(folder.path(), boot.into(), folder.path()).unwrap();
        assert_eq!(start("one"), 0, "first start");
        assert_eq!(start("one"), 0, "only the process crashed");
        assert_eq!(start("two"), 1, "the machine crashed");
        record_clean_shutdown(folder.path(), 1).unwrap();
        assert_eq!(start("three"), 1, "clean shutdown");
        record_failed_sync(folder.path(), 1);
        assert_eq!(start("three"), 2, "a sync failed");
        let running = fs::read(path(folder.path())).unwrap();
        record_failed_sync(folder.path(), 2);
        fs::write(path(folder.path()), &running).unwrap();
        assert_eq!(start("three"), 3, "only the in-memory marker was written");
        fs::write(path(folder.path()), &running).unwrap();
        assert_eq!(start("three"), 2, "the marker counts once");
        assert_eq!(start(""), 3, "unknown boot id");
        assert_eq!(start(""), 4);
    }

    #[test]
    fn unclean_shutdown_is_a_loss_if_the_marker_may_have_been_deleted() {
        let (folder, first, second) = (Folder::default(), Folder::default(), Folder::default());
        let start = |tmpfs: &Path| record_start_on(folder.path(), "one".into(), tmpfs).unwrap();
        assert_eq!([start(first.path()), start(first.path())], [0, 0]);
        assert_eq!([start(second.path()), start(second.path())], [1, 1], "a new container");
        record_clean_shutdown(folder.path(), 1).unwrap();
        assert_eq!(start(first.path()), 1, "clean shutdown");
        let missing = first.path().join("missing");
        assert_eq!([start(&missing), start(&missing)], [2, 3], "no marker can be written");
    }

    #[test]
    fn file_is_overwritten_in_place_if_no_temporary_file_can_be_created() {
        let folder = Folder::default();
        assert_eq!(record_start_on(folder.path(), "one".into(), folder.path()).unwrap(), 0);
        fs::create_dir(folder.path().join("boot.new")).unwrap();
        assert_eq!(record_start_on(folder.path(), "another one".into(), folder.path()).unwrap(), 1);
        record_clean_shutdown(folder.path(), 1).unwrap();
        assert_eq!(record_start_on(folder.path(), "one".into(), folder.path()).unwrap(), 1);
        assert_eq!(fs::metadata(path(folder.path())).unwrap().len() as usize, FILE_BYTES);
    }

    #[test]
    fn error_names_the_damaged_file() {
        let folder = Folder::default();
        fs::write(path(folder.path()), "losses = many").unwrap();
        assert!(record_start(folder.path()).unwrap_err().to_string().contains("boot.toml is damaged"));
    }
}
