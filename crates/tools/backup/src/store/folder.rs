//! A store in a local folder. `object_store` has one too, but it cannot keep files private, and backups hold
//! all data and the users' password hashes.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, BufWriter, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::time::UNIX_EPOCH;

use bytes::Bytes;

use super::{Listing, Object, too_large};

pub fn create(folder: &Path) -> io::Result<()> {
    if folder.is_dir() {
        return Ok(());
    }
    if !parent(folder).exists() && parent(folder) != folder {
        create(parent(folder))?;
    }
    match DirBuilder::new().mode(0o700).create(folder) {
        // Another backup may be creating the same destination.
        Err(error) if !folder.is_dir() => Err(error),
        _ => sync(parent(folder)),
    }
}

/// Writes and syncs a temporary file, renames it, and syncs the folder.
pub fn write(path: &Path, fill: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
    let temporary = path.with_added_extension(format!("{:08x}.tmp", super::random() as u32));
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
    let mut out = BufWriter::with_capacity(256 << 10, &file);
    let written = fill(&mut out)
        .and_then(|()| out.flush())
        .and_then(|()| file.sync_all())
        .and_then(|()| fs::rename(&temporary, path));
    if written.is_err() {
        let _ = fs::remove_file(&temporary);
    }
    written.and_then(|()| sync(parent(path)))
}

pub fn link(from: &Path, to: &Path) -> io::Result<()> {
    fs::hard_link(from, to).and_then(|()| sync(parent(to)))
}

pub fn read(path: &Path, max_bytes: u64) -> io::Result<Option<Bytes>> {
    let Some(metadata) = if_found(fs::metadata(path))? else { return Ok(None) };
    // Opening a named pipe would wait forever.
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    if metadata.len() > max_bytes {
        return Err(io::Error::other(too_large(metadata.len(), max_bytes)));
    }
    let mut content = Vec::with_capacity(metadata.len() as usize);
    File::open(path)?.take(max_bytes).read_to_end(&mut content)?;
    Ok(Some(content.into()))
}

/// Links to folders count as objects, so that retention never deletes outside the destination.
pub fn list(folder: &Path) -> io::Result<Listing> {
    let mut listing = Listing::default();
    for entry in if_found(fs::read_dir(folder))?.into_iter().flatten() {
        let entry = entry?;
        let (Ok(name), Some(metadata)) = (entry.file_name().into_string(), if_found(entry.metadata())?)
        else {
            continue;
        };
        if metadata.is_dir() {
            listing.folders.push(name);
        } else {
            let modified = metadata.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
            let modified_ms = modified.as_millis() as u64;
            listing.objects.push(Object { name, bytes: metadata.len(), modified_ms });
        }
    }
    Ok(listing)
}

pub fn delete(folder: &Path, names: &[String]) -> io::Result<()> {
    for name in names {
        if_found(fs::remove_file(folder.join(name)))?;
    }
    match fs::remove_dir(folder) {
        Ok(()) => sync(parent(folder)),
        Err(_) => if_found(sync(folder)).map(drop),
    }
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn sync(folder: &Path) -> io::Result<()> {
    File::open(folder)?.sync_all()
}

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
