//! A folder of the operating system as a [`Disk`].
//!
//! One process at a time: opening takes an exclusive lock on the file `lock` in the folder and holds it as long as
//! the [`RealDisk`] lives. The kernel lets go of it when the process ends, however it ends.

use std::ops::Deref;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, SyncSender};
use std::sync::{Arc, OnceLock};
use std::{fs, io, thread};

use crate::disk::{Disk, File};

const LOCK: &str = "lock";
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
/// Removed files from this size on are closed by a thread of their own.
const LARGE_BYTES: u64 = 1 << 20;
/// So many of them may wait for that.
const CLOSING_FILES: usize = 16;

/// A folder.
#[derive(Debug)]
pub struct RealDisk {
    folder: PathBuf,
    handle: fs::File,
    _lock: FolderLock,
}

/// An open file in a folder.
#[derive(Clone, Debug)]
pub struct RealFile(Arc<Handle>);

/// The last handle to a removed file gives back its blocks, which takes tens of milliseconds for as many megabytes. Another thread does that, since what drops
/// the handle makes clients' writes durable.
#[derive(Debug)]
struct Handle(Option<fs::File>);

impl Deref for Handle {
    type Target = fs::File;

    fn deref(&self) -> &fs::File {
        self.0.as_ref().expect("open until it is dropped")
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        if let Some(file) = self.0.take()
            && file.metadata().is_ok_and(|metadata| metadata.nlink() == 0 && metadata.len() >= LARGE_BYTES)
        {
            close_elsewhere(file);
        }
    }
}

/// Has a thread close the file that does nothing else. Closes it here if that has too much to do or could not be started.
fn close_elsewhere(file: fs::File) {
    static CLOSER: OnceLock<SyncSender<fs::File>> = OnceLock::new();
    let closer = CLOSER.get_or_init(|| {
        let (sender, receiver) = mpsc::sync_channel(CLOSING_FILES);
        let _ =
            thread::Builder::new().name("closer".into()).spawn(move || receiver.into_iter().for_each(drop));
        sender
    });
    drop(closer.try_send(file));
}

/// Nobody else has the folder open as long as this is there.
#[derive(Debug)]
pub struct FolderLock {
    _file: fs::File,
}

impl FolderLock {
    /// Takes the lock of a folder, making it (and those above it) if it is not there.
    ///
    /// # Errors
    /// `ErrorKind::WouldBlock` if another process has it open; the text names the lock file.
    pub fn take(folder: &Path) -> io::Result<FolderLock> {
        create_folder(folder)?;
        let path = folder.join(LOCK);
        let lock = fs::OpenOptions::new().create(true).truncate(false).write(true).open(&path)?;
        lock_exclusively(&lock).map_err(|error| {
            if error.kind() == io::ErrorKind::WouldBlock {
                let text =
                    format!("another process has the folder open: it holds the lock on {}", path.display());
                io::Error::new(io::ErrorKind::WouldBlock, text)
            } else {
                io::Error::new(error.kind(), format!("cannot lock {}: {error}", path.display()))
            }
        })?;
        Ok(FolderLock { _file: lock })
    }
}

impl RealDisk {
    /// Opens a folder, making it (and those above it) if it is not there.
    ///
    /// # Errors
    /// As for [`FolderLock::take`].
    pub fn open(folder: &Path) -> io::Result<RealDisk> {
        let lock = FolderLock::take(folder)?;
        Ok(RealDisk { folder: folder.to_owned(), handle: fs::File::open(folder)?, _lock: lock })
    }
}

/// Makes a folder durably: each new level is synced into the one above it.
fn create_folder(folder: &Path) -> io::Result<()> {
    if folder.is_dir() {
        return Ok(());
    }
    let parent = match folder.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    create_folder(parent)?;
    match fs::create_dir(folder) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    fs::File::open(parent)?.sync_all()
}

/// To whom it is used up a quota is a full disk.
pub(crate) fn quota_is_room(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::QuotaExceeded => io::ErrorKind::StorageFull.into(),
        // Where no more files can be open there is no room for a new one: that passes, too.
        _ if matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE)) => {
            io::Error::new(io::ErrorKind::StorageFull, error)
        }
        _ => error,
    }
}

impl Disk for RealDisk {
    type File = RealFile;

    fn open(&self, name: &str, create: bool) -> io::Result<RealFile> {
        let path = self.folder.join(name);
        fs::OpenOptions::new()
            .read(true)
            .write(true)
            .create(create)
            .truncate(false)
            .open(path)
            .map(|file| RealFile(Arc::new(Handle(Some(file)))))
            .map_err(quota_is_room)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.folder)? {
            // A name that is not Unicode is none of ours.
            if let Ok(name) = entry?.file_name().into_string()
                && name != LOCK
            {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        // While there is a handle, removing takes the name alone.
        let _handle = self.open(name, false);
        fs::remove_file(self.folder.join(name))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.folder.join(from), self.folder.join(to)).map_err(quota_is_room)
    }

    fn sync_folder(&self) -> io::Result<()> {
        self.handle.sync_all()
    }
}

impl File for RealFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let mut filled = 0;
        while filled < buffer.len() {
            match self.0.read_at(&mut buffer[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(n) => filled += n,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all_at(bytes, offset).map_err(quota_is_room)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        match reserve(&self.0, length) {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                self.write_zeros(self.length()?, length)
            }
            result => result.map_err(quota_is_room),
        }
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn set_length(&self, length: u64) -> io::Result<()> {
        self.0.set_len(length).map_err(quota_is_room)
    }

    fn cache(&self, offset: u64, length: u64) {
        // SAFETY: it takes no pointers; the descriptor is open for the whole call. What it returns changes nothing.
        #[allow(unsafe_code)]
        unsafe {
            libc::posix_fadvise(
                self.0.as_raw_fd(),
                offset as libc::off_t,
                length as libc::off_t,
                libc::POSIX_FADV_WILLNEED,
            )
        };
    }

    fn open_directly(&self) -> io::Result<fs::File> {
        if !writes_without_waiting(&self.0)? {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let path = format!("/proc/self/fd/{}", self.0.as_raw_fd());
        fs::OpenOptions::new().write(true).custom_flags(libc::O_DIRECT).open(path).map_err(quota_is_room)
    }
}

/// Does the file system let who writes past the cache go on while the disk works? Others take such a write and make the caller wait after all.
fn writes_without_waiting(file: &fs::File) -> io::Result<bool> {
    // SAFETY: a structure of numbers, for which zeros are as good as any others; the kernel fills it.
    #[allow(unsafe_code)]
    let (result, about) = unsafe {
        let mut about: libc::statfs = std::mem::zeroed();
        (libc::fstatfs(file.as_raw_fd(), &raw mut about), about)
    };
    if result == 0 {
        Ok([libc::EXT4_SUPER_MAGIC, libc::XFS_SUPER_MAGIC].contains(&about.f_type))
    } else {
        Err(io::Error::last_os_error())
    }
}

impl RealFile {
    fn write_zeros(&self, from: u64, to: u64) -> io::Result<()> {
        let mut at = from;
        while at < to {
            let length = (to - at).min(ZEROS.len() as u64);
            self.write_at(at, &ZEROS[..length as usize])?;
            at += length;
        }
        Ok(())
    }
}

/// `flock(2)`: the standard library offers it only from a later Rust version than this workspace asks for.
fn lock_exclusively(file: &fs::File) -> io::Result<()> {
    // SAFETY: flock takes no pointers; the descriptor is open for the whole call.
    #[allow(unsafe_code)]
    let result = unsafe { libc::flock(file.as_raw_fd(), libc::LOCK_EX | libc::LOCK_NB) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Measured, synced writes into reserved blocks are 1.3 to 2 times faster.
#[cfg(target_os = "linux")]
fn reserve(file: &fs::File, length: u64) -> io::Result<()> {
    // Where files can share blocks (`cp --reflink`) they do not after that. Other file systems do not know it.
    match fallocate(file, libc::FALLOC_FL_UNSHARE_RANGE, length) {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => fallocate(file, 0, length),
        result => result,
    }
}

/// `fallocate(2)` rather than `posix_fallocate(3)`, which where the file system cannot do it writes a byte to
/// every block behind our back.
#[cfg(target_os = "linux")]
fn fallocate(file: &fs::File, mode: libc::c_int, length: u64) -> io::Result<()> {
    let length = libc::off_t::try_from(length).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
    loop {
        // SAFETY: fallocate takes no pointers; the descriptor is open for the whole call.
        #[allow(unsafe_code)]
        let result = unsafe { libc::fallocate(file.as_raw_fd(), mode, 0, length) };
        if result == 0 {
            return Ok(());
        }
        let error = io::Error::last_os_error();
        match error.raw_os_error() {
            Some(libc::EINTR) => {}
            Some(libc::EOPNOTSUPP | libc::ENOSYS) => return Err(io::ErrorKind::Unsupported.into()),
            _ => return Err(error),
        }
    }
}

#[cfg(not(target_os = "linux"))]
fn reserve(_file: &fs::File, _length: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A folder under the system's temporary one, removed at the end.
    struct Folder(PathBuf);

    impl Folder {
        fn new(name: &str) -> Folder {
            let path = std::env::temp_dir().join(format!("consort-storage-{name}-{}", std::process::id()));
            let _ = fs::remove_dir_all(&path);
            Folder(path)
        }
    }

    impl Drop for Folder {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    /// A full disk is waited for; after any other error the process stops.
    #[test]
    fn who_may_open_no_more_files_has_no_room() {
        let error = quota_is_room(io::Error::from_raw_os_error(libc::EMFILE));
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert!(error.to_string().contains("Too many open files"), "{error}");
    }

    #[test]
    fn a_file_is_written_read_allocated_renamed_and_removed() {
        let folder = Folder::new("file");
        let disk = RealDisk::open(&folder.0.join("deep/er")).unwrap();
        assert!(disk.open("a", false).is_err(), "not there and not asked to be made");
        let file = disk.open("a", true).unwrap();
        file.allocate(100_000).unwrap();
        assert_eq!(file.length().unwrap(), 100_000);
        file.write_at(99_998, b"xyz").unwrap();
        file.sync().unwrap();
        let mut buffer = [9; 8];
        assert_eq!(file.read_at(99_996, &mut buffer).unwrap(), 5, "fewer only at the end");
        assert_eq!(&buffer, b"\0\0xyz\x09\x09\x09");
        file.allocate(10).unwrap();
        assert_eq!(file.length().unwrap(), 100_001, "allocating never shortens");
        file.set_length(2).unwrap();
        file.write_zeros(2, 70_000).unwrap();
        assert_eq!(file.length().unwrap(), 70_000);
        disk.rename("a", "b").unwrap();
        disk.sync_folder().unwrap();
        assert_eq!(disk.list().unwrap(), ["b"], "the lock is not listed");
        disk.remove("b").unwrap();
        assert!(disk.list().unwrap().is_empty());
    }

    #[test]
    fn a_quota_that_is_used_up_is_a_full_disk() {
        let kind = |number| quota_is_room(io::Error::from_raw_os_error(number)).kind();
        assert_eq!(kind(libc::EDQUOT), io::ErrorKind::StorageFull);
        assert_eq!(kind(libc::ENOSPC), io::ErrorKind::StorageFull);
        assert_ne!(kind(libc::EIO), io::ErrorKind::StorageFull);
    }

    #[test]
    fn a_removed_file_is_there_for_who_has_it_open_and_gone_after_that() {
        let folder = Folder::new("removed");
        let disk = RealDisk::open(&folder.0).unwrap();
        let file = disk.open("large", true).unwrap();
        file.set_length(2 * LARGE_BYTES).unwrap();
        file.write_at(LARGE_BYTES, b"still here").unwrap();
        disk.remove("large").unwrap();
        let mut buffer = [0; 10];
        file.read_at(LARGE_BYTES, &mut buffer).unwrap();
        assert_eq!(&buffer, b"still here");
        let is_open = || {
            let handles = fs::read_dir("/proc/self/fd").unwrap().flatten();
            let of = |link: PathBuf| {
                link.to_string_lossy().starts_with(&*folder.0.join("large").to_string_lossy())
            };
            handles.filter_map(|handle| fs::read_link(handle.path()).ok()).any(of)
        };
        assert!(is_open());
        drop(file);
        while is_open() {
            thread::yield_now();
        }
    }

    #[test]
    fn a_folder_is_open_once_at_a_time() {
        let folder = Folder::new("lock");
        let first = RealDisk::open(&folder.0).unwrap();
        let error = RealDisk::open(&folder.0).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
        assert!(error.to_string().contains(folder.0.join(LOCK).to_str().unwrap()), "{error}");
        drop(first);
        RealDisk::open(&folder.0).unwrap();
    }
}
