//! Prints a configuration as TOML, and the table of fields as the reference page.

use std::fmt::Write as _;

use super::Config;
use super::field::{fields, quoted};

pub(super) fn print(config: &Config, explained: bool, secrets: bool) -> String {
    let mut out = String::new();
    let mut section = "";
    for field in fields() {
        let (in_section, key) = field.path.split_once('.').unwrap_or(("", field.path));
        if in_section != section {
            section = in_section;
            let _ = writeln!(out, "\n[{section}]");
        }
        if explained {
            let _ = writeln!(out, "{}", wrap_comment(field.about));
        }
        if field.secret && !secrets {
            let _ = writeln!(out, "# {key} is not shown");
        } else {
            let _ = writeln!(out, "{key} = {}", (field.get)(config));
        }
    }
    for node in &config.nodes {
        let (name, client, peer) = (quoted(&node.name), node.client.to_string(), node.peer.to_string());
        let _ = write!(
            out,
            "\n[[nodes]]\nname = {name}\nclient = {}\npeer = {}\n",
            quoted(&client),
            quoted(&peer)
        );
        if !node.zone.is_empty() {
            let _ = writeln!(out, "zone = {}", quoted(&node.zone));
        }
        if node.weight != 1 {
            let _ = writeln!(out, "weight = {}", node.weight);
        }
    }
    out
}

/// Generates `docs/configuration.md`. A test checks that the file matches.
#[cfg(test)]
pub(super) fn reference(defaults: &Config) -> String {
    let mut out = String::from(INTRODUCTION);
    for field in fields() {
        let default = match (field.get)(defaults).as_str() {
            "\"\"" => "empty".to_string(),
            _ if DERIVED_DEFAULTS.contains(&field.path) => "see above".to_string(),
            value => format!("`{value}`"),
        };
        let (name, about, accepts) = (field.path, field.about, field.accepts);
        let _ = write!(out, "\n### `{name}`\n\n{about}\n\nAccepted: {accepts}. Default: {default}.\n");
    }
    out
}

#[cfg(test)]
const DERIVED_DEFAULTS: [&str; 3] = ["name", "listen.client", "listen.peer"];

#[cfg(test)]
const INTRODUCTION: &str = "\
# Configuration

<!-- Generated from the table of fields in crates/node/config/src/field. After changing it, run
     CONSORT_WRITE_DOCS=1 cargo test -p consort-config reference -->

A node is configured by a TOML file (`--config FILE`), environment variables, which override the file, and
flags (`--set FIELD=VALUE`, `--name`, `--data`, `--token-file`), which override both. `consort config` with the same sources
prints the resulting configuration; `consort config --explain` adds the meaning of each field.
Variables are named like `CONSORT_TIMING_HEARTBEAT` for `timing.heartbeat`.

An invalid value prevents the start, with a message that names the field, the value and what is accepted.
All problems are reported at once. An unknown field is also an error, and a similar name is suggested. An
unknown `CONSORT_` variable is only a warning, because container platforms set such variables themselves.

For a Redis name such as `requirepass`, the message names Consort's equivalent or says why there is none.
`consort config --config redis.conf` does this for a whole file, which [`consort redis-server`](how-to/redis-server.md) can run.

## Values

These spellings work in the file, the environment, flags, `CONFIG SET` and the options of Consort's own commands.
Redis' other commands keep Redis' syntax.

| Kind | Examples | Rules |
|---|---|---|
| Switch | `yes`, `true`, `on`, `1`; `no`, `false`, `off`, `0` | |
| Word, field name | `allkeys-lru`, `ALLKEYS_LRU` | Any letter case; `-` and `_` are the same |
| Number | `10000`, `10_000` | No commas |
| Size | `4096`, `64MiB`, `64mb`, `64Mi`, `1.5GiB`, `64M` | `KiB`, `kb` and `Ki` are 1024 bytes and `k` is 1000, as in Redis; likewise `M`, `G` and `T` |
| Duration | `300ms`, `0.5s`, `10m`, `1h30m`, `7d` | Whole milliseconds. Fields need a unit, except for `0`. In a command, a plain number has the option's documented unit |
| Address to listen on | `192.0.2.1:9001`, `[::1]:9001`, `:9001`, `9001` | `:9001` is all IPv4 interfaces, and `9001` is loopback |
| Address to connect to | `db1:7000`, `:7000`, `7000` | Without a host, loopback. Addresses under `[[nodes]]` need a host |

In the file, everything except numbers, `true` and `false` is in quotes. The file is UTF-8.

## Nodes

A [token](#token_file) names the nodes. Without one, or to give founders zones or weights, each founder's file lists
all founders of the cluster. A node that joins later lists at least one member, and
either lists itself too or sets `listen.client` and `listen.peer`.

    [[nodes]]
    name = \"a\"
    client = \"192.0.2.1:6379\"      # advertised to cluster clients, which must be able to reach it
    peer = \"192.0.2.1:7379\"
    zone = \"rack-1\"                # optional failure domain; replicas are spread over zones
    weight = 1                     # optional share of partitions and leaderships; 0 means none

In the environment and in flags the list is one line: `CONSORT_NODES=a=192.0.2.1:6379/192.0.2.1:7379,b=...`.
Without a list the node forms a single-node cluster on ports 7000 and 17000 of the loopback interface.

## Changing a running node

`CONFIG SET` on any node changes a setting on all nodes, also on those that are down or join later, and the change survives restarts. It
needs a majority, and replies once the reachable nodes have the value. It takes `maxmemory`, `maxmemory-policy`, `maxmemory-clients`,
`maxclients`, `timeout`, `proto-max-bulk-len`, `client-output-buffer-limit`, `activedefrag`, `tcp-keepalive`, `busy-reply-threshold`,
`request-timeout`, `cluster-redirect` and [`requirepass`](how-to/security.md#passwords), and Redis' settings of notifications and diagnostics.
With `LOCAL` as its last word, it changes one node until that stops or the setting is next changed for all, and needs no majority.
`loglevel` always changes only one node.

The fields for those settings work together with the command. An unchanged file never undoes it:

| If | Then |
|---|---|
| The cluster has no value yet | Each node uses its own. A value that all nodes have becomes the cluster's |
| A new node has another value than the cluster | The cluster's value applies |
| You change a value, and restart that node | It applies to all nodes |
| You remove the cluster's value from the last file that has it | The default applies again |
| A node has a `maxmemory` of its own, or you change one that was not the cluster's | It applies to that node only, until the next `CONFIG SET maxmemory` |

Only a restart changes `databases`, `redis_mode`, `disconnect_on_failover`, `select.profiles`, `sentinel.name`, `sentinel.port_offset`,
`tokens.retention` and `limits.request_bytes`. A node that has the default of such a field, even if its file names that default, starts
with the cluster's value and logs it. `consort config` shows only the node's own values.

| If | Then |
|---|---|
| The cluster has no value yet | Each node uses its own. A value that all nodes have becomes the cluster's |
| A node sets another value than the cluster | It uses its own. That becomes the cluster's once you have given it to all nodes |
| You change or remove the cluster's value in a file, and restart that node | The new value, or the default, becomes the cluster's. Edit and restart the other nodes that set the field, and then restart those that do not |
| The cluster's value is in no file any more, because those nodes have left | It stays. To remove it, first add it to one file and restart that node |

`consort ctl status` warns of each setting of this section in which a node differs, and says if a restart is enough.

SIGHUP applies `log` and `log_format`, and rereads secret and TLS files. Other changes of the file need a restart. `cluster` and `name`
are fixed when the data folder is created, and `partitions` when the cluster is founded. `NODE SETTING` changes the replication.

## Fields
";

fn wrap_comment(text: &str) -> String {
    let mut out = String::from("#");
    let mut width = 1;
    for word in text.split(' ') {
        if width + 1 + word.len() > 100 {
            out.push_str("\n#");
            width = 1;
        }
        out.push(' ');
        out.push_str(word);
        width += 1 + word.len();
    }
    out
}
