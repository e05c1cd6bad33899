//! The keyspaces of a run and what each of them promises.

use consort_client::connection::{Connection, Login};
use consort_client::status::{field, list, number, text};
use consort_resp::Value;

/// What may be lost of what was acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// Nothing.
    None,
    /// What a failover loses is kept and listed (`KEYSPACE LOST`); what goes with a disk is not.
    Listed,
    /// What only one replica had when it lost its disk.
    WithDisk,
}

/// How fresh the reads of a keyspace are that need not see all there is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// What some replica has.
    Eventual,
    /// As fresh as what their session has written and seen.
    Session,
    /// The same, and no older than this. Microseconds.
    Bounded(u64),
}

impl Freshness {
    fn parse(level: &str) -> Option<Freshness> {
        match level.split_once(' ') {
            None if level == "eventual" => Some(Freshness::Eventual),
            None if level == "session" => Some(Freshness::Session),
            Some(("bounded", bound)) => bound.parse().ok().map(|ms: u64| Freshness::Bounded(ms * 1000)),
            _ => None,
        }
    }

    /// How old may be what is read, in microseconds.
    pub fn bound(self) -> u64 {
        match self {
            Freshness::Eventual | Freshness::Session => u64::MAX,
            Freshness::Bounded(bound) => bound,
        }
    }
}

/// A keyspace.
#[derive(Clone, Debug)]
pub struct Keyspace {
    /// What its keys begin with.
    pub prefix: String,
    /// Its strategy and how it acknowledges.
    pub kind: String,
    /// What it promises, in its own words.
    pub promise: String,
    /// What may be lost.
    pub loss: Loss,
    /// How far replicas may lag behind, where something may be lost.
    pub max_lag_ms: u64,
    /// Does what was acknowledged lately go if all machines lose power?
    pub relaxed: bool,
    /// Does it have primaries of its own?
    pub has_primaries: bool,
    /// Do all of its replicas take writes, which merge?
    pub merges: bool,
    /// Is it of peers without leaders: so many are asked by a read, and hold a write?
    pub leaderless: bool,
    /// The copies of each key.
    pub replicas: usize,
    /// Has each node of the cluster one?
    pub everywhere: bool,
    /// Are counters never below zero?
    pub bounded: bool,
    /// Its reads are of any replica that is as fresh as this (`READ`); sessions carry what they have seen.
    pub freshness: Option<Freshness>,
    /// What its reads are asked for (`CLIENT CONSISTENCY`), where the user says something else.
    pub level: Option<String>,
    /// Does every read ask a replica that holds what was acknowledged before it? Then each key is a regular register.
    pub regular: bool,
}

impl Keyspace {
    /// For people.
    pub fn name(&self) -> String {
        match self.prefix.is_empty() {
            true => "(all other keys)".into(),
            false => consort_resp::Escaped(self.prefix.as_bytes()).to_string(),
        }
    }

    /// What a server promises that is no Consort: what the user says, or what everybody hopes for.
    pub fn foreign() -> Keyspace {
        Keyspace {
            prefix: String::new(),
            kind: "not a Consort".into(),
            promise: "linearizable; nothing acknowledged is lost (as asked for on the command line)".into(),
            loss: Loss::None,
            max_lag_ms: 0,
            relaxed: false,
            has_primaries: false,
            merges: false,
            leaderless: false,
            replicas: 1,
            everywhere: false,
            bounded: false,
            freshness: None,
            level: None,
            regular: false,
        }
    }

    /// Reads a row of `KEYSPACE LIST`. `user_says`: without another word reads are as fresh as the user has them, not the keyspace.
    fn parse(value: &Value, user_says: bool) -> Option<Keyspace> {
        let of = |name: &str| field(value, name).and_then(text);
        let (prefix, strategy) = (of("prefix")?, of("strategy")?);
        let ack = of("ack");
        let is_leaderless = strategy == "leaderless";
        let merges = strategy == "multi-primary" || is_leaderless;
        // What two hold does not go with one disk.
        // Nor if one that stood in for a replica loses it, before it has handed over what it held; two in a row are two disks.
        let is_sloppy = of("sloppy").is_some_and(|sloppy| sloppy == "yes");
        let held_by_one = !is_leaderless || is_sloppy || of("w").is_some_and(|w| w == "1");
        let is_strict = !is_sloppy && of("r_plus_w_above_n").is_some_and(|is_above| is_above == "yes");
        let relaxed = of("durability").is_some_and(|durability| durability == "relaxed");
        // There is no word for it that R replicas are to be asked whatever the user says: sessions are judged then.
        let level = match of("read") {
            Some(level) if level == "quorum" && user_says => Some("session".to_owned()),
            level => level.filter(|level| level != "quorum"),
        };
        let freshness = match level.as_deref().and_then(Freshness::parse) {
            // That is how all reads are where every replica takes writes, and more is judged there.
            Some(Freshness::Session) if merges && !is_leaderless => None,
            // A write may lose against one that was acknowledged before it, and then what is read is as old as that.
            Some(Freshness::Bounded(_)) if is_leaderless && !is_strict => Some(Freshness::Session),
            freshness => freshness,
        };
        let kind = match &ack {
            Some(ack) => format!("{strategy} {ack}{}", if relaxed { ", relaxed" } else { "" }),
            None => strategy.clone(),
        };
        Some(Keyspace {
            prefix,
            kind,
            promise: of("promise").unwrap_or_default(),
            loss: match (ack.as_deref(), merges) {
                (Some("async"), _) => Loss::Listed,
                (_, true) if held_by_one => Loss::WithDisk,
                _ => Loss::None,
            },
            // What a replica that all others cannot hear has written meanwhile goes with its disk.
            max_lag_ms: match merges {
                true => UNHEARD_MS,
                false => field(value, "max_lag_ms").and_then(number).unwrap_or(0),
            },
            relaxed,
            has_primaries: strategy == "primary-replica",
            merges,
            leaderless: is_leaderless,
            // Of a multi-primary keyspace `replicas` is what was asked for, in words.
            replicas: ["take_part", "replicas"]
                .iter()
                .find_map(|name| field(value, name).and_then(number))
                .unwrap_or(1) as usize,
            everywhere: false,
            bounded: of("counters").is_some_and(|counters| counters == "bounded"),
            freshness,
            regular: is_strict && level.is_none(),
            level: level.filter(|_| user_says),
        })
    }
}

/// For how long a node may have been cut off from all others before it loses its disk.
const UNHEARD_MS: u64 = 20_000;

const LIMIT: std::time::Duration = std::time::Duration::from_secs(8);

/// The keyspaces of a cluster; `None` if the server does not know what that is.
///
/// # Errors
/// There is no answer, or one that does not say.
pub async fn ask(address: &str, login: &Login) -> Result<Option<Vec<Keyspace>>, String> {
    let mut connection = Connection::open(address, login, LIMIT).await?;
    let of_user = connection.ask(&["CLIENT", "CONSISTENCY"], LIMIT).await?;
    let user_says = text(&of_user).is_some_and(|level| level != "default");
    read(&connection.ask(&["KEYSPACE", "LIST"], LIMIT).await?, user_says)
}

fn read(reply: &Value, user_says: bool) -> Result<Option<Vec<Keyspace>>, String> {
    match reply {
        Value::Error(text) if text.to_ascii_lowercase().contains("unknown command") => Ok(None),
        Value::Error(text) => Err(format!(
            "KEYSPACE LIST, which says what is promised, is answered with: {text}. If that is a matter of rights, name a user who has them with --user"
        )),
        value => list(value, |row| match field(row, "prefix")? {
            Value::Bulk(prefix) if std::str::from_utf8(prefix).is_err() => {
                let prefix = consort_resp::Escaped(prefix);
                consort_client::terminal::error(format_args!(
                    "keyspace {prefix} is not tested: its prefix is not UTF-8"
                ));
                Some(None)
            }
            _ => Keyspace::parse(row, user_says).map(Some),
        })
        .map(|keyspaces| Some(keyspaces.into_iter().flatten().collect()))
        .ok_or_else(|| "KEYSPACE LIST is not understood".into()),
    }
}

/// The keyspaces that a cluster of our own gets, beside the one that is always there.
pub const OWN: &[(&str, &[&str])] = &[
    ("sync:", &["primary-replica", "ACK", "sync"]),
    ("semi:", &["primary-replica", "ACK", "semi-sync", "1"]),
    ("async:", &["primary-replica", "ACK", "async"]),
    ("relaxed:", &["primary-replica", "ACK", "semi-sync", "1", "DURABILITY", "relaxed"]),
    ("near:", &["primary-replica", "ACK", "sync", "READ", "session"]),
    ("within:", &["raft", "READ", "bounded", "100"]),
    ("multi:", &["multi-primary"]),
    ("bounded:", &["multi-primary", "COUNTERS", "bounded"]),
    ("peers:", &["leaderless"]),
    ("any:", &["leaderless", "R", "1", "W", "1"]),
    (SLOPPY, &["leaderless", "REPLICAS", "3", "SLOPPY", "yes"]),
];

/// Needs more nodes than it has replicas.
pub const SLOPPY: &str = "sloppy:";

/// Makes the keyspaces of [`OWN`].
///
/// # Errors
/// The cluster does not.
pub async fn create(address: &str, wanted: &dyn Fn(&str) -> bool) -> Result<(), String> {
    let mut connection = Connection::open(address, &Login::default(), LIMIT).await?;
    for (prefix, settings) in OWN.iter().filter(|(prefix, _)| wanted(prefix)) {
        let mut command = vec!["KEYSPACE", "CREATE", prefix, "STRATEGY"];
        command.extend_from_slice(settings);
        if let Value::Error(text) = connection.ask(&command, LIMIT).await? {
            return Err(format!("{}: {text}", command.join(" ")));
        }
    }
    Ok(())
}

/// A write that a keyspace lists as lost.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LostWrite {
    /// Its key.
    pub key: String,
    /// Its value; empty where the command is not a plain `SET`.
    pub value: String,
    /// The group that had taken it, and the term of its primary: a group that comes from a split counts terms anew.
    pub reign: String,
}

/// What a keyspace lists as lost.
///
/// # Errors
/// It cannot be asked, or not all nodes could.
pub async fn lost(address: &str, login: &Login, prefix: &str) -> Result<Vec<LostWrite>, String> {
    let mut connection = Connection::open(address, login, LIMIT).await?;
    let value = match connection.ask(&["KEYSPACE", "LOST", prefix], LIMIT).await? {
        Value::Error(text) => return Err(text.to_string()),
        value => value,
    };
    let Value::Array(entries) = value else { return Err("KEYSPACE LOST is not understood".into()) };
    let mut lost = Vec::new();
    for entry in &entries {
        if let Some(node) = field(entry, "unreachable").and_then(text) {
            return Err(format!("{node} could not be asked what it keeps"));
        }
        let words = |value: &Value| list(value, text);
        let keys = field(entry, "keys").and_then(words).unwrap_or_default();
        let (Some(group), Some(Value::Integer(term))) =
            (field(entry, "group").and_then(text), field(entry, "term"))
        else {
            return Err("KEYSPACE LOST names no group and term".into());
        };
        let reign = format!("{group}/{term}");
        let commands =
            field(entry, "commands").and_then(|commands| list(commands, |value| list(value, text)));
        for key in keys {
            let set = commands.iter().flatten().find(|command| {
                command.first().is_some_and(|name| name.eq_ignore_ascii_case("set"))
                    && command.get(1) == Some(&key)
            });
            let value = set.and_then(|command| command.get(2)).cloned().unwrap_or_default();
            lost.push(LostWrite { key, value, reign: reign.clone() });
        }
    }
    Ok(lost)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_that_does_not_know_keyspaces_is_no_consort() {
        let answered = |text: &str| read(&Value::error(text.to_owned()), false);
        let foreign = answered("ERR unknown command 'KEYSPACE', with args beginning with: 'LIST' ");
        assert!(matches!(foreign, Ok(None)));
        let refused = answered("NOPERM User bob has no permissions to run the 'keyspace|list' command");
        assert!(refused.is_err_and(|reason| reason.contains("--user")));
    }

    /// A row of `KEYSPACE LIST`, from `name=value` and so on.
    fn row(fields: &str, user_says: bool) -> Keyspace {
        let fields = fields.split(", ").map(|field| {
            let (name, value) = field.split_once('=').expect("a field has a value");
            let number = value.parse().map(Value::Integer);
            (Value::bulk(name.to_owned()), number.unwrap_or_else(|_| Value::bulk(value.to_owned())))
        });
        let row =
            Value::Map([(Value::bulk("prefix"), Value::bulk("k:"))].into_iter().chain(fields).collect());
        Keyspace::parse(&row, user_says).expect("a keyspace")
    }

    #[test]
    fn reads_are_judged_at_the_level_that_the_keyspace_gives_them() {
        let freshness = |fields: &str| row(fields, false).freshness;
        for strategy in ["raft", "primary-replica", "leaderless, r_plus_w_above_n=yes"] {
            let at = |level: &str| freshness(&format!("strategy={strategy}, read={level}"));
            assert_eq!(at("eventual"), Some(Freshness::Eventual), "{strategy}");
            assert_eq!(at("session"), Some(Freshness::Session), "{strategy}");
            assert_eq!(at("bounded 100"), Some(Freshness::Bounded(100_000)), "{strategy}");
        }
        assert_eq!(freshness("strategy=raft, read=strong"), None);
        assert_eq!(freshness("strategy=multi-primary, read=session"), None);
        assert_eq!(freshness("strategy=multi-primary, read=eventual"), Some(Freshness::Eventual));
        let any = "strategy=leaderless, r_plus_w_above_n=no, read=bounded 100";
        assert_eq!(freshness(any), Some(Freshness::Session), "nobody knows which write is the last");
        let is_regular = |level: &str| {
            row(&format!("strategy=leaderless, r_plus_w_above_n=yes, read={level}"), false).regular
        };
        assert!(is_regular("quorum") && !is_regular("session") && !is_regular("eventual"));
    }

    #[test]
    fn a_keyspace_says_itself_how_fresh_reads_are_whatever_the_user_does() {
        let said = |fields: &str, user_says| row(fields, user_says).level;
        assert_eq!(said("strategy=raft, read=strong", true).as_deref(), Some("strong"));
        assert_eq!(said("strategy=raft, read=strong", false), None);
        let peers = row("strategy=leaderless, r_plus_w_above_n=yes, read=quorum", true);
        assert_eq!((peers.level.as_deref(), peers.freshness), (Some("session"), Some(Freshness::Session)));
    }

    #[test]
    fn the_replicas_of_a_multi_primary_keyspace_are_those_that_take_part() {
        assert_eq!(row("strategy=multi-primary, replicas=all-zones, take_part=3", false).replicas, 3);
        assert_eq!(row("strategy=raft, replicas=5", false).replicas, 5);
    }
}
