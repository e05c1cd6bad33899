//! Flips bits in the snapshots of running nodes, and checks that the nodes replace those files.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use consort_check::Finding;

use crate::checker::{Verdict, invalid, simple_verdict};

const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub struct Rot {
    damaged: usize,
    pending: Vec<PathBuf>,
    unrepaired: Vec<PathBuf>,
}

impl Rot {
    /// Damages every snapshot in a data folder. Returns false if it has none.
    pub fn damage(&mut self, data: &Path) -> bool {
        let entries = |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten();
        // Listed first, so that no repair is damaged in turn.
        let mut files: Vec<PathBuf> = entries(data)
            .flat_map(|shard| entries(&shard.path()))
            .filter(|file| file.file_name().to_string_lossy().starts_with("snap-"))
            .map(|file| file.path())
            .collect();
        // Unfinished snapshots have an extension, and any may be deleted meanwhile.
        files.retain(|file| file.extension().is_none() && flip(file).is_ok());
        self.damaged += files.len();
        self.pending.extend_from_slice(&files);
        !files.is_empty()
    }

    /// Restores the files that are not replaced in time, so that the run can go on.
    pub async fn await_repair(&mut self) {
        let damaged_at = Instant::now();
        while self.pending.iter().any(|file| file.exists()) && damaged_at.elapsed() < REPAIR_TIMEOUT {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        self.unrepaired.extend(self.pending.drain(..).filter(|file| flip(file).is_ok()));
    }

    pub fn verdict(&self) -> Option<Verdict> {
        let finding = self.unrepaired.first().map_or(Finding::Valid, |file| {
            let (count, file) = (self.unrepaired.len(), file.display());
            invalid(
                "damage remains",
                format!("{count} files were still damaged after {REPAIR_TIMEOUT:?}, such as {file}"),
            )
        });
        (self.damaged > 0)
            .then(|| simple_verdict("damaged snapshots are replaced", "scrubbing", finding, self.damaged))
    }
}

fn flip(path: &Path) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let (middle, mut byte) = (file.metadata()?.len() / 2, [0]);
    file.read_exact_at(&mut byte, middle)?;
    file.write_all_at(&[byte[0] ^ 1], middle)
}
