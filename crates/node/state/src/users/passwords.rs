//! Configured passwords as a property of the cluster.
//!
//! Every node publishes the hash of its `password` in the catalogue. A node that has no password of its own
//! accepts those of the others, and is open only if there are none. A node that has one accepts only that, so
//! a password can be rotated node by node. The last hash never leaves the catalogue.
//!
//! `CONFIG SET requirepass` replaces all that by one [parameter](crate::parameters) of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consort_cluster::catalogue::{Catalogue, Change, Parameters, UserRecords};
use consort_types::NodeId;

use super::{DEFAULT, User, Users, hash_password};
use crate::clients::Clients;

type Hash = [u8; 32];

/// The parameter's name. Its value comes from [`to_rules`].
pub const PARAMETER: &str = "requirepass";
pub const NO_PASSWORD: &str = "nopass";

/// Begins the default user's record while no rule has named a password. It takes the
/// place of the id, which that user lacks. The hashes in such a record serve only backups.
const CONFIGURED: &[u8] = b"made=configured ";

/// The default user's rules, if they leave its passwords to the configuration.
pub fn default_rules(records: &UserRecords) -> Option<User> {
    records.get(DEFAULT)?.strip_prefix(CONFIGURED).map(User::from_record)
}

/// The inverse of [`default_rules`]. It takes the catalogue's hashes, since only their changes renew the
/// record, and a backup must not bring back a password that had been replaced before it was made.
pub fn default_record(user: User, published: &BTreeMap<NodeId, Hash>, parameters: &Parameters) -> Bytes {
    let (published, shared) = (published.values().copied().collect(), parameters.get(PARAMETER).cloned());
    let passwords = Passwords { rules: Some(user), published, shared, ..Passwords::default() };
    [CONFIGURED, &passwords.default_user().text()].concat().into()
}

pub fn set_default_record(record: Bytes) -> Change {
    Change::Users([(DEFAULT.into(), Some(record))].into())
}

/// The ACL rules that accept these passwords, in any order, and do not reveal them.
pub fn to_rules(passwords: &[String]) -> String {
    let user = User::unlimited(Some(passwords.iter().map(|text| hash_password(text.as_bytes())).collect()));
    let rules = Vec::from_iter(user.passwords().iter().map(|hash| format!("#{hash}")));
    if rules.is_empty() { NO_PASSWORD.into() } else { rules.join(" ") }
}

/// Replaces the user's passwords by the result of [`to_rules`].
pub fn with_rules(user: User, rules: &str) -> User {
    let mut user = user.with_passwords(Some(BTreeSet::new()));
    // An invalid rule admits nobody.
    rules.split(' ').for_each(|rule| _ = user.set(rule.as_bytes()));
    user
}

pub fn names_password(rule: &[u8]) -> bool {
    matches!(
        &rule.to_ascii_lowercase()[..],
        [b'>' | b'<' | b'#' | b'!', ..] | b"nopass" | b"resetpass" | b"reset"
    )
}

/// The inputs that define the default user until `ACL SETUSER` names its password.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Passwords {
    /// See [`default_rules`].
    pub rules: Option<User>,
    /// The cluster's [`PARAMETER`], which replaces the other passwords.
    pub shared: Option<String>,
    /// From the configuration.
    pub own: Option<Hash>,
    /// The second line of `password_file`, which only this node accepts.
    pub second: Option<Hash>,
    /// The hashes in the catalogue.
    pub published: BTreeSet<Hash>,
    /// A member may have a password that it could not publish yet. When it does, connections without a
    /// password are closed, since the cluster was meant to be protected.
    pub may_be_incomplete: bool,
}

impl Passwords {
    pub fn default_user(&self) -> User {
        let user = self.rules.clone().unwrap_or_else(|| User::unlimited(None));
        if let Some(shared) = &self.shared {
            return with_rules(user, shared);
        }
        user.with_passwords(match self.own {
            Some(own) => Some([own].into_iter().chain(self.second).collect()),
            None => (!self.published.is_empty()).then(|| self.published.clone()),
        })
    }

    /// The value that `node` wants [`Catalogue::passwords`] to have.
    pub fn wanted(&self, node: NodeId, catalogue: &Catalogue) -> BTreeMap<NodeId, Hash> {
        let mut hashes = catalogue.passwords.clone();
        hashes.remove(&node);
        hashes.extend(self.own.map(|own| (node, own)));
        hashes.retain(|member, _| catalogue.members.contains_key(member));
        if hashes.is_empty() { catalogue.passwords.clone() } else { hashes }
    }
}

/// Changes what this node knows of other members' passwords.
pub fn update(users: &Users, clients: &Clients, change: impl FnOnce(&mut Passwords)) {
    let was_open = users.is_open();
    users.change_passwords(change);
    if was_open && !users.is_open() && users.passwords().may_be_incomplete {
        let anonymous = clients.registry().all().into_iter().filter(|client| client.names().user == DEFAULT);
        anonymous.for_each(|client| client.kill());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_password_is_never_removed() {
        let mut catalogue =
            consort_datadir::format::founding_catalogue(&consort_config::testing::three_nodes(), 1);
        let ids: Vec<NodeId> = catalogue.members.keys().copied().collect();
        let (me, other, removed) = (ids[0], ids[1], NodeId(7));
        let mut wanted = |before: &[(NodeId, u8)], own: Option<u8>| {
            catalogue.passwords = before.iter().map(|(node, hash)| (*node, [*hash; 32])).collect();
            let passwords = Passwords { own: own.map(|own| [own; 32]), ..Passwords::default() };
            passwords
                .wanted(me, &catalogue)
                .into_iter()
                .map(|(node, hash)| (node, hash[0]))
                .collect::<Vec<_>>()
        };
        assert_eq!(wanted(&[], None), []);
        assert_eq!(wanted(&[(me, 1), (other, 1)], Some(2)), [(me, 2), (other, 1)]);
        assert_eq!(wanted(&[(me, 1), (other, 2)], None), [(other, 2)]);
        assert_eq!(wanted(&[(me, 1)], None), [(me, 1)]);
        assert_eq!(wanted(&[(removed, 1)], None), [(removed, 1)]);
        assert_eq!(wanted(&[(removed, 1), (other, 2)], None), [(other, 2)]);
    }
}
