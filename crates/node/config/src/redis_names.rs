//! Consort's equivalents of Redis' settings, for people who bring a Redis name or a whole `redis.conf`.
//!
//! Nothing is translated silently: most equivalents differ in their unit or their scope. Messages never quote
//! a value, since it may be a password.

use super::tuning::Tuning;

/// Redis' names, separated by spaces, and the advice. The first match counts, and `*` ends a prefix. A word
/// in backticks is a setting.
const ADVICE: &[(&str, &str)] = &[
    ("port bind", "use `listen.client`, which takes host:port, or client under [[nodes]]"),
    ("cluster-port", "use `listen.peer`, which takes host:port, or peer under [[nodes]]"),
    ("requirepass", "use `password`"),
    ("masterauth masteruser primaryauth primaryuser", "nodes authenticate each other with `peer_secret`"),
    ("protected-mode", "use `protected_mode`"),
    ("user aclfile", "use the command ACL SETUSER, which stores a user on all nodes"),
    ("acl-pubsub-default", "there is no equivalent: give each user its channels with ACL SETUSER"),
    ("dir", "use `data`"),
    ("databases", "use `databases`"),
    ("maxmemory", "use `maxmemory`"),
    ("maxmemory-policy", "use `maxmemory_policy`"),
    ("maxmemory-clients", "use `maxmemory_clients`"),
    ("activedefrag", "use `activedefrag`"),
    ("maxclients", "use `limits.max_clients`"),
    ("timeout", "use `limits.idle_timeout`, with a unit such as 300s"),
    ("proto-max-bulk-len", "use `limits.bulk_bytes`"),
    ("client-query-buffer-limit", "use `limits.request_bytes`"),
    ("client-output-buffer-limit", "use `limits.output_buffer_bytes`, which is one size for each client"),
    ("busy-reply-threshold lua-time-limit", "use `timing.busy_reply_threshold`, with a unit such as 5s"),
    ("io-threads io-threads-*", "use `workers`"),
    ("loglevel", "use `log`, with a level such as info or debug"),
    ("log-format", "use `log_format`"),
    ("logfile syslog-*", "there is no equivalent: the log goes to standard error"),
    ("tls-cert-file", "use `tls.cert_file`"),
    ("tls-key-file", "use `tls.key_file`"),
    ("tls-ca-cert-file tls-ca-cert-dir", "use `tls.ca_file`"),
    ("tls-client-cert-file", "use `tls.remote_cert_file`"),
    ("tls-client-key-file", "use `tls.remote_key_file`"),
    ("tls-key-file-pass tls-client-key-file-pass", "there is no equivalent: remove the key's passphrase"),
    ("tls-auth-clients", "use `tls.client_certificates`"),
    ("tls-auth-clients-user", "use `tls.certificate_login`"),
    ("tls-port", "TLS uses the ordinary client port; see `tls.client_mode`"),
    ("tls-cluster tls-replication", "use `tls.peer_mode`"),
    ("tls-*", "there is no equivalent: protocol versions, ciphers and sessions are not configurable"),
    ("cluster-enabled", "every node is part of a cluster; `redis_mode` sets the mode that clients see"),
    ("cluster-node-timeout", "use `timing.election_timeout`, with a unit such as 300ms"),
    (
        "cluster-announce-* replica-announce-* slave-announce-*",
        "use client and peer under [[nodes]], which are the advertised addresses",
    ),
    ("cluster-config-file", "there is no equivalent: the membership is stored in the folder `data`"),
    ("cluster-*", "there is no equivalent: each keyspace's strategy decides its failover and availability"),
    ("replicaof slaveof", "list the nodes under [[nodes]]; KEYSPACE IMPORT follows a Redis"),
    ("min-replicas-to-write min-slaves-to-write", "use the keyspace option MIN-IN-SYNC; see KEYSPACE HELP"),
    ("min-replicas-max-lag min-slaves-max-lag", "use the keyspace option MAX-LAG-MS; see KEYSPACE HELP"),
    ("replica-priority slave-priority", "use weight under [[nodes]], or the command KEYSPACE FAILOVER"),
    (
        "replica-read-only slave-read-only replica-serve-stale-data slave-serve-stale-data",
        "there is no equivalent: any node accepts writes, and the keyspace option READ allows stale reads",
    ),
    ("sentinel", "failover is built in; `sentinel.name` and `sentinel.port_offset` serve Sentinel clients"),
    (
        "save dbfilename",
        "there is no equivalent: every write is stored on disk; BGSAVE writes to `backup.destination`",
    ),
    (
        "appendonly appendfsync",
        "there is no equivalent: writes are synced before the reply, unless a keyspace has DURABILITY relaxed",
    ),
    (
        "appendfilename appenddirname aof-* auto-aof-* rdb-* rdbchecksum stop-writes-on-bgsave-error",
        "there is no equivalent: Consort manages its own log and snapshots in the folder `data`",
    ),
    ("notify-keyspace-events", "use the command CONFIG SET, which stores it on all nodes"),
    (
        "slowlog-log-slower-than slowlog-max-len latency-monitor-threshold tracking-table-max-keys \
         active-defrag-cycle-* active-defrag-ignore-bytes active-defrag-threshold-* commandlog-*",
        "use the command CONFIG SET, which stores it on all nodes",
    ),
    (
        "daemonize supervised pidfile oom-score-adj* *cpulist",
        "there is no equivalent: a node runs in the foreground, under a service manager such as systemd",
    ),
    ("unixsocket*", "use `listen.unix` and `listen.unix_mode`"),
    ("tcp-keepalive", "use `tcp_keepalive`"),
    ("tcp-backlog", "there is no equivalent: the backlog is fixed"),
    ("include", "there is no equivalent: override the one file with CONSORT_ variables or --set"),
    ("loadmodule enable-module-command", "there is no equivalent: Consort does not load modules"),
    (
        "rename-command enable-debug-command enable-protected-configs",
        "there is no equivalent: deny commands with ACL SETUSER",
    ),
    (
        "repl-* replica-* slave-* acllog-max-len always-show-logo crash-* disable-thp \
         latency-tracking* locale-collate proc-title-template set-proc-title shutdown-* array-* \
         hide-user-data-from-log key-memory-histograms max-new-* propagation-error-behavior slowlog-entry-* \
         dual-channel-* extended-redis-compatibility ignore-warnings log-timestamp-format prefetch-* \
         backupdirname backup-sealed-ttl bitmap-default-roaring client-default-resp config-rewrite-* \
         hash-*-template-entries hash-rdb-load-* hash-seed import-mode key-load-delay lazyexpire-* \
         loading-process-* lookahead lua-enable-* lua-replicate-commands maxmemory-eval-scripts mptcp \
         off-cpu-tracking preload-file rdma-* req-res-logfile slot-migration-* stream-idmp-* stream-stats \
         use-exit-on-panic vset-* watchdog-period \
         gopher-enabled hash-max-zipmap-* list-max-ziplist-entries list-max-ziplist-value",
        INTERNAL,
    ),
];

const INTERNAL: &str = "there is no equivalent: it concerns Redis' internals";

pub(super) fn is_among(name: &str, patterns: &str) -> bool {
    patterns.split(' ').any(|pattern| match pattern.split_once('*') {
        Some((start, end)) => name.starts_with(start) && name.ends_with(end),
        None => pattern == name,
    })
}

/// What to use instead of the Redis setting `name`; `None` if Redis has no such setting.
pub fn advice(name: &str) -> Option<String> {
    let name = consort_parse::word(name);
    // Other text with digits may be a password.
    let letters = name.trim_end_matches("-ipv4").trim_end_matches("-ipv6");
    let is_name = name.len() <= 64 && letters.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-');
    let found = ADVICE.iter().find(|(names, _)| is_name && is_among(&name, names));
    let advice = found.map(|(_, advice)| *advice).or(Tuning::find(name.as_bytes()).map(|_| INTERNAL));
    Some(advice?.replace('`', ""))
}

/// One message for each piece of advice, if `text` is a `redis.conf` and has no line of TOML.
pub(super) fn explain_file(text: &str) -> Option<Vec<String>> {
    let mut groups: Vec<(Vec<String>, String)> = Vec::new();
    let mut unknown = Vec::new();
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, rest) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
        if name.starts_with('[') || name.contains('=') || rest.trim_start().starts_with('=') {
            return None;
        }
        let Some(advice) = advice(name) else {
            unknown.push(format!("{number}"));
            continue;
        };
        let name = name.to_ascii_lowercase();
        match groups.iter_mut().find(|(_, other)| *other == advice) {
            Some((names, _)) if names.contains(&name) => {}
            Some((names, _)) => names.push(name),
            None => groups.push((vec![name], advice)),
        }
    }
    if groups.is_empty() {
        return None;
    }
    let mut messages = vec![
        "this is a Redis configuration, but Consort reads TOML; consort config --explain prints a file to \
         start from, and consort redis-server runs this one. Its settings correspond as follows"
            .to_owned(),
    ];
    messages.extend(groups.into_iter().map(|(names, advice)| format!("{}: {advice}", names.join(", "))));
    if !unknown.is_empty() {
        messages.push(format!("no equivalent is known for the settings on lines {}", unknown.join(", ")));
    }
    Some(messages)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::field::fields;

    #[test]
    fn advice_names_only_existing_settings() {
        for setting in ADVICE.iter().flat_map(|(_, advice)| advice.split('`').skip(1).step_by(2)) {
            assert!(fields().any(|field| field.path == setting), "{setting}");
        }
    }
}
