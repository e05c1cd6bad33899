//! The state of a connection that both dispatch and the host's own commands use.

use consort_cluster::Placement;
use consort_cluster::catalogue::generation;
use consort_resp::Protocol;

use crate::router::SessionRouter;
use crate::tracking::TrackingState;

#[derive(Debug)]
pub struct SessionState {
    pub protocol: Protocol,
    pub reply_mode: ReplyMode,
    /// Holds the session positions, from replies and `CLIENT SESSION RESUME`.
    pub router: SessionRouter,
    /// The placement of the tokens given to `CLIENT SESSION RESUME`.
    pub resumed_at: Option<ResumedAt>,
    pub tracking: Option<TrackingState>,
    /// The last reply to `TIME`.
    pub time_us: u64,
}

impl Default for SessionState {
    fn default() -> SessionState {
        SessionState {
            protocol: Protocol::Resp2,
            reply_mode: ReplyMode::On,
            router: SessionRouter::default(),
            resumed_at: None,
            tracking: None,
            time_us: 0,
        }
    }
}

impl SessionState {
    /// Returns whether to send the reply to the command that just ran, and advances the reply mode. Call it
    /// exactly once after each command.
    #[inline]
    pub fn sends_reply(&mut self) -> bool {
        let (sends, next) = match self.reply_mode {
            ReplyMode::On => (true, ReplyMode::On),
            ReplyMode::Off => (false, ReplyMode::Off),
            ReplyMode::SkipNext => (false, ReplyMode::Skip),
            ReplyMode::Skip => (false, ReplyMode::On),
        };
        self.reply_mode = next;
        sends
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplyMode {
    #[default]
    On,
    Off,
    /// The replies to this command (`CLIENT REPLY SKIP` itself) and the next are suppressed.
    SkipNext,
    /// The reply to the current command is suppressed.
    Skip,
}

/// The placement that a resumed session has seen. A node with an older one would look for its keys in the
/// wrong groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResumedAt {
    partitions: u32,
    keyspaces: u16,
    /// The generation of the oldest token that has positions.
    generation: Option<u64>,
}

impl ResumedAt {
    pub const BEFORE_RECOVERY: &str = "ERR the session began before a forced recovery, which may have lost \
        writes that it has seen: start a new session";

    pub fn in_generation(self, generation: Option<u64>) -> ResumedAt {
        ResumedAt { generation: self.generation.into_iter().chain(generation).min(), ..self }
    }

    /// Whether a forced recovery lies between the session and the catalogue of this epoch.
    pub fn precedes_recovery(self, epoch: u64) -> bool {
        self.generation.is_some_and(|own| own < generation(epoch))
    }

    pub fn advanced_to(self, partitions: u32, keyspaces: u16) -> ResumedAt {
        ResumedAt {
            partitions: self.partitions.max(partitions),
            keyspaces: self.keyspaces.max(keyspaces),
            ..self
        }
    }

    /// Whether `placement` is at least as recent.
    pub fn is_covered_by(self, placement: &Placement) -> bool {
        self.partitions <= placement.partition_count()
            && self.keyspaces <= placement.keyspaces_numbered
            && self.generation <= Some(generation(placement.epoch))
    }
}
