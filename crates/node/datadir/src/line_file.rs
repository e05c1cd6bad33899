//! A file of text lines with checksums, for records that a node can do without.
//!
//! The owner keeps a bounded set of lines in memory. New ones are appended, and the file is replaced by that
//! set when it has doubled. Damage costs only the lines that it touches.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use consort_storage::fault;

/// A smaller file is not worth replacing.
const MIN_LIMIT_BYTES: usize = 64 << 10;
/// More than any node writes.
const MAX_READ_BYTES: u64 = 32 << 20;

#[derive(Debug)]
pub struct LineFile {
    path: PathBuf,
    /// How much may be appended. `None` while the file may end in a torn line.
    room_bytes: Option<usize>,
}

impl LineFile {
    pub fn new(path: PathBuf) -> LineFile {
        LineFile { path, room_bytes: None }
    }

    /// Returns the intact lines, and logs the loss of any others.
    pub fn read(&self) -> Vec<String> {
        let (mut bytes, file) = (Vec::new(), self.path.display());
        let read = File::open(&self.path).and_then(|file| file.take(MAX_READ_BYTES).read_to_end(&mut bytes));
        if let Some(error) = read.err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
            tracing::warn!(%file, %error, "cannot read a part of the node's history");
        }
        let lines = || bytes.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        let intact: Vec<String> = lines().filter_map(decode).collect();
        if let lines @ 1.. = lines().count() - intact.len() {
            tracing::warn!(%file, lines, "skipping unreadable lines of the node's history");
        }
        intact
    }

    /// Appends `new` durably, or replaces the file with `all`, which must include them.
    pub fn write(&mut self, new: &[String], all: impl FnOnce() -> Vec<String>) -> io::Result<()> {
        let text = encode(new);
        if let Some(room_bytes) = self.room_bytes.take().and_then(|room| room.checked_sub(text.len())) {
            write_synced(File::options().append(true).open(&self.path)?, &text)?;
            self.room_bytes = Some(room_bytes);
            return Ok(());
        }
        let (text, temporary) = (encode(&all()), self.path.with_extension("new"));
        let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        write_synced(file, &text)
            .and_then(|()| fs::rename(&temporary, &self.path))
            // The logs need the space more.
            .inspect_err(|_| _ = fs::remove_file(&temporary))?;
        File::open(self.path.parent().unwrap_or(Path::new(".")))?.sync_all()?;
        self.room_bytes = Some(text.len().max(MIN_LIMIT_BYTES.saturating_sub(text.len())));
        Ok(())
    }
}

fn write_synced(mut file: File, text: &str) -> io::Result<()> {
    fault::before_write(&file, u64::MAX)?;
    file.write_all(text.as_bytes())?;
    fault::before_sync()?;
    file.sync_data()
}

fn encode(lines: &[String]) -> String {
    let line = |line: &String| format!("{:08x} {line}\n", crc32fast::hash(line.as_bytes()));
    Vec::from_iter(lines.iter().map(line)).concat()
}

fn decode(line: &[u8]) -> Option<String> {
    let (checksum, text) = std::str::from_utf8(line).ok()?.trim_end_matches('\r').split_once(' ')?;
    (checksum == format!("{:08x}", crc32fast::hash(text.as_bytes()))).then(|| text.to_owned())
}

#[cfg(test)]
mod tests {
    use consort_testing::Folder;

    use super::*;

    #[test]
    fn damage_at_any_byte_costs_at_most_its_line_and_the_next() {
        let folder = Folder::default();
        let file = LineFile::new(folder.join("lines"));
        let lines = ["one", "two words", "drei ü", "four"].map(String::from);
        let bytes = encode(&lines).into_bytes();
        fs::write(&file.path, encode(&lines).replace('\n', "\r\n")).unwrap();
        assert_eq!(file.read(), lines);
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 0x81;
            fs::write(&file.path, flipped).unwrap();
            let read = file.read();
            assert!((2..4).contains(&read.len()) && read.iter().all(|line| lines.contains(line)), "{read:?}");
            fs::write(&file.path, &bytes[..at]).unwrap();
            assert_eq!(file.read(), lines[..bytes[..=at].iter().filter(|byte| **byte == b'\n').count()]);
        }
    }

    #[test]
    fn the_file_stays_bounded_and_is_replaced_after_a_failure() {
        let folder = Folder::default();
        let mut file = LineFile::new(folder.join("lines"));
        let line = |number: usize| vec![format!("{number:20000}")];
        for number in 0..8 {
            file.write(&line(number), || line(number)).unwrap();
            assert!(file.read().ends_with(&line(number)));
            assert!(fs::read(&file.path).unwrap().len() <= MIN_LIMIT_BYTES);
        }
        fs::remove_file(&file.path).unwrap();
        file.write(&line(8), || unreachable!()).unwrap_err();
        file.write(&line(8), || [line(7), line(8)].concat()).unwrap();
        assert_eq!(file.read().len(), 2);
    }
}
