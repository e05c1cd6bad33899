//! The arguments of the operations that commands leave to the server.

use std::sync::Arc;

use bytes::Bytes;
use consort_acl::User;
use consort_cluster::backup::Checkpoint;
use consort_cluster::catalogue::Catalogue;
use consort_cluster::model::feed::{DEFAULT_MAX_BYTES, FeedOptions};
use consort_cluster::model::refusal::Refusal;
use consort_cluster::recovery::Order;
use consort_data::feed::Values;
use consort_state::clients::session::ReplconfOptions;
use consort_state::diagnostics::load::Reader;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Upgrade {
    Status,
    /// Activates this binary's version.
    Finalize,
}

/// `CONSORT RECOVER`: orders of a plan, or none for a survey.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recover {
    pub plan: u64,
    pub orders: Vec<Order>,
}

/// A question about the samples of all nodes.
#[derive(Debug, PartialEq, Eq)]
pub enum LoadQuery {
    /// `CONSORT TOP`.
    Top {
        count: usize,
        reader: Reader,
    },
    Slots(SlotStats),
}

pub const SLOT_METRICS: [&str; 4] = ["key-count", "cpu-usec", "network-bytes-in", "network-bytes-out"];

/// `CLUSTER SLOT-STATS`.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SlotStats {
    pub slots: Vec<u16>,
    pub database: u16,
    /// An index into [`SLOT_METRICS`].
    pub order_by: Option<usize>,
    pub is_ascending: bool,
    pub limit: Option<usize>,
}

/// `BACKUP START`.
#[derive(Clone, Debug, PartialEq)]
pub enum Start {
    Plain,
    /// The batches have checkpoints.
    Resumable,
    From(Box<Checkpoint>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeedOrder {
    pub prefix: Bytes,
    pub target: Bytes,
    /// `None` stops the feed.
    pub options: Option<GivenOptions>,
    /// Whether the user could start this feed with `ON-FULL refuse`.
    pub may_refuse_writes: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GivenOptions {
    pub max_bytes: Option<u64>,
    pub values: Option<Values>,
    pub has_initial: bool,
    pub refuses: Option<bool>,
}

impl GivenOptions {
    /// An existing feed keeps its other options. Eviction spares the stream, so it must leave room for keys.
    pub fn resolve(
        self,
        target: &Bytes,
        catalogue: &Catalogue,
        maxmemory: u64,
    ) -> Result<FeedOptions, Refusal> {
        let of_keyspace =
            catalogue.keyspace_of(target).map(|(prefix, _)| catalogue.memory_limit(prefix).max_bytes);
        let limit = of_keyspace.into_iter().chain([maxmemory]).filter(|limit| *limit > 0).min();
        if let Some(limit) = limit.filter(|limit| self.max_bytes > Some(limit / 2)) {
            return Err(Refusal::generic(format!(
                "MAXBYTES may be at most half of the stream's memory limit, which is {limit} bytes"
            )));
        }
        let max_bytes = DEFAULT_MAX_BYTES.min(limit.unwrap_or(u64::MAX) / 8);
        let existing = catalogue.feeds.iter().find(|feed| feed.target == target);
        let base = existing.map_or(FeedOptions { max_bytes, ..FeedOptions::default() }, |feed| feed.options);
        Ok(FeedOptions {
            max_bytes: self.max_bytes.unwrap_or(base.max_bytes),
            values: self.values.unwrap_or(base.values),
            has_initial: self.has_initial || base.has_initial,
            refuses: self.refuses.unwrap_or(base.refuses),
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LostAction {
    List,
    /// Replay those whose keys are unchanged.
    Replay,
    Discard,
}

impl LostAction {
    pub fn parse(word: &[u8]) -> Option<LostAction> {
        [(&b"replay"[..], LostAction::Replay), (&b"discard"[..], LostAction::Discard)]
            .into_iter()
            .find_map(|(name, action)| word.eq_ignore_ascii_case(name).then_some(action))
    }
}

/// A replica to be served once its earlier commands are answered.
#[derive(Debug, PartialEq)]
pub struct RedisReplica {
    pub options: ReplconfOptions,
    /// Whether it sent `PSYNC` rather than `SYNC`.
    pub wants_offset: bool,
    /// The id of the stream that it wants to continue, and the number of bytes that it has.
    pub position: Option<(String, u64)>,
    pub user: Arc<User>,
    /// The key patterns that the user may read.
    pub patterns: Vec<Bytes>,
}

pub fn number(digits: &[u8]) -> Option<u64> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// What a command does with one of Redis' configuration files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfigFile {
    SaveUsers,
    LoadUsers,
    Rewrite(consort_config::redis_server::rewrite::Lines),
}
