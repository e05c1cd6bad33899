//! Messages between the replicas of a group. Every message carries a term, and any may be lost, delayed,
//! duplicated or reordered.
//!
//! | message | from | to | meaning |
//! |---|---|---|---|
//! | `PreVote` / `PreVoteGranted` | pre-candidate / any | all voters | non-binding vote request / grant |
//! | `Vote` / `VoteGranted` | candidate / any | all voters | vote request / durable vote |
//! | `Append` / `AppendOk`, `AppendReject` | leader / replica | member | entries / durable up to an index, or mismatch |
//! | `Held` | replica | leader | written up to an index but not synced (`primary::relaxed_durability`) |
//! | `LogEnd` / `LogEndOk` | replica in doubt / leader | leader | query / reply for the leader's last index |
//! | `GrantedInDoubt` | replica in doubt | appointed candidate | vote from a replica that may have lost entries |
//! | `Heartbeat` / `HeartbeatOk` | leader / replica | member | leader is up / acknowledgement |
//! | `PromiseRequest` / `Promise` | leader / replica | member | the leader's timeout / a longer promise than usual |
//! | `Commit` | leader | member | new commit index; no reply |
//! | `ReadIndex` / `ReadIndexOk` | replica / leader | leader | query / reply for a read index |
//! | `LeaseRequest` / `LeaseGrant` | follower / leader | leader | request for / grant of a read lease |
//! | `LeaseRevoke` / `LeaseRelease` | leader / holder | holder | give the lease back / it is no longer used |
//! | `Received` | follower that wants a lease | leader | entries have arrived, synced or not |
//! | `Announce` | leader | voter | commit these entries once they are synced |
//! | `TimeoutNow` | leader | chosen successor | campaign now |
//! | `Stale` | any | sender of an old term | the term is over |
//! | `Wake` | replica without leader contact | members | a quiesced leader must resume heartbeats |
//! | `Wake` | appointed leader | member | sync now, because a client is waiting |
//! | `Ahead` | any | appointed candidate | the sender's log is more up to date |
//! | `Removed` | leader | former member | do not campaign |
//!
//! `round` numbers match replies to requests. A reply to a heartbeat or append of some `round` proves that
//! its sender followed this leader in this term after the round started.

use consort_types::Entry;

#[derive(Clone, Debug, PartialEq)]
// Common fields: the sender's `term`, `round` (see above), and `last_*` of the sender's log.
#[allow(missing_docs)]
pub enum Message {
    /// Asks whether the receiver would vote for the sender in `term`, one above the sender's own. Changes no
    /// state.
    PreVote {
        term: u64,
        last_index: u64,
        last_term: u64,
    },
    PreVoteGranted {
        term: u64,
    },
    /// Requests a vote. With `transfer` the leader initiated the election, so promises made to it do not
    /// apply.
    Vote {
        term: u64,
        last_index: u64,
        last_term: u64,
        transfer: bool,
    },
    /// The vote is granted and durable.
    VoteGranted {
        term: u64,
    },
    /// Consecutive entries that follow entry `prev_index` of `prev_term`, with the leader's `commit`. The
    /// receiver became a member at or before index `admitted`, which is 0 once it has acknowledged that
    /// entry.
    Append {
        term: u64,
        round: u64,
        prev_index: u64,
        prev_term: u64,
        commit: u64,
        admitted: u64,
        entries: Vec<Entry>,
    },
    /// The replica's log durably matches the leader's up to `match_index`. For an out-of-sync member of an
    /// appointed group, `version` is the configuration version that it has persisted; otherwise 0.
    AppendOk {
        term: u64,
        round: u64,
        match_index: u64,
        version: u64,
    },
    /// The replica's log matches the leader's up to `index`, and survives a process crash but not a machine
    /// crash.
    Held {
        term: u64,
        round: u64,
        index: u64,
        version: u64,
    },
    /// Requests the leader's last index. `batch` and `term` tie the reply to this process and term.
    LogEnd {
        term: u64,
        batch: u64,
    },
    LogEndOk {
        term: u64,
        batch: u64,
        index: u64,
    },
    /// A vote from a replica that may have lost entries.
    GrantedInDoubt {
        term: u64,
    },
    /// The entry at `prev_index` is missing or has another term; the logs may match up to `hint_index`, whose
    /// local term is `hint_term`. Also sent when a full disk cannot accept entries.
    AppendReject {
        term: u64,
        round: u64,
        prev_index: u64,
        hint_index: u64,
        hint_term: u64,
        disk_full: bool,
    },
    /// The leader is up. `commit` is capped at the receiver's match index. With `quiesced`, heartbeats stop
    /// until the next activity.
    Heartbeat {
        term: u64,
        round: u64,
        commit: u64,
        quiesced: bool,
    },
    /// Acknowledges a heartbeat and reports the replica's `commit`. With `quiesced`, the replica has quiesced
    /// too.
    HeartbeatOk {
        term: u64,
        round: u64,
        commit: u64,
        quiesced: bool,
        disk_full: bool,
    },
    /// The commit index, capped at the receiver's match index.
    Commit {
        term: u64,
        commit: u64,
    },
    /// Requests a read index for the reads of `batch`.
    ReadIndex {
        term: u64,
        batch: u64,
    },
    ReadIndexOk {
        term: u64,
        batch: u64,
        index: u64,
    },
    /// The sender is transferring its leadership: campaign at once.
    TimeoutNow {
        term: u64,
    },
    /// Rejects a message from an earlier term.
    Stale {
        term: u64,
    },
    /// From a follower: it has lost contact with its leader. From a leader: sync now, because a client is
    /// waiting.
    Wake {
        term: u64,
    },
    /// The membership committed at `index` does not contain the receiver.
    Removed {
        term: u64,
        index: u64,
    },
    /// Reply to an appointed candidate: the sender's log is ahead and ends at this entry.
    Ahead {
        term: u64,
        last_index: u64,
        last_term: u64,
    },
    /// `request` ties the grant to this process and to the time of asking. `received` is as in `Received`.
    LeaseRequest {
        term: u64,
        request: u64,
        received: u64,
    },
    /// The lease runs from the request, and counts once the log reaches `index`. `grant` is its number.
    LeaseGrant {
        term: u64,
        request: u64,
        grant: u64,
        index: u64,
        duration_us: u64,
    },
    /// Asks for a `LeaseRelease`.
    LeaseRevoke {
        term: u64,
        grant: u64,
    },
    /// The sender will use neither this grant nor an earlier one.
    LeaseRelease {
        term: u64,
        grant: u64,
    },
    /// The log matches the leader's up to `index`, in memory at least.
    Received {
        term: u64,
        index: u64,
    },
    /// Entries up to `index` are committed once the receiver has synced them.
    Announce {
        term: u64,
        index: u64,
    },
    /// The leader relies on no longer promise in this term. `asked_at_us` is on its clock.
    PromiseRequest {
        term: u64,
        round: u64,
        asked_at_us: u64,
        duration_us: u64,
    },
    /// The sender votes for no other for this long after that request.
    Promise {
        term: u64,
        round: u64,
        asked_at_us: u64,
        duration_us: u64,
    },
}

impl Message {
    /// Whether it may overtake appends. Even an empty append would be rejected if it did.
    pub fn is_control(&self) -> bool {
        !matches!(self, Message::Append { .. })
    }

    pub fn carries_entries(&self) -> bool {
        matches!(self, Message::Append { entries, .. } if !entries.is_empty())
    }

    /// The sender's term, or the requested term for `PreVote` and `PreVoteGranted`.
    pub fn term(&self) -> u64 {
        match *self {
            Message::PreVote { term, .. }
            | Message::PreVoteGranted { term }
            | Message::Vote { term, .. }
            | Message::VoteGranted { term }
            | Message::Append { term, .. }
            | Message::AppendOk { term, .. }
            | Message::Held { term, .. }
            | Message::LogEnd { term, .. }
            | Message::LogEndOk { term, .. }
            | Message::GrantedInDoubt { term }
            | Message::AppendReject { term, .. }
            | Message::Heartbeat { term, .. }
            | Message::HeartbeatOk { term, .. }
            | Message::Commit { term, .. }
            | Message::ReadIndex { term, .. }
            | Message::ReadIndexOk { term, .. }
            | Message::TimeoutNow { term }
            | Message::Stale { term }
            | Message::Wake { term }
            | Message::Removed { term, .. }
            | Message::LeaseRequest { term, .. }
            | Message::LeaseGrant { term, .. }
            | Message::LeaseRevoke { term, .. }
            | Message::LeaseRelease { term, .. }
            | Message::Received { term, .. }
            | Message::Announce { term, .. }
            | Message::PromiseRequest { term, .. }
            | Message::Promise { term, .. }
            | Message::Ahead { term, .. } => term,
        }
    }
}
