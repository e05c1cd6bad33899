//! The data folder of `consort redis-server`.
//!
//! A marker is in the folder from its creation until just before its first client. A folder with the marker
//! may hold a part of Redis' files and nothing else, so the next start empties it. Only a node that is
//! alone loads those files: any other may have lost its disk, and then its cluster has newer data.

pub mod applied;
mod place;
mod record;

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::{fs, io};

use consort_config::redis_server::RedisServer;
use consort_config::{Config, Secret};

use self::place::Place;
pub use self::record::DumpFile;
use self::record::Record;
use crate::identity::{self, Identity, replace_file};
use crate::{Error, format};

const MARKER: &str = "loading";
/// The subfolder with the [`Record`], and with the lock of the server that has chosen the folder.
const CLAIM: &str = "redis-files";

/// For other ways of starting a node: refuses a partly loaded folder, and names Redis' files in a new one.
pub fn check(config: &Config) -> Result<(), Error> {
    if config.redis.is_none() && config.data.join(MARKER).exists() {
        let folder = config.data.display();
        return Err(Error::Refused(format!("{folder} is partly loaded: run consort redis-server again")));
    }
    if config.redis.is_none() && !identity::path(&config.data).exists() {
        let is_of_redis = |path: &PathBuf| {
            path.ends_with("appendonlydir") || path.extension().is_some_and(|it| it == "rdb" || it == "aof")
        };
        for path in entries(&config.data).filter(is_of_redis) {
            tracing::warn!("{} is not loaded; use consort backup restore", path.display());
        }
    }
    Ok(())
}

/// Whether the folder has served a client, or its node has seen a cluster.
fn has_data(folder: &Path) -> bool {
    let awaits_founding = matches!(Identity::load(folder), Ok(Some(it)) if it.rebuilding && !it.joined);
    identity::path(folder).exists() && !awaits_founding && !folder.join(MARKER).exists()
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}

#[derive(Debug)]
pub struct RedisFolder {
    path: PathBuf,
    /// It has never served a client, and is to be filled from Redis' files.
    pub is_new: bool,
    pub dump: DumpFile,
    _place: Place,
}

impl RedisFolder {
    /// Also gives the configuration the folder, the peer port and the peer secret that it lacks.
    pub fn open(server: &mut RedisServer) -> Result<RedisFolder, Error> {
        let place = Place::choose(server)?;
        let (path, config) = (place.path.clone(), &mut server.config);
        config.data = path.clone();
        config.redis.iter_mut().for_each(|redis| redis.is_transient = place.is_transient);
        let _lock = place::lock(&path, place::RESTART_TIMEOUT).map_err(Error::io("open", &path))?;
        let (marker, identity, is_empty) = (path.join(MARKER), identity::path(&path), !has_data(&path));
        let is_new = is_empty && config.is_alone();
        if marker.exists() {
            format::remove_data(config)?;
            if identity.exists() {
                fs::remove_file(&identity).map_err(Error::io("remove", &identity))?;
            }
            if !is_new {
                fs::remove_file(&marker).map_err(Error::io("remove", &marker))?;
            }
        } else if is_new {
            format::check_unused(config)?;
            replace_file(&marker, b"")?;
        }
        if let Some(file) = server.files.existing.first().filter(|_| is_empty && !is_new) {
            tracing::warn!(
                "{} is not loaded, because this node gets its data from its peers",
                file.display()
            );
        }
        Record::update(&path, &server.files, is_empty)?;
        let folder = RedisFolder { dump: DumpFile::new(&path), path: path.clone(), is_new, _place: place };
        // Whoever joins can read all data, and Redis has no such port.
        if !config.authenticates_peers() {
            let mut secret = folder.read("peer-secret")?;
            if secret.is_empty() && is_empty && !is_new {
                return Err(Error::Refused(format!(
                    "{} is empty, and this node can have peers, so it founds no cluster by itself. Give it \
                     the token of its cluster with --token-file",
                    path.display()
                )));
            } else if secret.is_empty() {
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

    /// Must succeed before the first client is served.
    pub fn finish(&self) -> Result<(), Error> {
        let marker = self.path.join(MARKER);
        let remove = || fs::remove_file(&marker).and_then(|()| fs::File::open(&self.path)?.sync_all());
        if self.is_new { remove().map_err(Error::io("remove", &marker)) } else { Ok(()) }
    }
}
