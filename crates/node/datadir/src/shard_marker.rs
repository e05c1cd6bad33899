//! The shard marker, `shard.toml`, which ties a shard's folder to its data folder. It holds the format id
//! from `node.toml` and the shard index.
//!
//! Without it, a missing shard folder (an unmounted disk, a manual deletion) would be silently recreated,
//! losing its votes and acknowledged entries. Markers are therefore durable before `node.toml` is, and the
//! node refuses to start unless it finds every marker with a log beside it.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use consort_config::Config;
use consort_storage::log::is_segment;
use serde::{Deserialize, Serialize};

use crate::identity::{Identity, hexadecimal, replace_file};
use crate::{Error, shard_folder};

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Marker {
    #[serde(with = "hexadecimal")]
    format: u64,
    shard: u32,
}

/// The marker and the temporary file through which it is written.
const NAMES: [&str; 2] = ["shard.toml", "shard.new"];

/// Durably creates every shard's folder and marker.
pub fn write(data: &Path, identity: &Identity) -> Result<(), Error> {
    for shard in 0..identity.workers {
        let folder = shard_folder(data, shard as usize);
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&folder)
            .map_err(Error::io("create", &folder))?;
        let marker = Marker { format: identity.format, shard };
        let text = toml::to_string(&marker).map_err(Error::encoding("a marker"))?;
        replace_file(&path(&folder), text.as_bytes())?;
    }
    // Sync the folders' directory entries. Writing `node.toml` would do so too, but not in the required
    // order.
    fs::File::open(data).and_then(|data| data.sync_all()).map_err(Error::io("sync", data))
}

/// Checks that every shard's folder belongs to `identity`.
pub fn check(config: &Config, identity: &Identity) -> Result<(), Error> {
    for shard in 0..identity.workers {
        let folder = shard_folder(&config.data, shard as usize);
        check_one(&folder, &Marker { format: identity.format, shard }).map_err(|reason| {
            Error::Damaged(format!(
                "{} does not belong to the node.toml beside it: {reason}. Starting without it would lose \
                 votes and acknowledged writes. Restore the folder; if it is lost, start this node with \
                 --rebuild",
                folder.display()
            ))
        })?;
    }
    Ok(())
}

fn check_one(folder: &Path, expected: &Marker) -> Result<(), String> {
    let path = path(folder);
    let text = match fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let missing = if folder.exists() { NAMES[0] } else { "the folder" };
            return Err(format!("{missing} is missing"));
        }
        Err(error) => return Err(format!("cannot read {}: {error}", NAMES[0])),
    };
    let found: Marker = toml::from_str(&text).map_err(|error| format!("{} is damaged: {error}", NAMES[0]))?;
    if found != *expected {
        return Err(format!(
            "it belongs to shard {} of format {:016x}, not to shard {} of format {:016x}",
            found.shard, found.format, expected.shard, expected.format
        ));
    }
    let files = fs::read_dir(folder).map_err(|error| format!("it cannot be read: {error}"))?;
    // Formatting creates a log for every shard.
    match files.flatten().any(|file| file.file_name().to_str().is_some_and(is_segment)) {
        true => Ok(()),
        false => Err("its log is missing (the wal-* files)".into()),
    }
}

/// Whether the folder is missing or holds only a marker, as after interrupted formatting.
pub(crate) fn is_unused(folder: &Path) -> Result<bool, Error> {
    let read = || -> io::Result<bool> {
        for entry in fs::read_dir(folder)? {
            let name = entry?.file_name();
            if !NAMES.iter().any(|known| name.to_str() == Some(known)) {
                return Ok(false);
            }
        }
        Ok(true)
    };
    match read() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        result => result.map_err(Error::io("read", folder)),
    }
}

pub fn path(folder: &Path) -> PathBuf {
    folder.join(NAMES[0])
}

#[cfg(test)]
mod tests {
    use consort_types::NodeId;

    use super::*;

    #[test]
    fn missing_emptied_or_foreign_shard_folder_is_detected() {
        let folder = consort_testing::Folder::default();
        let mut config = consort_config::testing::three_nodes();
        config.data = folder.path().to_path_buf();
        config.workers = Some(2);
        let identity = Identity::new(&config, NodeId(1), 5);
        assert!(check(&config, &identity).is_err());
        write(&config.data, &identity).unwrap();
        let second = shard_folder(folder.path(), 1);
        assert!(is_unused(&second).unwrap());
        let logs = [0, 1].map(|shard| shard_folder(folder.path(), shard).join("wal-00000001"));
        logs.iter().for_each(|log| fs::write(log, "entries").unwrap());
        assert!(!is_unused(&second).unwrap());
        check(&config, &identity).unwrap();

        let refusal = |expected: &str| {
            let text = check(&config, &identity).unwrap_err().to_string();
            assert!(
                text.contains(expected) && text.contains("shard-1") && text.contains("--rebuild"),
                "{text}"
            );
        };
        fs::rename(&logs[1], second.join("free-0")).unwrap();
        refusal("its log is missing");
        fs::remove_file(path(&second)).unwrap();
        refusal("shard.toml is missing");
        fs::copy(path(&shard_folder(folder.path(), 0)), path(&second)).unwrap();
        refusal("belongs to shard 0");
        fs::write(path(&second), "format").unwrap();
        refusal("damaged");
        fs::remove_dir_all(&second).unwrap();
        refusal("the folder is missing");
        assert!(is_unused(&second).unwrap());

        write(&config.data, &Identity::new(&config, NodeId(1), 5)).unwrap();
        assert!(
            check(&config, &identity).unwrap_err().to_string().contains("of format"),
            "the marker has another format id"
        );
    }
}
