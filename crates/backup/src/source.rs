//! The cluster's side of a backup: reads a backup stream from any node, and reports the outcome.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use consort_client::connection::{Connection, Login};
use consort_client::status::Status;
use consort_client::terminal;
use consort_replication::backup::Batch;
use consort_resp::{ErrorCode, Value};

use crate::arguments::Cluster;
use crate::progress::Progress;
use crate::replay::SortedReplay;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Longer than a node's own request timeout. `BACKUP NEXT` replies within a second even without news.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub enum Failure {
    /// A new stream may succeed.
    Temporary(String),
    /// Retrying is unlikely to help: a refused command or login, or a store that has had its own retries.
    Permanent(String),
}

impl Failure {
    fn from_reply(text: &str, message: String) -> Failure {
        match ErrorCode::of(text).is_some_and(ErrorCode::is_invalid_or_denied) {
            true => Failure::Permanent(message),
            false => Failure::Temporary(message),
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Failure::Temporary(text) | Failure::Permanent(text)) = self;
        f.write_str(text)
    }
}

/// Pauses that double from a quarter of a second to ten seconds.
#[derive(Default)]
pub struct Backoff(Duration);

impl Backoff {
    pub async fn pause(&mut self) {
        self.0 = (self.0 * 2).clamp(Duration::from_millis(250), Duration::from_secs(10));
        tokio::time::sleep(self.0).await;
    }
}

/// The nodes of one cluster.
pub struct Nodes {
    /// The cluster's name.
    pub cluster: String,
    login: Login,
    /// Always tried, since the members' own addresses may be unreachable from here.
    given: String,
    /// Client addresses, the one that answered last in front.
    addresses: RefCell<VecDeque<String>>,
}

impl Nodes {
    pub async fn connect(options: &Cluster) -> Result<Nodes, String> {
        let (given, mut connection, login) = options.connect().await?;
        let status = Status::fetch(&mut connection, REQUEST_TIMEOUT).await?;
        let cluster = status.cluster.clone();
        let nodes = Nodes { cluster, login, given, addresses: RefCell::default() };
        nodes.learn(&nodes.given, status);
        Ok(nodes)
    }

    pub async fn start(&self) -> Result<Stream, Failure> {
        let mut stream = self.any().await.map_err(Failure::Temporary)?;
        let started = stream.request(&["BACKUP", "START"]).await;
        if started.is_err() {
            // This node may be cut off from the majority.
            self.addresses.borrow_mut().rotate_left(1);
        }
        started.map(|_| stream)
    }

    /// Tells the cluster the time of a stored restore point, or with `None` that a backup failed.
    pub async fn report(&self, saved_ms: Option<u64>) {
        let outcome = saved_ms.map_or("FAILED".into(), |time_ms| time_ms.to_string());
        let report = async {
            let reply = self.any().await?.request(&["BACKUP", "REPORT", &outcome]).await;
            reply.map_err(|failure| failure.to_string())
        };
        let reported = tokio::time::timeout(REPORT_TIMEOUT, report).await.unwrap_or(Err("timed out".into()));
        if let (Err(reason), Some(_)) = (reported, saved_ms) {
            terminal::error(format_args!(
                "warning: the backup is stored, but INFO may not show it: {reason}"
            ));
        }
    }

    /// Connects to the first node that answers.
    async fn any(&self) -> Result<Stream, String> {
        let (addresses, mut failures) = (self.addresses.borrow().clone(), Vec::new());
        for address in addresses {
            match self.open(&address).await {
                Ok(connection) => return Ok(Stream { address, connection }),
                Err(reason) => failures.push(reason),
            }
        }
        Err(failures.join("; "))
    }

    async fn open(&self, address: &str) -> Result<Connection, String> {
        let mut connection = Connection::open(address, &self.login, CONNECT_TIMEOUT).await?;
        let status = Status::fetch(&mut connection, CONNECT_TIMEOUT).await;
        let status = status.map_err(|reason| format!("{address}: {reason}"))?;
        if status.cluster != self.cluster {
            return Err(format!("{address} is in the cluster {}, not {}", status.cluster, self.cluster));
        }
        self.learn(address, status);
        Ok(connection)
    }

    /// The other members keep their order, so that rotating reaches each of them.
    fn learn(&self, answered: &str, status: Status) {
        let mut members: Vec<String> = status.nodes.into_iter().map(|node| node.client).collect();
        members.extend([self.given.clone(), answered.to_owned()]);
        members.retain(|address| !address.is_empty());
        members.sort_unstable();
        members.dedup();
        let position = members.iter().position(|address| address == answered).unwrap_or(0);
        members.rotate_left(position);
        self.addresses.replace(members.into());
    }
}

/// A connection for a backup stream. The stream ends with it.
pub struct Stream {
    address: String,
    connection: Connection,
}

impl Stream {
    pub async fn next(&mut self) -> Result<Batch, Failure> {
        let batch = Batch::from_value(self.request(&["BACKUP", "NEXT"]).await?);
        batch.ok_or_else(|| {
            Failure::Permanent(format!("{} sent an unexpected reply to BACKUP NEXT", self.address))
        })
    }

    /// Replays the stream up to its first cut, whose time is returned too.
    pub async fn replay(&mut self) -> Result<(SortedReplay, u64), Failure> {
        let (mut replay, progress) = (SortedReplay::default(), Progress::new("backing up"));
        loop {
            let batch = self.next().await?;
            progress.set(batch.progress.copied_bytes, batch.progress.total_bytes);
            let applied = batch.records.iter().try_for_each(|record| replay.apply(record));
            applied.map_err(|error| {
                Failure::Permanent(error.describe(format_args!("the data from {}", self.address)))
            })?;
            if let Some(cut) = batch.cut {
                return Ok((replay, cut.time_ms));
            }
        }
    }

    async fn request(&mut self, command: &[&str]) -> Result<Value, Failure> {
        match self.connection.request(command, REQUEST_TIMEOUT).await {
            Ok(Value::Error(text)) => {
                Err(Failure::from_reply(&text, format!("{} replied: {text}", self.address)))
            }
            Ok(reply) => Ok(reply),
            Err(reason) => Err(Failure::Temporary(format!("{}: {reason}", self.address))),
        }
    }
}

/// Warns if a cut could not consult all replicas of the merged keyspaces.
pub fn warn_of_missing(nodes: &[String]) {
    if !nodes.is_empty() {
        terminal::error(format_args!(
            "warning: the restore point lacks any multi-primary or leaderless writes that only these \
             unreachable nodes held: {}",
            nodes.join(", ")
        ));
    }
}
