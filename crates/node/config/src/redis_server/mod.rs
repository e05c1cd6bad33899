//! Translates the settings of `redis-server` into a node's configuration and the commands that complete it.
//!
//! A setting is applied, refused, or named as ignored. An unknown one is refused, since it may protect data.

mod directives;
mod files;
pub mod rewrite;
mod users;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use consort_parse::{boolean, size};

use self::directives::Directive;
pub use self::directives::Directives;
pub use self::files::Files;
pub use self::users::UserRules;
use crate::parameter::{Parameter, Values};
use crate::redis_names::{advice, is_among};
use crate::{Address, ClientPort, Config, ConfigError, Loaded, RedisMode, Sources};

/// Settings that mean the same as a field.
const FIELDS: [(&str, &str); 11] = [
    ("availability-zone", "zone"),
    ("databases", "databases"),
    ("loglevel", "log"),
    ("maxclients", "limits.max_clients"),
    ("maxmemory", "maxmemory"),
    ("protected-mode", "protected_mode"),
    ("requirepass", "password"),
    ("tls-client-cert-file", "tls.remote_cert_file"),
    ("tls-client-key-file", "tls.remote_key_file"),
    ("token-file", "token_file"),
    ("unixsocket", "listen.unix"),
];

/// Settings that `CONFIG SET` takes as Redis does.
const PARAMETERS: &str = "activedefrag active-defrag-* busy-reply-threshold cluster-redirect commandlog-* \
    lua-time-limit latency-monitor-threshold maxmemory-clients maxmemory-policy notify-keyspace-events \
    request-timeout slowlog-max-len slowlog-log-slower-than stream-node-max-entries tcp-keepalive timeout \
    tracking-table-max-keys";

/// Limits that Redis lets be higher, with the highest value here.
const CEILINGS: [(&str, u64); 5] = [
    ("client-query-buffer-limit", 1 << 30),
    ("databases", 65_535),
    ("maxclients", 1_000_000),
    ("proto-max-bulk-len", 512 << 20),
    ("slowlog-max-len commandlog-*-max-len", 100_000),
];

/// Redis' defaults of the settings that programs ask for to find its files and sockets.
const DEFAULTS: [(&str, &str); 12] = [
    ("aclfile", ""),
    ("appenddirname", "appendonlydir"),
    ("appendfilename", "appendonly.aof"),
    ("bind", "* -::*"),
    ("dbfilename", "dump.rdb"),
    ("logfile", ""),
    ("pidfile", ""),
    ("port", "6379"),
    ("supervised", "no"),
    ("tls-port", "0"),
    ("unixsocket", ""),
    ("unixsocketperm", "0"),
];

/// Settings that cannot be ignored, the value that turns them off, and what to do instead.
const REFUSED: [(&str, &str, &str); 19] = [
    ("aof-load-truncated", "yes", "check the file with consort backup verify"),
    ("bind-source-addr", "", "choose the source address with a route"),
    ("client-default-resp", "2", "let clients send HELLO 3"),
    ("cluster-enabled", "no", "run consort server or consort dev, which serve cluster clients"),
    ("import-mode", "no", "follow a Redis with KEYSPACE IMPORT"),
    ("loadmodule", "", "keep the data of modules in Redis"),
    ("min-replicas-to-write min-slaves-to-write", "0", "add nodes, and writes wait for a majority of copies"),
    ("preload-file", "", "load the file with consort backup restore"),
    ("rdma-port", "0", "connect over TCP"),
    ("rename-command", "", "deny the command in a user's rules, such as -flushall"),
    (
        "replicaof slaveof",
        "no one",
        "follow a Redis with KEYSPACE IMPORT, or form a cluster of several nodes",
    ),
    ("sentinel", "no", "point Sentinel clients at the nodes, which answer them"),
    ("socket-mark-id", "0", "mark packets in the firewall"),
    ("syslog-enabled", "no", "use logfile, or let the service manager collect standard output"),
    ("tls-ca-cert-dir", "", "put the CAs into tls-ca-cert-file"),
    (
        "tls-ciphers tls-ciphersuites tls-groups",
        "",
        "rely on the fixed ones: AES-GCM and ChaCha20, with ECDHE",
    ),
    ("tls-expected-peer-name", "", "give each node a certificate for its own name"),
    ("tls-key-file-pass tls-client-key-file-pass", "", "store the key without a passphrase"),
    ("unixsocketgroup", "", "put the socket in a folder with that group and the setgid bit"),
];

#[derive(Debug)]
pub struct RedisServer {
    /// Its peer port is 0 if any will do.
    pub config: Config,
    pub warnings: Vec<String>,
    pub ignored: BTreeSet<String>,
    /// For `CONFIG SET`: those that are not among [`RedisMode::parameters`].
    pub parameters: BTreeMap<String, String>,
    pub users: UserRules,
    pub files: Files,
    /// The port or the socket's name, after which data folders are named. `None` if `CONSORT_DATA` counts.
    pub instance: Option<String>,
    /// Whether Redis would store nothing by itself, and no other node can depend on this one.
    pub may_be_transient: bool,
    /// Whether `requirepass` is empty, and not just absent.
    pub clears_password: bool,
    /// Whether the socket's mode is left to the umask.
    pub lacks_unix_mode: bool,
    pub logfile: Option<String>,
    pub pidfile: Option<String>,
    pub daemonize: bool,
}

#[derive(Default)]
struct Translation {
    /// The directives that have not been used yet.
    rest: Vec<Directive>,
    flags: Vec<(String, String)>,
    problems: Vec<String>,
    warnings: Vec<String>,
    values: Values,
}

impl RedisServer {
    /// The working directory must be [`Directives::dir`]. `CONSORT_` variables set what Redis' settings omit.
    pub fn new(directives: Directives, environment: &[(String, String)]) -> Result<RedisServer, ConfigError> {
        let is_set = |name: &str| environment.iter().any(|(other, _)| other == name);
        let mut from = Translation { rest: directives.list, ..Translation::default() };
        from.lower_limits();
        let given = from.given();
        let clears_password =
            from.rest.iter().rfind(|it| it.name == "requirepass").is_some_and(|it| it.values == [""]);
        if clears_password {
            from.set("password", "");
        }
        FIELDS.iter().for_each(|(name, field)| from.copy(name, field));
        let unix_mode = from.text("unixsocketperm").filter(|mode| mode != "0");
        unix_mode.iter().for_each(|mode| from.set("listen.unix_mode", mode));
        from.limits();
        let inline_users = from
            .rest
            .iter()
            .filter(|it| it.name == "user")
            .filter_map(|it| it.values.first().cloned())
            .collect();
        let (ports, users, appends) =
            (from.ports(&given["bind"]), from.users()?, from.value("appendonly", "yes or no", boolean));
        let names = ["dbfilename", "appendfilename", "appenddirname"].map(|name| from.text_or_default(name));
        let files = Files::find(names, appends);
        let saves = given.get("save").is_none_or(|points| !points.is_empty());
        from.rest.retain(|directive| saves || directive.name != "save");
        let saves_at_stop = given.iter().any(|(name, value)| {
            name.starts_with("shutdown-on-") && value.split(' ').any(|word| word.eq_ignore_ascii_case("save"))
        });
        let stores = saves || saves_at_stop || appends == Some(true);
        let (logfile, pidfile) = (from.text("logfile"), from.text("pidfile"));
        let is_supervised = from.text("supervised").is_some_and(|by| by != "no") && is_set("NOTIFY_SOCKET");
        let daemonize = from.switch("daemonize", false) && !is_supervised;
        let (parameters, ignored) = from.remainder();
        if !from.problems.is_empty() {
            return Err(ConfigError(from.problems));
        }

        let defaults = [("CONSORT_TLS_PEER_MODE", "off")];
        let mut environment =
            [&defaults.map(|(name, value)| (name.into(), value.into())), environment].concat();
        if from.flags.iter().any(|(field, _)| field == "password") {
            environment.retain(|(name, _)| name != "CONSORT_PASSWORD_FILE");
        }
        let Loaded { mut config, mut warnings } =
            crate::load(Sources { file: None, environment: &environment, flags: &from.flags })?;
        let address = |port: Option<&ClientPort>| port.map_or(Address::loopback(0), |it| it.address.clone());
        config.listen_client = address(ports.first());
        // Several servers may share a directory.
        let instance =
            match (config.listen_client.port, config.listen_unix.as_ref().and_then(|it| it.file_name())) {
                (0, None) => {
                    return Err("nothing to listen on: set port, tls-port or unixsocket".to_owned().into());
                }
                (0, Some(socket)) => socket.display().to_string(),
                (port, _) => port.to_string(),
            };
        let lists_one = config.nodes.len() == 1;
        let lists_nodes = is_set("CONSORT_NODES") || config.peer_secret.is_token();
        // The image's variable lists the node at the default port of the loopback address.
        if !lists_nodes || (lists_one && config.nodes[0].client == Address::loopback(6379)) {
            // The node dials itself with TLS if it has any.
            let client = address(ports.iter().min_by_key(|port| port.is_plain));
            config.nodes[0].client =
                if client.host == "0.0.0.0" { Address::loopback(client.port) } else { client };
        }
        if !lists_nodes && !is_set("CONSORT_LISTEN_PEER") {
            config.listen_peer.port = 0;
        }
        warnings.extend(from.warnings);
        let unused = files.unused_log.iter();
        warnings.extend(unused.map(|log| format!("{} is not loaded: appendonly is no", log.display())));
        if config.password.is_set() && users.contains_key("default") {
            warnings.push("the rules of the user default replace requirepass, as in Redis".into());
        }
        config.redis = Some(RedisMode {
            ports,
            file: directives.file,
            given,
            parameters: from.values,
            inline_users,
            expects_peers: is_set("CONSORT_LISTEN_PEER"),
            data_file: files.existing.first().cloned(),
            is_transient: false,
        });
        Ok(RedisServer {
            instance: Some(instance).filter(|_| !is_set("CONSORT_DATA") || dir_replaces(&config.data)),
            may_be_transient: !stores && config.is_alone(),
            lacks_unix_mode: unix_mode.is_none() && !is_set("CONSORT_LISTEN_UNIX_MODE"),
            clears_password,
            config,
            warnings,
            ignored,
            parameters,
            users,
            files,
            logfile,
            pidfile,
            daemonize,
        })
    }
}

/// The image always sets `CONSORT_DATA`. Someone who gives it a `dir` outside its volume has mounted that
/// folder instead, and would lose the data with the container. An existing data folder stays in use.
fn dir_replaces(data: &Path) -> bool {
    let volume = Path::new("/var/lib/consort");
    data == volume.join("data")
        && matches!(data.try_exists(), Ok(false))
        && std::env::current_dir().is_ok_and(|dir| !dir.starts_with(volume))
}

impl Translation {
    fn take(&mut self, name: &str) -> Vec<Directive> {
        self.rest.extract_if(.., |directive| directive.name == name).collect()
    }

    /// The last directive counts.
    fn value<T>(&mut self, name: &str, accepted: &str, parse: impl Fn(&str) -> Option<T>) -> Option<T> {
        let Directive { place, values, .. } = self.take(name).pop()?;
        let value = values.first().filter(|_| values.len() == 1).and_then(|value| parse(value));
        self.problems.extend(value.is_none().then(|| format!("{place}: {name} takes only {accepted}")));
        value
    }

    fn text(&mut self, name: &str) -> Option<String> {
        self.value(name, "one value", |text| Some(text.to_owned())).filter(|text| !text.is_empty())
    }

    fn text_or_default(&mut self, name: &str) -> String {
        let default = DEFAULTS.iter().find(|(other, _)| *other == name).map_or("", |(_, default)| default);
        self.text(name).unwrap_or(default.into())
    }

    fn switch(&mut self, name: &str, default: bool) -> bool {
        self.value(name, "yes or no", boolean).unwrap_or(default)
    }

    /// Whether the value is `other` and not `default`.
    fn choice(&mut self, name: &str, default: &str, other: &str) -> bool {
        let position = |text: &str| [default, other].iter().position(|it| it.eq_ignore_ascii_case(text));
        self.value(name, &format!("{default} or {other}"), position) == Some(1)
    }

    fn set(&mut self, field: &str, value: impl ToString) {
        self.flags.push((field.into(), value.to_string()));
    }

    fn copy(&mut self, name: &str, field: &str) {
        self.text(name).into_iter().for_each(|value| self.set(field, value));
    }

    fn given(&self) -> BTreeMap<String, String> {
        let shown = self.rest.iter().filter(|it| !is_among(&it.name, "user requirepass *auth *-pass"));
        let dir = std::env::current_dir().unwrap_or_default().display().to_string();
        let defaults = DEFAULTS.into_iter().chain([("dir", dir.as_str())]);
        let defaults = defaults.map(|(name, value)| (name.into(), value.into()));
        defaults.chain(shown.map(|it| (it.name.clone(), it.values.join(" ")))).collect()
    }

    fn lower_limits(&mut self) {
        for Directive { place, name, values } in &mut self.rest {
            if let Some((_, highest)) = CEILINGS.iter().find(|(names, _)| is_among(name, names))
                && let [value] = &mut values[..]
                && size(value).is_ok_and(|number| number > *highest)
            {
                *value = highest.to_string();
                self.warnings
                    .push(format!("{place}: {name} is lowered to {highest}, the highest value here"));
            }
        }
    }

    /// Redis' limits are independent, but here requests and replies must have room for the largest value.
    fn limits(&mut self) {
        let [bulk, request] = ["proto-max-bulk-len", "client-query-buffer-limit"]
            .map(|name| self.value(name, "a size", |text| size(text).ok()));
        if bulk.or(request).is_some() {
            let request = request.unwrap_or(1 << 30);
            let bulk = bulk.unwrap_or(512 << 20).min(request.saturating_sub(64 << 10));
            self.set("limits.request_bytes", request);
            self.set("limits.bulk_bytes", bulk);
            self.set("limits.output_buffer_bytes", (2 * bulk).max(256 << 20));
        }
    }

    fn ports(&mut self, hosts: &str) -> Vec<ClientPort> {
        let [port, tls_port] = [("port", 6379u16), ("tls-port", 0)].map(|(name, default)| {
            self.value(name, "a number up to 65535", |text| text.parse().ok()).unwrap_or(default)
        });
        self.take("bind");
        let mut ports = Vec::new();
        for (port, is_plain) in [(port, true), (tls_port, false)].into_iter().filter(|(port, _)| *port != 0) {
            ports.extend(hosts.split_whitespace().map(|word| {
                let host = match word.trim_start_matches('-') {
                    "*" => "0.0.0.0",
                    "::*" => "::",
                    host => host,
                };
                ClientPort {
                    address: Address { host: host.into(), port },
                    is_plain,
                    is_optional: word.starts_with('-'),
                }
            }));
        }
        if tls_port == 0 {
            self.rest.retain(|directive| !directive.name.starts_with("tls-"));
        } else {
            self.set("tls.client_mode", "required");
            self.set("tls.client_certificates", "required");
            self.copy("tls-auth-clients", "tls.client_certificates");
            self.copy("tls-cert-file", "tls.cert_file");
            self.copy("tls-key-file", "tls.key_file");
            self.copy("tls-ca-cert-file", "tls.ca_file");
            let allows_ours = |text: &str| text.contains("1.2").then_some(());
            self.value("tls-protocols", "a list with TLSv1.2, which cannot be turned off", allows_ours);
            if self.choice("tls-auth-clients-user", "off", "CN") {
                self.set("tls.certificate_login", "yes");
            }
        }
        ports
    }

    fn users(&mut self) -> Result<UserRules, String> {
        let mut lines = self.take("user");
        if let Some(path) = self.text("aclfile") {
            lines.extend(users::acl_lines(&path, std::fs::File::open(&path))?);
        }
        let has_channels = self.choice("acl-pubsub-default", "resetchannels", "allchannels");
        Ok(users::collect(lines, has_channels, &mut self.problems))
    }

    /// Returns the parameters, and the names of the ignored settings.
    fn remainder(&mut self) -> (BTreeMap<String, String>, BTreeSet<String>) {
        let (mut parameters, mut ignored, mut refused) = (BTreeMap::new(), BTreeSet::new(), BTreeMap::new());
        for Directive { place, name, values } in std::mem::take(&mut self.rest) {
            let value = values.join(" ");
            // One limit covers all clients, so Redis' "none" for normal ones would lift it for subscribers.
            let limits_output = name == "client-output-buffer-limit"
                && value.to_ascii_lowercase().split_once("normal ").is_some_and(|it| !it.1.starts_with('0'));
            if let Some((_, off, instead)) = REFUSED.iter().find(|(names, ..)| is_among(&name, names)) {
                let problem = format!("{place}: {name} is not supported; remove it, and {instead}");
                let is_off = value.eq_ignore_ascii_case(off) || (*off == "no one" && value.is_empty());
                refused.insert(name, (!is_off).then_some(problem));
            } else if limits_output || is_among(&name, PARAMETERS) {
                match Parameter::find(&name).map(|parameter| (parameter.name(), parameter.parse(&value))) {
                    Some((name, Ok(stored))) => self.values.extend(stored.map(|text| (name.into(), text))),
                    Some((_, Err(reason))) => self.problems.push(format!("{place}: '{name}': {reason}")),
                    None => drop(parameters.insert(name, value)),
                }
            } else if is_ignorable(&name) {
                ignored.insert(name);
            } else {
                self.problems
                    .push(format!("{place}: unknown setting; write Redis' name, a space and the value"));
            }
        }
        self.problems.extend(refused.into_values().flatten());
        (parameters, ignored)
    }
}

/// [`advice`] also covers misspellings of settings that matter.
fn is_ignorable(name: &str) -> bool {
    // Redis still accepts these four names with the underscores that they once had.
    const OLD: &str = "server_cpulist bio_cpulist aof_rewrite_cpulist bgsave_cpulist";
    const TLS: &str = "tls-session-* tls-prefer-server-ciphers tls-dh-params-file tls-cluster \
        tls-replication tls-auto-reload-interval tls-groups-mode";
    let is_exact = consort_parse::word(name) == name && !is_among(name, "tls-* unixsocket*");
    is_among(name, OLD) || is_among(name, TLS) || (is_exact && advice(name).is_some())
}
