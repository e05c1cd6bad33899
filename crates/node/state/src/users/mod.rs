//! Users: the commands and keys that each may access, and their default consistency and acknowledgement
//! levels.
//!
//! The catalogue stores users as text, so all nodes have the same ones, and an isolated node keeps using
//! those it knows. A node parses each text into a [`User`] once. A connection caches its user and reloads it
//! when [`Users::version`] changes, so for an unrestricted user a command costs only one atomic load.
//!
//! The user `default` also exists without a record, defined by the configured [`passwords`]. `ACL SETUSER
//! default` moves its rules into the catalogue, and its passwords too once a rule names one.
//!
//! See [`User`] for rules and checks, and `command::acl` for the `ACL` command.

mod logins;
pub mod passwords;
pub mod security;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use bytes::Bytes;
pub use consort_acl::{
    Denied, User, categories, commands_of, hash_password, needs_authentication, parse_rules,
};
use consort_cluster::catalogue::UserRecords;
use consort_process::clock::{monotonic_ms, wall_clock_ms};
use consort_process::sync::{Mutex, RwLock};

use self::logins::FailedLogins;
use self::passwords::Passwords;
use self::security::Security;
use crate::clients::Client;

/// The user of unauthenticated connections.
pub const DEFAULT: &[u8] = b"default";

/// The user as which a node's own tasks connect to it. No record can have this name.
pub const INTERNAL_USER: &[u8] = b"\0myself";

/// How long `ACL SETUSER` and `DELUSER` wait for the other nodes, so that a login there sees the change.
pub const PROPAGATION_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);

/// A node's startup progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// It does not know whether clients need a password.
    Unknown,
    /// It has the users from when it stopped or joined.
    Known,
    /// It has caught up with the catalogue, or has given up waiting for it.
    Serving,
}

const MAX_LOG_ENTRIES: usize = 128;
/// Similar denials within this time share one entry, as in Redis.
const LOG_GROUPING_MS: u64 = 60_000;

#[derive(Debug)]
pub struct Users {
    version: AtomicU64,
    all: RwLock<BTreeMap<Bytes, Arc<User>>>,
    /// The records from which `all` was parsed.
    records: Mutex<UserRecords>,
    /// The `default` user as defined by the configuration.
    fallback: RwLock<Arc<User>>,
    /// The source of `fallback`.
    passwords: Mutex<Passwords>,
    /// A [`Stage`].
    stage: AtomicU8,
    current: AtomicBool,
    /// Generated at each start of the process.
    internal_password: [u8; 32],
    log: Mutex<Log>,
    failed_logins: FailedLogins,
    security: Security,
}

#[derive(Debug)]
pub struct Credential {
    name: Bytes,
    proof: Proof,
}

#[derive(Debug)]
enum Proof {
    None,
    Password([u8; 32]),
    Certificate,
}

impl Credential {
    pub fn new(name: &[u8], password: Option<&[u8]>) -> Credential {
        let proof = password.map(hash_password).map_or(Proof::None, Proof::Password);
        Credential { name: Bytes::copy_from_slice(name), proof }
    }

    pub fn certificate(name: Bytes) -> Credential {
        Credential { name, proof: Proof::Certificate }
    }

    /// The user that this credential admits.
    pub fn user(&self, users: &Users) -> Option<Arc<User>> {
        users.find(&self.name).filter(|user| match &self.proof {
            Proof::None => user.is_open(),
            Proof::Password(hash) => user.accepts_password(hash),
            Proof::Certificate => user.is_enabled() && self.name != INTERNAL_USER,
        })
    }

    pub fn is_valid(&self, users: &Users) -> bool {
        self.user(users).is_some()
    }
}

#[derive(Debug, Default)]
struct Log {
    next_id: u64,
    entries: VecDeque<LogEntry>,
}

/// A group of similar denials, as `ACL LOG` shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    pub id: u64,
    pub count: u64,
    /// `command`, `key`, `channel` or `auth`.
    pub reason: &'static str,
    /// `toplevel`, `multi` or `lua`.
    pub context: &'static str,
    /// The denied command or key, or the user name of a failed login.
    pub object: Bytes,
    pub user: Bytes,
    /// The connection, as `CLIENT LIST` shows it.
    pub client: String,
    pub created_ms: u64,
    pub updated_ms: u64,
}

impl Users {
    pub fn new(password: Option<&str>) -> Users {
        let passwords =
            Passwords { own: password.map(|own| hash_password(own.as_bytes())), ..Passwords::default() };
        Users {
            version: AtomicU64::new(1),
            all: RwLock::default(),
            records: Mutex::default(),
            fallback: RwLock::new(Arc::new(passwords.default_user())),
            passwords: Mutex::new(passwords),
            stage: AtomicU8::new(Stage::Serving as u8),
            current: AtomicBool::new(false),
            internal_password: {
                let mut password = [0; 32];
                consort_process::random::fill(&mut password);
                password
            },
            log: Mutex::default(),
            failed_logins: FailedLogins::default(),
            security: Security::default(),
        }
    }

    pub fn internal_password(&self) -> &[u8] {
        &self.internal_password
    }

    /// A counter that increases with every change.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Whether these are the cluster's users: the node has caught up with the catalogue since it started or
    /// was last cut off.
    pub fn is_current(&self) -> bool {
        self.current.load(Ordering::Acquire)
    }

    /// Whether the node knows the cluster's authentication requirements, at least as of its last contact.
    pub fn is_known(&self) -> bool {
        self.stage.load(Ordering::Acquire) >= Stage::Known as u8
    }

    pub fn is_serving(&self) -> bool {
        self.stage.load(Ordering::Acquire) == Stage::Serving as u8
    }

    pub fn set_stage(&self, stage: Stage) {
        self.stage.store(stage as u8, Ordering::Release);
    }

    pub fn find(&self, name: &[u8]) -> Option<Arc<User>> {
        let all = self.all.read();
        match all.get(name) {
            Some(user) => Some(user.clone()),
            None if name == INTERNAL_USER => {
                Some(Arc::new(User::unlimited_with_password(&self.internal_password)))
            }
            None if name == DEFAULT => Some(self.fallback.read().clone()),
            None => None,
        }
    }

    pub fn default_user(&self) -> Arc<User> {
        self.find(DEFAULT).expect("the default user always exists")
    }

    /// Sorted by name.
    pub fn all(&self) -> Vec<(Bytes, Arc<User>)> {
        let mut all = self.all.read().clone();
        all.entry(Bytes::from_static(DEFAULT)).or_insert_with(|| self.fallback.read().clone());
        all.into_iter().collect()
    }

    /// Whether the catalogue defines the default user with its passwords.
    pub fn has_default_record(&self) -> bool {
        self.all.read().contains_key(DEFAULT)
    }

    /// Whether this is one of the default user's passwords, even if that user is disabled.
    pub fn is_default_password(&self, password: &str) -> bool {
        let rule = passwords::to_rules(&[password.into()]);
        self.default_user().passwords().iter().any(|hash| *hash == rule[1..])
    }

    /// Whether a connection may start as `default` without a password.
    pub fn is_open(&self) -> bool {
        self.default_user().is_open()
    }

    /// Sets this node's configured password, with the second password of a rotation if there is one.
    pub fn set_passwords(&self, accepted: &[impl AsRef<str>]) {
        let hash = |index: usize| accepted.get(index).map(|text| hash_password(text.as_ref().as_bytes()));
        self.change_passwords(|passwords| (passwords.own, passwords.second) = (hash(0), hash(1)));
    }

    pub fn passwords(&self) -> Passwords {
        self.passwords.lock().clone()
    }

    pub fn change_passwords(&self, change: impl FnOnce(&mut Passwords)) {
        let mut passwords = self.passwords.lock();
        let before = passwords.clone();
        change(&mut passwords);
        if *passwords == before {
            return;
        }
        let user = passwords.default_user();
        let mut fallback = self.fallback.write();
        if **fallback != user {
            *fallback = Arc::new(user);
            self.version.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Replaces the users with the catalogue's records. A user whose text this version cannot parse has no
    /// permissions.
    pub fn load_records(&self, texts: &UserRecords) {
        let mut records = self.records.lock();
        let former = std::mem::replace(&mut *records, texts.clone());
        let changed = Vec::from_iter(texts.changed_since(&former));
        if changed.is_empty() {
            return;
        }
        let rules = passwords::default_rules(texts);
        // A user in `all` hides the fallback, whose rules must be in place before it shows.
        let uses_fallback = rules.is_some() || !texts.contains_key(DEFAULT);
        if uses_fallback {
            self.change_passwords(|passwords| passwords.rules = rules);
        }
        let mut all = self.all.write();
        for name in changed {
            match texts.get(name) {
                Some(text) => all.insert(name.clone(), Arc::new(User::from_record(text))),
                None => all.remove(name),
            };
        }
        if uses_fallback {
            all.remove(DEFAULT);
        }
        self.version.fetch_add(1, Ordering::AcqRel);
    }

    pub fn set_current(&self, is_current: bool) {
        if self.current.swap(is_current, Ordering::AcqRel) != is_current {
            self.version.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Returns the user if the password is correct and the user is enabled.
    pub fn authenticate(&self, name: &[u8], password: &[u8]) -> Option<Arc<User>> {
        // Hash first, so that an unknown name takes as long as a wrong password.
        let hash = hash_password(password);
        let user = self.find(name)?;
        user.accepts_password(&hash).then_some(user)
    }

    fn add_to_log(&self, denial: LogEntry) {
        let mut log = self.log.lock();
        let now_ms = denial.updated_ms;
        let similar = log.entries.iter().position(|existing| {
            (existing.reason, existing.context, &existing.object, &existing.user)
                == (denial.reason, denial.context, &denial.object, &denial.user)
                && now_ms.saturating_sub(existing.updated_ms) <= LOG_GROUPING_MS
        });
        if let Some(mut entry) = similar.and_then(|at| log.entries.remove(at)) {
            entry.count += 1;
            entry.updated_ms = now_ms;
            entry.client = denial.client;
            return log.entries.push_front(entry);
        }
        let id = log.next_id;
        log.next_id += 1;
        log.entries.push_front(LogEntry { id, ..denial });
        log.entries.truncate(MAX_LOG_ENTRIES);
    }

    /// Adds an entry to `ACL LOG`.
    pub fn log_denial(
        &self,
        client: &Client,
        reason: &'static str,
        log_context: &'static str,
        object: Bytes,
        user: Bytes,
    ) {
        let now_ms = wall_clock_ms();
        self.add_to_log(LogEntry {
            id: 0,
            count: 1,
            reason,
            context: log_context,
            object: object.slice(..object.len().min(128)),
            user: user.slice(..user.len().min(128)),
            // The entry outlives the client, whose names may take megabytes.
            client: client.row(monotonic_ms()).chars().take(4 << 10).collect(),
            created_ms: now_ms,
            updated_ms: now_ms,
        });
    }

    /// Returns how long the reply should wait.
    pub(crate) fn count_failed_login(&self, address: std::net::IpAddr) -> std::time::Duration {
        self.failed_logins.record(address, monotonic_ms())
    }

    /// Newest first.
    pub fn log(&self) -> Vec<LogEntry> {
        self.log.lock().entries.iter().cloned().collect()
    }

    pub fn reset_log(&self) {
        self.log.lock().entries.clear();
    }
}

#[cfg(test)]
mod tests;
