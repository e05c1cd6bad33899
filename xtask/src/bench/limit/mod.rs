//! The hardware limit: a bare server that makes each batch of writes durable on a majority of three and does
//! nothing else (no terms, log indexes, recovery or forwarding). Its throughput shows the speed of the disk
//! and loopback, and a real system's fraction of it shows how well that system uses the machine.
//!
//! The leader accepts `SET` and `GET` in RESP and collects writes while the previous batch is in flight. It
//! sends each batch to two followers and its own log thread, and replies once two of the three have synced
//! it. The log is a preallocated circular file, since syncing a write to allocated blocks is cheapest.

mod follower;
mod leader;

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const LOG_BYTES: u64 = 64 << 20;

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// The loopback port to listen on.
    #[arg(long)]
    port: u16,
    /// The log file.
    #[arg(long)]
    log: PathBuf,
    /// The followers' ports. Without any, this process is a follower.
    #[arg(long, value_delimiter = ',')]
    followers: Vec<u16>,
}

pub fn run(arguments: &Arguments) -> Result<(), String> {
    let log = Log::create(&arguments.log).map_err(|error| format!("{}: {error}", arguments.log.display()))?;
    let outcome = match arguments.followers.as_slice() {
        [] => follower::run(arguments.port, log),
        followers => leader::run(arguments.port, followers, log),
    };
    outcome.map_err(|error| format!("limit server: {error}"))
}

struct Log {
    file: File,
    position: u64,
}

impl Log {
    fn create(path: &Path) -> io::Result<Self> {
        let file = File::create(path)?;
        let zeros = vec![0; 1 << 20];
        for piece in 0..LOG_BYTES >> 20 {
            file.write_all_at(&zeros, piece << 20)?;
        }
        file.sync_all()?;
        Ok(Log { file, position: 0 })
    }

    /// Writes `bytes` and returns once they are on disk.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.position + bytes.len() as u64 > LOG_BYTES {
            self.position = 0;
        }
        self.file.write_all_at(bytes, self.position)?;
        self.position += bytes.len() as u64;
        self.file.sync_data()
    }
}
