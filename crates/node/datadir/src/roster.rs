//! The last known member list, stored in `peers.toml` in the data folder.
//!
//! A node needs it before the catalogue is loaded: to find its peers on the first start, and to decide which
//! peers to accept on every start. It follows the catalogue ([`Roster::follow`]) and is durable before a peer
//! is first trusted. A peer that returns with a new disk under its old id is therefore detected, and a
//! removed or replaced one stays out.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use consort_cluster::catalogue::Catalogue;
use consort_config::Config;
use consort_process::denial::Denial;
use consort_process::sync::Mutex;
use consort_types::NodeId;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::identity::{Identity, derived_id, hexadecimal, replace_file};
use crate::{Error, read_toml};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerRecord {
    #[serde(with = "hexadecimal")]
    pub node: u64,
    /// The format id, or 0 before the first handshake.
    #[serde(with = "hexadecimal")]
    pub format: u64,
    pub client: String,
    pub peer: String,
}

/// The contents of `peers.toml`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberList {
    /// The catalogue epoch that this list reflects, or 0 for none.
    pub epoch: u64,
    /// Ids (16 hexadecimal digits) of removed or replaced nodes, which are never admitted again.
    #[serde(default)]
    pub removed: Vec<String>,
    /// The members, by name.
    #[serde(default)]
    pub nodes: BTreeMap<String, PeerRecord>,
}

impl MemberList {
    pub fn from_catalogue(catalogue: &Catalogue) -> MemberList {
        let record = |(id, member): (&NodeId, &consort_cluster::catalogue::Member)| {
            let (client, peer) = (member.client.clone(), member.peer.clone());
            (member.name.clone(), PeerRecord { node: id.0, format: member.format, client, peer })
        };
        MemberList {
            epoch: catalogue.epoch,
            removed: catalogue.removed.keys().map(|id| hexadecimal_text(id.0)).collect(),
            nodes: catalogue.members.iter().map(record).collect(),
        }
    }

    /// Fills in format ids that the catalogue lacks from those learned in handshakes.
    fn with_formats_of(mut self, former: &MemberList) -> MemberList {
        for (name, record) in &mut self.nodes {
            let previous = former.nodes.get(name).filter(|previous| previous.node == record.node);
            if let Some(previous) = previous.filter(|_| record.format == 0) {
                record.format = previous.format;
            }
        }
        self
    }

    pub fn founders(config: &Config) -> MemberList {
        let record = |node: &consort_config::NodeConfig| {
            let id = derived_id(&config.cluster, &node.name).0;
            let (client, peer) = (node.client.to_string(), node.peer.to_string());
            (node.name.clone(), PeerRecord { node: id, format: 0, client, peer })
        };
        MemberList { nodes: config.nodes.iter().map(record).collect(), ..MemberList::default() }
    }
}

fn hexadecimal_text(id: u64) -> String {
    format!("{id:016x}")
}

/// The roster of a running node. It is shared between threads and locked only briefly.
#[derive(Debug)]
pub struct Roster {
    path: PathBuf,
    content: Mutex<MemberList>,
    /// Held during a write. It is taken before `content`, whose readers must never wait for the disk.
    writing: Mutex<()>,
    /// Keeps repeated handshakes from each leaving a thread behind on a hung disk.
    admitting: Arc<tokio::sync::Mutex<()>>,
    /// The latest list is not written yet. The node carries on, so that a full or hung disk does not stop it,
    /// and would relearn the list from peers after a restart.
    is_unsaved: AtomicBool,
    /// Signals that [`Roster::flush`] has work.
    pub changed: Notify,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    Recognized,
    /// This is the first handshake with the peer.
    New,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IdentityMismatch {
    Unknown(String),
    /// The peer's disk was wiped, so it must not continue under this identity.
    Wiped(String),
    Removed(Denial),
    /// The local roster could not be written.
    Disk(String),
}

impl Roster {
    pub fn load(folder: &Path) -> Result<Roster, Error> {
        let roster = Roster::empty(folder);
        let content = read_toml(&roster.path)?.unwrap_or_default();
        Ok(Roster { content: Mutex::new(content), ..roster })
    }

    /// Ignores any existing file.
    pub fn empty(folder: &Path) -> Roster {
        let path = folder.join("peers.toml");
        Roster {
            path,
            content: Mutex::default(),
            writing: Mutex::default(),
            admitting: Arc::default(),
            is_unsaved: AtomicBool::new(false),
            changed: Notify::new(),
        }
    }

    pub fn content(&self) -> MemberList {
        self.content.lock().clone()
    }

    /// The peer addresses of the members other than `myself`.
    pub fn other_peers(&self, myself: &str) -> Vec<consort_config::Address> {
        let others = self.content().nodes.into_iter().filter(|(name, _)| name != myself);
        others.filter_map(|(_, other)| consort_config::Address::parse(&other.peer)).collect()
    }

    /// Durably replaces the member list.
    pub fn replace(&self, next: MemberList) -> Result<(), Error> {
        let _writing = self.writing.lock();
        self.write(&next)?;
        *self.content.lock() = next;
        Ok(())
    }

    /// Checks a peer's identity. A newly learned format id is durable when this returns.
    pub fn admit(&self, peer: &Identity) -> Result<Admission, IdentityMismatch> {
        let _writing = self.writing.lock();
        if self.check(peer)? == Admission::Recognized {
            return Ok(Admission::Recognized);
        }
        let learn = |list: &mut MemberList| {
            let record = list.nodes.get_mut(&peer.name);
            if let Some(record) = record.filter(|record| (record.node, record.format) == (peer.node, 0)) {
                record.format = peer.format;
            }
        };
        let mut next = self.content();
        learn(&mut next);
        self.write(&next).map_err(|error| IdentityMismatch::Disk(error.into()))?;
        learn(&mut self.content.lock());
        // The catalogue may have changed the list during the write.
        self.check(peer).map(|_| Admission::New)
    }

    /// Like [`Roster::admit`], but another thread waits for the disk.
    pub async fn admit_async(self: &Arc<Self>, peer: &Identity) -> Result<Admission, IdentityMismatch> {
        if self.check(peer)? == Admission::Recognized {
            return Ok(Admission::Recognized);
        }
        let (turn, roster, peer) = (self.admitting.clone().lock_owned().await, self.clone(), peer.clone());
        let admitted = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            roster.admit(&peer)
        });
        admitted.await.map_err(|error| IdentityMismatch::Disk(error.to_string()))?
    }

    fn check(&self, peer: &Identity) -> Result<Admission, IdentityMismatch> {
        let content = self.content.lock();
        let (name, id) = (&peer.name, hexadecimal_text(peer.node));
        if content.removed.contains(&id) {
            return Err(IdentityMismatch::Removed(Denial::removed(name, &id)));
        }
        let Some(record) = content.nodes.get(name).filter(|record| record.node == peer.node) else {
            return Err(IdentityMismatch::Unknown(format!(
                "node '{name}' with id {id} is not a known member of the cluster"
            )));
        };
        if record.format == peer.format {
            return Ok(Admission::Recognized);
        }
        if record.format != 0 {
            return Err(IdentityMismatch::Wiped(format!(
                "node '{name}' (id {id}) was known with format {:016x} but now has format {:016x}: its \
                 data folder was replaced or emptied. Start it with --rebuild",
                record.format, peer.format
            )));
        }
        Ok(Admission::New)
    }

    /// Adopts the catalogue's member list, unless the roster is newer.
    pub fn follow(&self, catalogue: &Catalogue) {
        let mut content = self.content.lock();
        if catalogue.epoch <= content.epoch {
            return;
        }
        let next = MemberList::from_catalogue(catalogue).with_formats_of(&content);
        let same = MemberList { epoch: content.epoch, ..next.clone() } == *content;
        // Most catalogue changes do not affect members and need no write.
        if !same {
            self.save_later();
        }
        *content = next;
    }

    /// Adopts a peer's member list if it is from a later epoch. Returns whether it was adopted.
    pub fn learn(&self, members: MemberList, own: NodeId) -> bool {
        let mut content = self.content.lock();
        // A node learns of its own removal from the catalogue or from a rejected handshake, not from this
        // list.
        if members.epoch <= content.epoch || members.nodes.values().all(|record| record.node != own.0) {
            return false;
        }
        let next = members.with_formats_of(&content);
        self.save_later();
        *content = next;
        true
    }

    /// Makes an adopted list durable, without blocking the roster's readers.
    pub fn flush(&self) -> Result<(), Error> {
        let _writing = self.writing.lock();
        if !self.is_unsaved.swap(false, Ordering::Relaxed) {
            return Ok(());
        }
        self.write(&self.content()).inspect_err(|_| self.is_unsaved.store(true, Ordering::Relaxed))
    }

    fn save_later(&self) {
        self.is_unsaved.store(true, Ordering::Relaxed);
        self.changed.notify_one();
    }

    fn write(&self, content: &MemberList) -> Result<(), Error> {
        let text = toml::to_string(content).map_err(Error::encoding("the roster"))?;
        replace_file(&self.path, text.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn identity(name: &str, node: u64, format: u64) -> Identity {
        let config = consort_config::testing::three_nodes();
        let mut identity = Identity::new(&config, NodeId(node), 1);
        identity.name = name.into();
        identity.format = format;
        identity
    }

    fn roster(folder: &Path) -> Roster {
        let roster = Roster::load(folder).unwrap();
        roster.replace(MemberList::founders(&consort_config::testing::three_nodes())).unwrap();
        roster
    }

    #[test]
    fn wiped_peer_is_detected_after_a_restart() {
        let folder = consort_testing::Folder::default();
        let original = roster(folder.path());
        let id = derived_id("consort", "n2").0;
        assert_eq!(original.admit(&identity("n2", id, 5)), Ok(Admission::New));
        assert_eq!(original.admit(&identity("n2", id, 5)), Ok(Admission::Recognized));
        let roster = Roster::load(folder.path()).unwrap();
        assert_eq!(roster.admit(&identity("n2", id, 5)), Ok(Admission::Recognized));
        assert!(matches!(roster.admit(&identity("n2", id, 6)), Err(IdentityMismatch::Wiped(_))));
        assert_eq!(
            roster.admit(&identity("n2", id, 5)),
            Ok(Admission::Recognized),
            "the rejected format was not recorded"
        );
        for (name, node) in [("nobody", 1), ("n2", 1), ("n3", id)] {
            assert!(
                matches!(roster.admit(&identity(name, node, 5)), Err(IdentityMismatch::Unknown(_))),
                "{name} {node}"
            );
        }
    }

    #[test]
    fn roster_follows_the_catalogue_monotonically() {
        let folder = consort_testing::Folder::default();
        let roster = roster(folder.path());
        let id = derived_id("consort", "n2").0;
        assert_eq!(roster.admit(&identity("n2", id, 5)), Ok(Admission::New));
        let mut catalogue = Catalogue { epoch: 4, ..Catalogue::default() };
        let member = |name: &str| consort_cluster::catalogue::Member {
            name: name.into(),
            client: "a:1".into(),
            peer: "a:2".into(),
            zone: String::new(),
            weight: 1,
            state: consort_cluster::catalogue::MemberState::Active,
            format: 0,
        };
        catalogue.members = [(NodeId(id), member("n2")), (NodeId(9), member("n9"))].into();
        catalogue.removed = [(NodeId(7), "n3".to_string())].into();
        roster.follow(&catalogue);
        roster.flush().unwrap();
        let roster = Roster::load(folder.path()).unwrap();
        assert_eq!(
            roster.admit(&identity("n2", id, 5)),
            Ok(Admission::Recognized),
            "learned format ids are kept"
        );
        assert_eq!(roster.admit(&identity("n9", 9, 3)), Ok(Admission::New));
        assert!(matches!(roster.admit(&identity("n3", 7, 1)), Err(IdentityMismatch::Removed(_))));
        let before = roster.content();
        roster.follow(&Catalogue { epoch: 3, ..Catalogue::default() });
        assert_eq!(roster.content(), before);
        // A peer's list is adopted only if it is newer and includes this node.
        let mut later = before.clone();
        later.nodes.remove("n9");
        assert!(!roster.learn(later.clone(), NodeId(id)), "the list is not newer");
        later.epoch = 5;
        assert!(!roster.learn(later.clone(), NodeId(9)), "the list lacks this node");
        assert!(roster.learn(later.clone(), NodeId(id)));
        roster.flush().unwrap();
        assert_eq!(Roster::load(folder.path()).unwrap().content(), later);
    }

    #[test]
    fn failed_save_is_retried() {
        let folder = consort_testing::Folder::default();
        let roster = roster(folder.path());
        let before = fs::read(folder.path().join("peers.toml")).unwrap();
        // Make creating the temporary file fail.
        fs::create_dir(folder.path().join("peers.new")).unwrap();
        let later = MemberList { epoch: 7, ..roster.content() };
        let own = NodeId(later.nodes.values().next().unwrap().node);
        assert!(roster.learn(later, own));
        assert_eq!(roster.content().epoch, 7);
        assert!(roster.flush().is_err());
        assert_eq!(fs::read(folder.path().join("peers.toml")).unwrap(), before);
        fs::remove_dir(folder.path().join("peers.new")).unwrap();
        roster.flush().unwrap();
        assert_eq!(Roster::load(folder.path()).unwrap().content().epoch, 7);
    }
}
