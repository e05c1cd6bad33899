//! Records which of Redis' files a data folder stands for, and which states of them it has loaded or written.
//!
//! A file in any other state was put there by a person or by Redis. Only the operator knows whether that file
//! or the folder has the right data.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use consort_config::redis_server::Files;
use serde::{Deserialize, Serialize};

use super::{CLAIM, entries};
use crate::identity::replace_file;
use crate::{Error, read_toml};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct Record {
    /// The folder's name. A folder with another one was copied or put aside.
    folder: String,
    /// [`Files::dump`].
    dump: String,
    /// [`Files::log`].
    log: Option<String>,
    /// The [`stamp`] of each file by its name, and two while the dump is being replaced.
    known: BTreeMap<String, Vec<String>>,
}

impl Record {
    fn path(folder: &Path) -> PathBuf {
        folder.join(CLAIM).join("record.toml")
    }

    /// Release 0.5.0 wrote none.
    pub fn read(folder: &Path) -> Result<Option<Record>, Error> {
        read_toml(&Record::path(folder))
    }

    fn write(&self, folder: &Path) -> Result<(), Error> {
        replace_file(&Record::path(folder), toml::to_string(self)?.as_bytes())
    }

    /// The dump's name decides unless both have a log, so that turning `appendonly` on or off keeps the data.
    pub fn is_for(&self, files: &Files) -> bool {
        let logs = self.log.as_ref().zip(files.log.as_ref());
        logs.map_or(self.dump == files.dump, |(one, other)| one == other) || self.is_renamed_to(files)
    }

    /// Loading a renamed file into a new folder would hide the writes that came after the file was saved.
    fn is_renamed_to(&self, files: &Files) -> bool {
        let Some(found) = files.existing.first().map(|file| stamp(file)) else { return false };
        self.known.iter().any(|(name, stamps)| stamps.contains(&found) && !Path::new(name).exists())
    }

    /// Whether a server with these files belongs in a folder that is not named after its port.
    pub fn leads_to(folder: &Path, files: &Files) -> bool {
        let name = name_of(folder);
        match Record::read(folder) {
            Ok(Some(record)) => record.folder == name && record.is_for(files),
            // Release 0.5.0 noted only the file that it had loaded.
            _ => {
                let loaded = fs::read_to_string(folder.join("loaded-from"));
                name.strip_prefix("consort-").is_some_and(|port| port.parse::<u16>().is_ok())
                    && loaded.is_ok_and(|file| files.existing.contains(&file.into()))
            }
        }
    }

    /// Refuses a file that has changed since the folder's server last saw it.
    pub fn update(folder: &Path, files: &Files, is_new: bool) -> Result<(), Error> {
        let (data, earlier) = (folder.display(), Record::read(folder)?);
        let mut known = BTreeMap::new();
        for (index, file) in files.existing.iter().chain(&files.unused_log).enumerate() {
            let (name, stamp, is_used) =
                (file.display().to_string(), stamp(file), index < files.existing.len());
            match earlier.as_ref().filter(|_| !is_new) {
                Some(record) if record.known.values().flatten().any(|other| *other == stamp) => {}
                Some(_) if is_used => {
                    let file = std::path::absolute(log_folder(file).unwrap_or(file)).unwrap_or_default();
                    let file = file.display();
                    return Err(Error::Refused(format!(
                        "this node has neither loaded nor written {file} as it is now, and has its own data\n\
                         To keep that data, move {file} away. To load Redis' instead, move {data} away"
                    )));
                }
                Some(_) => continue,
                None if is_used && !is_new => tracing::warn!("{name} is not loaded, because {data} has data"),
                None if is_used && index > 0 => {
                    let first = files.existing[0].display();
                    tracing::warn!("{name} is not loaded, because Redis would load {first} instead");
                }
                None => {}
            }
            known.insert(name, vec![stamp]);
        }
        let record =
            Record { folder: name_of(folder), dump: files.dump.clone(), log: files.log.clone(), known };
        // A node must be able to restart on a full disk.
        if earlier.as_ref() == Some(&record) { Ok(()) } else { record.write(folder) }
    }
}

fn name_of(folder: &Path) -> String {
    folder.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// The folder of an append-only file in several parts, if `file` is its manifest.
fn log_folder(file: &Path) -> Option<&Path> {
    file.parent().filter(|_| file.extension().is_some_and(|extension| extension == "manifest"))
}

/// The size and modification time of a file, or of all its parts. A digest would miss the commonest restore,
/// in which a copy of the last dump is put back.
fn stamp(file: &Path) -> String {
    let log = file.file_stem().unwrap_or_default().to_string_lossy();
    let parts = match log_folder(file) {
        Some(folder) => entries(folder).filter(|part| name_of(part).starts_with(&*log)).collect(),
        None => vec![file.to_owned()],
    };
    let found = parts.iter().filter_map(|part| part.metadata().ok());
    let mut stamps =
        Vec::from_iter(found.map(|it| format!("{}@{}.{}", it.len(), it.mtime(), it.mtime_nsec())));
    stamps.sort();
    stamps.join(" ")
}

/// The file to which `SAVE` writes.
#[derive(Clone, Debug)]
pub struct DumpFile {
    folder: PathBuf,
}

impl DumpFile {
    pub(super) fn new(folder: &Path) -> DumpFile {
        DumpFile { folder: folder.into() }
    }

    /// Returns the file's path. A crash leaves the old or the new dump, and the folder knows both.
    pub fn replace(&self, fill: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> Result<PathBuf, Error> {
        let missing = || Error::Damaged(format!("{} is missing", Record::path(&self.folder).display()));
        let mut record = Record::read(&self.folder)?.ok_or_else(missing)?;
        let path = std::env::current_dir().unwrap_or_default().join(&record.dump);
        // The same name each time, so that crashes leave at most one.
        let temporary = path.with_added_extension(format!("{}.tmp", record.folder));
        let failed = Error::io("write", &path);
        let write = || {
            let _ = fs::remove_file(&temporary);
            let file = File::create_new(&temporary)?;
            // Backup jobs may read the dump through its group.
            if let Ok(earlier) = path.metadata() {
                file.set_permissions(earlier.permissions())?;
            }
            let mut out = BufWriter::with_capacity(256 << 10, &file);
            fill(&mut out).and_then(|()| out.flush()).and_then(|()| file.sync_all())
        };
        let replaced = write().map_err(failed).and_then(|()| {
            record.known.entry(record.dump.clone()).or_default().push(stamp(&temporary));
            record.write(&self.folder)?;
            fs::rename(&temporary, &path).map_err(failed)
        });
        replaced.inspect_err(|_| _ = fs::remove_file(&temporary))?;
        File::open(path.parent().unwrap_or(&path)).and_then(|dir| dir.sync_all()).map_err(failed)?;
        // The old dump is a restore if it ever comes back.
        record.known.insert(record.dump.clone(), vec![stamp(&path)]);
        record.write(&self.folder)?;
        Ok(path)
    }
}
