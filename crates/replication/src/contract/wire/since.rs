//! The [cluster version](crate::version) that introduced each peer message.
//!
//! The matches have no wildcard, so a new message does not compile until it is given a version.

use consort_raft as raft;
use consort_raft::group::Wish;

use super::Message;
use crate::causal;
use crate::model::version::Version;

impl Message {
    /// The version that must be active before this message is sent.
    pub fn since(&self) -> Version {
        match self {
            Message::Raft { message, .. } => of_raft(message),
            Message::Many(messages) => {
                messages.iter().map(|(_, message)| of_raft(message)).max().unwrap_or_default()
            }
            Message::Causal { message, .. } => of_causal(message),
            Message::Ask(ask) => of_wish(&ask.wish),
            Message::Alive { .. }
            | Message::Forward { .. }
            | Message::Forwarded { .. }
            | Message::SnapshotChunk(_)
            | Message::SnapshotAck(_)
            | Message::Digest { .. }
            | Message::Members(_) => Version::V1,
        }
    }
}

fn of_raft(message: &raft::Message) -> Version {
    use consort_raft::Message::*;
    match message {
        PreVote { .. }
        | PreVoteGranted { .. }
        | Vote { .. }
        | VoteGranted { .. }
        | Append { .. }
        | AppendOk { .. }
        | Held { .. }
        | LogEnd { .. }
        | LogEndOk { .. }
        | GrantedInDoubt { .. }
        | AppendReject { .. }
        | Heartbeat { .. }
        | HeartbeatOk { .. }
        | Commit { .. }
        | ReadIndex { .. }
        | ReadIndexOk { .. }
        | TimeoutNow { .. }
        | Stale { .. }
        | Wake { .. }
        | Removed { .. }
        | Ahead { .. } => Version::V1,
    }
}

fn of_causal(message: &causal::Message) -> Version {
    use crate::causal::Message::*;
    match message {
        Mutations(_)
        | Holds(_)
        | Want(_)
        | Piece { .. }
        | Range(_)
        | RangeIs { .. }
        | Rebuild { .. }
        | Ask { .. }
        | Told { .. }
        | Hint { .. }
        | Hinted { .. }
        | Rights { .. } => Version::V1,
    }
}

fn of_wish(wish: &Wish) -> Version {
    use consort_raft::group::Wish::*;
    match wish {
        Suspect
        | Remove(_)
        | Admit(_)
        | Appoint(_)
        | Renew
        | Confirm(_)
        | Heat(_)
        | Ready
        | Settled(_)
        | Claim(_)
        | Leave
        | Eject(_)
        | Return
        | Join
        | Known
        | Release { .. } => Version::V1,
    }
}
