//! The state of one client connection that commands read and change. `MULTI` and `WATCH` are kept by the transaction
//! module, not here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use consort_core::PartitionId;
use consort_data::Command;
use consort_raft::group::Acknowledgement;
use consort_replication::model::consistency::{Consistency, Seen};
use consort_replication::model::replica_set::Quorum;
use consort_resp::Protocol;

use crate::config::profile::Profile;
use crate::ops::export::Greeting;
use crate::ops::session_token::ResumedAt;
use crate::state::acl::{Credential, DEFAULT, User, Users};
use crate::state::clients::{Client, Clients};
use crate::state::tracking::Keeps;

/// What becomes of replies (`CLIENT REPLY`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplyMode {
    /// They are sent.
    #[default]
    On,
    /// They are not.
    Off,
    /// The reply to this command (`CLIENT REPLY SKIP` itself) and the next one are not sent.
    SkipNext,
    /// The reply to the command under way is not sent.
    Skip,
}

/// How a connection stands with a node whose users may be out of date.
#[derive(Clone, Copy, Debug, Default)]
struct Login {
    /// The users were [current](Users::is_current) when the connection last looked.
    is_current: bool,
    /// The connection has neither logged in nor been served, so `authenticated` follows the default user.
    is_undecided: bool,
    /// A change of state was refused with `NOAUTH`: only `AUTH` or `RESET` lets the connection in.
    is_required: bool,
    /// `AUTH` failed against users that were not current.
    was_deferred: bool,
    /// A change of state was refused by rules that were not current.
    was_denied_change: bool,
}

impl Login {
    fn new(users: &Users) -> Login {
        let is_current = users.is_current();
        Login { is_current, is_undecided: !is_current, ..Login::default() }
    }
}

/// One client connection.
#[derive(Debug)]
pub struct Session {
    /// The shared part: id, addresses, names, counters, and whether it was killed.
    pub client: Arc<Client>,
    /// The protocol that replies are written in. To change it use [`Session::set_protocol`].
    pub protocol: Protocol,
    /// May it run commands?
    pub authenticated: bool,
    /// What it may run. To change it use [`Session::become_user`].
    pub user: Arc<User>,
    /// The [version](Users::version) that `user` is of.
    users_version: u64,
    login: Login,
    /// `READONLY` was said. To change it use [`Session::set_readonly`].
    pub readonly: bool,
    /// Something was said that only a client says that knows about slots.
    pub cluster_aware: bool,
    /// What becomes of replies.
    pub reply_mode: ReplyMode,
    /// `CLIENT CONSISTENCY`, `CLIENT ACK` and `CLIENT QUORUM`.
    pub own: Profile,
    /// `SELECT`, where numbers mean something.
    pub selected: Profile,
    /// What was seen of each group by replies that told it, and with `CLIENT SESSION RESUME`.
    pub seen: BTreeMap<PartitionId, Seen>,
    /// The placement of the tokens given to `CLIENT SESSION RESUME`.
    pub(crate) resumed_at: Option<ResumedAt>,
    /// `CLIENT TRACKING`: what the client keeps of what it reads.
    pub keeps: Option<Keeps>,
    /// The groups that were used without being told what was seen of them.
    pub used: BTreeSet<PartitionId>,
    /// What it has said of itself as a replica.
    pub greeting: Greeting,
    clients: Arc<Clients>,
}

impl Session {
    pub(crate) fn new(client: Arc<Client>, clients: Arc<Clients>, users: &Users) -> Session {
        let (users_version, login, user) = (users.version(), Login::new(users), users.default_user());
        Session {
            client,
            protocol: Protocol::Resp2,
            authenticated: user.is_open(),
            user,
            users_version,
            login,
            readonly: false,
            cluster_aware: false,
            reply_mode: ReplyMode::On,
            own: Profile::default(),
            selected: Profile::default(),
            seen: BTreeMap::new(),
            used: BTreeSet::new(),
            resumed_at: None,
            keeps: None,
            greeting: Greeting::default(),
            clients,
        }
    }

    /// The password was right.
    pub fn become_user(&mut self, name: &Bytes, user: Arc<User>, password: &[u8]) {
        self.authenticated = true;
        self.login = Login { is_undecided: false, is_required: false, was_deferred: false, ..self.login };
        self.user = user;
        self.client.change_names(|names| names.user = name.clone());
        self.client.set_unconfirmed((!self.login.is_current).then(|| Credential::new(name, Some(password))));
    }

    /// The password was wrong. If the users may be out of date it may be right after all, and the commands
    /// behind it must not run as the previous user.
    pub fn fail_login(&mut self) {
        if !self.login.is_current {
            self.authenticated = false;
            self.login = Login { is_undecided: false, is_required: true, was_deferred: true, ..self.login };
        }
    }

    /// Whether the last `AUTH` failed against users that may have been out of date.
    pub fn login_was_deferred(&self) -> bool {
        self.login.was_deferred
    }

    /// Keeps the connection out until it logs in, even if the default user stops needing a password.
    pub fn require_login(&mut self) {
        self.login.is_required = true;
    }

    /// Records that the user's rules refused a change of the connection's state.
    pub fn note_denied_change(&mut self) {
        self.login.was_denied_change |= !self.login.is_current;
    }

    /// Records that a command is served. A connection that is admitted without a password by users that may
    /// be out of date is checked again once they are current.
    pub fn note_served(&mut self) {
        if std::mem::take(&mut self.login.is_undecided) && !self.login.is_current {
            self.client.set_unconfirmed(Some(Credential::new(DEFAULT, None)));
        }
    }

    /// Applies changes of the users. Ends the connection if its user is gone, or if current users overturn a
    /// decision that was made with outdated ones.
    pub fn follow(&mut self, users: &Users) {
        let version = users.version();
        if version == self.users_version {
            return;
        }
        self.users_version = version;
        self.login.is_current = users.is_current();
        let name = self.client.names().user;
        let stays = |user: &Arc<User>| {
            user.is_same(&self.user)
                && self.client.recheck_login(users)
                && !(self.login.was_denied_change && *user != self.user)
        };
        let Some(user) = users.find(&name).filter(stays) else {
            self.user = Arc::new(User::new());
            return self.client.kill();
        };
        self.user = user;
        self.login.was_denied_change &= !self.login.is_current;
        if name == DEFAULT && (self.login.is_undecided || !self.authenticated) {
            self.authenticated = self.user.is_open() && !self.login.is_required;
            self.login.is_undecided = true;
        }
    }

    /// How fresh reads are to be, if the connection, its number or its user says so.
    pub fn consistency(&self) -> Option<Consistency> {
        self.own.consistency.or(self.selected.consistency).or(self.user.profile().consistency)
    }

    /// By how much writes are to be acknowledged, if the connection, its number or its user says so.
    pub fn acknowledgement(&self) -> Option<Acknowledgement> {
        let user = self.user.profile();
        self.own.acknowledgement.or(self.selected.acknowledgement).or(user.acknowledgement)
    }

    /// How many replicas of leaderless keyspaces are asked, if the connection, its number or its user says so.
    pub fn quorum(&self) -> Option<Quorum> {
        self.own.or(&self.selected).or(self.user.profile()).quorum()
    }

    /// Notes that a command arrived. To be called before each command; `now_ms` is the monotonic clock (one reading serves all
    /// commands of a pipeline).
    pub fn touch(&mut self, command: &'static Command, now_ms: u64) {
        self.client.touch(command, now_ms);
    }

    /// Decides whether the reply to the command that was just run is to be sent, and moves on to the next command. To be
    /// called once for each command, after it ran.
    pub fn sends_reply(&mut self) -> bool {
        let (sends, next) = match self.reply_mode {
            ReplyMode::On => (true, ReplyMode::On),
            ReplyMode::Off => (false, ReplyMode::Off),
            ReplyMode::SkipNext => (false, ReplyMode::Skip),
            ReplyMode::Skip => (false, ReplyMode::On),
        };
        self.reply_mode = next;
        sends
    }

    /// Replies are written in this protocol from the next one on.
    pub fn set_protocol(&mut self, protocol: Protocol) {
        self.protocol = protocol;
        let number = if protocol == Protocol::Resp3 { 3 } else { 2 };
        self.client.protocol.store(number, Ordering::Relaxed);
    }

    /// `READONLY` and `READWRITE`.
    pub fn set_readonly(&mut self, readonly: bool) {
        self.readonly = readonly;
        self.client.readonly.store(readonly, Ordering::Relaxed);
    }

    /// `RESET`: the state of a new connection. The library's name and version stay, as in Redis.
    pub fn reset(&mut self, users: &Users) {
        self.users_version = users.version();
        self.login = Login::new(users);
        self.user = users.default_user();
        self.client.set_unconfirmed(None);
        self.set_protocol(Protocol::Resp2);
        self.set_readonly(false);
        self.cluster_aware = false;
        self.authenticated = self.user.is_open();
        self.reply_mode = ReplyMode::On;
        self.own = Profile::default();
        self.selected = Profile::default();
        self.seen.clear();
        self.used.clear();
        self.resumed_at = None;
        self.keeps = None;
        self.client.no_evict.store(false, Ordering::Relaxed);
        self.client.no_touch.store(false, Ordering::Relaxed);
        self.client.change_names(|names| {
            names.name = String::new();
            names.user = Bytes::from_static(DEFAULT);
        });
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.clients.remove(self.client.id);
    }
}
