//! The content of one of Redis' files, decrypted if it is an age file.

use std::fs::File;
use std::io::{self, Cursor, Read};
use std::path::Path;

use bytes::Bytes;
use consort_client::terminal;
use consort_data::rdb::Source;

use crate::encryption::{Identities, MAGIC};
use crate::store::Store;

const CHUNK_BYTES: usize = 1 << 20;

/// Reads block, so they are complete when first polled.
pub struct Chunks {
    input: Box<dyn Read>,
    pub is_empty: bool,
}

impl Chunks {
    pub async fn open(store: &Store, name: &str, identities: &Identities) -> Result<Chunks, String> {
        let file = store.locate(name);
        let unreadable = |error| format!("cannot read {file}: {error}");
        let mut input: Box<dyn Read> = match store.child(name) {
            Store::Folder(path) => Box::new(open_regular(&path).map_err(unreadable)?),
            Store::S3(_) => Box::new(Cursor::new(store.get(name, u64::MAX).await?)),
        };
        let mut start = read_up_to(&mut input, MAGIC.len()).map_err(unreadable)?;
        if start == MAGIC {
            let reader = identities.reader(MAGIC.chain(input));
            input = Box::new(reader.map_err(|reason| format!("{file} {reason}"))?);
            start = read_up_to(&mut input, 1).map_err(unreadable)?;
        } else if !identities.is_empty() {
            terminal::error(format_args!("warning: {file} is not encrypted"));
        }
        Ok(Chunks { is_empty: start.is_empty(), input: Box::new(Cursor::new(start).chain(input)) })
    }
}

impl Source for Chunks {
    async fn chunk(&mut self) -> io::Result<Bytes> {
        read_up_to(&mut self.input, CHUNK_BYTES)
    }
}

/// Opening a named pipe would wait forever.
fn open_regular(path: &Path) -> io::Result<File> {
    match path.metadata()?.is_file() {
        true => File::open(path),
        false => Err(io::Error::other("it is not a regular file")),
    }
}

fn read_up_to(input: impl Read, length: usize) -> io::Result<Bytes> {
    let mut bytes = Vec::with_capacity(length);
    input.take(length as u64).read_to_end(&mut bytes).map(|_| bytes.into())
}
