//! Commands that give new members a share of the keys, without parting keys that programs use together.

use std::collections::{BTreeMap, BTreeSet};

use consort_client::connection::{Connection, Login};
use consort_client::status::{field, list, name, number, text};
use consort_cluster::catalogue::DEFAULT_PARTITIONS;
use consort_resp::{Escaped, Value};
use serde::Serialize;

use super::Growth;
use crate::ctl::recover::tls_flags;
use crate::ctl::{REQUEST_TIMEOUT, table};
use crate::terminal::shell_quote;

/// A prefix is worth moving if it has this many bytes, and a tenth of all.
const LARGE_BYTES: u64 = 1 << 20;

#[derive(Debug, Serialize)]
pub struct Advice {
    pub text: String,
    /// For a shell.
    pub commands: Vec<String>,
}

impl Advice {
    fn note(text: impl Into<String>) -> Advice {
        Advice { text: text.into(), commands: Vec::new() }
    }

    pub fn lines(&self) -> impl Iterator<Item = String> {
        let commands = self.commands.iter().map(|command| format!("  {command}"));
        std::iter::once(format!("advice: {}", self.text)).chain(commands)
    }
}

#[derive(Debug, Default)]
pub(super) struct Keyspace {
    pub prefix: String,
    pub read: String,
    pub has_own_groups: bool,
    /// `MAXMEMORY` or `EVICT`.
    pub has_limit: bool,
    pub is_moving: bool,
    pub is_made_by_growth: bool,
}

impl Keyspace {
    fn parse(row: &Value) -> Option<Keyspace> {
        let get = |name| field(row, name).and_then(text);
        Some(Keyspace {
            prefix: name(field(row, "prefix")?)?,
            read: get("read")?,
            has_own_groups: field(row, "groups").is_some(),
            has_limit: number(field(row, "maxmemory")?)? > 0 || get("evict")? != "noeviction",
            is_moving: get("move_to").is_some(),
            is_made_by_growth: get("origin").is_some_and(|origin| origin == "growth"),
        })
    }
}

/// A row of `KEYSPACE PREFIXES`.
#[derive(Debug)]
pub(super) struct Sample {
    pub prefix: String,
    pub bytes: u64,
    /// Keys of two prefixes that share a hash tag are in one slot, so the catalogue has no record of them.
    pub is_cross_prefix: bool,
}

/// Uses a connection of its own, which a timeout leaves unusable.
async fn sample(address: &str, login: &Login) -> Option<Vec<Sample>> {
    let mut connection = Connection::open(address, login, REQUEST_TIMEOUT).await.ok()?;
    let reply =
        connection.request(&["KEYSPACE", "PREFIXES", "COUNT", "10000"], REQUEST_TIMEOUT).await.ok()?;
    let is_complete =
        ["missing_nodes", "missing_groups"].map(|name| field(&reply, name).and_then(number)) == [Some(0); 2];
    list(field(&reply, "prefixes").filter(|_| is_complete)?, |row| {
        Some(Sample {
            prefix: name(field(row, "prefix")?)?,
            bytes: number(field(row, "bytes")?)?,
            is_cross_prefix: list(field(row, "commands")?, text)?
                .iter()
                .any(|used| used.ends_with("(cross-prefix)")),
        })
    })
}

/// `catalogue` is the reply to `CONSORT CATALOGUE` from the node at `address`.
pub async fn collect(catalogue: &Value, address: &str, login: &Login) -> Vec<Advice> {
    let keyspaces = field(catalogue, "keyspaces").and_then(|rows| list(rows, Keyspace::parse));
    // A password is never printed.
    let password_file = login.password_file.as_ref().map(|path| path.to_string_lossy());
    let flags = [
        ("addr", Some(address)),
        ("user", login.user.as_deref()),
        ("password-file", password_file.as_deref()),
    ];
    let flags =
        flags.into_iter().filter_map(|(name, value)| Some(format!(" --{name} {}", shell_quote(value?))));
    let ctl = format!("consort ctl{}{}", String::from_iter(flags), tls_flags(login));
    let (adviser, growth) =
        (Adviser { ctl, keyspaces: keyspaces.unwrap_or_default() }, Growth::parse(catalogue));
    let mut advice = Vec::from_iter(adviser.on_keyspaces_made_by_growth(growth.is_some()));
    if let Some(growth) = growth.filter(|growth| growth.outgrown && !growth.cross_slot_uses.is_empty()) {
        let unknown = if growth.cross_slot_uses.iter().any(|used| used.more_prefixes) {
            "the list is full"
        } else if let Some(samples) = sample(address, login).await {
            advice.extend(adviser.on_prefixes(&growth, &samples));
            return advice;
        } else {
            "KEYSPACE PREFIXES gave no complete reply"
        };
        advice.push(Advice::note(format!(
            "{unknown}, so no prefix is known to be independent; see docs/how-to/partitions.md"
        )));
    }
    advice
}

pub(super) struct Adviser {
    /// The start of each command.
    pub ctl: String,
    /// Sorted by prefix.
    pub keyspaces: Vec<Keyspace>,
}

impl Adviser {
    /// The keyspaces whose prefixes begin `prefix`, the longest first.
    fn around<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Keyspace> {
        self.keyspaces.iter().rev().filter(move |keyspace| prefix.starts_with(&keyspace.prefix))
    }

    /// `None` for a prefix that is shown escaped, because the pasted text would name other keys.
    fn command(&self, verb: &str, prefix: &str, flags: &str) -> Option<String> {
        let (ctl, quoted) = (&self.ctl, shell_quote(prefix));
        (Escaped(prefix.as_bytes()).to_string() == prefix).then(|| match prefix.starts_with('-') {
            true => format!("{ctl} keyspace {verb} {flags} -- {quoted}"),
            false => format!("{ctl} keyspace {verb} {quoted} {flags}"),
        })
    }

    pub fn on_keyspaces_made_by_growth(&self, is_unsplit: bool) -> Option<Advice> {
        let made =
            || self.keyspaces.iter().filter(|keyspace| keyspace.is_made_by_growth && !keyspace.is_moving);
        let text = format!(
            "release 0.3.0 made the keyspaces {} for an automatic split. The default keyspace's options, such as \
             MAXMEMORY, do not cover them",
            quoted(made().map(|keyspace| &*keyspace.prefix))?
        );
        if !is_unsplit {
            // Handing the keys back would scatter them over the partitions.
            return Some(Advice::note(format!("{text}; see docs/how-to/partitions.md")));
        }
        let undo = |made: &Keyspace| {
            let enclosing = self.around(&made.prefix).nth(1)?;
            match made.has_limit || made.read != enclosing.read || enclosing.has_own_groups {
                true => self.command("alter", &made.prefix, "--groups default"),
                false => self.command("drop", &made.prefix, "--keep-keys"),
            }
        };
        Some(Advice {
            text: format!("{text}. To return their keys to the partition:"),
            commands: made().filter_map(undo).collect(),
        })
    }

    pub fn on_prefixes(&self, growth: &Growth, samples: &[Sample]) -> Vec<Advice> {
        // The record does not say which of a command's prefixes met in one request, so any may have.
        let recorded = || growth.cross_slot_uses.iter().map(|used| &used.prefixes);
        let sampled = samples.iter().filter(|sample| sample.is_cross_prefix).map(|sample| &sample.prefix);
        let together = recorded().filter(|prefixes| prefixes.len() > 1).flatten().map(String::as_str);
        let together = BTreeSet::from_iter(
            together.chain(sampled.map(|prefix| first_segment(prefix).unwrap_or(prefix))),
        );
        let mut advice = Vec::new();
        for (prefix, bytes) in self.large_prefixes(samples) {
            let overlaps = |other: &str| other.starts_with(prefix) || prefix.starts_with(other);
            let uses = Vec::from_iter(recorded().flatten().filter(|other| overlaps(other)));
            let has_nested =
                self.keyspaces.iter().any(|other| other.prefix != prefix && other.prefix.starts_with(prefix));
            // A keyspace that takes only some keys of a recorded prefix would part them from the rest.
            let is_divided = uses.iter().any(|used| has_nested || !used.starts_with(prefix));
            if !is_divided && !together.iter().any(|other| overlaps(other)) {
                advice.extend(self.own_groups(
                    prefix,
                    bytes,
                    if uses.is_empty() { DEFAULT_PARTITIONS } else { 1 },
                ));
            }
        }
        if advice.is_empty() {
            advice.push(Advice::note("the partition has no large prefix that is independent of the others"));
        }
        let stay = quoted(together.into_iter()).map(|names| {
            Advice::note(format!("leave {names} where they are: commands may use them together"))
        });
        stay.into_iter().chain(advice).collect()
    }

    /// The first segments and the longer keyspaces that are large, with their bytes in the partition.
    fn large_prefixes<'a>(&'a self, samples: &'a [Sample]) -> BTreeMap<&'a str, u64> {
        let mut sizes = BTreeMap::new();
        for Sample { prefix, bytes, .. } in samples {
            if let (Some(first), Some(owner)) = (first_segment(prefix), self.around(prefix).next())
                && !owner.has_own_groups
                && !owner.is_moving
            {
                *sizes.entry(&prefix[..first.len().max(owner.prefix.len())]).or_default() += *bytes;
            }
        }
        let total: u64 = samples.iter().map(|sample| sample.bytes).sum();
        sizes.retain(|_, bytes| *bytes >= LARGE_BYTES.max(total / 10));
        sizes
    }

    fn own_groups(&self, prefix: &str, bytes: u64, groups: u32) -> Option<Advice> {
        let owner = self.around(prefix).next()?;
        let text = format!(
            "'{prefix}' holds about {}, and no command is known to combine it with another prefix",
            table::bytes(bytes)
        );
        let (command, effect) = if owner.prefix == prefix {
            (self.command("alter", prefix, &format!("--groups {groups}")), "")
        } else if owner.has_limit {
            return Some(Advice::note(format!(
                "{text}. It can have a keyspace with GROUPS {groups}, but the present MAXMEMORY and EVICT would not \
                 cover that, so choose its own; see docs/how-to/partitions.md"
            )));
        } else {
            let mut flags = format!("--strategy raft --groups {groups} --adopt");
            flags.extend(prefix.contains(['*', '[']).then_some(" --literal"));
            flags.extend((owner.read != "strong").then(|| format!(" --read {}", shell_quote(&owner.read))));
            (self.command("create", prefix, &flags), ", as a keyspace with its own options")
        };
        let action = if groups == 1 { "move it into one group" } else { "spread it over the members" };
        Some(match command {
            Some(command) => {
                Advice { text: format!("{text}. To {action}{effect}:"), commands: vec![command] }
            }
            None => Advice::note(format!("{text}. It can have a keyspace with GROUPS {groups}")),
        })
    }
}

fn first_segment(prefix: &str) -> Option<&str> {
    prefix.find(':').map(|colon| &prefix[..=colon])
}

fn quoted<'a>(prefixes: impl Iterator<Item = &'a str>) -> Option<String> {
    prefixes.map(|prefix| format!("'{prefix}'")).reduce(|all, next| format!("{all} {next}"))
}
