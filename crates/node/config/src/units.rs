//! Durations and sizes in the configuration and its messages. [`consort_parse`] has the syntax.

use std::fmt;
use std::time::Duration;

use consort_parse::{Address, Invalid};

pub fn parse_duration(text: &str) -> Option<Duration> {
    consort_parse::duration(text).ok()
}

pub fn parse_bytes(text: &str) -> Option<u64> {
    consort_parse::size(text).ok()
}

/// The description of a setting's accepted values, by their syntax.
#[derive(Clone, Copy, Debug)]
pub enum Accepts {
    /// A duration, in which a bare number means milliseconds.
    Milliseconds(&'static str),
    Duration(&'static str),
    Size(&'static str),
    Address(&'static str),
    Other(&'static str),
}

impl Accepts {
    /// The description, followed by the reason if `value` does not even have the syntax.
    pub fn with_reason(self, value: &str) -> String {
        let reason = match self {
            Accepts::Milliseconds(_) => consort_parse::milliseconds(value).err(),
            Accepts::Duration(_) => consort_parse::duration(value).err(),
            Accepts::Size(_) => consort_parse::size(value).err(),
            Accepts::Address(_) => Address::to_listen(value).err(),
            Accepts::Other(_) => None,
        };
        match reason {
            Some(Invalid::SizeUnit) if value.ends_with('%') => self.to_string(),
            Some(reason) => format!("{self} ({reason})"),
            None => self.to_string(),
        }
    }
}

impl fmt::Display for Accepts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Accepts::Milliseconds(text)
        | Accepts::Duration(text)
        | Accepts::Size(text)
        | Accepts::Address(text)
        | Accepts::Other(text)) = self;
        f.write_str(text)
    }
}

/// The inverse of [`parse_duration`], truncating to whole milliseconds.
pub fn format_duration(duration: Duration) -> String {
    let ms = duration.as_millis() as u64;
    match ms {
        0 => "0".into(),
        _ if ms.is_multiple_of(3_600_000) => format!("{}h", ms / 3_600_000),
        _ if ms.is_multiple_of(60_000) => format!("{}m", ms / 60_000),
        _ if ms.is_multiple_of(1_000) => format!("{}s", ms / 1_000),
        _ => format!("{ms}ms"),
    }
}

pub fn format_bytes(bytes: u64) -> String {
    match bytes {
        _ if bytes > 0 && bytes.is_multiple_of(1 << 30) => format!("{}GiB", bytes >> 30),
        _ if bytes > 0 && bytes.is_multiple_of(1 << 20) => format!("{}MiB", bytes >> 20),
        _ if bytes > 0 && bytes.is_multiple_of(1 << 10) => format!("{}KiB", bytes >> 10),
        _ => bytes.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formatted_values_round_trip() {
        for ms in [0, 1, 60, 999, 1000, 1001, 60_000, 90_000, 3_600_000] {
            let duration = Duration::from_millis(ms);
            assert_eq!(parse_duration(&format_duration(duration)), Some(duration));
        }
        for bytes in [0, 1, 1023, 1024, 1025, 1 << 20, 3 << 30] {
            assert_eq!(parse_bytes(&format_bytes(bytes)), Some(bytes));
        }
    }
}
