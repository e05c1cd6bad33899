//! The parsed reply to `CONSORT STATUS`.

use std::collections::BTreeMap;
use std::time::Duration;

use consort_resp::Value;
use serde::Serialize;

use crate::connection::{Connection, RequestError};

/// Why a [`query`] failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    #[error("{0}")]
    Unanswered(RequestError),
    #[error("CONSORT {subcommand} failed: {error}")]
    Refused { subcommand: String, error: String },
    #[error("cannot parse the reply to CONSORT {subcommand}")]
    Unreadable { subcommand: String },
}

impl From<QueryError> for String {
    fn from(error: QueryError) -> String {
        error.to_string()
    }
}

/// A node's view of the cluster.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Status {
    pub version: String,
    pub cluster: String,
    pub node: String,
    /// The node id, as 16 hexadecimal digits.
    pub id: String,
    pub pid: u64,
    pub uptime_ms: u64,
    /// The members that this node has a record of.
    pub nodes: Vec<Node>,
    /// Indexed by partition number.
    pub partitions: Vec<Partition>,
    /// Keyspaces with their own groups, covering only the groups that this node leads.
    pub keyspaces: Vec<Keyspace>,
    /// The keyspace groups that have a replica on this node.
    pub groups: Vec<Group>,
    /// Partitions and groups with an incomplete or moving replica. `None` until the node has loaded the
    /// catalogue.
    pub moves: Option<Vec<ReplicaMove>>,
    pub counters: BTreeMap<String, u64>,
    /// Weaknesses of the node's setup, such as a port without authentication.
    pub warnings: Vec<String>,
    /// Changes of the layout that would make better use of the nodes.
    pub advice: Vec<String>,
    /// The texts of this node's alarms.
    pub alarms: Vec<String>,
    /// `None` before release 0.3.0.
    pub health: Option<Health>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Health {
    pub alarms: Vec<Alarm>,
    /// How many more nodes may fail before a keyspace refuses commands.
    pub tolerated_failures: u64,
    /// The same with all members working.
    pub configured_failures: u64,
    /// What the other nodes would lack to repair this node's loss.
    pub shortages_if_lost: Vec<String>,
    pub home_region: Option<String>,
    /// The cluster's setting.
    pub ack_regions: u64,
    /// What the loss of each region or zone would do.
    pub domain_losses: Vec<String>,
    /// The age of the oldest acknowledged write that only the node's region holds.
    pub region_loss_ms: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Alarm {
    /// The entry of the runbook.
    pub name: String,
    pub text: String,
}

impl Health {
    fn parse(value: &Value) -> Option<Health> {
        let alarm = |alarm: &Value| {
            Some(Alarm { name: text(field(alarm, "name")?)?, text: text(field(alarm, "text")?)? })
        };
        let texts = |name| field(value, name).map_or(Some(Vec::new()), |all| list(all, text));
        Some(Health {
            alarms: list(field(value, "alarms")?, alarm)?,
            tolerated_failures: number(field(value, "tolerated_failures")?)?,
            configured_failures: number(field(value, "configured_failures")?)?,
            shortages_if_lost: texts("shortages_if_lost")?,
            home_region: field(value, "home_region").and_then(text),
            ack_regions: field(value, "ack_regions").and_then(number).unwrap_or(1),
            domain_losses: texts("domain_losses")?,
            region_loss_ms: field(value, "region_loss_ms").and_then(number),
        })
    }
}

/// Statistics of a keyspace, over the groups that one node leads.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Keyspace {
    pub prefix: String,
    pub ack: String,
    pub groups_led: u64,
    /// The size of the smallest in-sync set.
    pub smallest_in_sync: u64,
    /// The number of writes that some in-sync member lacks.
    pub lag_records: u64,
    /// The size of those writes.
    pub lag_bytes: u64,
    /// The age of the oldest such write.
    pub lag_ms: u64,
    /// The most writes that a failover could lose now.
    pub worst_loss_records: u64,
    /// The zones that hold the last acknowledged write of every group.
    pub zones: Vec<String>,
}

/// An entry of `NODE MOVES`.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ReplicaMove {
    /// A description of the partition or keyspace.
    pub of: String,
    /// The names of the nodes whose replica is incomplete. Empty while an old replica is being handed over.
    pub incomplete: Vec<String>,
    pub shortages: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Node {
    pub name: String,
    pub id: String,
    pub client: String,
    pub peer: String,
    /// Whether the reporting node has a connection to it.
    pub alive: bool,
    /// Empty if it has none.
    pub region: String,
    /// From the reporting node.
    pub round_trip_us: Option<u64>,
    /// Whether it is new, and the catalogue still lacks its zone and region.
    pub registering: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Partition {
    pub partition: u64,
    pub first_slot: u64,
    /// Inclusive.
    pub last_slot: u64,
    /// The leader's id, if known.
    pub leader: Option<String>,
    /// The voters' ids.
    pub voters: Vec<String>,
    pub replica: Option<Replica>,
}

/// A keyspace group, as seen by a node that holds one of its replicas.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Group {
    /// The group id, as eight hexadecimal digits.
    pub group: String,
    /// The primary's id, if known.
    pub leader: Option<String>,
    /// The members' ids.
    pub voters: Vec<String>,
    pub replica: Replica,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Replica {
    pub role: String,
    pub term: u64,
    /// The voters of the outgoing configuration during joint membership.
    pub outgoing: Vec<String>,
    pub learners: Vec<String>,
    pub commit: u64,
    pub applied: u64,
    pub keys: u64,
    pub bytes: u64,
    /// The digest of the state at `applied`.
    pub digest: String,
    pub digest_mismatches: u64,
}

pub async fn query<T>(
    connection: &mut Connection,
    subcommand: &str,
    timeout: Duration,
    parse: impl Fn(&Value) -> Option<T>,
) -> Result<T, QueryError> {
    let reply =
        connection.request(&["CONSORT", subcommand], timeout).await.map_err(QueryError::Unanswered)?;
    parse_reply(&reply, subcommand, parse)
}

/// Parses the reply to `CONSORT <subcommand>`, which may be an error.
pub fn parse_reply<T>(
    reply: &Value,
    subcommand: &str,
    parse: impl Fn(&Value) -> Option<T>,
) -> Result<T, QueryError> {
    if let Value::Error(text) = reply {
        return Err(QueryError::Refused { subcommand: subcommand.into(), error: text.to_string() });
    }
    parse(reply).ok_or_else(|| QueryError::Unreadable { subcommand: subcommand.into() })
}

impl Status {
    /// Whether the zone and region of a live node are not known yet.
    pub fn awaits_registration(&self) -> bool {
        self.nodes.iter().any(|node| node.registering && (node.alive || node.id == self.id))
    }

    pub async fn fetch(connection: &mut Connection, timeout: Duration) -> Result<Status, QueryError> {
        query(connection, "STATUS", timeout, Status::parse).await
    }

    pub fn parse(reply: &Value) -> Option<Status> {
        let counters = entries(field(reply, "counters")?)?;
        Some(Status {
            version: text(field(reply, "version")?)?,
            cluster: text(field(reply, "cluster")?)?,
            node: text(field(reply, "node")?)?,
            id: text(field(reply, "id")?)?,
            pid: number(field(reply, "pid")?)?,
            uptime_ms: number(field(reply, "uptime_ms")?)?,
            nodes: list(field(reply, "nodes")?, Node::parse)?,
            partitions: list(field(reply, "partitions")?, Partition::parse)?,
            // Older releases omit these fields.
            keyspaces: field(reply, "keyspaces")
                .map_or(Some(Vec::new()), |keyspaces| list(keyspaces, Keyspace::parse))?,
            groups: field(reply, "groups").map_or(Some(Vec::new()), |groups| list(groups, Group::parse))?,
            moves: match field(reply, "moves_known").and_then(number) {
                Some(0) => None,
                _ => Some(
                    field(reply, "moves")
                        .map_or(Some(Vec::new()), |moves| list(moves, ReplicaMove::parse))?,
                ),
            },
            warnings: field(reply, "warnings").map_or(Some(Vec::new()), |warnings| list(warnings, text))?,
            advice: field(reply, "advice").map_or(Some(Vec::new()), |advice| list(advice, text))?,
            alarms: field(reply, "alarms").map_or(Some(Vec::new()), |alarms| list(alarms, text))?,
            health: field(reply, "health").map_or(Some(None), |health| Health::parse(health).map(Some))?,
            counters: counters
                .iter()
                .filter_map(|(name, value)| Some((text(name)?, number(value)?)))
                .collect(),
        })
    }

    /// Describes the pending moves from this node's `NODE MOVES`, one line per partition or keyspace.
    pub fn pending(&self) -> Vec<String> {
        let Some(moves) = &self.moves else {
            return vec![format!("node {} has not read the catalogue yet", self.node)];
        };
        let line = |ReplicaMove { of, incomplete, shortages }: &ReplicaMove| match incomplete.is_empty() {
            _ if !shortages.is_empty() => format!("{of}: waits, because {}", shortages.join(", ")),
            true => format!("{of}: a copy is being handed over"),
            false => format!("{of}: incomplete on {}", incomplete.join(" ")),
        };
        let mut lines: Vec<String> = moves.iter().map(line).collect();
        lines.sort_unstable();
        lines.dedup();
        lines
    }

    /// Returns 0 if the node does not report the counter.
    pub fn counter(&self, name: &str) -> u64 {
        self.counters.get(name).copied().unwrap_or(0)
    }

    /// The name of the node with this id, or the id itself if it is unknown.
    pub fn name_of(&self, id: &str) -> String {
        self.nodes.iter().find(|node| node.id == id).map_or_else(|| id.to_string(), |node| node.name.clone())
    }

    pub fn led_partitions(&self) -> Vec<u64> {
        let leads = |partition: &&Partition| {
            partition.replica.as_ref().is_some_and(|replica| replica.role == "leader")
        };
        self.partitions.iter().filter(leads).map(|partition| partition.partition).collect()
    }
}

impl Keyspace {
    fn parse(value: &Value) -> Option<Keyspace> {
        let of = |name: &str| number(field(value, name)?);
        Some(Keyspace {
            prefix: name(field(value, "prefix")?)?,
            ack: text(field(value, "ack")?)?,
            groups_led: of("groups_led")?,
            smallest_in_sync: of("smallest_in_sync")?,
            lag_records: of("lag_records")?,
            lag_bytes: of("lag_bytes")?,
            lag_ms: of("lag_ms")?,
            worst_loss_records: of("worst_loss_records")?,
            zones: list(field(value, "zones")?, text)?,
        })
    }
}

impl ReplicaMove {
    fn parse(value: &Value) -> Option<ReplicaMove> {
        // The first release lists only partitions, without the last two fields.
        let partition = number(field(value, "partition")?)?;
        let from = list(field(value, "from")?, text)?;
        let mut incomplete = list(field(value, "to")?, text)?;
        incomplete.retain(|node| !from.contains(node));
        let of = field(value, "of").and_then(text).unwrap_or_else(|| format!("partition {partition}"));
        let shortages = field(value, "shortages").and_then(|all| list(all, text)).unwrap_or_default();
        Some(ReplicaMove { of, incomplete, shortages })
    }
}

impl Node {
    fn parse(value: &Value) -> Option<Node> {
        Some(Node {
            name: text(field(value, "name")?)?,
            id: text(field(value, "id")?)?,
            client: text(field(value, "client")?)?,
            peer: text(field(value, "peer")?)?,
            region: field(value, "region").and_then(text).unwrap_or_default(),
            round_trip_us: field(value, "round_trip_us").and_then(number),
            registering: matches!(
                field(value, "registering"),
                Some(Value::Boolean(true) | Value::Integer(1))
            ),
            alive: number(field(value, "alive")?)? != 0,
        })
    }
}

impl Partition {
    fn parse(value: &Value) -> Option<Partition> {
        let replica = field(value, "replica")?;
        Some(Partition {
            partition: number(field(value, "partition")?)?,
            first_slot: number(field(value, "first_slot")?)?,
            last_slot: number(field(value, "last_slot")?)?,
            leader: text(field(value, "leader")?),
            voters: list(field(value, "voters")?, text)?,
            replica: if *replica == Value::Null { None } else { Some(Replica::parse(replica)?) },
        })
    }
}

impl Group {
    fn parse(value: &Value) -> Option<Group> {
        Some(Group {
            group: text(field(value, "group")?)?,
            leader: text(field(value, "leader")?),
            voters: list(field(value, "voters")?, text)?,
            replica: Replica::parse(field(value, "replica")?)?,
        })
    }
}

impl Replica {
    fn parse(value: &Value) -> Option<Replica> {
        Some(Replica {
            role: text(field(value, "role")?)?,
            term: number(field(value, "term")?)?,
            outgoing: list(field(value, "outgoing")?, text)?,
            learners: list(field(value, "learners")?, text)?,
            commit: number(field(value, "commit")?)?,
            applied: number(field(value, "applied")?)?,
            keys: number(field(value, "keys")?)?,
            bytes: number(field(value, "bytes")?)?,
            digest: text(field(value, "digest")?)?,
            digest_mismatches: number(field(value, "digest_mismatches")?)?,
        })
    }
}

pub fn entries(value: &Value) -> Option<&[(Value, Value)]> {
    match value {
        Value::Map(entries) => Some(entries),
        _ => None,
    }
}

pub fn field<'a>(value: &'a Value, name: &str) -> Option<&'a Value> {
    let is_match = |key: &Value| text(key).is_some_and(|key| key == name);
    entries(value)?.iter().find(|(key, _)| is_match(key)).map(|(_, value)| value)
}

/// Decodes a binary name: unchanged if it is UTF-8, otherwise escaped.
pub fn name(value: &Value) -> Option<String> {
    match value {
        Value::Bulk(bytes) => text(value).or_else(|| Some(consort_resp::Escaped(bytes).to_string())),
        _ => text(value),
    }
}

pub fn text(value: &Value) -> Option<String> {
    match value {
        Value::Bulk(bytes) | Value::Verbatim(_, bytes) => String::from_utf8(bytes.to_vec()).ok(),
        Value::Simple(text) => Some(text.to_string()),
        _ => None,
    }
}

pub fn number(value: &Value) -> Option<u64> {
    match value {
        Value::Integer(number) => u64::try_from(*number).ok(),
        Value::Boolean(set) => Some(u64::from(*set)),
        _ => None,
    }
}

pub fn list<T>(value: &Value, parse: impl Fn(&Value) -> Option<T>) -> Option<Vec<T>> {
    match value {
        Value::Array(elements) => elements.iter().map(parse).collect(),
        _ => None,
    }
}
