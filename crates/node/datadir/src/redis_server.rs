//! The data folder of `consort redis-server`.
//!
//! A marker is in the folder from its creation until just before its first client. A folder with the marker
//! may hold a part of Redis' files and nothing else, so the next start empties it.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use consort_config::{Config, Secret};
use consort_storage::FolderLock;
use sha2::{Digest, Sha256};

use crate::identity::{self, replace_file};
use crate::{Error, format, permissions};

const MARKER: &str = "loading";
const SETTINGS: &str = "redis-settings";
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);

/// For other ways of starting a node: refuses a partly loaded folder, and names Redis' files in a new one.
pub fn check(config: &Config) -> Result<(), Error> {
    if config.redis_ports.is_none() && config.data.join(MARKER).exists() {
        let folder = config.data.display();
        return Err(Error::Refused(format!("{folder} is partly loaded: run consort redis-server again")));
    }
    if config.redis_ports.is_none() && !identity::path(&config.data).exists() {
        let is_of_redis = |path: &PathBuf| {
            path.ends_with("appendonlydir") || path.extension().is_some_and(|it| it == "rdb" || it == "aof")
        };
        for path in entries(&config.data).filter(is_of_redis) {
            tracing::warn!("{} is not loaded; use consort backup restore", path.display());
        }
    }
    Ok(())
}

/// Scripts start Redis again as soon as `SHUTDOWN` returns, when a node is still closing its log.
fn lock(folder: &Path) -> io::Result<FolderLock> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match FolderLock::acquire(folder) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock && Instant::now() < deadline => {
                std::thread::sleep(LOCK_TIMEOUT / 100)
            }
            result => return result,
        }
    }
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}

#[derive(Debug)]
pub struct RedisFolder {
    path: PathBuf,
    /// It has never served a client.
    pub is_new: bool,
}

impl RedisFolder {
    /// Also gives `config` the peer port and the peer secret that it lacks.
    pub fn open(config: &mut Config) -> Result<RedisFolder, Error> {
        let path = config.data.clone();
        permissions::restrict(&path);
        let _lock = lock(&path).map_err(Error::io("open", &path))?;
        let (marker, identity) = (path.join(MARKER), identity::path(&path));
        let folder = RedisFolder { is_new: marker.exists() || !identity.exists(), path: path.clone() };
        if marker.exists() {
            format::remove_data(config)?;
            if identity.exists() {
                fs::remove_file(&identity).map_err(Error::io("remove", &identity))?;
            }
        } else if folder.is_new {
            format::check_unused(config)?;
            replace_file(&marker, b"")?;
            for other in entries(Path::new(".")).filter(|it| it.join("peer-port").exists()).take(3) {
                tracing::warn!(
                    "{} holds the data of another port, which is not served here",
                    other.display()
                );
            }
        }
        // Whoever joins can read all data, and Redis has no such port.
        if !config.authenticates_peers() {
            let mut secret = folder.read("peer-secret")?;
            if secret.is_empty() {
                secret = [(); 4].map(|()| format!("{:016x}", consort_process::random::number())).concat();
                replace_file(&path.join("peer-secret"), secret.as_bytes())?;
            }
            config.peer_secret = Secret::new(Some(&secret));
        }
        if config.listen_peer.port == 0 {
            let last = folder.read("peer-port")?.parse().unwrap_or(0);
            let bind = |port: u16| TcpListener::bind(("127.0.0.1", port))?.local_addr();
            let port = bind(last).or_else(|_| bind(0)).map_err(Error::io("find a port for", &path))?.port();
            if port != last {
                replace_file(&path.join("peer-port"), port.to_string().as_bytes())?;
            }
            (config.listen_peer.port, config.nodes[0].peer.port) = (port, port);
        }
        Ok(folder)
    }

    fn read(&self, name: &str) -> Result<String, Error> {
        let path = self.path.join(name);
        match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
            text => Ok(text.map_err(Error::io("read", &path))?.trim().into()),
        }
    }

    /// The settings that earlier starts have put into the catalogue, with the [digests](Self::digest) of
    /// their values. An empty digest means that the value is unknown.
    pub fn settings(&self) -> Result<BTreeMap<String, String>, Error> {
        let entry = |line: &str| {
            let (name, digest) = line.rsplit_once('=').unwrap_or((line, ""));
            (name.into(), digest.into())
        };
        Ok(self.read(SETTINGS)?.lines().map(entry).collect())
    }

    /// Values hold passwords.
    pub fn digest(value: &str) -> String {
        Sha256::digest(value).iter().map(|byte| format!("{byte:02x}")).collect()
    }

    pub fn record_settings(&self, settings: &BTreeMap<String, String>) -> Result<(), Error> {
        if *settings == self.settings()? {
            return Ok(());
        }
        let lines: String = settings.iter().map(|(name, digest)| format!("{name}={digest}\n")).collect();
        replace_file(&self.path.join(SETTINGS), lines.as_bytes())
    }

    /// Must succeed before the first client is served.
    pub fn finish(&self) -> Result<(), Error> {
        let marker = self.path.join(MARKER);
        let remove = || fs::remove_file(&marker).and_then(|()| fs::File::open(&self.path)?.sync_all());
        if self.is_new { remove().map_err(Error::io("remove", &marker)) } else { Ok(()) }
    }
}
