//! Idempotency tokens: a write that carries one runs once, however often it is sent.
//!
//! The table is part of the replicated state: the log entry of a write carries its token and its reply, so every replica
//! remembers both. It is bounded by age and by number, oldest first; a token that has aged out is not recognised any more,
//! which `INFO` and the documentation say. Ages go by the times of the entries, which a wall clock has shown: one that jumps makes
//! nothing old ([`PARTS`]). Of replies no more than so many bytes
//! are kept, since all go to a new replica in one piece: of older ones it is only known that their writes were done.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// The longest token, in bytes.
pub const TOKEN_BYTES: usize = 64;

/// From one write with a token to the next, tokens age by one part in so many of their time at the most: however far a clock jumps, they
/// last for nearly as long as they should. Where such writes are rare they last longer.
const PARTS: u64 = 64;

/// So many bytes of replies are kept.
const REPLY_BYTES: usize = 64 << 20;

/// What applied writes answered, by token.
#[derive(Debug, Default)]
pub(crate) struct Tokens {
    /// Empty ones are not kept.
    replies: BTreeMap<Bytes, Bytes>,
    /// In the order of the log: when, by `now_ms`, and which.
    ages: VecDeque<(u64, Bytes)>,
    /// Goes on by what passes between the entries, as far as that is believed.
    now_ms: u64,
    /// The time of the last entry, if that is known.
    last_ms: Option<u64>,
    /// The replies of so many of the oldest are not kept.
    without_reply: usize,
    /// Bytes of replies.
    bytes: usize,
}

impl Tokens {
    /// What the write with this token answered.
    pub fn reply(&self, token: &[u8]) -> Option<&Bytes> {
        self.replies.get(token)
    }

    /// Forgets the one that was inserted last, if it is this one: the write is taken back.
    pub fn remove(&mut self, token: &[u8]) {
        self.bytes -= self.replies.remove(token).map_or(0, |reply| reply.len());
        if let Some(place) = self.ages.iter().rposition(|(_, known)| known == token) {
            self.ages.remove(place);
            self.without_reply = self.without_reply.min(self.ages.len());
        }
    }

    /// How many are remembered.
    pub fn len(&self) -> usize {
        self.ages.len()
    }

    /// Remembers a write that was applied at `time_ms` and forgets what is too old or too much.
    pub fn insert(&mut self, token: &[u8], reply: &[u8], time_ms: u64, retention_ms: u64, limit: usize) {
        let token = Bytes::copy_from_slice(token);
        self.bytes += reply.len();
        let passed_ms = self.last_ms.replace(time_ms).map_or(0, |last_ms| time_ms.saturating_sub(last_ms));
        self.now_ms = match self.now_ms {
            0 => time_ms,
            now_ms => now_ms + passed_ms.min(retention_ms / PARTS),
        };
        match self.replies.insert(token.clone(), Bytes::copy_from_slice(reply)) {
            Some(former) => self.bytes -= former.len(),
            None => self.ages.push_back((self.now_ms, token)),
        }
        while self.bytes > REPLY_BYTES
            && let Some((_, oldest)) = self.ages.get(self.without_reply)
        {
            self.bytes -= self.replies.get_mut(oldest).map_or(0, |reply| std::mem::take(reply).len());
            self.without_reply += 1;
        }
        while let Some((age, _)) = self.ages.front() {
            if self.ages.len() <= limit && age.saturating_add(retention_ms) >= self.now_ms {
                break;
            }
            if let Some((_, oldest)) = self.ages.pop_front() {
                self.bytes -= self.replies.remove(&oldest).map_or(0, |reply| reply.len());
                self.without_reply = self.without_reply.saturating_sub(1);
            }
        }
    }

    /// The bytes of the table, for snapshots, without these.
    pub fn encode(&self, without: &BTreeSet<&Bytes>, out: &mut BytesMut) {
        let encoded = self.ages.iter().filter(|(_, token)| !without.contains(token));
        out.put_u32_le(encoded.clone().count() as u32);
        for (time_ms, token) in encoded {
            let reply = self.replies.get(token).map_or(&[][..], |reply| &reply[..]);
            out.put_u64_le(*time_ms);
            out.put_u8(token.len() as u8);
            out.put_slice(token);
            out.put_u32_le(reply.len() as u32);
            out.put_slice(reply);
        }
    }

    /// The table in `bytes`; `None` if they are not one.
    pub fn decode(bytes: &mut Bytes) -> Option<Tokens> {
        let mut tokens = Tokens::default();
        for _ in 0..bytes.try_get_u32_le().ok()? {
            let time_ms = bytes.try_get_u64_le().ok()?;
            let token_length = usize::from(bytes.try_get_u8().ok()?);
            let token = take(bytes, token_length)?;
            let reply_length = bytes.try_get_u32_le().ok()? as usize;
            let reply = take(bytes, reply_length)?;
            tokens.bytes += reply.len();
            tokens.replies.insert(token.clone(), reply);
            tokens.ages.push_back((time_ms, token));
            tokens.now_ms = time_ms;
        }
        Some(tokens)
    }
}

fn take(bytes: &mut Bytes, length: usize) -> Option<Bytes> {
    (length <= bytes.len()).then(|| Bytes::copy_from_slice(&bytes.split_to(length)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(number: u32) -> Bytes {
        Bytes::from(format!("token-{number}"))
    }

    #[test]
    fn the_oldest_go_when_there_are_too_many_or_when_they_are_too_old() {
        let mut tokens = Tokens::default();
        for number in 0..5 {
            tokens.insert(&token(number), b"+OK\r\n", 1000 + u64::from(number), 100, 3);
        }
        assert_eq!(tokens.len(), 3);
        assert!(tokens.reply(b"token-1").is_none());
        assert!(tokens.reply(b"token-2").is_some());
        for number in 5..=104u32 {
            tokens.insert(&token(number), b"", 1000 + u64::from(number), 100, 1000);
        }
        assert!(tokens.reply(b"token-3").is_none(), "1003 + 100 < 1104");
        assert!(tokens.reply(b"token-4").is_some());
    }

    /// Else a retry would run its write again, only because a node's clock was set wrong.
    #[test]
    fn a_clock_that_jumps_makes_no_token_old() {
        const HOUR: u64 = 3_600_000;
        let (mut tokens, retention_ms) = (Tokens::default(), HOUR / 6);
        tokens.insert(&token(0), b"", 50 * HOUR, retention_ms, 1000);
        tokens.insert(&token(1), b"", 51 * HOUR, retention_ms, 1000);
        assert!(tokens.reply(&token(0)).is_some());
        let mut out = BytesMut::new();
        tokens.encode(&BTreeSet::new(), &mut out);
        tokens = Tokens::decode(&mut out.freeze()).expect("decodes");
        tokens.insert(&token(2), b"", 60 * HOUR, retention_ms, 1000);
        assert!(tokens.reply(&token(0)).is_some());
        // From here on it is the time that passes.
        for second in 1..=600 {
            tokens.insert(&token(9), b"", 60 * HOUR + second * 1000, retention_ms, 1000);
        }
        tokens.insert(&token(3), b"", 60 * HOUR + 601_000, retention_ms, 1000);
        assert!(tokens.reply(&token(0)).is_none());
    }

    #[test]
    fn long_replies_are_not_kept_for_ever() {
        let mut tokens = Tokens::default();
        let reply = Bytes::from(vec![b'x'; REPLY_BYTES / 4]);
        for number in 0..6 {
            tokens.insert(&token(number), &reply, 1, 100, 5);
        }
        let kept: Vec<usize> =
            (0..6).filter_map(|number| tokens.reply(&token(number)).map(Bytes::len)).collect();
        assert_eq!(kept, [0, REPLY_BYTES / 4, REPLY_BYTES / 4, REPLY_BYTES / 4, REPLY_BYTES / 4]);
        let mut out = BytesMut::new();
        tokens.encode(&BTreeSet::new(), &mut out);
        tokens = Tokens::decode(&mut out.freeze()).expect("decodes");
        tokens.insert(&token(9), &reply, 1, 100, 9);
        assert_eq!(tokens.reply(&token(2)).map(Bytes::len), Some(0), "the oldest that was kept");
        assert_eq!((tokens.len(), tokens.bytes), (6, REPLY_BYTES));
    }

    #[test]
    fn the_table_survives_its_encoding() {
        let mut tokens = Tokens::default();
        for number in 0..10 {
            tokens.insert(&token(number), &vec![7; number as usize], u64::from(number), 100, 100);
        }
        let mut out = BytesMut::new();
        tokens.encode(&BTreeSet::new(), &mut out);
        let again = Tokens::decode(&mut out.clone().freeze()).expect("decodes");
        assert_eq!(again.replies, tokens.replies);
        assert_eq!(again.ages, tokens.ages);
        let mut fewer = BytesMut::new();
        tokens.encode(&BTreeSet::from([&token(3)]), &mut fewer);
        let fewer = Tokens::decode(&mut fewer.freeze()).expect("decodes");
        assert_eq!((fewer.len(), fewer.reply(&token(3))), (9, None));
        for length in 0..out.len() {
            assert!(Tokens::decode(&mut out.clone().freeze().slice(..length)).is_none());
        }
    }
}
