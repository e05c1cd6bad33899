//! Idempotency tokens: a write that carries one runs once, however often it is sent.
//!
//! The table is part of the replicated state: a write's log entry carries its token and reply, so every
//! replica keeps both. It is bounded by age and count, evicting the oldest first. An evicted token is no
//! longer recognised, as `INFO` and the manual state. Ages follow the entries' wall-clock timestamps, but a
//! clock jump expires nothing ([`AGE_STEP_DIVISOR`]). The total size of replies is also bounded, because they
//! are sent to a new replica in one piece; for older tokens only the fact that the write was done is kept.
//!
//! Without such writes that clock stands still, so each replica also drops the tokens that it has held for
//! the retention time by its monotonic clock. That needs no log entry, and wakes no idle group.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::token;
use consort_types::Time;

/// The maximum token length.
pub const TOKEN_BYTES: usize = 64;

/// Between two writes with tokens, tokens age by at most the retention time divided by this. They therefore
/// last almost their full time however far a clock jumps.
const AGE_STEP_DIVISOR: u64 = 64;

const MAX_REPLY_BYTES: usize = 64 << 20;
/// Bounds the pause of one [`Tokens::expire`].
const MAX_EXPIRY_BATCH: usize = 1024;
/// An idle import's next retry names its last token, which is therefore kept while it is among this many.
const KEPT_FOR_IMPORTS: usize = 64;
/// How long an early eviction is reported: long enough for monitors to see it.
const REPORT_FOR: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub struct Tokens {
    /// An empty reply means that it was evicted.
    replies: BTreeMap<Bytes, Bytes>,
    /// Tokens in log order, each with the `now_ms` of its insertion.
    ages: VecDeque<(u64, Bytes)>,
    /// For the oldest of `ages`, when [`Tokens::expire`] first saw each.
    seen_at: VecDeque<Time>,
    /// The time of its last call; `None` during a replay.
    checked_at: Option<Time>,
    /// When the count limit last evicted a token early, and that token's age.
    evicted_early: Option<(Time, Duration)>,
    /// A clock that advances by the capped time between entries.
    now_ms: u64,
    last_ms: Option<u64>,
    /// The number of oldest tokens whose replies were evicted.
    without_reply: usize,
    bytes: usize,
}

impl Tokens {
    pub fn reply(&self, token: &[u8]) -> Option<&Bytes> {
        token::find(&self.replies, token).map(|(_, reply)| reply)
    }

    pub fn check_caller(&self, token: &[u8]) -> Result<(), Refusal> {
        token::check_caller(&self.replies, token)
    }

    /// Removes the token of a write that was rolled back.
    pub fn remove(&mut self, token: &[u8]) {
        if let Some(position) = self.ages.iter().rposition(|(_, known)| known == token) {
            self.remove_at(position);
        }
    }

    /// Returns the size of the token and its reply.
    fn remove_at(&mut self, position: usize) -> usize {
        let Some((_, token)) = self.ages.remove(position) else { return 0 };
        self.seen_at.remove(position);
        self.without_reply -= usize::from(position < self.without_reply);
        let reply_bytes = self.replies.remove(&token).map_or(0, |reply| reply.len());
        self.bytes -= reply_bytes;
        token.len() + reply_bytes
    }

    /// Drops the tokens that a call at least `retention` ago has seen, and returns their size.
    pub fn expire(&mut self, now: Time, retention: Duration) -> usize {
        self.seen_at.resize(self.ages.len(), now);
        self.checked_at = Some(now);
        self.evicted_early.take_if(|(at, _)| now.since(*at) >= retention.min(REPORT_FOR));
        let (mut kept, mut bytes) = (0, 0);
        for _ in 0..MAX_EXPIRY_BATCH {
            if self.seen_at.get(kept).is_none_or(|at| now.since(*at) < retention) {
                break;
            }
            let is_import = self.ages[kept].1.starts_with(token::IMPORT_PREFIX.as_bytes());
            match is_import && self.ages.len() - kept <= KEPT_FOR_IMPORTS {
                true => kept += 1,
                false => bytes += self.remove_at(kept),
            }
        }
        if self.ages.len() < self.ages.capacity() / 4 {
            self.ages.shrink_to_fit();
            self.seen_at.shrink_to_fit();
        }
        bytes
    }

    /// The tokens with their replies, oldest first.
    pub fn all(&self) -> impl Iterator<Item = (Bytes, Bytes)> {
        self.ages.iter().filter_map(|(_, token)| Some((token.clone(), self.replies.get(token)?.clone())))
    }

    pub fn len(&self) -> usize {
        self.ages.len()
    }

    pub fn shortened_retention(&self) -> Option<Duration> {
        self.evicted_early.map(|(_, age)| age)
    }

    /// Records a write applied at `time_ms`, and evicts tokens beyond the age and count limits.
    pub fn insert(&mut self, token: &[u8], reply: &[u8], time_ms: u64, retention_ms: u64, limit: usize) {
        let token = Bytes::copy_from_slice(token);
        self.bytes += reply.len();
        let passed_ms = self.last_ms.replace(time_ms).map_or(0, |last_ms| time_ms.saturating_sub(last_ms));
        self.now_ms = match self.now_ms {
            0 => time_ms,
            now_ms => now_ms + passed_ms.min(retention_ms / AGE_STEP_DIVISOR),
        };
        match self.replies.insert(token.clone(), Bytes::copy_from_slice(reply)) {
            Some(former) => self.bytes -= former.len(),
            None => self.ages.push_back((self.now_ms, token)),
        }
        while self.bytes > MAX_REPLY_BYTES
            && let Some((_, oldest)) = self.ages.get(self.without_reply)
        {
            self.bytes -= self.replies.get_mut(oldest).map_or(0, |reply| std::mem::take(reply).len());
            self.without_reply += 1;
        }
        while let Some((age, _)) = self.ages.front() {
            if self.ages.len() <= limit && age.saturating_add(retention_ms) >= self.now_ms {
                break;
            }
            if let Some(now) = self.checked_at {
                // The entries' clock is slow while writes are rare, and the local one during a catch-up.
                let held = self.seen_at.front().map_or(Duration::ZERO, |at| now.since(*at));
                let age = held.max(Duration::from_millis(self.now_ms.saturating_sub(*age)));
                if age < Duration::from_millis(retention_ms) {
                    self.evicted_early = Some((now, age));
                }
            }
            self.remove_at(0);
        }
    }

    /// For a snapshot. Omits the tokens in `without`.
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
    fn oldest_tokens_are_evicted_by_count_and_age() {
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

    /// Otherwise a wrong clock would make a retry run its write again.
    #[test]
    fn clock_jump_expires_no_token() {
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
        // From here on, time passes normally.
        for second in 1..=600 {
            tokens.insert(&token(9), b"", 60 * HOUR + second * 1000, retention_ms, 1000);
        }
        tokens.insert(&token(3), b"", 60 * HOUR + 601_000, retention_ms, 1000);
        assert!(tokens.reply(&token(0)).is_none());
    }

    #[test]
    fn replies_are_evicted_by_total_size() {
        let mut tokens = Tokens::default();
        let reply = Bytes::from(vec![b'x'; MAX_REPLY_BYTES / 4]);
        for number in 0..6 {
            tokens.insert(&token(number), &reply, 1, 100, 5);
        }
        let kept: Vec<usize> =
            (0..6).filter_map(|number| tokens.reply(&token(number)).map(Bytes::len)).collect();
        assert_eq!(
            kept,
            [0, MAX_REPLY_BYTES / 4, MAX_REPLY_BYTES / 4, MAX_REPLY_BYTES / 4, MAX_REPLY_BYTES / 4]
        );
        let mut out = BytesMut::new();
        tokens.encode(&BTreeSet::new(), &mut out);
        tokens = Tokens::decode(&mut out.freeze()).expect("decodes");
        tokens.insert(&token(9), &reply, 1, 100, 9);
        assert_eq!(tokens.reply(&token(2)).map(Bytes::len), Some(0), "the oldest retained reply is evicted");
        assert_eq!((tokens.len(), tokens.bytes), (6, MAX_REPLY_BYTES));
    }

    #[test]
    fn only_the_newest_tokens_of_imports_outlast_the_retention() {
        let (mut tokens, retention) = (Tokens::default(), Duration::from_secs(1));
        for number in 0..100 {
            tokens.insert(format!("import-{number}").as_bytes(), b"", 1, 1000, 1000);
            tokens.insert(&token(number), b"reply", 1, 1000, 1000);
        }
        assert_eq!(tokens.expire(Time(0), retention), 0);
        tokens.expire(Time(0) + retention, retention);
        assert_eq!((tokens.len(), tokens.bytes), (KEPT_FOR_IMPORTS / 2, 0));
        assert!((68..100).all(|number| tokens.reply(format!("import-{number}").as_bytes()).is_some()));
    }

    #[test]
    fn table_round_trips() {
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
