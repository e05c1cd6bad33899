//! Records which users and settings of Redis' configuration files the catalogue has received, so that a start
//! applies only what the operator has changed since.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use consort_config::redis_server::UserRules;
use sha2::{Digest, Sha256};

use crate::identity::{Identity, replace_file};
use crate::{Error, read_text};

const FILE: &str = "redis-settings";

/// The [`digest`] of each value by its name. An empty digest means that the value is unknown.
pub type Digests = BTreeMap<String, String>;

/// Values hold passwords.
pub fn digest(value: &str) -> String {
    Sha256::digest(value).iter().map(|byte| format!("{byte:02x}")).collect()
}

pub fn of_users(users: &UserRules) -> impl Iterator<Item = (String, String)> {
    users.iter().map(|(name, rules)| (format!("user {name}"), digest(&rules.join("\n"))))
}

pub fn load(folder: &Path) -> Result<Digests, Error> {
    let entry = |line: &str| {
        let (name, digest) = line.rsplit_once('=').unwrap_or((line, ""));
        (name.into(), digest.into())
    };
    Ok(read_text(&folder.join(FILE))?.unwrap_or_default().trim().lines().map(entry).collect())
}

/// Whether the node has joined a cluster, and has stored no record since.
pub fn has_just_joined(folder: &Path) -> Result<bool, Error> {
    Ok(!folder.join(FILE).exists() && Identity::load(folder)?.is_some_and(|it| it.joined))
}

pub fn store(folder: &Path, digests: &Digests) -> Result<(), Error> {
    if *digests == load(folder)? && !has_just_joined(folder)? {
        return Ok(());
    }
    let lines: String = digests.iter().map(|(name, digest)| format!("{name}={digest}\n")).collect();
    replace_file(&folder.join(FILE), lines.as_bytes())
}

/// Replaces one of the operator's files. A link to it and its mode stay, and a crash leaves it whole.
pub fn replace_configuration(path: &Path, text: &[u8]) -> Result<(), Error> {
    let target =
        path.canonicalize().or_else(|_| std::path::absolute(path)).map_err(Error::io("find", path))?;
    let temporary = target.with_added_extension("consort.tmp");
    let replace = || {
        let _ = fs::remove_file(&temporary);
        let mut file = File::create_new(&temporary)?;
        if let Ok(earlier) = target.metadata() {
            file.set_permissions(earlier.permissions())?;
        }
        file.write_all(text).and_then(|()| file.sync_all())?;
        fs::rename(&temporary, &target)?;
        File::open(target.parent().unwrap_or(&target))?.sync_all()
    };
    replace().inspect_err(|_| _ = fs::remove_file(&temporary)).map_err(Error::io("write", path))
}
