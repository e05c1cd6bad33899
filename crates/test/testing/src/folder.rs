//! Temporary folders.

use std::fs;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

/// An empty folder with a unique name; removed when dropped. Declare it after the processes that use it in a
/// struct, so that they are dropped first.
#[derive(Debug)]
pub struct Folder {
    path: PathBuf,
    is_kept_on_failure: bool,
}

impl Folder {
    pub fn new(name: &str) -> Folder {
        Folder::within(&std::env::temp_dir(), name)
    }

    pub fn within(parent: &Path, name: &str) -> Folder {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let path = parent.join(format!("consort-{name}-{}-{number}", std::process::id()));
        // A killed test may have left the folder behind, and process ids are reused.
        let _ = fs::remove_dir_all(&path);
        fs::create_dir_all(&path).expect("create a temporary folder");
        Folder { path, is_kept_on_failure: false }
    }

    /// Keeps the folder, for its logs, if the test fails.
    pub fn kept_on_failure(mut self) -> Folder {
        self.is_kept_on_failure = true;
        self
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Default for Folder {
    fn default() -> Folder {
        Folder::new("test")
    }
}

impl Deref for Folder {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.path
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if self.is_kept_on_failure && std::thread::panicking() {
            eprintln!("the logs are in {}", self.path.display());
        } else {
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}
