//! A client of the cluster as its users have one: a RESP connection to some node, another node when that fails, and an
//! answer that is done, refused or unknown.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use consort_client::connection::{Connection, Login};
use consort_resp::Value;

use crate::record::Recorder;

/// How a command ended.
#[derive(Clone, Debug, PartialEq)]
pub enum Answer {
    /// It was done, and answered this.
    Done(Value),
    /// It did not happen and never will.
    Refused(String),
    /// It may have happened.
    Unknown,
}

/// Longer than a node waits itself (4 s by default), so that its own answer is heard.
const PATIENCE: Duration = Duration::from_secs(8);
/// For those who do not wait.
const HASTE: Duration = Duration::from_millis(300);
/// A node that does not even say hello is not waited for so long.
const HELLO: Duration = Duration::from_secs(2);
/// After a failure.
const PAUSE: Duration = Duration::from_millis(40);

/// Where the cluster is and since when the run goes.
#[derive(Clone, Debug)]
pub struct Target {
    /// The nodes.
    pub addresses: Vec<String>,
    /// Who clients are.
    pub login: Login,
    /// How fresh reads are to be, whatever the user says (`CLIENT CONSISTENCY`); `None`: the user says nothing.
    level: Option<String>,
    /// When the run began: moments of the history are microseconds since.
    pub begin: Instant,
    /// When the load ends.
    until: Arc<AtomicU64>,
}

impl Target {
    /// A run that begins now, with a load of so many microseconds.
    pub fn new(addresses: Vec<String>, login: Login, length: u64) -> Target {
        let until = Arc::new(AtomicU64::new(length));
        Target { addresses, login, level: None, begin: Instant::now(), until }
    }

    /// The same run, for clients that read at this level.
    pub fn at_level(&self, level: Option<String>) -> Arc<Target> {
        Arc::new(Target { level, ..self.clone() })
    }

    async fn open(&self, address: &str, limit: Duration) -> Result<Connection, String> {
        let mut connection = Connection::open(address, &self.login, limit).await?;
        if let Some(level) = &self.level {
            let words: Vec<&str> = ["CLIENT", "CONSISTENCY"].into_iter().chain(level.split(' ')).collect();
            if let Value::Error(text) = connection.ask(&words, limit).await? {
                return Err(text.into_owned());
            }
        }
        Ok(connection)
    }

    /// Has the load ended?
    pub fn is_over(&self) -> bool {
        self.now() >= self.until.load(Ordering::Relaxed)
    }

    /// Ends the load before its time.
    pub fn end(&self) {
        self.until.store(0, Ordering::Relaxed);
    }

    /// Lets the load go on until `until` at least.
    pub fn extend(&self, until: u64) {
        self.until.fetch_max(until, Ordering::Relaxed);
    }

    /// Microseconds since the run began.
    pub fn now(&self) -> u64 {
        self.begin.elapsed().as_micros() as u64
    }
}

/// One client.
pub struct Client {
    target: Arc<Target>,
    at: usize,
    connection: Option<Connection>,
    /// Stays with its node however often that fails.
    faithful: bool,
    readonly: bool,
    /// How long an answer is waited for.
    patience: Duration,
}

impl Client {
    /// A client that begins at the node of this number and goes on to the next when one fails.
    pub fn new(target: &Arc<Target>, at: usize) -> Client {
        let at = at % target.addresses.len();
        Client {
            target: target.clone(),
            at,
            connection: None,
            faithful: false,
            readonly: false,
            patience: PATIENCE,
        }
    }

    /// A client of one node, which says READONLY: reads are served there.
    pub fn of_one(target: &Arc<Target>, at: usize) -> Client {
        Client { faithful: true, readonly: true, ..Client::new(target, at) }
    }

    /// A client of one node, which passes on what it does not lead.
    pub fn through_one(target: &Arc<Target>, at: usize) -> Client {
        Client { faithful: true, ..Client::new(target, at) }
    }

    /// As [`of_one`](Self::of_one), but it does not wait for long.
    pub fn hasty(target: &Arc<Target>, at: usize) -> Client {
        Client { patience: HASTE, ..Client::of_one(target, at) }
    }

    /// Is the connection of its last command still there?
    pub fn is_connected(&self) -> bool {
        self.connection.is_some()
    }

    /// Sends a command and waits for its answer.
    pub async fn ask(&mut self, command: &[&str]) -> Answer {
        // Who says READONLY wants to be answered by this node or not at all.
        match self.ask_here(command).await {
            Answer::Refused(text) if !self.readonly => match moved_to(&text) {
                Some(address) => self.follow(address, command).await,
                None => Answer::Refused(text),
            },
            answer => answer,
        }
    }

    /// The same, but who is told to ask elsewhere does not.
    async fn ask_here(&mut self, command: &[&str]) -> Answer {
        if self.connection.is_none()
            && let Err(reason) = self.connect().await
        {
            self.turn();
            tokio::time::sleep(PAUSE).await;
            return Answer::Refused(reason);
        }
        let Some(connection) = &mut self.connection else { return Answer::Unknown };
        match connection.ask(command, self.patience).await {
            Ok(Value::Error(text)) => self.failed(&text).await,
            Ok(value) => Answer::Done(value),
            Err(_) => {
                self.turn();
                tokio::time::sleep(PAUSE).await;
                Answer::Unknown
            }
        }
    }

    /// Asks where the key is, as cluster clients do (`redirect = "always"`). Who stays with its node goes back to it for the next command.
    async fn follow(&mut self, address: &str, command: &[&str]) -> Answer {
        self.connection = None;
        let mut connection = match self.target.open(address, HELLO).await {
            Ok(connection) => connection,
            Err(reason) => return self.failed(&reason).await,
        };
        match connection.ask(command, self.patience).await {
            Ok(Value::Error(text)) => self.failed(&text).await,
            Ok(value) => {
                self.connection = Some(connection).filter(|_| !self.faithful);
                Answer::Done(value)
            }
            Err(_) => Answer::Unknown,
        }
    }

    async fn connect(&mut self) -> Result<(), String> {
        let address = &self.target.addresses[self.at];
        let mut connection = self.target.open(address, HELLO.min(self.patience)).await?;
        if self.readonly {
            // A server that is no cluster does not know it, and does not need to.
            connection.ask(&["READONLY"], HELLO).await?;
        }
        self.connection = Some(connection);
        Ok(())
    }

    async fn failed(&mut self, text: &str) -> Answer {
        // A write at a Redis replica: somebody else is primary now.
        if text.starts_with("READONLY") || text.starts_with("LOADING") || text.starts_with("MASTERDOWN") {
            self.turn();
        }
        if moved_to(text).is_none() {
            tokio::time::sleep(PAUSE).await;
        }
        match text.starts_with("UNKNOWN") {
            true => Answer::Unknown,
            false => Answer::Refused(text.to_owned()),
        }
    }

    /// Goes on to the next node.
    fn turn(&mut self) {
        self.connection = None;
        if !self.faithful {
            self.at = (self.at + 1) % self.target.addresses.len();
        }
    }
}

/// Where `MOVED <slot> <address>` sends a client.
fn moved_to(text: &str) -> Option<&str> {
    text.strip_prefix("MOVED ")?.split(' ').nth(1)
}

/// What one workload's process does: asks, and has the moments and outcomes of what it asked recorded.
pub struct Process {
    /// Its number, which no other process of the run has.
    pub number: u64,
    /// Its client.
    pub client: Client,
    recorder: Recorder,
    target: Arc<Target>,
}

/// A command that was sent, with its moments.
#[derive(Debug)]
pub struct Asked {
    /// When it was sent.
    pub from: u64,
    /// When its answer came.
    pub to: u64,
    /// The answer.
    pub answer: Answer,
}

impl Process {
    /// A process.
    pub fn new(number: u64, client: Client, recorder: Recorder, target: &Arc<Target>) -> Process {
        Process { number, client, recorder, target: target.clone() }
    }

    /// The present moment of the history.
    pub fn now(&self) -> u64 {
        self.target.now()
    }

    /// Asks; `writes` is for the statistics alone.
    pub async fn ask(&mut self, command: &[&str], writes: bool) -> Asked {
        let (from, node) = (self.now(), self.client.at);
        let answer = self.client.ask(command).await;
        let to = self.now();
        self.recorder.sample((from, to), node, writes, &answer);
        Asked { from, to, answer }
    }

    /// Asks through another client than its own.
    pub async fn ask_by(&mut self, client: &mut Client, command: &[&str], writes: bool) -> Asked {
        let (from, node) = (self.now(), client.at);
        let answer = client.ask(command).await;
        let to = self.now();
        self.recorder.sample((from, to), node, writes, &answer);
        Asked { from, to, answer }
    }

    /// The same, where what becomes of it is no measure of what clients of the keyspace see: it is asked otherwise than they ask.
    pub async fn ask_apart(&self, client: &mut Client, command: &[&str]) -> Asked {
        let (from, answer) = (self.now(), client.ask(command).await);
        Asked { from, to: self.now(), answer }
    }

    /// Does these together (`MULTI` ... `EXEC`). Watches nothing. The answer is that of `EXEC`.
    pub async fn transaction(&mut self, commands: &[Vec<&str>], writes: bool) -> Asked {
        let (from, node) = (self.now(), self.client.at);
        let answer = self.run_transaction(commands).await;
        let to = self.now();
        self.recorder.sample((from, to), node, writes, &answer);
        Asked { from, to, answer }
    }

    /// As [`transaction`](Self::transaction), for a sequence of commands that is recorded as a whole. None of them is asked elsewhere: there it
    /// would be done by itself.
    pub async fn run_transaction(&mut self, commands: &[Vec<&str>]) -> Answer {
        let begin: &[&str] = &["MULTI"];
        for command in std::iter::once(begin).chain(commands.iter().map(Vec::as_slice)) {
            match self.client.ask_here(command).await {
                Answer::Done(_) => {}
                // Nothing was executed, and never will be: the connection that holds the queue is given up.
                Answer::Refused(text) => {
                    self.client.connection = None;
                    return Answer::Refused(text);
                }
                Answer::Unknown => return Answer::Refused("the connection broke before EXEC".into()),
            }
        }
        self.client.ask_here(&["EXEC"]).await
    }
}
