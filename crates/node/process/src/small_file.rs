//! A short file of fixed length that can be rewritten durably even when the disk is full or the process has
//! no free file descriptor.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::file_copies;

/// Keeps the file and its folder open, so that a write never depends on opening something.
#[derive(Debug)]
pub struct SmallFile {
    path: PathBuf,
    /// Less than a sector, so that a crash cannot tear an overwrite. Texts are padded with `#`.
    length: usize,
    file: File,
    folder: File,
}

impl SmallFile {
    /// Opens the file, or creates it with the text `initial`.
    pub fn open(path: &Path, length: usize, initial: &str) -> io::Result<SmallFile> {
        let folder = File::open(path.parent().unwrap_or(Path::new(".")))?;
        let file = match File::options().write(true).open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let file = replace(path, &padded(initial, length))?;
                folder.sync_all()?;
                file
            }
            opened => opened?,
        };
        Ok(SmallFile { path: path.to_owned(), length, file, folder })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Replaces the text durably: by renaming a new file over this one, or in place if none can be created.
    pub fn write(&mut self, text: &str) -> io::Result<()> {
        consort_storage::fault::before_sync()?;
        let bytes = padded(text, self.length);
        let write = || match replace(&self.path, &bytes) {
            Ok(file) => {
                self.file = file;
                self.folder.sync_all()
            }
            Err(_) => self.file.write_all_at(&bytes, 0).and_then(|()| self.file.sync_all()),
        };
        file_copies::write(&self.path, &bytes, write)
    }
}

/// Writes and syncs a temporary file beside `path` and renames it. After an error `path` is unchanged.
fn replace(path: &Path, bytes: &[u8]) -> io::Result<File> {
    let temporary = path.with_extension("new");
    let file = File::create(&temporary)?;
    file.write_all_at(bytes, 0)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    Ok(file)
}

fn padded(text: &str, length: usize) -> Vec<u8> {
    format!("{text:#<length$}").into_bytes()
}

#[cfg(test)]
mod tests {
    use consort_testing::Folder;

    use super::*;

    #[test]
    fn overwrites_in_place_when_no_file_can_be_created() {
        let folder = Folder::default();
        let path = folder.path().join("note.toml");
        let read = || fs::read_to_string(&path).unwrap();
        let mut file = SmallFile::open(&path, 8, "first").unwrap();
        assert_eq!(read(), "first###");
        file.write("renamed").unwrap();
        assert_eq!(read(), "renamed#");
        fs::create_dir(folder.path().join("note.new")).unwrap();
        file.write("over").unwrap();
        assert_eq!(read(), "over####");
        SmallFile::open(&path, 8, "first").unwrap();
        assert_eq!(read(), "over####");
    }
}
