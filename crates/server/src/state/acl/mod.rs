//! Users: who may run which commands on which keys, and how fresh and how safe what they do is if they do not say.
//!
//! The catalogue keeps them as texts, so all nodes have the same ones, and a node that is cut off goes on with those that it knows. A node makes a
//! [`User`] of each text once. A connection holds its user and looks again when [`Users::version`] has risen; it costs a command one look at one
//! number, and nothing more where the user may do everything.
//!
//! The user `default` is there without a record, too: as the configured [`passwords`] say.
//! `ACL SETUSER default` makes it one of the catalogue's.
//!
//! Where to read next: [`user`](user::User) (rules and checks), `command::acl` (what `ACL` answers).

mod absent;
pub(crate) mod freshness;
pub(crate) mod passwords;
mod permissions;
mod probe;
mod user;

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock};

use bytes::Bytes;
pub use permissions::{Denied, Permissions, categories, commands_of};
pub use user::{User, hash_of, rules};

use self::freshness::Stage;
use self::passwords::Passwords;

/// The user of connections that do not say who they are.
pub const DEFAULT: &[u8] = b"default";

/// The user that a node's own tasks are, where they come to it as a client; no record can have this name.
pub const MYSELF: &[u8] = b"\0myself";

/// How long `ACL SETUSER` and `DELUSER` wait for the other nodes, so that a login there sees the change.
pub const SPREAD_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);

/// The most entries that `ACL LOG` keeps.
const LOG_ENTRIES: usize = 128;
/// Alike refusals within this time are one entry. Milliseconds, as in Redis.
const LOG_TOGETHER_MS: u64 = 60_000;

/// The users that this node knows.
#[derive(Debug)]
pub struct Users {
    version: AtomicU64,
    all: RwLock<BTreeMap<Bytes, Arc<User>>>,
    /// The `default` of the configuration.
    fallback: RwLock<Arc<User>>,
    /// The source of `fallback`.
    passwords: Mutex<Passwords>,
    /// A [`Stage`].
    stage: AtomicU8,
    current: AtomicBool,
    /// Drawn at each start of the process.
    own_password: [u8; 32],
    log: Mutex<Log>,
}

/// A user name and the password that came with it, if any.
#[derive(Debug)]
pub struct Credential {
    name: Bytes,
    hash: Option<[u8; 32]>,
}

impl Credential {
    /// Keeps only a hash of the password.
    pub fn new(name: &[u8], password: Option<&[u8]>) -> Credential {
        Credential { name: Bytes::copy_from_slice(name), hash: password.map(hash_of) }
    }

    /// Whether `users` accept it.
    pub fn is_valid(&self, users: &Users) -> bool {
        users
            .find(&self.name)
            .is_some_and(|user| self.hash.map_or(user.is_open(), |hash| user.lets_in(&hash)))
    }
}

/// What was refused.
#[derive(Debug, Default)]
struct Log {
    next: u64,
    entries: VecDeque<LogEntry>,
}

/// One kind of refusal, as `ACL LOG` shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// Its number.
    pub id: u64,
    /// How often it was so.
    pub count: u64,
    /// `command`, `key` or `auth`.
    pub reason: &'static str,
    /// `toplevel` or `multi`.
    pub context: &'static str,
    /// The command or the key, or the name that wanted in.
    pub object: Bytes,
    /// Of whom.
    pub user: Bytes,
    /// The connection, as `CLIENT LIST` shows it.
    pub client: String,
    /// Wall clock, in milliseconds: first and last.
    pub created_ms: u64,
    /// The last time.
    pub updated_ms: u64,
}

impl Users {
    /// The users of a node that starts with this password in its configuration.
    pub fn new(password: Option<&str>) -> Users {
        let passwords =
            Passwords { own: password.map(|own| hash_of(own.as_bytes())), ..Passwords::default() };
        Users {
            version: AtomicU64::new(1),
            all: RwLock::default(),
            fallback: RwLock::new(Arc::new(passwords.default_user())),
            passwords: Mutex::new(passwords),
            stage: AtomicU8::new(Stage::Serving as u8),
            current: AtomicBool::new(false),
            own_password: {
                let mut password = [0; 32];
                crate::base::random::fill(&mut password);
                password
            },
            log: Mutex::default(),
        }
    }

    /// The password of [`MYSELF`].
    pub fn own_password(&self) -> &[u8] {
        &self.own_password
    }

    /// Rises with every change.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Whether these are the cluster's users: the node has caught up with the catalogue since it started or
    /// was last cut off.
    pub fn is_current(&self) -> bool {
        self.current.load(Ordering::Acquire)
    }

    /// Whether the node knows what the cluster demands of clients, at least as of its last contact.
    pub fn is_known(&self) -> bool {
        self.stage.load(Ordering::Acquire) >= Stage::Known as u8
    }

    /// Whether the node has finished starting, as far as users are concerned.
    pub(crate) fn is_serving(&self) -> bool {
        self.stage.load(Ordering::Acquire) == Stage::Serving as u8
    }

    pub(crate) fn set_stage(&self, stage: Stage) {
        self.stage.store(stage as u8, Ordering::Release);
    }

    /// The user of that name.
    pub fn find(&self, name: &[u8]) -> Option<Arc<User>> {
        let all = self.all.read().unwrap_or_else(|poisoned| poisoned.into_inner());
        match all.get(name) {
            Some(user) => Some(user.clone()),
            None if name == MYSELF => Some(Arc::new(User::fallback_of(&self.own_password))),
            None if name == DEFAULT => {
                Some(self.fallback.read().unwrap_or_else(|poisoned| poisoned.into_inner()).clone())
            }
            None => None,
        }
    }

    /// The user `default`.
    pub fn default_user(&self) -> Arc<User> {
        self.find(DEFAULT).expect("it is always there")
    }

    /// All of them by name.
    pub fn all(&self) -> Vec<(Bytes, Arc<User>)> {
        let mut all = self.all.read().unwrap_or_else(|poisoned| poisoned.into_inner()).clone();
        all.entry(Bytes::from_static(DEFAULT))
            .or_insert_with(|| self.fallback.read().unwrap_or_else(|poisoned| poisoned.into_inner()).clone());
        all.into_iter().collect()
    }

    /// Does the catalogue say who `default` is?
    pub fn governs_default(&self) -> bool {
        self.all.read().unwrap_or_else(|poisoned| poisoned.into_inner()).contains_key(DEFAULT)
    }

    /// May a connection begin as `default` without a password?
    pub fn is_open(&self) -> bool {
        self.default_user().is_open()
    }

    /// Changes the password of this node. Removing it also withdraws it from the cluster.
    pub fn set_password(&self, password: Option<&str>) {
        self.change_passwords(|passwords| {
            passwords.own = password.map(|own| hash_of(own.as_bytes()));
            passwords.is_withdrawn = password.is_none();
        });
    }

    /// The configured passwords.
    pub(crate) fn passwords(&self) -> Passwords {
        self.passwords.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).clone()
    }

    fn change_passwords(&self, change: impl FnOnce(&mut Passwords)) {
        let mut passwords = self.passwords.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        let before = passwords.clone();
        change(&mut passwords);
        if *passwords == before {
            return;
        }
        let user = passwords.default_user();
        let mut fallback = self.fallback.write().unwrap_or_else(|poisoned| poisoned.into_inner());
        if **fallback != user {
            *fallback = Arc::new(user);
            self.version.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// The catalogue says these. One whose text this program does not understand may do nothing.
    pub fn follow(&self, texts: &BTreeMap<Bytes, Bytes>) {
        let mut all = self.all.write().unwrap_or_else(|poisoned| poisoned.into_inner());
        let same = all.len() == texts.len()
            && all
                .iter()
                .zip(texts)
                .all(|((name, user), (other, text))| name == other && user.record() == *text);
        if !same {
            *all = texts.iter().map(|(name, text)| (name.clone(), Arc::new(User::of_text(text)))).collect();
        }
        if !same {
            self.version.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Sets [`Users::is_current`].
    pub fn set_current(&self, is_current: bool) {
        if self.current.swap(is_current, Ordering::AcqRel) != is_current {
            self.version.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// The user, if the password is right and it may come in.
    pub fn authenticate(&self, name: &[u8], password: &[u8]) -> Option<Arc<User>> {
        // As much work for a name that is not there as for a wrong password.
        let hash = hash_of(password);
        let user = self.find(name)?;
        user.lets_in(&hash).then_some(user)
    }

    /// Something was refused.
    pub fn note(&self, refused: LogEntry) {
        let mut log = self.lock_log();
        let now_ms = refused.updated_ms;
        let alike = log.entries.iter().position(|known| {
            (known.reason, known.context, &known.object, &known.user)
                == (refused.reason, refused.context, &refused.object, &refused.user)
                && now_ms.saturating_sub(known.updated_ms) <= LOG_TOGETHER_MS
        });
        if let Some(mut entry) = alike.and_then(|at| log.entries.remove(at)) {
            entry.count += 1;
            entry.updated_ms = now_ms;
            entry.client = refused.client;
            return log.entries.push_front(entry);
        }
        let id = log.next;
        log.next += 1;
        log.entries.push_front(LogEntry { id, ..refused });
        log.entries.truncate(LOG_ENTRIES);
    }

    /// What was refused, the latest first.
    pub fn log(&self) -> Vec<LogEntry> {
        self.lock_log().entries.iter().cloned().collect()
    }

    /// Forgets what was refused.
    pub fn reset_log(&self) {
        self.lock_log().entries.clear();
    }

    fn lock_log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

#[cfg(test)]
mod tests;
