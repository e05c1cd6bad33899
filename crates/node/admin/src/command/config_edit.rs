//! The part of a `CONFIG SET` that changes the catalogue.

use consort_cluster::Version;
use consort_cluster::catalogue::{Catalogue, Change};
use consort_config::parameter::MAXMEMORY;
use consort_state::users::{DEFAULT, User, passwords};
use consort_state::{Context, parameters};

#[derive(Debug, Default, PartialEq)]
pub struct ConfigEdit {
    /// Stored texts by name.
    pub values: Vec<(&'static str, String)>,
    /// Empty to remove the password.
    pub password: Option<String>,
    /// For the parameters that have records of their own.
    pub changes: Vec<Change>,
}

impl ConfigEdit {
    /// It is built again from the catalogue that is current at each attempt.
    pub fn change(&self, catalogue: &Catalogue, context: &Context) -> Change {
        let mut changes = self.changes.clone();
        let rules = self
            .password
            .clone()
            .map(|text| passwords::to_rules(Some(text).filter(|text| !text.is_empty()).as_slice()));
        let user = catalogue.users.get(DEFAULT).map(|record| User::from_record(record));
        if catalogue.version < Version::V6 && self.values.is_empty() {
            // All nodes of the previous release follow the user's record.
            let user =
                rules.map(|rules| passwords::with_rules(user.unwrap_or(User::unlimited(None)), &rules));
            changes.extend(user.map(|user| passwords::set_default_record(user.record())));
            return Change::Sequence(changes);
        }
        // Otherwise this node's file could be recorded later, and undo the command.
        let mut parameters = parameters::wanted(context, catalogue);
        for (name, text) in &self.values {
            parameters.set(name, text);
            parameters.files.values_mut().for_each(|file| file.has_own_limit &= *name != MAXMEMORY);
        }
        rules.iter().for_each(|rules| parameters.set(passwords::PARAMETER, rules));
        // As in Redis, `requirepass` also replaces the passwords that `ACL SETUSER` has given.
        let user = if rules.is_some() { user } else { passwords::default_rules(&catalogue.users) };
        let record = user.map(|user| passwords::default_record(user, &catalogue.passwords, &parameters));
        changes.extend(record.map(passwords::set_default_record));
        changes.push(Change::Parameters(parameters));
        Change::Sequence(changes)
    }
}
