//! The files `outdated` and `duplicate`, which keep a rejected copy of a data folder from starting again. At
//! a later start, the peer that knows better or the original may be down.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use consort_cluster::folder_history::Verdict;

use crate::Error;

pub const FILES: [&str; 2] = ["outdated", "duplicate"];
const MANUAL: &str = "docs/how-to/recovery.md";

fn path(data: &Path, verdict: Verdict) -> PathBuf {
    data.join(FILES[verdict as usize])
}

pub fn record(data: &Path, verdict: Verdict) -> io::Result<()> {
    // Empty, so that it fits on a full disk.
    File::create(path(data, verdict))?;
    File::open(data)?.sync_all()
}

pub fn load(data: &Path) -> Option<Verdict> {
    [Verdict::Duplicate, Verdict::Outdated].into_iter().find(|verdict| path(data, *verdict).exists())
}

pub fn remove(data: &Path, verdict: Verdict) -> Result<(), Error> {
    let path = path(data, verdict);
    fs::remove_file(&path).map_err(Error::io("remove", &path))
}

pub fn advice(data: &Path, verdict: Verdict) -> String {
    match verdict {
        Verdict::Outdated => format!(
            "the data folder {} is an outdated copy: it lacks writes or votes that this node has confirmed \
             to its peers. Put back the current folder, or start with --rebuild to fetch the data \
             from the other nodes ({MANUAL})",
            data.display()
        ),
        Verdict::Duplicate => format!(
            "another process runs as this node, on another copy of its data folder. To add a node, give it \
             a new name and an empty folder. If the other process is gone for good, remove {} and start \
             again ({MANUAL})",
            path(data, verdict).display()
        ),
    }
}
