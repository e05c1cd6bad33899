//! Durable writes that nobody waits for: the kernel takes them and tells by an event when the disk has them.
//!
//! A thread that writes and syncs has to be woken, sleeps two or three times while the disk works, and wakes who waits for it; on a busy machine each of these
//! is a wait for a processor. Here the disk's interrupt does most of that. It takes Linux' `io_submit(2)` with `O_DIRECT` and `RWF_DSYNC`, and a file system that does
//! not make the caller wait after all: others have no [`DirectWriter`].

use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::{fs, io};

use crate::disk::{File, read_exact_at};
use crate::log::Unwritten;
use crate::real::quota_is_room;

const BLOCK: usize = crate::log::BLOCK_BYTES as usize;

/// One write after the other to the files of a log.
#[derive(Debug)]
pub struct DirectWriter {
    context: libc::c_ulong,
    event: OwnedFd,
    /// The segment that was written last, and the way to it.
    file: Option<(u32, fs::File)>,
    /// What the kernel has, from the first place on where a block may begin.
    buffer: Vec<u8>,
    /// So many bytes of it are not known to be written.
    under_way: usize,
}

/// `struct iocb` of `linux/aio_abi.h`.
#[repr(C)]
#[derive(Default)]
struct Control {
    data: u64,
    #[cfg(target_endian = "little")]
    key: u32,
    flags: i32,
    #[cfg(target_endian = "big")]
    key: u32,
    operation: u16,
    priority: i16,
    file: u32,
    buffer: u64,
    bytes: u64,
    offset: i64,
    reserved: u64,
    options: u32,
    event: u32,
}

/// `struct io_event` of the same file.
#[repr(C)]
#[derive(Default)]
struct Completion {
    data: u64,
    control: u64,
    result: i64,
    result_2: i64,
}

/// `IOCB_CMD_PWRITE`
const WRITE: u16 = 1;
/// `IOCB_FLAG_RESFD`: `event` is to be told.
const TELLS_EVENT: u32 = 1;

#[allow(unsafe_code)]
fn make_event() -> io::Result<OwnedFd> {
    // SAFETY: it takes no pointers.
    let event = check(unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) }.into())?;
    // SAFETY: the descriptor is new and nobody else's.
    Ok(unsafe { OwnedFd::from_raw_fd(event as i32) })
}

fn check(result: libc::c_long) -> io::Result<libc::c_long> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

#[allow(unsafe_code)]
impl DirectWriter {
    /// For a log of which this is one file, to which nobody else writes meanwhile.
    ///
    /// # Errors
    /// `ErrorKind::Unsupported` where writing would make the caller wait; any other if the system refuses.
    pub fn new(file: &impl File) -> io::Result<DirectWriter> {
        file.open_directly()?;
        let event = make_event()?;
        let mut context: libc::c_ulong = 0;
        // SAFETY: the kernel writes one number there.
        check(unsafe { libc::syscall(libc::SYS_io_setup, 1, &raw mut context) })?;
        let mut writer = DirectWriter { context, event, file: None, buffer: Vec::new(), under_way: 0 };
        writer.try_out(file)?;
        // Of that nobody is to be told.
        writer.event = make_event()?;
        Ok(writer)
    }

    /// Writes the file's last block as it is. Nothing else shows whether the kernel takes such a write: Linux before 4.13 does not.
    fn try_out(&mut self, file: &impl File) -> io::Result<()> {
        let offset = (file.length()? / BLOCK as u64).saturating_sub(1) * BLOCK as u64;
        let mut bytes = vec![0; BLOCK];
        read_exact_at(file, offset, &mut bytes)?;
        // No segment has the number 0.
        self.begin(&Unwritten { segment: 0, file: file.clone(), offset, bytes })?;
        match self.is_done(true) {
            Err(error) if error.kind() != io::ErrorKind::StorageFull => Err(error),
            _ => Ok(()),
        }
    }

    /// A descriptor that becomes readable each time that a write is done; nobody needs to read from it.
    ///
    /// # Errors
    /// The process has too many open.
    pub fn event(&self) -> io::Result<OwnedFd> {
        self.event.try_clone()
    }

    /// Has the kernel write this and make it durable.
    ///
    /// # Errors
    /// `ErrorKind::StorageFull`: the process has too many files open, and nothing was begun. Any other: what is on the disk is not known.
    ///
    /// # Panics
    /// The write before is not known to be done, or the place is not one for whole blocks.
    pub fn begin(&mut self, unwritten: &Unwritten<impl File>) -> io::Result<()> {
        let Unwritten { segment, file, offset, bytes } = unwritten;
        assert!(self.under_way == 0, "one write at a time");
        assert!(offset.is_multiple_of(BLOCK as u64) && bytes.len().is_multiple_of(BLOCK), "whole blocks");
        if self.file.as_ref().is_none_or(|(known, _)| known != segment) {
            self.file = Some((*segment, file.open_directly()?));
        }
        let (_, direct) = self.file.as_ref().expect("it is open");
        self.buffer.clear();
        self.buffer.reserve(bytes.len() + BLOCK);
        let start = self.buffer.as_ptr().align_offset(BLOCK);
        self.buffer.resize(start, 0);
        self.buffer.extend_from_slice(bytes);
        let mut control = Control {
            flags: libc::RWF_DSYNC,
            operation: WRITE,
            file: direct.as_raw_fd() as u32,
            buffer: self.buffer[start..].as_ptr() as u64,
            bytes: bytes.len() as u64,
            offset: *offset as i64,
            options: TELLS_EVENT,
            event: self.event.as_raw_fd() as u32,
            ..Control::default()
        };
        let mut list = [&raw mut control];
        // SAFETY: the kernel copies the list and what it points to. It reads the buffer until the write is done; until that is known `under_way` keeps the buffer
        // as it is, and dropping waits.
        check(unsafe { libc::syscall(libc::SYS_io_submit, self.context, 1, list.as_mut_ptr()) })?;
        self.under_way = bytes.len();
        Ok(())
    }

    /// Is the write done that was begun last? `waits`: returns only when it is.
    ///
    /// # Errors
    /// `ErrorKind::StorageFull`: there is no room for all of it. Any other: what is on the disk is not known.
    pub fn is_done(&mut self, waits: bool) -> io::Result<bool> {
        if self.under_way == 0 {
            return Ok(true);
        }
        let mut done = Completion::default();
        let (least, no_limit) = (libc::c_long::from(waits), std::ptr::null_mut::<libc::timespec>());
        let completed = loop {
            // SAFETY: there is room for the one completion that is asked for.
            let result = unsafe {
                libc::syscall(libc::SYS_io_getevents, self.context, least, 1, &raw mut done, no_limit)
            };
            match check(result) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => break result?,
            }
        };
        if completed == 0 {
            return Ok(false);
        }
        let bytes = std::mem::take(&mut self.under_way);
        match usize::try_from(done.result) {
            Ok(written) if written == bytes => Ok(true),
            Ok(_) => Err(io::ErrorKind::StorageFull.into()),
            Err(_) => Err(quota_is_room(io::Error::from_raw_os_error(-done.result as i32))),
        }
    }
}

impl Drop for DirectWriter {
    #[allow(unsafe_code)]
    fn drop(&mut self) {
        // SAFETY: nobody else has the context. The call waits for what is under way, so that the buffer may go.
        unsafe { libc::syscall(libc::SYS_io_destroy, self.context) };
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::fs::OpenOptionsExt;
    use std::sync::Arc;

    use super::*;
    use crate::memory::MemoryFile;
    use crate::{Disk, MemoryDisk, RealDisk};

    #[test]
    fn what_is_written_directly_stands_where_it_was_to_go_and_is_told() {
        let folder = std::env::temp_dir().join(format!("consort-storage-direct-{}", std::process::id()));
        let disk = RealDisk::open(&folder).unwrap();
        let segment = |name: &str| {
            let file = disk.open(name, true).unwrap();
            file.allocate(64 << 10).unwrap();
            file
        };
        let (first, second) = (segment("a"), segment("b"));
        let mut writer = match DirectWriter::new(&first) {
            Ok(writer) => writer,
            Err(error) => {
                assert_eq!(error.kind(), io::ErrorKind::Unsupported, "{error}");
                return fs::remove_dir_all(folder).unwrap();
            }
        };
        assert!(writer.is_done(true).unwrap(), "nothing is under way");
        for round in 1..=20_u8 {
            let (segment, file) = if round < 10 { (1, &first) } else { (2, &second) };
            let (offset, length) = (u64::from(round % 8) * BLOCK as u64, usize::from(round % 3 + 1) * BLOCK);
            let bytes = vec![round; length];
            writer.begin(&Unwritten { segment, file: file.clone(), offset, bytes }).unwrap();
            wait_for(&writer);
            assert!(writer.is_done(false).unwrap(), "it was told");
            let mut found = vec![0; length];
            file.read_at(offset, &mut found).unwrap();
            assert!(found.iter().all(|byte| *byte == round), "round {round}");
        }
        drop(writer);
        fs::remove_dir_all(folder).unwrap();
    }

    fn wait_for(writer: &DirectWriter) {
        let event = writer.event().unwrap();
        let mut ready = libc::pollfd { fd: event.as_raw_fd(), events: libc::POLLIN, revents: 0 };
        // SAFETY: there is one structure, and that is what is said.
        #[allow(unsafe_code)]
        let count = unsafe { libc::poll(&raw mut ready, 1, 60_000) };
        assert_eq!(count, 1, "within a minute");
        // Somebody who waits for the next time that it becomes readable need not do this.
        fs::File::from(event).read_exact(&mut [0; 8]).unwrap();
    }

    /// A file that is written directly by another way than its own.
    #[derive(Clone, Debug)]
    struct Diverted(MemoryFile, Arc<fs::File>);

    impl File for Diverted {
        fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
            self.0.read_at(offset, buffer)
        }
        fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
            self.0.write_at(offset, bytes)
        }
        fn sync(&self) -> io::Result<()> {
            self.0.sync()
        }
        fn allocate(&self, length: u64) -> io::Result<()> {
            self.0.allocate(length)
        }
        fn length(&self) -> io::Result<u64> {
            self.0.length()
        }
        fn set_length(&self, length: u64) -> io::Result<()> {
            self.0.set_length(length)
        }
        fn open_directly(&self) -> io::Result<fs::File> {
            self.1.try_clone()
        }
    }

    fn diverted(way: fs::File) -> Diverted {
        let file = MemoryDisk::new().open("a", true).unwrap();
        file.allocate(BLOCK as u64).unwrap();
        Diverted(file, Arc::new(way))
    }

    /// As Linux before 4.13, which can do all but the write.
    #[test]
    fn where_the_kernel_takes_no_such_write_there_is_no_writer() {
        let device = fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
        let error = DirectWriter::new(&diverted(device)).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EINVAL), "{error}");
    }

    /// A pipe takes as much as there is room for, too.
    #[test]
    fn what_there_is_no_room_for_is_told_and_the_next_write_is_another() {
        let (mut reader, writer) = io::pipe().unwrap();
        let path = format!("/proc/self/fd/{}", writer.as_raw_fd());
        let way = fs::OpenOptions::new().write(true).custom_flags(libc::O_NONBLOCK).open(path).unwrap();
        let file = diverted(way);
        let mut writer = DirectWriter::new(&file).unwrap();
        let mut write = |blocks: usize| {
            let bytes = vec![7; blocks * BLOCK];
            writer.begin(&Unwritten { segment: 1, file: file.clone(), offset: 0, bytes }).unwrap();
            writer.is_done(true)
        };
        assert_eq!(write(1000).unwrap_err().kind(), io::ErrorKind::StorageFull);
        reader.read_exact(&mut [0; 4 * BLOCK]).unwrap();
        assert!(write(1).unwrap());
    }

    #[test]
    fn a_disk_that_is_none_has_no_such_writer() {
        let file = MemoryDisk::new().open("a", true).unwrap();
        assert_eq!(DirectWriter::new(&file).unwrap_err().kind(), io::ErrorKind::Unsupported);
    }
}
