//! The entries of `SLOWLOG`. Arguments are truncated as in Redis, and passwords are left out.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use consort_data::Command;

use crate::base::clock::wall_clock_ms;
use crate::state::clients::Client;
use crate::state::monitor;

const MAX_ARGUMENT_BYTES: usize = 128;
const REDACTED: Bytes = Bytes::from_static(b"(redacted)");

#[derive(Clone, Debug)]
pub struct SlowEntry {
    pub id: u64,
    pub time_seconds: u64,
    pub duration: Duration,
    pub arguments: Vec<Bytes>,
    pub address: String,
    pub client_name: String,
}

#[derive(Debug, Default)]
pub struct SlowLog {
    next_id: u64,
    /// Newest first.
    pub entries: VecDeque<SlowEntry>,
}

impl SlowLog {
    pub const MAX_ARGUMENTS: usize = 32;

    /// `first` holds up to [`Self::MAX_ARGUMENTS`] of the command's `count` arguments.
    pub fn add(
        &mut self,
        command: &Command,
        (first, count): (&[Bytes], usize),
        duration: Duration,
        client: &Client,
        max_entries: usize,
    ) {
        self.entries.push_front(SlowEntry {
            id: self.next_id,
            time_seconds: wall_clock_ms() / 1000,
            duration,
            arguments: shown(command, first, count),
            address: client.peer.to_string(),
            client_name: client.names().name,
        });
        self.next_id += 1;
        self.entries.truncate(max_entries);
    }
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
    first.iter().enumerate().map(show).collect()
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
        name if ["client|", "config|", "latency|", "slowlog|"]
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
