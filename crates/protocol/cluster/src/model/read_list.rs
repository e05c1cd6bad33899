//! Simple reads that are parsed in place from a client's requests, and their form on the way to a leader.

use std::borrow::Cow;

use bytes::Bytes;
use consort_data::read_run::Read;
use consort_data::{Command, Table, database};
use consort_resp::{Limits, PeekedRequest, Protocol};

/// The most reads that a replica answers without interruption. Each reply may be 16 KiB.
pub const MAX_SEGMENT_READS: usize = 32;
/// No further segment of a run is answered once the replies are this long.
pub const MAX_RUN_REPLY_BYTES: usize = 128 << 10;

#[derive(Debug, Default)]
pub struct ReadList {
    pub reads: Vec<Read>,
    pub arguments: Vec<Bytes>,
}

impl ReadList {
    /// Adds the request at `begin` if it is a simple read of keys that `accepts`, and returns its end.
    #[inline]
    pub fn push(
        &mut self,
        (requests, begin): (&Bytes, usize),
        database: u16,
        limits: &Limits,
        mut accepts: impl FnMut(&'static Command, &[u8]) -> bool,
    ) -> Option<usize> {
        let mut request = PeekedRequest::new(&requests[begin..], limits)?;
        let name = request.next()?;
        let command = match self.reads.last() {
            Some(last) if last.command.is_named(name) => last.command,
            _ => Command::lookup(name).filter(|command| command.is_simple_read())?,
        };
        let (first, mut key_count) = (self.arguments.len(), 0);
        self.arguments.push(Bytes::from_static(command.name.as_bytes()));
        for name in request.by_ref().take(if command.has_one_key() { 1 } else { usize::MAX }) {
            key_count = Some(key_count + 1).filter(|count| *count <= Table::PREFETCH_BATCH)?;
            self.arguments.push(match database::stored_slice(database, name) {
                key if !accepts(command, &key) => return None,
                Cow::Owned(key) => key.into(),
                Cow::Borrowed(key) => requests.slice_ref(key),
            });
        }
        self.arguments.extend(request.by_ref().map(|argument| requests.slice_ref(argument)));
        let end = begin + request.end().filter(|_| key_count > 0)?;
        command.check_arity(&self.arguments[first..]).ok()?;
        self.reads.push(Read { command, arguments: first..self.arguments.len(), key_count });
        Some(end)
    }

    pub fn reserve(&mut self, reads: usize) {
        self.reads.reserve(reads);
        self.arguments.reserve(2 * reads);
    }

    pub fn clear(&mut self) {
        self.reads.clear();
        self.arguments.clear();
    }
}

/// Pipelined reads that the leader answers at once or not at all. Needs cluster version 4.
///
/// The reply is an array with two elements for each segment, up to the first incomplete one: the number of
/// answered reads, and their encoded replies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardedReads {
    pub database: u16,
    pub protocol: Protocol,
    /// Each holds consecutive requests, as the client sent them.
    pub segments: Vec<Bytes>,
}

/// How to continue with reads that were not answered in place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fallback {
    /// After one strong read, the local replica answers those that had arrived before it.
    ReadIndex,
    /// Send them as [`ForwardedReads`].
    Leader,
    /// Each needs a request of its own.
    Requests,
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;

    #[test]
    fn only_complete_simple_reads_are_added() {
        let many = format!("MGET{}", " k".repeat(Table::PREFETCH_BATCH + 1));
        let refused = ["GET", "GET a b", "MGET", "SET a 1", "KEYS a", "NONE a", "MGET a refused", &many];
        let cases = ["GET a", "hget a refused", "MGET a b"].map(|line| (line, true));
        for (line, is_added) in cases.into_iter().chain(refused.map(|line| (line, false))) {
            let (mut request, mut list) = (BytesMut::new(), ReadList::default());
            consort_resp::encode_request(&Vec::from_iter(line.split(' ')), &mut request);
            let request = request.freeze();
            for length in 0..=request.len() {
                let end = list
                    .push((&request.slice(..length), 0), 0, &Limits::default(), |_, key| key != b"refused");
                assert_eq!(end, (is_added && length == request.len()).then_some(length), "{line}");
            }
            assert_eq!(list.reads.len(), usize::from(is_added), "{line}");
        }
    }
}
