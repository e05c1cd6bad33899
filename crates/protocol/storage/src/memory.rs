//! An in-memory disk for tests and the simulator, with a volatile page cache and injectable faults. It is
//! deterministic: a crash's seed decides what survives.
//!
//! A write changes only the cache. [`File::sync`] makes a file's bytes and length durable, but not its name.
//! [`Disk::sync_folder`] makes creations, removals and renames durable. On a [crash](MemoryDisk::crash), each
//! unsynced sector independently survives or reverts, so writes can be torn and reordered. The same holds for
//! each folder operation, and one that depends on a lost operation is lost too. As on Linux, a failed sync
//! discards the written sectors but leaves them in the cache, so a later successful sync does not cover them.
//!
//! Every call on a handle opened before a crash fails.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use consort_types::Random;

use crate::disk::{Disk, File};

/// The unit of atomic writes.
pub const SECTOR_BYTES: usize = 512;

type Sector = Box<[u8; SECTOR_BYTES]>;

/// Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct MemoryDisk(Arc<Mutex<Inner>>);

#[derive(Clone, Debug)]
pub struct MemoryFile {
    disk: MemoryDisk,
    node: usize,
    generation: u64,
}

#[derive(Clone, Debug, Default)]
struct Inner {
    nodes: Vec<Inode>,
    /// Names as the running system sees them. `durable_names` are those on disk.
    names: BTreeMap<String, usize>,
    durable_names: BTreeMap<String, usize>,
    operations: Vec<Operation>,
    /// Incremented by each crash or kill, to invalidate older handles.
    generation: u64,
    faults: Faults,
    counts: Counts,
}

#[derive(Clone, Debug, Default)]
struct Faults {
    free_bytes: Option<u64>,
    copies_on_write: bool,
    sync_fails: bool,
    write_fails: bool,
    sync_lies: bool,
    stop_after: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub reads: u64,
    pub read_bytes: u64,
    pub writes: u64,
    pub written_bytes: u64,
    pub syncs: u64,
    pub folder_syncs: u64,
}

#[derive(Clone, Debug)]
enum Operation {
    Create(String, usize),
    Remove(String),
    Rename(String, String),
}

/// A file's cached content, and the on-disk content where it differs.
#[derive(Clone, Debug, Default)]
struct Inode {
    bytes: Vec<u8>,
    durable_length: usize,
    /// On-disk content of unsynced sectors, to which a crash may revert.
    dirty: BTreeMap<usize, Sector>,
    /// On-disk content of sectors lost by a failed sync, to which a crash always reverts.
    lost: BTreeMap<usize, Sector>,
    /// The flipped bits at each offset, until it is overwritten.
    rot: BTreeMap<usize, u8>,
}

impl Inode {
    fn flip(&mut self, offset: usize, bits: u8) {
        self.bytes[offset] ^= bits;
        for sectors in [&mut self.dirty, &mut self.lost] {
            if let Some(sector) = sectors.get_mut(&(offset / SECTOR_BYTES)) {
                sector[offset % SECTOR_BYTES] ^= bits;
            }
        }
    }

    fn undo_rot(&mut self, from: usize, to: usize) {
        for (offset, bits) in self.rot.extract_if(from..to, |_, _| true).collect::<Vec<_>>() {
            self.flip(offset, bits);
        }
    }

    fn sector(&self, sector: usize) -> Sector {
        let mut copy = Box::new([0; SECTOR_BYTES]);
        let start = (sector * SECTOR_BYTES).min(self.bytes.len());
        let end = ((sector + 1) * SECTOR_BYTES).min(self.bytes.len());
        copy[..end - start].copy_from_slice(&self.bytes[start..end]);
        copy
    }

    /// Saves the on-disk content of the sectors covering `from..to` before the cache changes.
    fn mark_dirty(&mut self, from: usize, to: usize) {
        self.undo_rot(from, to);
        for sector in from / SECTOR_BYTES..to.div_ceil(SECTOR_BYTES) {
            if !self.dirty.contains_key(&sector) {
                let old = self.lost.remove(&sector).unwrap_or_else(|| self.sector(sector));
                self.dirty.insert(sector, old);
            }
        }
    }

    fn write(&mut self, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        self.mark_dirty(offset.min(self.bytes.len()), end);
        if self.bytes.len() < end {
            self.bytes.resize(end, 0);
        }
        self.bytes[offset..end].copy_from_slice(bytes);
    }

    fn resize(&mut self, length: usize) {
        let (from, to) = (self.bytes.len().min(length), self.bytes.len().max(length));
        self.mark_dirty(from, to);
        self.bytes.resize(length, 0);
    }

    fn sync(&mut self) {
        self.dirty.clear();
        self.durable_length = self.bytes.len();
    }

    fn restore(&mut self, sector: usize, old: &Sector) {
        let (start, end) = (sector * SECTOR_BYTES, (sector + 1) * SECTOR_BYTES);
        if self.bytes.len() < end {
            self.bytes.resize(end, 0);
        }
        self.bytes[start..end].copy_from_slice(&old[..]);
    }

    fn crash(&mut self, random: &mut Random) {
        // Lose everything, keep everything, or decide sector by sector.
        let mode = random.below(4);
        let length =
            if mode == 0 || (mode > 1 && random.one_in(2)) { self.durable_length } else { self.bytes.len() };
        for (sector, old) in std::mem::take(&mut self.dirty) {
            let lost = match mode {
                0 => true,
                1 => false,
                _ => random.one_in(2),
            };
            if lost {
                self.restore(sector, &old);
            }
        }
        for (sector, old) in std::mem::take(&mut self.lost) {
            self.restore(sector, &old);
        }
        self.bytes.resize(length, 0);
        self.durable_length = length;
    }
}

fn apply(names: &mut BTreeMap<String, usize>, operation: &Operation) {
    match operation {
        Operation::Create(name, node) => {
            names.insert(name.clone(), *node);
        }
        Operation::Remove(name) => {
            names.remove(name);
        }
        Operation::Rename(from, to) => {
            if let Some(node) = names.remove(from) {
                names.insert(to.clone(), node);
            }
        }
    }
}

impl Inner {
    fn count_change(&mut self) -> io::Result<()> {
        match &mut self.faults.stop_after {
            Some(0) => Err(io::Error::other("the process was stopped here")),
            Some(n) => {
                *n -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    fn folder_operation(&mut self, operation: Operation) -> io::Result<()> {
        self.count_change()?;
        apply(&mut self.names, &operation);
        self.operations.push(operation);
        Ok(())
    }

    fn node_of(&self, name: &str) -> io::Result<usize> {
        self.names.get(name).copied().ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))
    }

    /// Unlike on Unix, open handles do not keep a file alive once no crash can restore it.
    fn free_unnamed(&mut self) {
        let mut named = vec![false; self.nodes.len()];
        for node in self.names.values().chain(self.durable_names.values()) {
            named[*node] = true;
        }
        for (node, _) in self.nodes.iter_mut().zip(named).filter(|(_, named)| !named) {
            *node = Inode::default();
        }
    }

    fn charge_resize(&mut self, old: usize, new: usize) -> io::Result<()> {
        if let Some(free_bytes) = &mut self.faults.free_bytes {
            let (old, new) = (old as u64, new as u64);
            *free_bytes = (*free_bytes + old)
                .checked_sub(new)
                .ok_or_else(|| io::Error::from(io::ErrorKind::StorageFull))?;
        }
        Ok(())
    }

    /// Returns the bytes that fit: all, or with copy-on-write a whole number of sectors.
    fn charge_overwrite(&mut self, bytes: usize) -> usize {
        match &mut self.faults.free_bytes {
            Some(free_bytes) if self.faults.copies_on_write => {
                let whole = *free_bytes / SECTOR_BYTES as u64 * SECTOR_BYTES as u64;
                let taken = if *free_bytes < bytes as u64 { whole } else { bytes as u64 };
                *free_bytes -= taken;
                taken as usize
            }
            _ => bytes,
        }
    }
}

impl MemoryDisk {
    pub fn new() -> MemoryDisk {
        MemoryDisk::default()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// Simulates a power loss, in which `seed` decides which unsynced data survives. Invalidates handles and
    /// clears all faults except [`MemoryDisk::lie_about_sync`] and the space limit.
    pub fn crash(&self, seed: u64) {
        let mut inner = self.lock();
        let inner = &mut *inner;
        let mut random = Random::new(seed);
        for node in &mut inner.nodes {
            node.crash(&mut random);
        }
        let mode = random.below(4);
        for operation in std::mem::take(&mut inner.operations) {
            if mode == 1 || (mode > 1 && random.one_in(2)) {
                apply(&mut inner.durable_names, &operation);
            }
        }
        inner.names = inner.durable_names.clone();
        inner.free_unnamed();
        self.reset_process(inner);
    }

    /// Simulates a killed process: the cache survives. Invalidates handles and clears faults like a crash.
    pub fn kill(&self) {
        let mut inner = self.lock();
        self.reset_process(&mut inner);
    }

    fn reset_process(&self, inner: &mut Inner) {
        inner.generation += 1;
        inner.faults.copies_on_write = false;
        inner.faults.sync_fails = false;
        inner.faults.write_fails = false;
        inner.faults.stop_after = None;
    }

    /// Limits the total further growth of files. `None` removes the limit.
    pub fn limit_space(&self, bytes: Option<u64>) {
        self.lock().faults.free_bytes = bytes;
    }

    /// Makes overwrites consume space too, as in a sparse file or one that shares blocks with a copy.
    pub fn copy_on_write(&self, copies: bool) {
        self.lock().faults.copies_on_write = copies;
    }

    /// The data that a failed sync covered is lost at the next crash.
    pub fn fail_syncs(&self, fail: bool) {
        self.lock().faults.sync_fails = fail;
    }

    /// Makes writes fail after writing half of their bytes.
    pub fn fail_writes(&self, fail: bool) {
        self.lock().faults.write_fails = fail;
    }

    /// Makes syncs succeed without making anything durable.
    pub fn lie_about_sync(&self, lie: bool) {
        self.lock().faults.sync_lies = lie;
    }

    /// Flips one bit in data that is certainly durable: a snapshot, or any segment but the newest, where
    /// corruption at the tail is not always distinguishable from a torn write. Returns the location, or
    /// `None` if there is no such data.
    pub fn flip_bit(&self, seed: u64) -> Option<String> {
        let mut inner = self.lock();
        let mut random = Random::new(seed);
        let newest = inner.durable_names.keys().rfind(|name| name.starts_with("wal-")).cloned();
        let mut candidates: Vec<(String, usize)> = Vec::new();
        for (name, &node) in &inner.durable_names {
            let is_log = name.starts_with("wal-") && Some(name) != newest.as_ref();
            let file = &inner.nodes[node];
            if (is_log || name.starts_with("snap-"))
                && file.dirty.is_empty()
                && file.bytes.iter().any(|&byte| byte != 0)
            {
                candidates.push((name.clone(), node));
            }
        }
        if candidates.is_empty() {
            return None;
        }
        let (name, node) = candidates.swap_remove(random.below(candidates.len() as u64) as usize);
        let bytes = &mut inner.nodes[node].bytes;
        let used = bytes.iter().rposition(|&byte| byte != 0)? + 1;
        let offset = random.below(used as u64) as usize;
        bytes[offset] ^= 1 << random.below(8);
        Some(format!("{name} at offset {offset}"))
    }

    /// Flips `bits` in each of these durable bytes, and syncs nothing.
    pub fn rot(&self, name: &str, bytes: std::ops::Range<u64>, bits: u8) -> io::Result<()> {
        let mut inner = self.lock();
        let node = inner.node_of(name)?;
        for offset in bytes {
            inner.nodes[node].flip(offset as usize, bits);
            *inner.nodes[node].rot.entry(offset as usize).or_default() ^= bits;
        }
        Ok(())
    }

    /// The files in which bits are still flipped by [`MemoryDisk::rot`].
    pub fn rotten_files(&self) -> Vec<String> {
        let inner = self.lock();
        let rotten = inner.names.iter().filter(|(_, node)| !inner.nodes[**node].rot.is_empty());
        rotten.map(|(name, _)| name.clone()).collect()
    }

    /// Flips those bits back, as if only the path to the disk had been faulty.
    pub fn undo_rot(&self) {
        self.lock().nodes.iter_mut().for_each(|node| node.undo_rot(0, usize::MAX));
    }

    /// Simulates a process that stops mid-operation: after this many more writes, syncs and folder
    /// operations, all others fail until the next crash.
    pub fn stop_after(&self, changes: u64) {
        self.lock().faults.stop_after = Some(changes);
    }

    pub fn is_stopped(&self) -> bool {
        self.lock().faults.stop_after == Some(0)
    }

    /// Returns an independent disk with the same content and faults.
    pub fn copy(&self) -> MemoryDisk {
        MemoryDisk(Arc::new(Mutex::new(self.lock().clone())))
    }

    pub fn counts(&self) -> Counts {
        self.lock().counts
    }

    /// Returns a file's bytes as the running system sees them.
    pub fn content(&self, name: &str) -> io::Result<Vec<u8>> {
        let inner = self.lock();
        let node = inner.node_of(name)?;
        Ok(inner.nodes[node].bytes.clone())
    }

    /// Durably creates a file with the given content.
    pub fn put(&self, name: &str, bytes: &[u8]) {
        let mut inner = self.lock();
        let node = inner.nodes.len();
        inner.nodes.push(Inode { bytes: bytes.to_vec(), durable_length: bytes.len(), ..Inode::default() });
        inner.names.insert(name.to_owned(), node);
        inner.durable_names.insert(name.to_owned(), node);
    }

    /// Durably corrupts a file by passing its whole content to `change`.
    pub fn damage(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) -> io::Result<()> {
        let mut inner = self.lock();
        let node = inner.node_of(name)?;
        let node = &mut inner.nodes[node];
        change(&mut node.bytes);
        node.lost.clear();
        node.sync();
        Ok(())
    }
}

impl Disk for MemoryDisk {
    type File = MemoryFile;

    fn open(&self, name: &str, create: bool) -> io::Result<MemoryFile> {
        let mut inner = self.lock();
        let node = match inner.names.get(name) {
            Some(node) => *node,
            None if create => {
                let node = inner.nodes.len();
                inner.folder_operation(Operation::Create(name.to_owned(), node))?;
                inner.nodes.push(Inode::default());
                node
            }
            None => return Err(io::ErrorKind::NotFound.into()),
        };
        Ok(MemoryFile { disk: self.clone(), node, generation: inner.generation })
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.lock().names.keys().cloned().collect())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut inner = self.lock();
        let node = inner.node_of(name)?;
        inner.folder_operation(Operation::Remove(name.to_owned()))?;
        let length = inner.nodes[node].bytes.len();
        inner.charge_resize(length, 0)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut inner = self.lock();
        inner.node_of(from)?;
        inner.folder_operation(Operation::Rename(from.to_owned(), to.to_owned()))
    }

    fn sync_folder(&self) -> io::Result<()> {
        let mut inner = self.lock();
        inner.count_change()?;
        inner.counts.folder_syncs += 1;
        if inner.faults.sync_fails {
            return Err(io::Error::other("the sync failed"));
        }
        if !inner.faults.sync_lies {
            inner.operations.clear();
            inner.durable_names = inner.names.clone();
            inner.free_unnamed();
        }
        Ok(())
    }
}

impl MemoryFile {
    fn with<R>(
        &self,
        is_change: bool,
        action: impl FnOnce(&mut Inner, usize) -> io::Result<R>,
    ) -> io::Result<R> {
        let mut inner = self.disk.lock();
        if inner.generation != self.generation {
            return Err(io::Error::other("the process that opened this file is dead"));
        }
        if is_change {
            inner.count_change()?;
        }
        action(&mut inner, self.node)
    }
}

impl File for MemoryFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.with(false, |inner, node| {
            let bytes = &inner.nodes[node].bytes;
            let start = bytes.len().min(offset as usize);
            let length = buffer.len().min(bytes.len() - start);
            buffer[..length].copy_from_slice(&bytes[start..start + length]);
            inner.counts.reads += 1;
            inner.counts.read_bytes += length as u64;
            Ok(length)
        })
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.with(true, |inner, node| {
            let offset = offset as usize;
            inner.counts.writes += 1;
            inner.counts.written_bytes += bytes.len() as u64;
            if inner.faults.write_fails {
                let length = bytes.len() / 2;
                inner.nodes[node].write(offset, &bytes[..length]);
                return Err(io::Error::other("the write failed"));
            }
            let old = inner.nodes[node].bytes.len();
            inner.charge_resize(old, old.max(offset + bytes.len()))?;
            let written = inner.charge_overwrite(bytes.len());
            inner.nodes[node].write(offset, &bytes[..written]);
            if written < bytes.len() { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.with(true, |inner, node| {
            inner.counts.syncs += 1;
            let node = &mut inner.nodes[node];
            if inner.faults.sync_fails {
                let dirty = std::mem::take(&mut node.dirty);
                node.lost.extend(dirty);
                return Err(io::Error::other("the sync failed"));
            }
            if !inner.faults.sync_lies {
                node.sync();
            }
            Ok(())
        })
    }

    fn allocate(&self, length: u64) -> io::Result<()> {
        self.with(true, |inner, node| {
            let old = inner.nodes[node].bytes.len();
            if (length as usize) > old {
                inner.charge_resize(old, length as usize)?;
                inner.nodes[node].resize(length as usize);
            }
            Ok(())
        })
    }

    fn length(&self) -> io::Result<u64> {
        self.with(false, |inner, node| Ok(inner.nodes[node].bytes.len() as u64))
    }

    fn set_length(&self, length: u64) -> io::Result<()> {
        self.with(true, |inner, node| {
            let old = inner.nodes[node].bytes.len();
            inner.charge_resize(old, length as usize)?;
            inner.nodes[node].resize(length as usize);
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(disk: &MemoryDisk, name: &str) -> Vec<u8> {
        disk.content(name).unwrap()
    }

    #[test]
    fn crash_keeps_synced_bytes_and_tears_others_by_sector() {
        let (mut kept, mut gone, mut torn) = (0, 0, 0);
        for seed in 0..200 {
            let disk = MemoryDisk::new();
            let file = disk.open("a", true).unwrap();
            file.write_at(0, &[1; 2048]).unwrap();
            file.sync().unwrap();
            disk.sync_folder().unwrap();
            file.write_at(512, &[2; 1024]).unwrap();
            disk.crash(seed);
            let bytes = read(&disk, "a");
            assert!(bytes[..512].iter().chain(&bytes[1536..]).all(|byte| *byte == 1), "seed {seed}");
            let sectors: Vec<u8> = bytes[512..1536].chunks(512).map(|sector| sector[0]).collect();
            assert!(bytes[512..1536].chunks(512).all(|sector| sector.iter().all(|byte| *byte == sector[0])));
            match sectors[..] {
                [2, 2] => kept += 1,
                [1, 1] => gone += 1,
                _ => torn += 1,
            }
            assert!(file.sync().is_err(), "handle is invalid after a crash");
        }
        assert!(kept > 10 && gone > 10 && torn > 10, "{kept} {gone} {torn}");
    }

    #[test]
    fn folder_operations_need_a_folder_sync() {
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..200 {
            let disk = MemoryDisk::new();
            disk.put("a", b"old");
            disk.open("b", true).unwrap().sync().unwrap();
            disk.rename("a", "c").unwrap();
            disk.crash(seed);
            seen.insert(disk.list().unwrap().join(" "));
        }
        assert_eq!(seen.into_iter().collect::<Vec<_>>(), ["a", "a b", "b c", "c"]);
        let disk = MemoryDisk::new();
        disk.put("a", b"old");
        disk.rename("a", "c").unwrap();
        disk.sync_folder().unwrap();
        disk.crash(3);
        assert_eq!(disk.list().unwrap(), ["c"]);
    }

    #[test]
    fn failed_sync_loses_data_despite_later_success() {
        let disk = MemoryDisk::new();
        disk.put("a", &[1; 512]);
        let file = disk.open("a", false).unwrap();
        file.write_at(0, &[2; 512]).unwrap();
        disk.fail_syncs(true);
        assert!(file.sync().is_err());
        disk.fail_syncs(false);
        file.sync().unwrap();
        assert_eq!(read(&disk, "a"), [2; 512], "data is still cached");
        disk.copy().crash(1);
        let copy = disk.copy();
        copy.crash(1);
        assert_eq!(read(&copy, "a"), [1; 512], "data is not on disk");
        file.write_at(0, &[2; 512]).unwrap();
        file.sync().unwrap();
        disk.crash(1);
        assert_eq!(read(&disk, "a"), [2; 512], "rewritten data is durable");
    }

    #[test]
    fn lying_sync_can_lose_data() {
        let lost = (0..50).filter(|seed| {
            let disk = MemoryDisk::new();
            disk.put("a", &[1; 512]);
            disk.lie_about_sync(true);
            let file = disk.open("a", false).unwrap();
            file.write_at(0, &[2; 512]).unwrap();
            file.sync().unwrap();
            disk.crash(*seed);
            read(&disk, "a")[0] == 1
        });
        assert!(lost.count() > 5);
    }

    #[test]
    fn growth_consumes_space_and_removal_frees_it() {
        let disk = MemoryDisk::new();
        disk.limit_space(Some(1000));
        let file = disk.open("a", true).unwrap();
        file.allocate(900).unwrap();
        file.write_at(0, &[1; 900]).unwrap();
        assert_eq!(file.allocate(2000).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(file.write_at(900, &[1; 200]).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(file.length().unwrap(), 900);
        disk.remove("a").unwrap();
        disk.open("b", true).unwrap().allocate(1000).unwrap();
    }

    #[test]
    fn copy_on_write_overwrites_consume_space() {
        let disk = MemoryDisk::new();
        disk.put("a", &[1; 2048]);
        disk.limit_space(Some(1100));
        let file = disk.open("a", false).unwrap();
        file.write_at(0, &[2; 2048]).unwrap();
        disk.copy_on_write(true);
        assert_eq!(file.write_at(0, &[3; 2048]).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(
            read(&disk, "a"),
            [[3; 1024], [2; 1024]].concat(),
            "only the sectors that fit are written"
        );
        file.write_at(0, &[4; 76]).unwrap();
        assert!(file.write_at(0, &[4; 1]).is_err());
        disk.limit_space(None);
        file.write_at(0, &[4; 2048]).unwrap();
    }

    #[test]
    fn stopped_process_makes_no_changes() {
        let disk = MemoryDisk::new();
        disk.stop_after(2);
        let file = disk.open("a", true).unwrap();
        file.write_at(0, b"x").unwrap();
        assert!(disk.is_stopped());
        assert!(file.write_at(0, b"y").is_err() && file.sync().is_err() && disk.remove("a").is_err());
        disk.kill();
        assert_eq!(read(&disk, "a"), b"x");
        disk.open("a", false).unwrap().write_at(0, b"z").unwrap();
    }
}
