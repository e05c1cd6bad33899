//! The common interface of both cores, and the state that is compared.

/// A node id, starting at 1.
pub type Id = u64;

/// A membership. While `outgoing` is not empty, decisions need both majorities.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    pub voters: Vec<Id>,
    pub outgoing: Vec<Id>,
    pub learners: Vec<Id>,
}

impl Members {
    pub fn all_voters(&self) -> Vec<Id> {
        let mut all: Vec<Id> = self.voters.iter().chain(&self.outgoing).copied().collect();
        all.sort_unstable();
        all.dedup();
        all
    }
}

/// A log entry. As in Raft, entries with the same index and term have the same content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub term: u64,
    pub content: Vec<u8>,
}

/// A replica's durable state at startup. The log begins at index 1.
#[derive(Clone, Debug)]
pub struct Start {
    pub id: Id,
    pub members: Members,
    pub log: Vec<Entry>,
    pub term: u64,
    pub vote: Option<Id>,
    pub commit: u64,
}

#[derive(Clone, Debug)]
pub struct Append {
    pub from: Id,
    pub term: u64,
    pub prev_index: u64,
    pub prev_term: u64,
    pub commit: u64,
    pub entries: Vec<Entry>,
}

#[derive(Clone, Debug)]
pub struct Vote {
    pub from: Id,
    pub term: u64,
    pub last_index: u64,
    pub last_term: u64,
}

/// A leader's snapshot of everything up to `index`.
#[derive(Clone, Debug)]
pub struct Snapshot {
    pub from: Id,
    pub term: u64,
    pub index: u64,
    pub index_term: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// The log matches the leader's up to this index.
    Accepted(u64),
    Rejected,
    Granted,
    /// No response, a response that only reports a newer term, or a denied vote.
    Nothing,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedState {
    /// The log begins after this index.
    pub start: u64,
    /// The terms of the entries after `start`.
    pub terms: Vec<u64>,
    pub commit: u64,
    pub term: u64,
    pub vote: Option<Id>,
    pub leads: bool,
    /// The term and vote on disk.
    pub durable: (u64, Option<Id>),
}

/// A consensus core with its disk. Writes become durable immediately, unless `hold` was called.
pub trait Core {
    type Message: Clone;

    fn start(start: &Start) -> Self;
    fn restart(&mut self);
    fn append(&mut self, append: &Append) -> Response;
    fn vote(&mut self, vote: &Vote) -> Response;
    fn snapshot(&mut self, snapshot: &Snapshot, members: &Members);
    /// Advances time until any lease granted to an earlier leader has expired.
    fn wait(&mut self);
    /// Starts an election, with a pre-vote if the core uses one. The requests go to the outbox.
    fn campaign(&mut self);
    /// Runs `campaign`, with the voters in `granting` granting every request.
    fn lead_with(&mut self, granting: &[Id]);
    /// Returns false if this node is not the leader.
    fn propose(&mut self, content: &[u8]) -> bool;
    /// Reports that follower `from` durably holds the log up to `index`.
    fn acknowledge(&mut self, from: Id, index: u64);
    /// Keeps writes from becoming durable until `release`.
    fn hold(&mut self);
    fn release(&mut self);
    fn heartbeat(&mut self);
    fn deliver(&mut self, from: Id, message: Self::Message);
    /// Takes the messages sent since the last call.
    fn outbox(&mut self) -> Vec<(Id, Self::Message)>;
    fn observe(&self) -> ObservedState;
    /// The log from index 1. Valid only if the core never installed a snapshot.
    fn log(&self) -> Vec<Entry>;
}
