//! Keeps other users of the machine out of the data folder.
//!
//! A folder that already has contents keeps its mode, because other programs may depend on it.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

const STICKY: u32 = 0o1000;

/// Gives mode 0700 to a folder that was created for the node and is still empty.
pub fn restrict_if_empty(folder: &Path) {
    let is_empty = fs::read_dir(folder).is_ok_and(|mut entries| {
        entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found"))
    });
    // The sticky bit marks a folder that many users share.
    if is_empty && mode(folder).is_some_and(|mode| mode & STICKY == 0) {
        // This fails for a volume that belongs to another user, which `warning` then reports.
        let _ = fs::set_permissions(folder, Permissions::from_mode(0o700));
    }
}

/// Access for the group is not reported: Kubernetes' `fsGroup` and backup programs use it on purpose.
pub fn warning(folder: &Path) -> Option<String> {
    let mode = mode(folder).filter(|mode| mode & 0o007 != 0)? & 0o777;
    let folder = folder.display();
    Some(format!("the data folder is open to all users (mode {mode:04o}); run chmod 700 {folder}"))
}

fn mode(folder: &Path) -> Option<u32> {
    Some(fs::metadata(folder).ok()?.permissions().mode())
}

#[cfg(test)]
mod tests {
    use super::*;
    use consort_testing::Folder;

    #[test]
    fn only_an_empty_folder_of_one_user_is_restricted() {
        for (before, entry, after, warns) in [
            (0o755, "lost+found", 0o700, false),
            (0o755, "shard-0", 0o755, true),
            (0o770, "shard-0", 0o770, false),
            (0o1777, "lost+found", 0o1777, true),
        ] {
            let folder = Folder::default();
            fs::create_dir(folder.path().join(entry)).unwrap();
            fs::set_permissions(folder.path(), Permissions::from_mode(before)).unwrap();
            restrict_if_empty(folder.path());
            assert_eq!(mode(folder.path()).unwrap() & 0o7777, after);
            assert_eq!(warning(folder.path()).is_some(), warns, "{before:o}");
        }
    }
}
