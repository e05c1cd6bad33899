//! Configured passwords as a property of the cluster.
//!
//! Every node publishes the hash of its `password` in the catalogue. A node that has no password of its own
//! accepts those of the others, and is open only if there are none. A node that has one accepts only that, so
//! a password can be rotated node by node. The last hash leaves the catalogue only on an operator's command,
//! never because a setting is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use consort_core::NodeId;
use consort_replication::Version;
use consort_replication::catalogue::{Catalogue, Change};

use super::{DEFAULT, User};
use crate::command::Context;
use crate::node::Node;
use crate::worker::Worker;

const PUBLISH_INTERVAL: Duration = Duration::from_millis(100);

type Hash = [u8; 32];

/// The inputs that define the default user while the catalogue has no rules for it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Passwords {
    /// From the configuration or `CONFIG SET requirepass`.
    pub own: Option<Hash>,
    /// The hashes in the catalogue.
    pub published: BTreeSet<Hash>,
    /// An operator has removed this node's password, and the catalogue may not show that yet.
    pub is_withdrawn: bool,
    /// Another member requires a password that the active cluster version cannot publish.
    pub is_locked: bool,
    /// A member may have a password that it could not publish yet. When it does, connections without a
    /// password are closed, since the cluster was meant to be protected.
    pub may_be_incomplete: bool,
}

impl Passwords {
    /// Whether the default user admits nobody, because only other members know the password.
    pub fn locks_out(&self) -> bool {
        self.is_locked && self.published.is_empty()
    }

    /// The default user.
    pub fn default_user(&self) -> User {
        User::unlimited(match self.own {
            Some(own) => Some(BTreeSet::from([own])),
            None => (self.is_locked || !self.published.is_empty()).then(|| self.published.clone()),
        })
    }

    /// The value that `node` wants [`Catalogue::passwords`] to have.
    fn wanted(&self, node: NodeId, catalogue: &Catalogue) -> BTreeMap<NodeId, Hash> {
        let mut hashes = catalogue.passwords.clone();
        hashes.remove(&node);
        hashes.extend(self.own.map(|own| (node, own)));
        hashes.retain(|member, _| catalogue.members.contains_key(member));
        if hashes.is_empty() && !self.is_withdrawn { catalogue.passwords.clone() } else { hashes }
    }
}

/// Changes what this node knows of other members' passwords.
pub fn update(context: &Context, change: impl FnOnce(&mut Passwords)) {
    let users = &context.users;
    let was_open = users.is_open();
    users.change_passwords(change);
    if was_open && !users.is_open() && users.passwords().may_be_incomplete {
        let anonymous = context.clients.all().into_iter().filter(|client| client.names().user == DEFAULT);
        anonymous.for_each(|client| client.kill());
    }
}

/// Whether the catalogue lacks a change that this node has to make.
pub fn is_unpublished(node: &Node, catalogue: &Catalogue) -> bool {
    let wanted = || node.context.users.passwords().wanted(node.identity.node(), catalogue);
    catalogue.version >= Version::V2 && wanted() != catalogue.passwords
}

/// Writes this node's password to the catalogue. Returns an epoch that has it.
///
/// # Errors
/// As for [`Worker::change_catalogue`].
async fn publish(worker: &Worker) -> Result<u64, String> {
    let (users, id) = (&worker.node.context.users, worker.node.identity.node());
    let change = |catalogue: &Catalogue| Ok(Change::Passwords(users.passwords().wanted(id, catalogue)));
    Ok(worker.change_catalogue(&change).await?.epoch)
}

/// Completes `CONFIG SET requirepass`: returns once every reachable node knows of the change.
///
/// # Errors
/// This node has the password, but the other nodes may still be open.
pub async fn announce(worker: &Worker) -> Result<(), String> {
    let passwords = worker.node.context.users.passwords();
    match publish(worker).await {
        Ok(epoch) => worker.wait_until_applied(epoch).await,
        Err(reason) if passwords.own.is_some() && passwords.published.is_empty() => {
            return Err(format!(
                "UNKNOWN this node now requires the password; the others will once it reaches the \
                 catalogue ({reason})"
            ));
        }
        Err(_) => {}
    }
    Ok(())
}

/// Keeps the catalogue in step with this node's password, also after `NODE UPGRADE FINALIZE`.
pub async fn keep_published(worker: Rc<Worker>) {
    let (node, config) = (&worker.node, &worker.node.context.config);
    if config.password.is_some() && config.peer_secret.is_none() {
        tracing::warn!("password is set without peer_secret: anyone who can reach the peer port can join");
    }
    loop {
        let (users, catalogue) = (&node.context.users, node.context.cluster.state().catalogue.clone());
        if let Some(catalogue) = catalogue {
            if !is_unpublished(node, &catalogue) {
                users.change_passwords(|passwords| {
                    passwords.is_withdrawn &=
                        passwords.wanted(node.identity.node(), &catalogue) != catalogue.passwords;
                });
            } else if let Err(reason) = publish(&worker).await {
                tracing::debug!(reason, "this node's password is not published yet");
            }
        }
        tokio::time::sleep(PUBLISH_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_password_is_removed_only_on_command() {
        let mut catalogue = crate::datadir::format::founding_catalogue(&crate::testing::three_nodes());
        let ids: Vec<NodeId> = catalogue.members.keys().copied().collect();
        let (me, other, removed) = (ids[0], ids[1], NodeId(7));
        let mut wanted = |before: &[(NodeId, u8)], own: Option<u8>, is_withdrawn| {
            catalogue.passwords = before.iter().map(|(node, hash)| (*node, [*hash; 32])).collect();
            let passwords = Passwords { own: own.map(|own| [own; 32]), is_withdrawn, ..Passwords::default() };
            passwords
                .wanted(me, &catalogue)
                .into_iter()
                .map(|(node, hash)| (node, hash[0]))
                .collect::<Vec<_>>()
        };
        assert_eq!(wanted(&[], None, false), []);
        assert_eq!(wanted(&[(me, 1), (other, 1)], Some(2), false), [(me, 2), (other, 1)]);
        assert_eq!(wanted(&[(me, 1), (other, 2)], None, false), [(other, 2)]);
        assert_eq!(wanted(&[(me, 1)], None, false), [(me, 1)]);
        assert_eq!(wanted(&[(removed, 1)], None, false), [(removed, 1)]);
        assert_eq!(wanted(&[(removed, 1), (other, 2)], None, false), [(other, 2)]);
        assert_eq!(wanted(&[(me, 1), (removed, 1)], None, true), []);
        assert_eq!(wanted(&[(me, 1), (other, 1)], None, true), [(other, 1)]);
    }
}
