//! Redis' files: reading RDB and append-only files into a dataset, and writing a backup as an RDB file.
//!
//! `files` finds the files, `loader` reads them with the RDB reader of `consort-data`, `replay` runs their
//! commands on each `database`, and `select` decides what is restored. `write` is the other direction.
//! The keys of RDB data wait in `base`.

mod base;
mod database;
mod files;
mod loader;
mod replay;
mod select;
mod write;

use consort_client::terminal;
pub use files::parse_manifest;
use loader::FileChunks;
pub use loader::Loader;
pub use select::Selected;
pub use write::{Destination, Written, write};

pub use crate::arguments::Choices;
use crate::arguments::Source;
use crate::store::Store;
use crate::time::now_ms;

/// Reads the source if it is one of Redis' files or a folder with one, and prints what is left out. Only keys
/// with one of `prefixes`, if there are any, need to be supported.
pub async fn read(source: &Source, prefixes: &[String]) -> Result<Option<Selected>, String> {
    let selected = load(source, prefixes).await?;
    for warning in selected.iter().flat_map(|selected| &selected.warnings) {
        terminal::error(format_args!("warning: {warning}"));
    }
    Ok(selected)
}

async fn load(source: &Source, prefixes: &[String]) -> Result<Option<Selected>, String> {
    let Some(found) = files::find(&source.location, source.access).await? else {
        return match source.choices == Choices::default() {
            true => Ok(None),
            false => Err(format!(
                "--database, --drop-field-expiry and --skip-unsupported apply only to Redis' files, and {} \
                 holds none",
                source.store()?
            )),
        };
    };
    let (location, parts) = (found.store.locate(&found.name), found.parts().await?);
    let mut loader = Loader::new(now_ms(), source.to);
    if files::is_part(&found.name) {
        loader
            .warnings
            .push(format!("{location} is one part of an append-only file; name its folder for all"));
    }
    let mut total_bytes = 0;
    for (name, number) in parts.iter().zip(1..) {
        let (file, is_last) = (found.store.locate(name), number == parts.len());
        total_bytes += match found.store.child(name) {
            Store::Folder(path) => {
                let (chunks, bytes) =
                    FileChunks::open(&path).map_err(|error| format!("cannot read {file}: {error}"))?;
                loader.load(&file, chunks, is_last).map(|()| bytes)?
            }
            Store::S3(_) => {
                let content = found.store.get(name, u64::MAX).await?;
                loader.load(&file, content.clone(), is_last).map(|()| content.len() as u64)?
            }
        };
    }
    if total_bytes == 0 {
        return Err(format!("{location} is empty"));
    }
    let prefixes: Vec<_> = prefixes.iter().map(String::as_bytes).collect();
    loader.select(&location, source.choices, &prefixes).map(Some)
}

#[cfg(test)]
mod tests;
