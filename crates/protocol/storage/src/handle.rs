//! An open file that, once removed, is freed in steps on another thread.
//!
//! Freeing takes up to a millisecond per megabyte, and delays every sync on the same disk.

use std::ops::Deref;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::mpsc::{self, SyncSender};
use std::time::Instant;
use std::{fs, io, thread};

pub(crate) const BACKGROUND_CLOSE_BYTES: u64 = 1 << 20;
const CLOSE_QUEUE_LEN: usize = 16;
const STEP_BYTES: u64 = 4 << 20;

#[derive(Debug)]
pub(crate) struct Handle {
    file: Option<fs::File>,
    folder: PathBuf,
}

impl Handle {
    pub fn new(file: fs::File, folder: PathBuf) -> Handle {
        Handle { file: Some(file), folder }
    }
}

impl Deref for Handle {
    type Target = fs::File;

    fn deref(&self) -> &fs::File {
        self.file.as_ref().expect("file is open until dropped")
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        if let Some(file) = self.file.take()
            && file
                .metadata()
                .is_ok_and(|metadata| metadata.nlink() == 0 && metadata.len() >= BACKGROUND_CLOSE_BYTES)
        {
            close_in_background(file, std::mem::take(&mut self.folder));
        }
    }
}

/// Closes inline if the thread's queue is full or it failed to start.
fn close_in_background(file: fs::File, folder: PathBuf) {
    static CLOSER: OnceLock<SyncSender<(fs::File, PathBuf)>> = OnceLock::new();
    let closer = CLOSER.get_or_init(|| {
        let (sender, receiver) = mpsc::sync_channel::<(fs::File, PathBuf)>(CLOSE_QUEUE_LEN);
        // After an error, closing frees the rest.
        let run = move || receiver.into_iter().for_each(|(file, folder)| drop(shrink(&file, &folder)));
        let _ = thread::Builder::new().name("closer".into()).spawn(run);
        sender
    });
    drop(closer.try_send((file, folder)));
}

/// Truncates a removed file, and leaves the disk to others for half of the time.
#[allow(clippy::disallowed_methods, reason = "only the real disk has this thread")]
fn shrink(file: &fs::File, folder: &Path) -> io::Result<()> {
    let mut length = file.metadata()?.len();
    if length <= STEP_BYTES || may_be_open_elsewhere(file) {
        return Ok(());
    }
    // Otherwise a crash could bring back the name with a truncated file.
    fs::File::open(folder)?.sync_all()?;
    while length > STEP_BYTES {
        let began = Instant::now();
        length -= STEP_BYTES;
        file.set_len(length)?;
        thread::sleep(began.elapsed());
    }
    Ok(())
}

/// The scrubber or a copying program may still read the file. A write lease is granted only to its sole user.
#[cfg(target_os = "linux")]
fn may_be_open_elsewhere(file: &fs::File) -> bool {
    use std::os::fd::AsRawFd;

    const F_SETSIG: libc::c_int = 10;
    // SAFETY: these commands take no pointers; the descriptor is open for the whole call.
    #[allow(unsafe_code)]
    let fails =
        |(command, value): (_, libc::c_int)| unsafe { libc::fcntl(file.as_raw_fd(), command, value) != 0 };
    // A racing open signals the lease's holder. SIGIO would end the process, whereas SIGURG is ignored.
    [(F_SETSIG, libc::SIGURG), (libc::F_SETLEASE, libc::F_WRLCK), (libc::F_SETLEASE, libc::F_UNLCK)]
        .into_iter()
        .any(fails)
}

#[cfg(not(target_os = "linux"))]
fn may_be_open_elsewhere(_file: &fs::File) -> bool {
    true
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use consort_testing::Folder;

    use super::*;

    #[test]
    fn removed_file_shrinks_only_without_readers() {
        let folder = Folder::new("shrink");
        let file = fs::File::create(folder.join("large")).unwrap();
        file.set_len(3 * STEP_BYTES).unwrap();
        let reader = fs::File::open(folder.join("large")).unwrap();
        fs::remove_file(folder.join("large")).unwrap();
        shrink(&file, &folder).unwrap();
        assert_eq!(reader.metadata().unwrap().len(), 3 * STEP_BYTES);
        drop(reader);
        shrink(&file, &folder).unwrap();
        assert_eq!(file.metadata().unwrap().len(), STEP_BYTES);
    }
}
