//! The folder of a local cluster's nodes. It is emptied at each start and may be removed in the end, so it has to be one that we made.

use std::fs;
use std::path::Path;

use consort_storage::FolderLock;

use crate::machine;

/// Is there in each folder that is ours.
const MARKER: &str = "made-by-consort-verify";

/// Makes the folder anew. It is ours alone as long as the lock is there.
///
/// # Errors
/// It holds what is not ours, another run is going on in it, or it cannot be written.
pub fn make(folder: &Path) -> Result<FolderLock, String> {
    let failed = |error: std::io::Error| format!("cannot write {}: {error}", folder.display());
    let holds_something = fs::read_dir(folder).is_ok_and(|mut entries| entries.next().is_some());
    if holds_something && !folder.join(MARKER).exists() {
        return Err(format!(
            "{} is not empty and not of an earlier run of consort verify, which would empty it: move it away, or choose another --out",
            folder.display()
        ));
    }
    let lock = || {
        FolderLock::take(folder).map_err(|error| format!("is another consort verify running there? {error}"))
    };
    drop(lock()?);
    machine::take_out_leftovers(folder);
    fs::remove_dir_all(folder).map_err(failed)?;
    fs::create_dir_all(folder).map_err(failed)?;
    fs::write(folder.join(MARKER), "").map_err(failed)?;
    lock()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_folder_that_is_ours_is_emptied() {
        let folder = std::env::temp_dir().join(format!("consort-verify-folder-{}", std::process::id()));
        let of_user = folder.join("thesis");
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir_all(&folder).expect("a folder");
        fs::write(&of_user, "text").expect("a file");
        let refused = make(&folder).expect_err("it holds what is not ours");
        assert!(refused.contains("choose another --out"), "{refused}");
        assert_eq!(fs::read_to_string(&of_user).expect("it is still there"), "text");

        fs::remove_file(&of_user).expect("a file");
        let lock = make(&folder).expect("it is empty");
        fs::write(folder.join("n1"), "").expect("a file");
        let refused = make(&folder).expect_err("somebody is there");
        assert!(refused.contains("another consort verify"), "{refused}");
        assert!(folder.join("n1").exists());
        drop(lock);
        make(&folder).expect("it is ours");
        assert!(!folder.join("n1").exists());
        let _ = fs::remove_dir_all(&folder);
    }
}
