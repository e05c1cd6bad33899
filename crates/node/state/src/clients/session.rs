//! Per-connection state that commands read and change: the login, the database and the levels.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use consort_acl::profile::Profile;
use consort_cluster::model::consistency::Consistency;
use consort_cluster::model::replica_set::Quorum;
use consort_raft::group::Acknowledgement;
use consort_resp::Protocol;
use consort_session::state::{ReplyMode, SessionState};

use crate::clients::{Client, ClientRegistry};
use crate::diagnostics::CommandId;
use crate::users::{Credential, DEFAULT, User, Users};

/// A connection's login state on a node whose users may be out of date.
#[derive(Clone, Copy, Debug, Default)]
struct Login {
    /// The users were [current](Users::is_current) when the connection last checked.
    is_current: bool,
    /// The connection has neither logged in nor been served, so `authenticated` follows the default user.
    is_undecided: bool,
    /// A change of state was refused with `NOAUTH`: only `AUTH` or `RESET` admits the connection.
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

#[derive(Debug)]
pub struct Session {
    pub client: Arc<Client>,
    /// Change the protocol with [`Session::set_protocol`].
    pub state: SessionState,
    pub authenticated: bool,
    /// Protected mode has admitted it only because the default user needs a password.
    pub needs_password: bool,
    /// It has connected beyond `maxclients`, and has sent no administrative command yet.
    pub must_be_operator: bool,
    /// Change it with [`Session::become_user`].
    pub user: Arc<User>,
    /// The [version](Users::version) from which `user` was taken.
    users_version: u64,
    login: Login,
    /// The common name of the client's certificate.
    certified_name: Option<Bytes>,
    /// How long the reply to the wrong password just sent should wait.
    pub login_delay: std::time::Duration,
    /// Set by `READONLY`. Change it with [`Session::set_readonly`].
    pub readonly: bool,
    /// The client has sent a command that only cluster-aware clients send.
    pub cluster_aware: bool,
    /// Overrides from `CLIENT CONSISTENCY`, `CLIENT ACK` and `CLIENT QUORUM`.
    pub overrides: Profile,
    /// Overrides from `SELECT`, if its number names a profile. Change it with [`Session::select`].
    pub selected: Profile,
    database: u16,
    pub replconf: ReplconfOptions,
    clients: Arc<ClientRegistry>,
}

impl Session {
    pub fn new(client: Arc<Client>, clients: Arc<ClientRegistry>, users: &Users) -> Session {
        let (users_version, login, user) = (users.version(), Login::new(users), users.default_user());
        Session {
            client,
            state: SessionState::default(),
            authenticated: user.is_open(),
            user,
            needs_password: false,
            must_be_operator: false,
            users_version,
            login,
            certified_name: None,
            login_delay: std::time::Duration::ZERO,
            readonly: false,
            cluster_aware: false,
            overrides: Profile::default(),
            selected: Profile::default(),
            database: 0,
            replconf: ReplconfOptions::default(),
            clients,
        }
    }

    pub fn become_user(&mut self, name: &Bytes, user: Arc<User>, password: &[u8]) {
        self.log_in(name, user, Credential::new(name, Some(password)));
    }

    /// Logs a new connection in as the user that its certificate names, now or once that user is known.
    pub fn present_certificate(&mut self, name: Bytes, users: &Users) {
        self.certified_name = Some(name);
        self.log_in_by_certificate(users);
    }

    fn log_in_by_certificate(&mut self, users: &Users) {
        let Some(name) = self.certified_name.clone().filter(|_| !self.login.is_required) else { return };
        let credential = Credential::certificate(name.clone());
        if let Some(user) = credential.user(users) {
            self.log_in(&name, user, credential);
        }
    }

    fn log_in(&mut self, name: &Bytes, user: Arc<User>, credential: Credential) {
        self.authenticated = true;
        self.login = Login { is_undecided: false, is_required: false, was_deferred: false, ..self.login };
        self.user = user;
        self.client.change_names(|names| names.user = name.clone());
        self.client.set_unconfirmed((!self.login.is_current).then_some(credential));
    }

    /// Records a failed login. If the users may be out of date, the password may be right after all, and the
    /// commands pipelined behind it must not run as the previous user.
    pub fn fail_login(&mut self) {
        if !self.login.is_current {
            self.authenticated = false;
            self.login = Login { is_undecided: false, is_required: true, was_deferred: true, ..self.login };
        }
    }

    pub fn login_was_deferred(&self) -> bool {
        self.login.was_deferred
    }

    /// Keeps the connection out until it logs in, even if the default user stops needing a password.
    pub fn require_login(&mut self) {
        self.login.is_required = true;
    }

    /// Records that the user's rules refused a change of the connection's state.
    pub fn record_denied_change(&mut self) {
        self.login.was_denied_change |= !self.login.is_current;
    }

    /// Records that a command is served. A connection that is admitted without a password by users that may
    /// be out of date is checked again once they are current.
    pub fn record_served(&mut self) {
        if std::mem::take(&mut self.login.is_undecided) && !self.login.is_current {
            self.client.set_unconfirmed(Some(Credential::new(DEFAULT, None)));
        }
    }

    /// Applies changes of the users. Ends the connection if its user is gone, if current users overturn a
    /// decision that was made with outdated ones, or if it would get past protected mode without a login.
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
                && !(self.needs_password && !self.authenticated && user.is_open())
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
            self.log_in_by_certificate(users);
        }
    }

    /// The consistency override from the connection, its database or its user.
    pub fn consistency(&self) -> Option<Consistency> {
        self.overrides.consistency.or(self.selected.consistency).or(self.user.profile().consistency)
    }

    pub fn acknowledgement(&self) -> Option<Acknowledgement> {
        let user = self.user.profile();
        self.overrides.acknowledgement.or(self.selected.acknowledgement).or(user.acknowledgement)
    }

    pub fn quorum(&self) -> Option<Quorum> {
        self.overrides.or(&self.selected).or(self.user.profile()).quorum()
    }

    /// Records a command's arrival; call it before each command. `now_ms` is monotonic time, and one reading
    /// serves a whole pipeline.
    pub fn touch(&mut self, command: CommandId, now_ms: u64) {
        self.client.touch(command, now_ms);
    }

    pub fn set_protocol(&mut self, protocol: Protocol) {
        self.state.protocol = protocol;
        let number = if protocol == Protocol::Resp3 { 3 } else { 2 };
        self.client.protocol.store(number, Ordering::Relaxed);
    }

    pub fn database(&self) -> u16 {
        self.database
    }

    pub fn select(&mut self, database: u16, profile: Profile) {
        (self.database, self.selected) = (database, profile);
        self.client.database.store(database, Ordering::Relaxed);
    }

    pub fn set_readonly(&mut self, readonly: bool) {
        self.readonly = readonly;
        self.client.readonly.store(readonly, Ordering::Relaxed);
    }

    /// `RESET`: restores the state of a new connection. As in Redis, the library name and version are kept.
    pub fn reset(&mut self, users: &Users) {
        self.users_version = users.version();
        self.login = Login::new(users);
        self.user = users.default_user();
        self.client.set_unconfirmed(None);
        self.set_protocol(Protocol::Resp2);
        self.set_readonly(false);
        self.cluster_aware = false;
        self.authenticated = self.user.is_open();
        self.state.reply_mode = ReplyMode::On;
        self.overrides = Profile::default();
        self.select(0, Profile::default());
        self.state.router.reset();
        self.state.resumed_at = None;
        self.state.tracking = None;
        self.client.no_evict.store(false, Ordering::Relaxed);
        self.client.no_touch.store(false, Ordering::Relaxed);
        self.client.change_names(|names| {
            names.name = String::new();
            names.user = Bytes::from_static(DEFAULT);
        });
        self.log_in_by_certificate(users);
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.clients.remove(self.client.id);
    }
}

/// The options that a replica has sent with `REPLCONF`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReplconfOptions {
    /// The replica needs all keys with it, and ignores the others.
    pub prefix: Option<Box<[u8]>>,
    pub port: u16,
    pub supports_eof: bool,
    pub wants_only_snapshot: bool,
}
