//! Stores each export's checkpoint in `exports/<replication id>`, so that its replica can continue after a
//! broken connection or a restart. The files are not synced: an old one is valid, and the loss of one costs a
//! full copy.

use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use consort_cluster::export::{Checkpoint, Export};

use super::stream::Stream;

const FOLDER: &str = "exports";
const FILE_VERSION: u8 = 1;
const MAX_FILES: usize = 32;
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// A checkpoint, the offset from which it holds, and the one up to which its latest positions do.
type Saved = (Checkpoint, u64, u64);

/// The checkpoint for a replica that has this many bytes of the stream with this id.
pub(super) fn load(data: &Path, (id, offset): (&str, u64)) -> Option<Checkpoint> {
    let name = Some(id).filter(|id| id.bytes().all(|byte| byte.is_ascii_hexdigit()))?;
    let bytes = fs::read(data.join(FOLDER).join(name)).ok()?;
    let (content, _) =
        bytes.split_last_chunk().filter(|(content, sum)| crc32fast::hash(content).to_le_bytes() == **sum)?;
    let (mut checkpoint, first, last): Saved =
        postcard::from_bytes(content.strip_prefix(&[FILE_VERSION])?).ok()?;
    checkpoint.latest.take_if(|_| offset > last);
    (offset >= first).then_some(checkpoint)
}

fn store(path: &Path, saved: &Saved) -> io::Result<()> {
    let mut bytes = postcard::to_extend(saved, vec![FILE_VERSION]).map_err(io::Error::other)?;
    bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
    let (folder, temporary) = (path.with_file_name(""), path.with_extension("new"));
    fs::create_dir_all(&folder)?;
    fs::write(&temporary, bytes)?;
    fs::rename(temporary, path)?;
    let dated = |file: fs::DirEntry| Some((file.metadata().ok()?.modified().ok()?, file.path()));
    let mut files = Vec::from_iter(fs::read_dir(folder)?.flatten().filter_map(dated));
    files.sort_unstable();
    files.iter().rev().skip(MAX_FILES).for_each(|(_, old)| _ = fs::remove_file(old));
    Ok(())
}

/// Runs on its own thread, since a disk that hangs must stop neither the worker nor the export.
fn write_all(path: PathBuf, updates: mpsc::Receiver<Option<Saved>>) {
    let mut has_warned = false;
    for first in &updates {
        let Some(saved) = updates.try_iter().last().unwrap_or(first) else {
            return drop(fs::remove_file(path));
        };
        if let Err(error) = store(&path, &saved)
            && !std::mem::replace(&mut has_warned, true)
        {
            tracing::warn!(%error, "cannot save an export's checkpoint: its replica may need a full copy");
        }
    }
}

/// Saves regularly, and when it is dropped.
pub(super) struct Checkpoints {
    writer: mpsc::Sender<Option<Saved>>,
    acknowledged: Option<Saved>,
    unacknowledged: Option<Saved>,
    save_at: Instant,
}

impl Checkpoints {
    pub fn new(data: &Path, stream: &Stream, resumed: Option<(Checkpoint, u64)>) -> Checkpoints {
        let (path, (writer, updates)) = (data.join(FOLDER).join(&stream.id), mpsc::channel());
        if let Err(error) = thread::Builder::new().name("export".into()).spawn(|| write_all(path, updates)) {
            tracing::warn!(%error, "cannot save an export's checkpoints");
        }
        let acknowledged = resumed.map(|(checkpoint, offset)| (checkpoint, offset, offset));
        Checkpoints { writer, acknowledged, unacknowledged: None, save_at: Instant::now() }
    }

    /// Call it when the stream has all steps of the export, before any more of it is sent.
    pub fn update(&mut self, export: &Export, stream: &Stream) {
        let next = self.unacknowledged.take().or_else(|| Some((export.checkpoint()?, stream.keys_end, 0)));
        match &next {
            Some((_, first, _)) if Some(*first) <= stream.progress.acknowledged => self.acknowledged = next,
            _ => self.unacknowledged = next,
        }
        let Some((checkpoint, _, last)) = &mut self.acknowledged else { return };
        (checkpoint.latest, *last) = (Some(export.latest_positions()), stream.progress.offset);
        if self.save_at <= Instant::now() {
            self.save_at = Instant::now() + SAVE_INTERVAL;
            let _ = self.writer.send(self.acknowledged.clone());
        }
    }

    /// The replica needs a full copy.
    pub fn discard(&mut self) {
        self.acknowledged = None;
    }
}

impl Drop for Checkpoints {
    fn drop(&mut self) {
        let _ = self.writer.send(self.acknowledged.take());
    }
}
