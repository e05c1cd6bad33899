//! Encoding of the messages between merged replicas.

use bytes::{BufMut, Bytes, BytesMut};
use consort_causal::{
    Abridged, ChangedKeys, Departed, DigestRange, Message, PieceBody, PollReply, RepairKind, RepairRequest,
    ReplicaProgress, Round, state,
};
use consort_data::crdt::{CrdtKind, HybridTime, VersionVector};
use consort_types::NodeId;

use super::Malformed;
use super::fields::{Reader, put_bytes, put_flag, put_number, put_option, put_position};

mod kind {
    pub const MUTATIONS: u8 = 0;
    pub const PROGRESS: u8 = 1;
    pub const REQUEST_DELTA: u8 = 2;
    pub const REQUEST_STATE: u8 = 3;
    pub const DELTA: u8 = 4;
    pub const SLICE: u8 = 5;
    pub const GONE: u8 = 6;
    pub const ESCROW: u8 = 7;
    pub const RANGE: u8 = 8;
    pub const RANGE_DIGEST: u8 = 9;
    pub const REBUILD: u8 = 10;
    pub const QUORUM_REQUEST: u8 = 11;
    pub const QUORUM_REPLY: u8 = 12;
    pub const HINT: u8 = 13;
    pub const HINT_ACK: u8 = 14;
    pub const POLL: u8 = 15;
    pub const POLL_REPLY: u8 = 16;
    pub const CHANGED_KEYS_QUERY: u8 = 17;
    pub const CHANGED_KEYS: u8 = 18;
    pub const RELAY: u8 = 19;
    /// A flag on the other kinds. What is omitted is described after the message.
    pub const ABRIDGED: u8 = 0x80;
}

fn put_vector(out: &mut BytesMut, vector: &VersionVector) {
    let mut bytes = BytesMut::new();
    vector.encode(&mut bytes);
    put_bytes(out, &bytes.freeze());
}

fn put_round(out: &mut BytesMut, kind: u8, round: Round, vector: &VersionVector) {
    out.put_u8(kind);
    out.put_u64_le(round.incarnation);
    out.put_u64_le(round.number);
    put_vector(out, vector);
}

fn put_mutations(out: &mut BytesMut, mutations: &[Bytes]) {
    put_number(out, mutations.len() as u64);
    mutations.iter().for_each(|bytes| put_bytes(out, bytes));
}

fn put_cursor(out: &mut BytesMut, (crdt_kind, position): state::Cursor) {
    out.put_u8(crdt_kind as u8);
    put_position(out, position);
}

pub(super) fn put_message(out: &mut BytesMut, message: &Message) {
    match message {
        Message::Mutations(mutations) => {
            out.put_u8(kind::MUTATIONS);
            put_mutations(out, mutations);
        }
        Message::Relay { mutations, to } => {
            out.put_u8(kind::RELAY);
            put_mutations(out, mutations);
            super::raft::put_nodes(out, to);
        }
        Message::Abridged(abridged) => {
            let Abridged { departed: Departed { last_origin, members }, sum, message } = &**abridged;
            let start = out.len();
            put_message(out, message);
            out[start] |= kind::ABRIDGED;
            put_number(out, *last_origin);
            put_number(out, *sum);
            // Bit `n` stands for the id that is `n` below the last.
            let mut bits = Vec::new();
            for age in members.iter().map(|origin| (last_origin - origin) as usize) {
                bits.resize(bits.len().max(age / 8 + 1), 0);
                bits[age / 8] |= 1 << (age % 8);
            }
            put_bytes(out, &bits.into());
        }
        Message::Hint { base, mutations } => {
            out.put_u8(kind::HINT);
            put_vector(out, base);
            put_mutations(out, mutations);
        }
        Message::HintAck { vector, accepts_more } => {
            out.put_u8(kind::HINT_ACK);
            put_vector(out, vector);
            put_flag(out, *accepts_more);
        }
        Message::Progress(ReplicaProgress {
            vector,
            base,
            compacted,
            digest,
            applied_version,
            wants_report,
        }) => {
            out.put_u8(kind::PROGRESS);
            [vector, base, compacted].into_iter().for_each(|vector| put_vector(out, vector));
            put_option(out, *digest, |out, digest| out.put_u128_le(digest));
            put_number(out, *applied_version);
            put_flag(out, *wants_report);
        }
        Message::RepairRequest(RepairRequest { id, vector, kind: repair_kind }) => {
            match repair_kind {
                RepairKind::Delta { delta_id, received } => {
                    out.put_u8(kind::REQUEST_DELTA);
                    out.put_u64_le(*delta_id);
                    put_number(out, u64::from(*received));
                }
                RepairKind::State { from, read_id, received } => {
                    out.put_u8(kind::REQUEST_STATE);
                    put_cursor(out, *from);
                    out.put_u64_le(*read_id);
                    put_number(out, *received);
                }
            }
            out.put_u64_le(*id);
            put_vector(out, vector);
        }
        Message::Piece { id, body } => {
            match body {
                PieceBody::Delta { delta_id, number, total, vector, bytes } => {
                    out.put_u8(kind::DELTA);
                    out.put_u64_le(*delta_id);
                    put_number(out, u64::from(*number));
                    put_number(out, u64::from(*total));
                    put_vector(out, vector);
                    put_bytes(out, bytes);
                }
                PieceBody::Slice { from, next, vector, latest, read_id, offset, total, bytes } => {
                    out.put_u8(kind::SLICE);
                    put_cursor(out, *from);
                    put_option(out, *next, put_cursor);
                    put_vector(out, vector);
                    out.put_u64_le(latest.ms);
                    put_number(out, u64::from(latest.logical));
                    out.put_u64_le(*read_id);
                    put_number(out, *offset);
                    put_number(out, *total);
                    put_bytes(out, bytes);
                }
                PieceBody::NotRetained => out.put_u8(kind::GONE),
            }
            out.put_u64_le(*id);
        }
        Message::Range(DigestRange { round, from, to, vector, digest }) => {
            out.put_u8(kind::RANGE);
            out.put_u64_le(*round);
            put_position(out, *from);
            put_option(out, *to, put_position);
            put_vector(out, vector);
            out.put_u128_le(*digest);
        }
        Message::RangeDigest { round, digest } => {
            out.put_u8(kind::RANGE_DIGEST);
            out.put_u64_le(*round);
            out.put_u128_le(*digest);
        }
        Message::Rebuild { round } => {
            out.put_u8(kind::REBUILD);
            out.put_u64_le(*round);
        }
        Message::QuorumQuery { round, vector } => put_round(out, kind::QUORUM_REQUEST, *round, vector),
        Message::QuorumReply { round, vector } => put_round(out, kind::QUORUM_REPLY, *round, vector),
        Message::Poll { round } => {
            out.put_u8(kind::POLL);
            out.put_u64_le(round.incarnation);
            out.put_u64_le(round.number);
        }
        Message::PollReply { round, reply: PollReply { origin, last_origin, vector, exposed } } => {
            put_round(out, kind::POLL_REPLY, *round, vector);
            out.put_u64_le(*origin);
            out.put_u64_le(*last_origin);
            put_number(out, exposed.len() as u64);
            for (node, vector) in exposed {
                out.put_u64_le(node.0);
                put_vector(out, vector);
            }
        }
        Message::ChangedKeysQuery { after } => {
            out.put_u8(kind::CHANGED_KEYS_QUERY);
            put_vector(out, after);
        }
        Message::ChangedKeys(ChangedKeys { after, up_to, keys }) => {
            out.put_u8(kind::CHANGED_KEYS);
            put_vector(out, after);
            put_vector(out, up_to);
            put_option(out, keys.as_ref(), |out, keys| {
                put_number(out, keys.len() as u64);
                keys.iter().for_each(|key| put_position(out, *key));
            });
        }
        Message::EscrowRequest { key, amount } => {
            out.put_u8(kind::ESCROW);
            put_bytes(out, key);
            out.put_u128_le(*amount as u128);
        }
    }
}

fn vector(reader: &mut Reader) -> Result<VersionVector, Malformed> {
    let mut bytes: Bytes = reader.bytes()?;
    let vector = VersionVector::decode(&mut bytes).map_err(|malformed| Malformed(malformed.0))?;
    if bytes.is_empty() { Ok(vector) } else { Err(Malformed("trailing bytes after a version vector")) }
}

fn mutations(reader: &mut Reader) -> Result<Vec<Bytes>, Malformed> {
    let mut mutations = Vec::new();
    for _ in 0..reader.number()? {
        mutations.push(reader.bytes()?);
    }
    Ok(mutations)
}

fn round(reader: &mut Reader) -> Result<Round, Malformed> {
    Ok(Round { incarnation: reader.word()?, number: reader.word()? })
}

fn poll_reply(reader: &mut Reader) -> Result<PollReply, Malformed> {
    let (held, origin, last_origin) = (vector(reader)?, reader.word()?, reader.word()?);
    let mut exposed = Vec::new();
    for _ in 0..reader.number()? {
        exposed.push((NodeId(reader.word()?), vector(reader)?));
    }
    Ok(PollReply { origin, last_origin, vector: held, exposed })
}

fn cursor(reader: &mut Reader) -> Result<state::Cursor, Malformed> {
    let crdt_kind = CrdtKind::from_number(reader.byte()?).map_err(|malformed| Malformed(malformed.0))?;
    Ok((crdt_kind, reader.word()?))
}

pub(super) fn message(reader: &mut Reader) -> Result<Message, Malformed> {
    let kind = reader.byte()?;
    let message = message_of(kind & !kind::ABRIDGED, reader)?;
    if kind & kind::ABRIDGED == 0 {
        return Ok(message);
    }
    let (last_origin, sum, bits) = (reader.number()?, reader.number()?, reader.bytes()?);
    let ages = (0..8 * bits.len()).filter(|age| bits[age / 8] & (1 << (age % 8)) != 0);
    let members = ages.map(|age| last_origin.checked_sub(age as u64)).collect::<Option<_>>();
    let members = members.ok_or(Malformed("a replica id below zero"))?;
    Ok(Message::Abridged(Box::new(Abridged { departed: Departed { last_origin, members }, sum, message })))
}

fn message_of(kind: u8, reader: &mut Reader) -> Result<Message, Malformed> {
    Ok(match kind {
        kind::MUTATIONS => Message::Mutations(mutations(reader)?),
        kind::RELAY => Message::Relay { mutations: mutations(reader)?, to: super::raft::nodes(reader)? },
        kind::HINT => Message::Hint { base: vector(reader)?, mutations: mutations(reader)? },
        kind::HINT_ACK => Message::HintAck { vector: vector(reader)?, accepts_more: reader.flag()? },
        kind::PROGRESS => Message::Progress(ReplicaProgress {
            vector: vector(reader)?,
            base: vector(reader)?,
            compacted: vector(reader)?,
            digest: reader.option(Reader::long_word)?,
            applied_version: reader.number()?,
            wants_report: reader.flag()?,
        }),
        kind::REQUEST_DELTA => {
            let repair_kind = RepairKind::Delta { delta_id: reader.word()?, received: reader.number_u32()? };
            Message::RepairRequest(RepairRequest {
                kind: repair_kind,
                id: reader.word()?,
                vector: vector(reader)?,
            })
        }
        kind::REQUEST_STATE => {
            let repair_kind = RepairKind::State {
                from: cursor(reader)?,
                read_id: reader.word()?,
                received: reader.number()?,
            };
            Message::RepairRequest(RepairRequest {
                kind: repair_kind,
                id: reader.word()?,
                vector: vector(reader)?,
            })
        }
        kind::DELTA => {
            let body = PieceBody::Delta {
                delta_id: reader.word()?,
                number: reader.number_u32()?,
                total: reader.number_u32()?,
                vector: vector(reader)?,
                bytes: reader.bytes()?,
            };
            Message::Piece { body, id: reader.word()? }
        }
        kind::SLICE => {
            let body = PieceBody::Slice {
                from: cursor(reader)?,
                next: reader.option(cursor)?,
                vector: vector(reader)?,
                latest: HybridTime { ms: reader.word()?, logical: reader.number_u32()? },
                read_id: reader.word()?,
                offset: reader.number()?,
                total: reader.number()?,
                bytes: reader.bytes()?,
            };
            Message::Piece { body, id: reader.word()? }
        }
        kind::RANGE => Message::Range(DigestRange {
            round: reader.word()?,
            from: reader.word()?,
            to: reader.option(Reader::word)?,
            vector: vector(reader)?,
            digest: reader.long_word()?,
        }),
        kind::RANGE_DIGEST => Message::RangeDigest { round: reader.word()?, digest: reader.long_word()? },
        kind::REBUILD => Message::Rebuild { round: reader.word()? },
        kind::QUORUM_REQUEST => Message::QuorumQuery { round: round(reader)?, vector: vector(reader)? },
        kind::QUORUM_REPLY => Message::QuorumReply { round: round(reader)?, vector: vector(reader)? },
        kind::POLL => Message::Poll { round: round(reader)? },
        kind::POLL_REPLY => Message::PollReply { round: round(reader)?, reply: poll_reply(reader)? },
        kind::CHANGED_KEYS_QUERY => Message::ChangedKeysQuery { after: vector(reader)? },
        kind::CHANGED_KEYS => Message::ChangedKeys(ChangedKeys {
            after: vector(reader)?,
            up_to: vector(reader)?,
            keys: reader.option(|reader| (0..reader.number()?).map(|_| reader.word()).collect())?,
        }),
        kind::ESCROW => Message::EscrowRequest { key: reader.bytes()?, amount: reader.long_word()? as i128 },
        kind::GONE => Message::Piece { body: PieceBody::NotRetained, id: reader.word()? },
        _ => return Err(Malformed("unknown message kind")),
    })
}
