//! Who the members are, as this node last knew: the file `peers.toml` in the data folder.
//!
//! It is what a node needs before it has the catalogue: at a first start, to find the others at all, and at every start to
//! know whom it may talk to. It follows the catalogue ([`Roster::follow`]), and is written (durably) before a peer is first
//! trusted, so that one which comes back with another disk under its old id is noticed, and one that was removed or replaced
//! stays so.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::{fs, io};

use consort_core::NodeId;
use consort_replication::catalogue::Catalogue;
use serde::{Deserialize, Serialize};

use crate::config::Config;
use crate::datadir::identity::{Identity, derived_id, hexadecimal, replace_file};

/// A member as it was last known.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Known {
    /// Its id.
    #[serde(with = "hexadecimal")]
    pub node: u64,
    /// Its format id; 0: not met yet.
    #[serde(with = "hexadecimal")]
    pub format: u64,
    /// Where it takes clients.
    pub client: String,
    /// Where it takes its peers.
    pub peer: String,
}

/// The file's content.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// The epoch of the catalogue that this is of; 0: of none yet.
    pub epoch: u64,
    /// Ids (16 hexadecimal digits) of nodes that were removed or replaced: they are never let in again.
    #[serde(default)]
    pub removed: Vec<String>,
    /// By name.
    #[serde(default)]
    pub nodes: BTreeMap<String, Known>,
}

impl Content {
    /// What a catalogue says.
    pub fn of(catalogue: &Catalogue) -> Content {
        let known = |(id, member): (&NodeId, &consort_replication::catalogue::Member)| {
            let (client, peer) = (member.client.clone(), member.peer.clone());
            (member.name.clone(), Known { node: id.0, format: member.format, client, peer })
        };
        Content {
            epoch: catalogue.epoch,
            removed: catalogue.removed.keys().map(|id| hexadecimal_text(id.0)).collect(),
            nodes: catalogue.members.iter().map(known).collect(),
        }
    }

    /// With the formats of those who were met, as far as the catalogue does not tell them.
    fn with_formats_of(mut self, former: &Content) -> Content {
        for (name, known) in &mut self.nodes {
            let met = former.nodes.get(name).filter(|met| met.node == known.node);
            if let Some(met) = met.filter(|_| known.format == 0) {
                known.format = met.format;
            }
        }
        self
    }

    /// The founders that a configuration lists.
    pub fn founders(config: &Config) -> Content {
        let known = |node: &crate::config::NodeConfig| {
            let id = derived_id(&config.cluster, &node.name).0;
            let (client, peer) = (node.client.to_string(), node.peer.to_string());
            (node.name.clone(), Known { node: id, format: 0, client, peer })
        };
        Content { nodes: config.nodes.iter().map(known).collect(), ..Content::default() }
    }
}

fn hexadecimal_text(id: u64) -> String {
    format!("{id:016x}")
}

/// The roster of a running node. Shared; locked for moments only.
#[derive(Debug)]
pub struct Roster {
    path: PathBuf,
    content: Mutex<Content>,
    /// What the catalogue said last could not be written: the disk is full. The node goes on, and the next start hears of it from others.
    is_unsaved: AtomicBool,
}

/// What became of an introduction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Met {
    /// As known.
    Known,
    /// First met.
    New,
}

/// Why a peer is not who it says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stranger {
    /// It is no member, as far as is known here.
    Unknown(String),
    /// Its disk was wiped: it must not go on under this identity.
    Wiped(String),
    /// It was removed, or another node has its place.
    Removed(String),
    /// Our own disk is at fault.
    Disk(String),
}

impl Roster {
    /// Reads the roster in the data folder, or begins an empty one.
    ///
    /// # Errors
    /// The file cannot be read or understood; the text names it.
    pub fn load(folder: &Path) -> Result<Roster, String> {
        let roster = Roster::empty(folder);
        let path = &roster.path;
        let content = match fs::read_to_string(path) {
            Ok(text) => {
                toml::from_str(&text).map_err(|error| format!("{} is damaged: {error}", path.display()))?
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Content::default(),
            Err(error) => return Err(format!("cannot read {}: {error}", path.display())),
        };
        Ok(Roster { content: Mutex::new(content), ..roster })
    }

    /// One that knows nobody, whatever is in the data folder.
    pub fn empty(folder: &Path) -> Roster {
        let path = folder.join("peers.toml");
        Roster { path, content: Mutex::default(), is_unsaved: AtomicBool::new(false) }
    }

    /// Everything that is known.
    pub fn content(&self) -> Content {
        self.lock().clone()
    }

    /// Begins anew with this.
    ///
    /// # Errors
    /// The disk's.
    pub fn replace(&self, next: Content) -> Result<(), String> {
        let mut content = self.lock();
        self.save(&next)?;
        *content = next;
        Ok(())
    }

    /// A peer says who it is. What is new is durable when this returns.
    ///
    /// # Errors
    /// It cannot be who it says.
    pub fn meet(&self, peer: &Identity) -> Result<Met, Stranger> {
        let mut content = self.lock();
        let (name, id) = (&peer.name, hexadecimal_text(peer.node));
        if content.removed.contains(&id) {
            return Err(Stranger::Removed(format!(
                "node '{name}' with id {id} was removed from the cluster or replaced by a rebuilt node; to come back it \
                 has to join again with an empty data folder"
            )));
        }
        let Some(known) = content.nodes.get(name).filter(|known| known.node == peer.node) else {
            return Err(Stranger::Unknown(format!(
                "node '{name}' with id {id} is no member of the cluster, as far as is known here"
            )));
        };
        if known.format == peer.format {
            return Ok(Met::Known);
        }
        if known.format != 0 {
            return Err(Stranger::Wiped(format!(
                "node '{name}' (id {id}) was known with format {:016x} and comes with format {:016x}: its data folder was \
                 replaced or emptied. Start it with --rebuild",
                known.format, peer.format
            )));
        }
        let mut next = content.clone();
        if let Some(known) = next.nodes.get_mut(name) {
            known.format = peer.format;
        }
        self.save(&next).map_err(Stranger::Disk)?;
        *content = next;
        Ok(Met::New)
    }

    /// The catalogue has changed: takes over what it says, unless what is known is newer.
    pub fn follow(&self, catalogue: &Catalogue) {
        let mut content = self.lock();
        if catalogue.epoch <= content.epoch {
            return;
        }
        let next = Content::of(catalogue).with_formats_of(&content);
        let same = Content { epoch: content.epoch, ..next.clone() } == *content;
        // Most changes are not about members: they are not worth a write.
        if !same {
            self.save_if_possible(&next);
        }
        *content = next;
    }

    /// Another member knows the members of a later catalogue: takes that over. Says whether it did.
    pub fn learn(&self, members: Content, own: NodeId) -> bool {
        let mut content = self.lock();
        // That this node was removed it hears from the catalogue, or from whoever turns it away.
        if members.epoch <= content.epoch || members.nodes.values().all(|known| known.node != own.0) {
            return false;
        }
        let next = members.with_formats_of(&content);
        self.save_if_possible(&next);
        *content = next;
        true
    }

    /// Writes what could not be written before.
    pub fn catch_up(&self) {
        let content = self.lock();
        if self.is_unsaved.load(Ordering::Relaxed) && self.save(&content).is_ok() {
            self.is_unsaved.store(false, Ordering::Relaxed);
        }
    }

    fn save_if_possible(&self, content: &Content) {
        let saved = self.save(content);
        self.is_unsaved.store(saved.is_err(), Ordering::Relaxed);
        if let Err(reason) = saved {
            tracing::warn!(reason, "the members cannot be noted now; that is tried again");
        }
    }

    fn save(&self, content: &Content) -> Result<(), String> {
        let text = toml::to_string(content).map_err(|error| format!("cannot encode the roster: {error}"))?;
        replace_file(&self.path, text.as_bytes())
    }

    fn lock(&self) -> MutexGuard<'_, Content> {
        self.content.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(name: &str, node: u64, format: u64) -> Identity {
        let config = crate::testing::three_nodes();
        let mut identity = Identity::new(&config, NodeId(node), 1);
        identity.name = name.into();
        identity.format = format;
        identity
    }

    fn roster(folder: &Path) -> Roster {
        let roster = Roster::load(folder).unwrap();
        roster.replace(Content::founders(&crate::testing::three_nodes())).unwrap();
        roster
    }

    #[test]
    fn a_wiped_peer_is_noticed_even_after_a_restart() {
        let folder = crate::testing::Folder::new();
        let met = roster(folder.path());
        let id = derived_id("consort", "n2").0;
        assert_eq!(met.meet(&identity("n2", id, 5)), Ok(Met::New));
        assert_eq!(met.meet(&identity("n2", id, 5)), Ok(Met::Known));
        let roster = Roster::load(folder.path()).unwrap();
        assert_eq!(roster.meet(&identity("n2", id, 5)), Ok(Met::Known));
        assert!(matches!(roster.meet(&identity("n2", id, 6)), Err(Stranger::Wiped(_))));
        assert_eq!(roster.meet(&identity("n2", id, 5)), Ok(Met::Known), "nothing was remembered of it");
        for (name, node) in [("nobody", 1), ("n2", 1), ("n3", id)] {
            assert!(
                matches!(roster.meet(&identity(name, node, 5)), Err(Stranger::Unknown(_))),
                "{name} {node}"
            );
        }
    }

    #[test]
    fn it_follows_the_catalogue_and_never_goes_back() {
        let folder = crate::testing::Folder::new();
        let roster = roster(folder.path());
        let id = derived_id("consort", "n2").0;
        assert_eq!(roster.meet(&identity("n2", id, 5)), Ok(Met::New));
        let mut catalogue = Catalogue { epoch: 4, ..Catalogue::default() };
        let member = |name: &str| consort_replication::catalogue::Member {
            name: name.into(),
            client: "a:1".into(),
            peer: "a:2".into(),
            zone: String::new(),
            weight: 1,
            state: consort_replication::catalogue::MemberState::Active,
            format: 0,
        };
        catalogue.members = [(NodeId(id), member("n2")), (NodeId(9), member("n9"))].into();
        catalogue.removed = [(NodeId(7), "n3".to_string())].into();
        roster.follow(&catalogue);
        let roster = Roster::load(folder.path()).unwrap();
        assert_eq!(roster.meet(&identity("n2", id, 5)), Ok(Met::Known), "who was met stays known");
        assert_eq!(roster.meet(&identity("n9", 9, 3)), Ok(Met::New));
        assert!(matches!(roster.meet(&identity("n3", 7, 1)), Err(Stranger::Removed(_))));
        let known = roster.content();
        roster.follow(&Catalogue { epoch: 3, ..Catalogue::default() });
        assert_eq!(roster.content(), known);
        // What other members know is taken over if it is of later, and this node still is one.
        let mut later = known.clone();
        later.nodes.remove("n9");
        assert!(!roster.learn(later.clone(), NodeId(id)), "as old as what is known");
        later.epoch = 5;
        assert!(!roster.learn(later.clone(), NodeId(9)), "without this node");
        assert!(roster.learn(later.clone(), NodeId(id)));
        assert_eq!(Roster::load(folder.path()).unwrap().content(), later);
    }

    #[test]
    fn without_room_on_the_disk_it_goes_on_and_catches_up() {
        let folder = crate::testing::Folder::new();
        let roster = roster(folder.path());
        let before = fs::read(folder.path().join("peers.toml")).unwrap();
        // Nothing can be written beside the file.
        fs::create_dir(folder.path().join("peers.new")).unwrap();
        let later = Content { epoch: 7, ..roster.content() };
        let own = NodeId(later.nodes.values().next().unwrap().node);
        assert!(roster.learn(later, own));
        assert_eq!(roster.content().epoch, 7);
        roster.catch_up();
        assert_eq!(fs::read(folder.path().join("peers.toml")).unwrap(), before);
        fs::remove_dir(folder.path().join("peers.new")).unwrap();
        roster.catch_up();
        assert_eq!(Roster::load(folder.path()).unwrap().content().epoch, 7);
    }
}
