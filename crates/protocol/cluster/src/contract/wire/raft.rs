//! Encoding of Raft messages: a kind byte, the term, then the other fields in declaration order. Each entry
//! is a kind byte, term and payload. Indexes are omitted because entries are consecutive.

use bytes::{BufMut, BytesMut};
use consort_raft::{Membership, Message, SnapshotMeta};
use consort_types::{Entry, EntryKind, NodeId};

use super::Malformed;
use super::fields::{Reader, put_bytes, put_flag, put_number};

mod kind {
    pub const PRE_VOTE: u8 = 1;
    pub const PRE_VOTE_GRANTED: u8 = 2;
    pub const VOTE: u8 = 3;
    pub const VOTE_GRANTED: u8 = 4;
    pub const APPEND: u8 = 5;
    pub const APPEND_OK: u8 = 6;
    pub const APPEND_REJECT: u8 = 7;
    pub const HEARTBEAT: u8 = 8;
    pub const HEARTBEAT_OK: u8 = 9;
    pub const COMMIT: u8 = 10;
    pub const READ_INDEX: u8 = 11;
    pub const READ_INDEX_OK: u8 = 12;
    pub const TIMEOUT_NOW: u8 = 13;
    pub const STALE: u8 = 14;
    pub const WAKE: u8 = 15;
    pub const REMOVED: u8 = 16;
    /// An append to a replica that has not yet acknowledged its admission. The admission index comes first.
    pub const APPEND_ADMITTED: u8 = 17;
    pub const AHEAD: u8 = 18;
    pub const HELD: u8 = 19;
    pub const LOG_END: u8 = 20;
    pub const LOG_END_OK: u8 = 21;
    pub const GRANTED_IN_DOUBT: u8 = 22;
    /// From a replica outside the in-sync set. The configuration version that it knows comes first.
    pub const APPEND_OK_WITH_VERSION: u8 = 23;
    pub const HELD_WITH_VERSION: u8 = 24;
    pub const LEASE_REQUEST: u8 = 25;
    pub const LEASE_GRANT: u8 = 26;
    pub const LEASE_REVOKE: u8 = 27;
    pub const LEASE_RELEASE: u8 = 28;
    pub const RECEIVED: u8 = 29;
    pub const ANNOUNCE: u8 = 30;
    pub const PROMISE_REQUEST: u8 = 31;
    pub const PROMISE: u8 = 32;
}

pub(super) fn put_message(out: &mut BytesMut, message: &Message) {
    let (kind, numbers): (u8, &[u64]) = match message {
        Message::PreVote { last_index, last_term, .. } => (kind::PRE_VOTE, &[*last_index, *last_term]),
        Message::PreVoteGranted { .. } => (kind::PRE_VOTE_GRANTED, &[]),
        Message::Vote { last_index, last_term, .. } => (kind::VOTE, &[*last_index, *last_term]),
        Message::VoteGranted { .. } => (kind::VOTE_GRANTED, &[]),
        Message::Append { round, prev_index, prev_term, commit, admitted: 0, .. } => {
            (kind::APPEND, &[*round, *prev_index, *prev_term, *commit])
        }
        Message::Append { round, prev_index, prev_term, commit, admitted, .. } => {
            (kind::APPEND_ADMITTED, &[*admitted, *round, *prev_index, *prev_term, *commit])
        }
        Message::AppendOk { round, match_index, version: 0, .. } => {
            (kind::APPEND_OK, &[*round, *match_index])
        }
        Message::AppendOk { round, match_index, version, .. } => {
            (kind::APPEND_OK_WITH_VERSION, &[*version, *round, *match_index])
        }
        Message::AppendReject { round, prev_index, hint_index, hint_term, .. } => {
            (kind::APPEND_REJECT, &[*round, *prev_index, *hint_index, *hint_term])
        }
        Message::Heartbeat { round, commit, .. } => (kind::HEARTBEAT, &[*round, *commit]),
        Message::HeartbeatOk { round, commit, .. } => (kind::HEARTBEAT_OK, &[*round, *commit]),
        Message::Commit { commit, .. } => (kind::COMMIT, &[*commit]),
        Message::ReadIndex { batch, .. } => (kind::READ_INDEX, &[*batch]),
        Message::ReadIndexOk { batch, index, .. } => (kind::READ_INDEX_OK, &[*batch, *index]),
        Message::TimeoutNow { .. } => (kind::TIMEOUT_NOW, &[]),
        Message::Stale { .. } => (kind::STALE, &[]),
        Message::Wake { .. } => (kind::WAKE, &[]),
        Message::Removed { index, .. } => (kind::REMOVED, &[*index]),
        Message::Ahead { last_index, last_term, .. } => (kind::AHEAD, &[*last_index, *last_term]),
        Message::Held { round, index, version: 0, .. } => (kind::HELD, &[*round, *index]),
        Message::Held { round, index, version, .. } => (kind::HELD_WITH_VERSION, &[*version, *round, *index]),
        Message::LogEnd { batch, .. } => (kind::LOG_END, &[*batch]),
        Message::LogEndOk { batch, index, .. } => (kind::LOG_END_OK, &[*batch, *index]),
        Message::GrantedInDoubt { .. } => (kind::GRANTED_IN_DOUBT, &[]),
        Message::LeaseRequest { request, received, .. } => (kind::LEASE_REQUEST, &[*request, *received]),
        Message::LeaseGrant { request, grant, index, duration_us, .. } => {
            (kind::LEASE_GRANT, &[*request, *grant, *index, *duration_us])
        }
        Message::LeaseRevoke { grant, .. } => (kind::LEASE_REVOKE, &[*grant]),
        Message::LeaseRelease { grant, .. } => (kind::LEASE_RELEASE, &[*grant]),
        Message::Received { index, .. } => (kind::RECEIVED, &[*index]),
        Message::Announce { index, .. } => (kind::ANNOUNCE, &[*index]),
        Message::PromiseRequest { round, asked_at_us, duration_us, .. } => {
            (kind::PROMISE_REQUEST, &[*round, *asked_at_us, *duration_us])
        }
        Message::Promise { round, asked_at_us, duration_us, .. } => {
            (kind::PROMISE, &[*round, *asked_at_us, *duration_us])
        }
    };
    out.put_u8(kind);
    put_number(out, message.term());
    for &number in numbers {
        put_number(out, number);
    }
    match message {
        Message::Vote { transfer: flag, .. }
        | Message::AppendReject { disk_full: flag, .. }
        | Message::Heartbeat { quiesced: flag, .. } => put_flag(out, *flag),
        Message::HeartbeatOk { quiesced, disk_full, .. } => {
            put_flag(out, *quiesced);
            put_flag(out, *disk_full);
        }
        Message::Append { entries, .. } => put_entries(out, entries),
        _ => {}
    }
}

fn put_entries(out: &mut BytesMut, entries: &[Entry]) {
    let payloads: usize = entries.iter().map(|entry| entry.payload.len() + 16).sum();
    out.reserve(payloads + 16);
    put_number(out, entries.len() as u64);
    for entry in entries {
        out.put_u8(entry.kind as u8);
        put_number(out, entry.term);
        put_bytes(out, &entry.payload);
    }
}

pub(super) fn message(reader: &mut Reader) -> Result<Message, Malformed> {
    let kind = reader.byte()?;
    let term = reader.number()?;
    Ok(match kind {
        kind::PRE_VOTE => {
            Message::PreVote { term, last_index: reader.number()?, last_term: reader.number()? }
        }
        kind::PRE_VOTE_GRANTED => Message::PreVoteGranted { term },
        kind::VOTE => Message::Vote {
            term,
            last_index: reader.number()?,
            last_term: reader.number()?,
            transfer: reader.flag()?,
        },
        kind::VOTE_GRANTED => Message::VoteGranted { term },
        kind::APPEND => append(reader, term, 0)?,
        kind::APPEND_ADMITTED => {
            let admitted = reader.number()?;
            append(reader, term, admitted)?
        }
        kind::APPEND_OK | kind::APPEND_OK_WITH_VERSION => {
            let version = if kind == kind::APPEND_OK { 0 } else { reader.number()? };
            Message::AppendOk { term, version, round: reader.number()?, match_index: reader.number()? }
        }
        kind::APPEND_REJECT => Message::AppendReject {
            term,
            round: reader.number()?,
            prev_index: reader.number()?,
            hint_index: reader.number()?,
            hint_term: reader.number()?,
            disk_full: reader.flag()?,
        },
        kind::HEARTBEAT => Message::Heartbeat {
            term,
            round: reader.number()?,
            commit: reader.number()?,
            quiesced: reader.flag()?,
        },
        kind::HEARTBEAT_OK => Message::HeartbeatOk {
            term,
            round: reader.number()?,
            commit: reader.number()?,
            quiesced: reader.flag()?,
            disk_full: reader.flag()?,
        },
        kind::COMMIT => Message::Commit { term, commit: reader.number()? },
        kind::READ_INDEX => Message::ReadIndex { term, batch: reader.number()? },
        kind::READ_INDEX_OK => {
            Message::ReadIndexOk { term, batch: reader.number()?, index: reader.number()? }
        }
        kind::TIMEOUT_NOW => Message::TimeoutNow { term },
        kind::STALE => Message::Stale { term },
        kind::WAKE => Message::Wake { term },
        kind::REMOVED => Message::Removed { term, index: reader.number()? },
        kind::AHEAD => Message::Ahead { term, last_index: reader.number()?, last_term: reader.number()? },
        kind::HELD | kind::HELD_WITH_VERSION => {
            let version = if kind == kind::HELD { 0 } else { reader.number()? };
            Message::Held { term, version, round: reader.number()?, index: reader.number()? }
        }
        kind::LOG_END => Message::LogEnd { term, batch: reader.number()? },
        kind::LOG_END_OK => Message::LogEndOk { term, batch: reader.number()?, index: reader.number()? },
        kind::GRANTED_IN_DOUBT => Message::GrantedInDoubt { term },
        kind::LEASE_REQUEST => {
            Message::LeaseRequest { term, request: reader.number()?, received: reader.number()? }
        }
        kind::LEASE_GRANT => Message::LeaseGrant {
            term,
            request: reader.number()?,
            grant: reader.number()?,
            index: reader.number()?,
            duration_us: reader.number()?,
        },
        kind::LEASE_REVOKE => Message::LeaseRevoke { term, grant: reader.number()? },
        kind::LEASE_RELEASE => Message::LeaseRelease { term, grant: reader.number()? },
        kind::RECEIVED => Message::Received { term, index: reader.number()? },
        kind::ANNOUNCE => Message::Announce { term, index: reader.number()? },
        kind::PROMISE_REQUEST | kind::PROMISE => {
            let (round, asked_at_us, duration_us) = (reader.number()?, reader.number()?, reader.number()?);
            match kind {
                kind::PROMISE => Message::Promise { term, round, asked_at_us, duration_us },
                _ => Message::PromiseRequest { term, round, asked_at_us, duration_us },
            }
        }
        _ => return Err(Malformed("unknown Raft message kind")),
    })
}

fn append(reader: &mut Reader, term: u64, admitted: u64) -> Result<Message, Malformed> {
    let round = reader.number()?;
    let prev_index = reader.number()?;
    let prev_term = reader.number()?;
    let commit = reader.number()?;
    let count = reader.number()?;
    // The count is untrusted, so cap the preallocation.
    let mut entries = Vec::with_capacity(count.min(256) as usize);
    for offset in 1..=count {
        let kind = EntryKind::from_byte(reader.byte()?).ok_or(Malformed("unknown entry kind"))?;
        entries.push(Entry {
            index: prev_index + offset,
            term: reader.number()?,
            kind,
            payload: reader.bytes()?,
        });
    }
    Ok(Message::Append { term, round, prev_index, prev_term, commit, admitted, entries })
}

pub(super) fn put_snapshot_meta(out: &mut BytesMut, meta: &SnapshotMeta) {
    put_number(out, meta.index);
    put_number(out, meta.term);
    for nodes in <[Vec<NodeId>; 3]>::from(meta.membership.clone()) {
        put_nodes(out, &nodes);
    }
    put_number(out, meta.exact_at);
}

pub(super) fn put_nodes(out: &mut BytesMut, nodes: &[NodeId]) {
    put_number(out, nodes.len() as u64);
    for node in nodes {
        out.put_u64_le(node.0);
    }
}

pub(super) fn snapshot_meta(reader: &mut Reader) -> Result<SnapshotMeta, Malformed> {
    let index = reader.number()?;
    let term = reader.number()?;
    let membership =
        Membership::try_from([nodes(reader)?, nodes(reader)?, nodes(reader)?]).map_err(Malformed)?;
    Ok(SnapshotMeta { index, term, membership, exact_at: reader.number()?, terms: Vec::new() })
}

pub(super) fn nodes(reader: &mut Reader) -> Result<Vec<NodeId>, Malformed> {
    let count = reader.number()?;
    let mut nodes = Vec::new();
    for _ in 0..count {
        nodes.push(reader.node()?);
    }
    Ok(nodes)
}
