//! Entries of `SLOWLOG` and `COMMANDLOG`. Arguments are truncated as in Redis, and passwords are left out.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use consort_data::Command;
use consort_process::clock::wall_clock_ms;
use consort_resp::{Limits, RequestDecoder};

use crate::clients::{Client, monitor};

const MAX_ARGUMENT_BYTES: usize = 128;
/// An entry outlives its client, whose name may take megabytes.
const MAX_NAME_BYTES: usize = 1 << 10;
const REDACTED: Bytes = Bytes::from_static(b"(redacted)");

#[derive(Clone, Debug)]
pub struct SlowEntry {
    pub id: u64,
    pub time_seconds: u64,
    pub duration: Duration,
    /// Set in the logs of large requests and replies.
    pub bytes: Option<u64>,
    pub arguments: Vec<Bytes>,
    pub address: SocketAddr,
    pub client_name: String,
}

#[derive(Debug)]
struct Record {
    entry: SlowEntry,
    /// If set, the record stands for the last `count` of these requests, and `entry` has the last one's id.
    pipeline: Option<(&'static Command, Bytes)>,
    count: usize,
}

impl Record {
    /// Newest first.
    fn entries(&self) -> Vec<SlowEntry> {
        let Some((command, requests)) = &self.pipeline else { return vec![self.entry.clone()] };
        let entry = |(age, arguments): (u64, &Vec<Bytes>)| SlowEntry {
            id: self.entry.id - age,
            arguments: shown(command, arguments, arguments.len()),
            ..self.entry.clone()
        };
        (0..).zip(decode(requests).iter().rev().take(self.count)).map(entry).collect()
    }
}

/// Commands that were slow or large, with what they have in common.
#[derive(Clone, Copy, Debug)]
pub struct SlowCall<'a> {
    pub command: &'static Command,
    pub duration: Duration,
    pub bytes: Option<u64>,
    pub client: &'a Client,
    pub max_entries: usize,
}

#[derive(Debug, Default)]
pub struct SlowLog {
    next_id: u64,
    /// Newest first.
    records: VecDeque<Record>,
    count: usize,
}

impl SlowLog {
    pub const MAX_ARGUMENTS: usize = 32;

    /// `first` holds up to [`Self::MAX_ARGUMENTS`] of the command's `count` arguments.
    pub fn add(&mut self, call: SlowCall<'_>, first: &[Bytes], count: usize) {
        self.push(call, shown(call.command, first, count), None, 1);
    }

    /// Adds `count` commands of a run. They are decoded only if the log is read: an overloaded node
    /// logs every command, and decoding one costs more than running it.
    pub fn add_pipeline(&mut self, call: SlowCall<'_>, requests: Bytes, count: usize) {
        self.push(call, Vec::new(), Some(requests), count);
    }

    fn push(&mut self, call: SlowCall<'_>, arguments: Vec<Bytes>, requests: Option<Bytes>, count: usize) {
        self.next_id += count as u64;
        self.count += count;
        let entry = SlowEntry {
            id: self.next_id - 1,
            time_seconds: wall_clock_ms() / 1000,
            duration: call.duration,
            bytes: call.bytes,
            arguments,
            address: call.client.peer,
            client_name: call.client.names().name.chars().take(MAX_NAME_BYTES).collect(),
        };
        let pipeline = requests.map(|requests| (call.command, requests));
        self.records.push_front(Record { entry, pipeline, count });
        while self.count > call.max_entries
            && let Some(oldest) = self.records.back_mut()
        {
            let dropped = oldest.count.min(self.count - call.max_entries);
            (oldest.count, self.count) = (oldest.count - dropped, self.count - dropped);
            self.records.pop_back_if(|oldest| oldest.count == 0);
        }
    }

    /// Newest first.
    pub fn entries(&self) -> impl Iterator<Item = SlowEntry> {
        self.records.iter().flat_map(Record::entries)
    }

    pub fn count(&self) -> usize {
        self.count
    }

    pub fn clear(&mut self) {
        *self = SlowLog { next_id: self.next_id, ..SlowLog::default() };
    }
}

fn decode(requests: &[u8]) -> Vec<Vec<Bytes>> {
    let (mut decoder, mut requests) = (RequestDecoder::new(Limits::default()), requests.into());
    std::iter::from_fn(|| decoder.decode(&mut requests).ok().flatten()).collect()
}

/// Copies the arguments, since they are slices of a read buffer.
fn shown(command: &Command, first: &[Bytes], count: usize) -> Vec<Bytes> {
    let hidden = monitor::hidden(command, first);
    let show = |(index, argument): (usize, &Bytes)| match argument.len().saturating_sub(MAX_ARGUMENT_BYTES) {
        _ if index + 1 == SlowLog::MAX_ARGUMENTS && count > index + 1 => {
            format!("... ({} more arguments)", count - index).into()
        }
        _ if hidden.contains(&index) || may_be_secret(command, first, index) => REDACTED,
        0 => Bytes::copy_from_slice(argument),
        more => {
            [&argument[..MAX_ARGUMENT_BYTES], format!("... ({more} more bytes)").as_bytes()].concat().into()
        }
    };
    first.iter().take(SlowLog::MAX_ARGUMENTS).enumerate().map(show).collect()
}

/// Any admin command may take a password, so only the arguments known to be harmless are shown.
fn may_be_secret(command: &Command, arguments: &[Bytes], index: usize) -> bool {
    match command.name {
        _ if index < 2 => false,
        "config|set" => {
            let name = arguments[index - 1].to_ascii_lowercase();
            index % 2 == 1 && (name.ends_with(b"pass") || name.ends_with(b"auth"))
        }
        "idempotent" => index > 2 && monitor::wraps_server_command(command, arguments),
        name if ["client|", "commandlog|", "config|", "latency|", "slowlog|"]
            .iter()
            .any(|known| name.starts_with(known)) =>
        {
            false
        }
        // An unknown subcommand may be a misspelled admin command.
        _ => command.has_flag("admin") || !command.subcommands.is_empty(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn logged(line: &str) -> String {
        let words: Vec<Bytes> = line.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
        let command = Command::lookup(&words[0]).unwrap().resolve(&words);
        let shown = shown(command, &words[..words.len().min(SlowLog::MAX_ARGUMENTS)], words.len());
        String::from_utf8(shown.join(&b' ')).unwrap()
    }

    #[test]
    fn long_commands_are_truncated() {
        let whole = format!("DEL{}", " k".repeat(31));
        assert_eq!(logged(&whole), whole);
        assert_eq!(logged(&format!("{whole} k")), format!("DEL{} ... (2 more arguments)", " k".repeat(30)));
        let key = "k".repeat(128);
        assert_eq!(logged(&format!("GET {key}abc")), format!("GET {key}... (3 more bytes)"));
    }

    #[test]
    fn passwords_are_redacted() {
        for line in [
            "AUTH secret",
            "HELLO 3 AUTH me secret",
            "ACL SETUSER me >secret",
            "ACL SETUSR me >secret",
            "CONFIG SET hz 10 REQUIREPASS secret",
            "KEYSPACE IMPORT a: redis://:secret@host",
            "IDEMPOTENT token AUTH secret",
        ] {
            assert!(!logged(line).contains("secret"), "{}", logged(line));
        }
        assert_eq!(logged("CONFIG SET hz 10"), "CONFIG SET hz 10");
    }
}
