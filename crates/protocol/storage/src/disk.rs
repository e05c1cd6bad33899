//! The minimal file system interface that storage needs.

use std::sync::Arc;
use std::{fs, io};

/// A folder of files. Every call is synchronous, so it must run on a thread that may block.
pub trait Disk: std::fmt::Debug {
    type File: File;
    fn open(&self, name: &str, create: bool) -> io::Result<Self::File>;
    fn list(&self) -> io::Result<Vec<String>>;
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Replaces any existing `to`.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Makes creations, removals and renames durable.
    fn sync_folder(&self) -> io::Result<()>;
}

/// Clones refer to the same file.
pub trait File: std::fmt::Debug + Send + Clone {
    /// Reads fewer than `buffer.len()` bytes only at the end of the file.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize>;
    /// Like [`File::read_at`], but bypasses the page cache where that is possible.
    fn read_uncached(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.read_at(offset, buffer)
    }
    /// Writes all of `bytes` at `offset`.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Makes the content durable (`fdatasync`).
    fn sync(&self) -> io::Result<()>;
    /// Fills holes too, so that writes below `length` need no new blocks. Fails with `ErrorKind::StorageFull`
    /// if space is short.
    fn allocate(&self, length: u64) -> io::Result<()>;
    fn length(&self) -> io::Result<u64>;
    fn set_length(&self, length: u64) -> io::Result<()>;
    /// Hints that the range should be loaded into the page cache.
    fn prefetch(&self, _offset: u64, _length: u64) {}
    /// Reopens the file for a [`crate::DirectWriter`], or fails with `ErrorKind::Unsupported`.
    fn open_direct(&self) -> io::Result<fs::File> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

impl<D: Disk> Disk for Arc<D> {
    type File = D::File;
    fn open(&self, name: &str, create: bool) -> io::Result<Self::File> {
        (**self).open(name, create)
    }
    fn list(&self) -> io::Result<Vec<String>> {
        (**self).list()
    }
    fn remove(&self, name: &str) -> io::Result<()> {
        (**self).remove(name)
    }
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        (**self).rename(from, to)
    }
    fn sync_folder(&self) -> io::Result<()> {
        (**self).sync_folder()
    }
}

pub(crate) fn remove_if_present(disk: &impl Disk, name: &str) -> io::Result<()> {
    match disk.remove(name) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

pub(crate) fn read_exact_at(file: &impl File, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read_at(offset + filled as u64, &mut buffer[filled..])? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            n => filled += n,
        }
    }
    Ok(())
}
