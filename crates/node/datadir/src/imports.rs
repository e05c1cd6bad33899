//! The files of the node's imports, in `imports/<hash of the prefix>/`. They hold the source's password and
//! its latest writes, so only the node's own user may read them.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

use crate::Error;

const IMPORTS: &str = "imports";

pub fn folder(data: &Path, prefix: &[u8]) -> PathBuf {
    let name: String = Sha256::digest(prefix)[..8].iter().map(|byte| format!("{byte:02x}")).collect();
    data.join(IMPORTS).join(name)
}

pub fn folders(data: &Path) -> Vec<PathBuf> {
    fs::read_dir(data.join(IMPORTS)).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// Creates an empty folder in place of that of an earlier import.
pub fn create(folder: &Path) -> Result<(), Error> {
    let create = || -> io::Result<()> {
        if folder.exists() {
            fs::remove_dir_all(folder)?;
        }
        DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        folder.ancestors().skip(1).take(2).try_for_each(|parent| File::open(parent)?.sync_all())
    };
    create().map_err(Error::io("create", folder))
}

/// Replaces a file durably.
pub fn write(path: &Path, bytes: &[u8]) -> Result<(), Error> {
    let write = || -> io::Result<()> {
        let temporary = path.with_extension("new");
        let mut file =
            File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        file.write_all(bytes)?;
        file.sync_data()?;
        fs::rename(&temporary, path)?;
        File::open(path.parent().unwrap_or(Path::new(".")))?.sync_all()
    };
    write().map_err(Error::io("write", path))
}

/// Removes the other files of the folder that holds `path`.
pub fn remove_siblings(path: &Path) {
    for entry in path.parent().and_then(|folder| fs::read_dir(folder).ok()).into_iter().flatten().flatten() {
        if entry.path() != path {
            let _ = fs::remove_file(entry.path());
        }
    }
}
