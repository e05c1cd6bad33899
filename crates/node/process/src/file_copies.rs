//! Copies in memory of the data folder's small files, which have no checksums. Scrubbing compares each file
//! with its copy, so every write to one must go through [`write`].

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use crate::sync::Mutex;

/// Locked while the file is written. `None` after a failed write, which may have left either version.
type Content = Arc<Mutex<Option<Vec<u8>>>>;

static COPIES: LazyLock<Mutex<BTreeMap<PathBuf, Content>>> = LazyLock::new(Mutex::default);

fn content(path: &Path) -> Content {
    COPIES.lock().entry(path.to_owned()).or_default().clone()
}

/// Runs `change`, which must leave `bytes` in the file.
pub fn write(path: &Path, bytes: &[u8], change: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let content = content(path);
    let mut content = content.lock();
    *content = None;
    change().map(|()| *content = Some(bytes.to_vec()))
}

/// Takes the file as it is now for the good copy.
pub fn adopt(path: &Path) {
    let content = content(path);
    let mut content = content.lock();
    *content = fs::read(path).ok();
}

/// A file without a copy counts as intact.
pub fn is_intact(path: &Path) -> bool {
    let content = content(path);
    let is_same = |copy: &Option<Vec<u8>>| copy.as_ref().is_none_or(|copy| matches(path, copy));
    // A worker may be about to write the file, so the lock is held only to confirm a difference.
    let copy = content.lock().clone();
    is_same(&copy) || is_same(&content.lock())
}

fn matches(path: &Path, copy: &[u8]) -> bool {
    let mut found = vec![0; copy.len() + 1];
    match File::open(path).and_then(|file| consort_storage::read_uncached(&file, 0, &mut found)) {
        Ok(length) => found[..length] == *copy,
        Err(error) => matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE)),
    }
}

/// Writes the copy in place. That works on a full disk, and a crash cannot harm the intact bytes.
pub fn restore(path: &Path) -> io::Result<()> {
    let content = content(path);
    let content = content.lock();
    let Some(copy) = &*content else { return Ok(()) };
    let file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.write_all_at(copy, 0)?;
    file.set_len(copy.len() as u64)?;
    file.sync_all()?;
    File::open(path.parent().unwrap_or(Path::new(".")))?.sync_all()
}
