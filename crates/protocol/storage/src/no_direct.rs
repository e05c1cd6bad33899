//! The [`DirectWriter`] of systems other than Linux. It cannot be created, so the caller writes and syncs
//! through [`File`], as it does on Linux when the file system has no asynchronous writes.

use std::io;
use std::os::fd::OwnedFd;

use crate::disk::File;
use crate::log::PreparedWrite;

#[derive(Debug)]
pub enum DirectWriter {}

impl DirectWriter {
    /// Always fails with `ErrorKind::Unsupported`.
    pub fn new(_file: &impl File) -> io::Result<DirectWriter> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub fn event(&self) -> io::Result<OwnedFd> {
        match *self {}
    }

    pub fn close_segment(&mut self) {
        match *self {}
    }

    pub fn submit(&mut self, _write: &PreparedWrite<impl File>) -> io::Result<()> {
        match *self {}
    }

    pub fn is_done(&mut self, _block: bool) -> io::Result<bool> {
        match *self {}
    }
}
