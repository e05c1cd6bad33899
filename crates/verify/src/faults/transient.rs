//! Keyspaces that come and go while everything else goes on ([`Fault::Keyspaces`](super::Fault::Keyspaces)): each is made, written to,
//! read and dropped, at one node after the other, with each strategy in turn. Nobody else writes to them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use consort_client::connection::{Connection, Login};
use consort_resp::Value;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// So many at a time: orders that change the catalogue come at the same moment.
const AT_ONCE: usize = 2;
/// How many keys each has.
const KEYS: usize = 6;
/// How long an answer may take, and how long an order may be given again.
const ANSWER: Duration = Duration::from_secs(8);
const LIMIT: Duration = Duration::from_secs(60);
/// How long keys may be seen after their keyspace was dropped: a node may be cut off, and know it only when it is back.
const GONE: Duration = Duration::from_secs(10);

/// Each promises that whoever reads a key at the node where it was written finds it.
const STRATEGIES: [&[&str]; 4] =
    [&["raft"], &["primary-replica", "ACK", "sync"], &["multi-primary"], &["leaderless"]];

/// What came of it.
#[derive(Debug, Default)]
pub(super) struct Told {
    /// How many have come and gone.
    pub rounds: u64,
    /// What should not be.
    pub wrong: Vec<String>,
}

/// Keyspaces that come and go until this is ended.
pub(super) struct Passing {
    over: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<Told>>,
}

impl Passing {
    /// Begins. `nodes` is where they take clients; `number` tells these keyspaces from those of other times.
    pub fn begin(nodes: &[String], number: usize) -> Passing {
        let over = Arc::new(AtomicBool::new(false));
        let task = |place: usize| {
            let (over, nodes) = (over.clone(), nodes.to_vec());
            tokio::spawn(async move {
                let mut told = Told::default();
                while !over.load(Ordering::Relaxed) && told.wrong.is_empty() {
                    let prefix = format!("passing-{number}-{place}-{}:", told.rounds);
                    let round = place + told.rounds as usize;
                    let keyspace = Keyspace { prefix, nodes: &nodes, round };
                    match keyspace.comes_and_goes().await {
                        Ok(()) => told.rounds += 1,
                        Err(reason) => told.wrong.push(reason),
                    }
                }
                told
            })
        };
        let tasks = (0..AT_ONCE).map(task).collect();
        Passing { over, tasks }
    }

    /// Waits until the last ones are gone.
    pub async fn end(self) -> Told {
        self.over.store(true, Ordering::Relaxed);
        let mut all = Told::default();
        for task in self.tasks {
            let told = task.await.unwrap_or_default();
            all.rounds += told.rounds;
            all.wrong.extend(told.wrong);
        }
        all
    }
}

struct Keyspace<'a> {
    prefix: String,
    nodes: &'a [String],
    round: usize,
}

impl Keyspace<'_> {
    async fn comes_and_goes(&self) -> Result<(), String> {
        let prefix = self.prefix.as_str();
        let strategy = STRATEGIES[self.round % STRATEGIES.len()];
        let create: Vec<&str> = [&["KEYSPACE", "CREATE", prefix, "STRATEGY"], strategy].concat();
        // Given once more after its answer was lost.
        self.insist(&create, "already").await?;
        let mut all_told = true;
        for number in 0..KEYS {
            all_told &= self.write_and_read(number, strategy[0]).await?;
        }
        self.insist(&["KEYSPACE", "DROP", prefix, prefix], "no keyspace").await?;
        // Of what was not answered something may still come, as a key of the keyspace around this one.
        if all_told { self.is_gone().await } else { Ok(()) }
    }

    /// Gives an order to one node after the other until one says that it is done, or was.
    async fn insist(&self, command: &[&str], done: &str) -> Result<(), String> {
        let deadline = Instant::now() + LIMIT;
        for attempt in 0.. {
            let last = match self.ask(self.round + attempt, command).await {
                Ok(Value::Error(text)) if attempt > 0 && text.to_string().contains(done) => return Ok(()),
                Ok(Value::Error(text)) => text.to_string(),
                Ok(_) => return Ok(()),
                Err(reason) => reason,
            };
            if Instant::now() > deadline {
                return Err(format!("{} was not done within {LIMIT:?}: {last}", command.join(" ")));
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    /// Was the write answered? It is an error if it was acknowledged and something else is read.
    async fn write_and_read(&self, number: usize, strategy: &str) -> Result<bool, String> {
        let (key, value) = (format!("{}{number}", self.prefix), number.to_string());
        match self.ask(number, &["SET", &key, &value]).await {
            Ok(Value::Error(_)) | Err(_) => return Ok(false),
            Ok(_) => {}
        }
        // Where all take writes, another node may hear of it later.
        let reader = if strategy == "multi-primary" { number } else { number + 1 };
        match self.ask(reader, &["GET", &key]).await {
            Ok(Value::Error(_)) | Err(_) => Ok(true),
            Ok(read) if consort_client::status::text(&read).as_ref() == Some(&value) => Ok(true),
            Ok(read) => Err(format!(
                "{key} was set to {value} at {}, and then it was {read:?} at {} ({strategy})",
                self.node(number),
                self.node(reader)
            )),
        }
    }

    /// Nothing is left of a keyspace that was dropped.
    async fn is_gone(&self) -> Result<(), String> {
        for number in 0..KEYS {
            let key = format!("{}{number}", self.prefix);
            let deadline = Instant::now() + GONE;
            while let Ok(Value::Simple(_) | Value::Bulk(_)) = self.ask(number, &["GET", &key]).await {
                if Instant::now() > deadline {
                    return Err(format!(
                        "{} was dropped, and {key} is still there at {}",
                        self.prefix,
                        self.node(number)
                    ));
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        Ok(())
    }

    fn node(&self, place: usize) -> &str {
        &self.nodes[place % self.nodes.len()]
    }

    async fn ask(&self, place: usize, command: &[&str]) -> Result<Value, String> {
        let mut connection =
            Connection::open(self.node(place), &Login::default(), Duration::from_secs(1)).await?;
        connection.ask(command, ANSWER).await
    }
}
