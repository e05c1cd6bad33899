//! Asynchronous durable writes: the kernel performs the write and signals an eventfd when it is on disk.
//!
//! A thread that writes and syncs must be woken, sleeps two or three times during the I/O, and then wakes its
//! waiter. On a busy machine each step waits for a CPU. Here the disk interrupt does most of that work. This
//! requires Linux `io_submit(2)` with `O_DIRECT` and `RWF_DSYNC`, and a file system on which submission does
//! not block. Elsewhere [`DirectWriter`] is unavailable.

use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::{fs, io};

use crate::disk::{File, read_exact_at};
use crate::log::PreparedWrite;
use crate::real::limits_as_storage_full;

const BLOCK: usize = crate::log::BLOCK_BYTES as usize;

/// Writes to a log's segments asynchronously, one write at a time.
#[derive(Debug)]
pub struct DirectWriter {
    context: libc::c_ulong,
    event: OwnedFd,
    /// Id and direct-I/O descriptor of the most recently written segment.
    file: Option<(u32, fs::File)>,
    /// The bytes submitted to the kernel, starting at the first block-aligned address.
    buffer: Vec<u8>,
    /// Length of the write in flight, or 0.
    in_flight_bytes: usize,
}

/// `struct iocb` of `linux/aio_abi.h`.
#[repr(C)]
#[derive(Default)]
struct Iocb {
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

/// `struct io_event` of `linux/aio_abi.h`.
#[repr(C)]
#[derive(Default)]
struct IoEvent {
    data: u64,
    control: u64,
    result: i64,
    result_2: i64,
}

/// `IOCB_CMD_PWRITE`
const WRITE: u16 = 1;
/// `IOCB_FLAG_RESFD`: signal `event` on completion.
const FLAG_RESFD: u32 = 1;

#[allow(unsafe_code)]
fn new_eventfd() -> io::Result<OwnedFd> {
    // SAFETY: `eventfd` takes no pointers.
    let event = check(unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) }.into())?;
    // SAFETY: the descriptor was just created and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(event as i32) })
}

fn check(result: libc::c_long) -> io::Result<libc::c_long> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

#[allow(unsafe_code)]
impl DirectWriter {
    /// Nothing else may write to `file` during the call. Fails with `ErrorKind::Unsupported` if submitting a
    /// write would block.
    pub fn new(file: &impl File) -> io::Result<DirectWriter> {
        file.open_direct()?;
        let event = new_eventfd()?;
        let mut context: libc::c_ulong = 0;
        // SAFETY: the pointer is valid for the one integer that the kernel writes.
        check(unsafe { libc::syscall(libc::SYS_io_setup, 1, &raw mut context) })?;
        let mut writer = DirectWriter { context, event, file: None, buffer: Vec::new(), in_flight_bytes: 0 };
        writer.probe(file)?;
        // Replace the eventfd so that callers do not see the probe's completion.
        writer.event = new_eventfd()?;
        Ok(writer)
    }

    /// Rewrites the last block unchanged: the only way to detect kernel support (Linux 4.13 and later).
    fn probe(&mut self, file: &impl File) -> io::Result<()> {
        let offset = (file.length()? / BLOCK as u64).saturating_sub(1) * BLOCK as u64;
        let mut bytes = vec![0; BLOCK];
        read_exact_at(file, offset, &mut bytes)?;
        // Segment ids start at 1.
        self.submit(&PreparedWrite { segment: 0, file: file.clone(), offset, bytes })?;
        match self.is_done(true) {
            Err(error) if error.kind() != io::ErrorKind::StorageFull => Err(error),
            _ => Ok(()),
        }
    }

    /// Signalled whenever a write completes. It does not need to be read.
    pub fn event(&self) -> io::Result<OwnedFd> {
        self.event.try_clone()
    }

    /// Closes the most recently written segment, whose space cannot be freed while it is open.
    pub fn close_segment(&mut self) {
        self.file = None;
    }

    /// The write must be block-aligned, and the previous one must have been seen to complete.
    /// `ErrorKind::StorageFull` means too many open files or an injected fault, and that nothing was
    /// submitted. After any other error the state of the disk is unknown.
    pub fn submit(&mut self, write: &PreparedWrite<impl File>) -> io::Result<()> {
        let PreparedWrite { segment, file, offset, bytes } = write;
        assert!(self.in_flight_bytes == 0, "one write at a time");
        assert!(
            offset.is_multiple_of(BLOCK as u64) && bytes.len().is_multiple_of(BLOCK),
            "write must be block-aligned"
        );
        if crate::fault::get().is_some() {
            // The kernel would bypass the fault.
            return Err(io::ErrorKind::StorageFull.into());
        }
        if self.file.as_ref().is_none_or(|(open_segment, _)| open_segment != segment) {
            self.file = Some((*segment, file.open_direct()?));
        }
        let (_, direct) = self.file.as_ref().expect("file was just opened");
        self.buffer.clear();
        self.buffer.reserve(bytes.len() + BLOCK);
        let start = self.buffer.as_ptr().align_offset(BLOCK);
        self.buffer.resize(start, 0);
        self.buffer.extend_from_slice(bytes);
        let mut control = Iocb {
            flags: libc::RWF_DSYNC,
            operation: WRITE,
            file: direct.as_raw_fd() as u32,
            buffer: self.buffer[start..].as_ptr() as u64,
            bytes: bytes.len() as u64,
            offset: *offset as i64,
            options: FLAG_RESFD,
            event: self.event.as_raw_fd() as u32,
            ..Iocb::default()
        };
        let mut list = [&raw mut control];
        // SAFETY: the kernel copies the list and the control block. It reads the buffer until the write
        // completes. Until then `in_flight_bytes` prevents changes to the buffer, and `drop` waits.
        check(unsafe { libc::syscall(libc::SYS_io_submit, self.context, 1, list.as_mut_ptr()) })?;
        self.in_flight_bytes = bytes.len();
        Ok(())
    }

    /// `ErrorKind::StorageFull` means that the write did not fit. After any other error the state of the disk
    /// is unknown.
    pub fn is_done(&mut self, block: bool) -> io::Result<bool> {
        if self.in_flight_bytes == 0 {
            return Ok(true);
        }
        let mut done = IoEvent::default();
        let (min_events, no_timeout) = (libc::c_long::from(block), std::ptr::null_mut::<libc::timespec>());
        let completed = loop {
            // SAFETY: `done` has room for the one completion requested.
            let result = unsafe {
                libc::syscall(libc::SYS_io_getevents, self.context, min_events, 1, &raw mut done, no_timeout)
            };
            match check(result) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => break result?,
            }
        };
        if completed == 0 {
            return Ok(false);
        }
        let bytes = std::mem::take(&mut self.in_flight_bytes);
        match usize::try_from(done.result) {
            Ok(written) if written == bytes => Ok(true),
            Ok(_) => Err(io::ErrorKind::StorageFull.into()),
            Err(_) => Err(limits_as_storage_full(io::Error::from_raw_os_error(-done.result as i32))),
        }
    }
}

impl Drop for DirectWriter {
    #[allow(unsafe_code)]
    fn drop(&mut self) {
        // SAFETY: the context has no other owner. The call waits for any write in flight, so the buffer can
        // then be freed.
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
    fn direct_writes_are_stored_and_signalled() {
        let folder = consort_testing::Folder::new("storage-direct");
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
                return;
            }
        };
        assert!(writer.is_done(true).unwrap(), "no write is in flight");
        for round in 1..=20_u8 {
            let (segment, file) = if round < 10 { (1, &first) } else { (2, &second) };
            let (offset, length) = (u64::from(round % 8) * BLOCK as u64, usize::from(round % 3 + 1) * BLOCK);
            let bytes = vec![round; length];
            writer.submit(&PreparedWrite { segment, file: file.clone(), offset, bytes }).unwrap();
            wait_for(&writer);
            assert!(writer.is_done(false).unwrap(), "completion was signalled");
            let mut found = vec![0; length];
            file.read_at(offset, &mut found).unwrap();
            assert!(found.iter().all(|byte| *byte == round), "round {round}");
        }
    }

    fn wait_for(writer: &DirectWriter) {
        let event = writer.event().unwrap();
        let mut ready = libc::pollfd { fd: event.as_raw_fd(), events: libc::POLLIN, revents: 0 };
        // SAFETY: the pointer refers to one `pollfd`, matching the count.
        #[allow(unsafe_code)]
        let count = unsafe { libc::poll(&raw mut ready, 1, 60_000) };
        assert_eq!(count, 1, "no completion within a minute");
        // An edge-triggered waiter would not need this read.
        fs::File::from(event).read_exact(&mut [0; 8]).unwrap();
    }

    /// A file whose direct writes go to a different descriptor.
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
        fn open_direct(&self) -> io::Result<fs::File> {
            self.1.try_clone()
        }
    }

    fn diverted(target: fs::File) -> Diverted {
        let file = MemoryDisk::new().open("a", true).unwrap();
        file.allocate(BLOCK as u64).unwrap();
        Diverted(file, Arc::new(target))
    }

    /// Mimics Linux before 4.13, where everything but the write itself succeeds.
    #[test]
    fn creation_fails_without_kernel_support() {
        let device = fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
        let error = DirectWriter::new(&diverted(device)).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EINVAL), "{error}");
    }

    /// A pipe produces short writes, like a full disk.
    #[test]
    fn short_write_reports_full_disk_and_writer_recovers() {
        let (mut reader, writer) = io::pipe().unwrap();
        let path = format!("/proc/self/fd/{}", writer.as_raw_fd());
        let target = fs::OpenOptions::new().write(true).custom_flags(libc::O_NONBLOCK).open(path).unwrap();
        let file = diverted(target);
        let mut writer = DirectWriter::new(&file).unwrap();
        let mut write = |blocks: usize| {
            let bytes = vec![7; blocks * BLOCK];
            writer.submit(&PreparedWrite { segment: 1, file: file.clone(), offset: 0, bytes }).unwrap();
            writer.is_done(true)
        };
        assert_eq!(write(1000).unwrap_err().kind(), io::ErrorKind::StorageFull);
        reader.read_exact(&mut [0; 4 * BLOCK]).unwrap();
        assert!(write(1).unwrap());
    }

    #[test]
    fn memory_disk_has_no_direct_writer() {
        let file = MemoryDisk::new().open("a", true).unwrap();
        assert_eq!(DirectWriter::new(&file).unwrap_err().kind(), io::ErrorKind::Unsupported);
    }
}
