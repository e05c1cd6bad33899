//! The `maxmemory` setting: a size, or a share of the memory that the system grants the process.

use std::fmt;

use consort_process::system_memory;

use super::units::{format_bytes, parse_bytes};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MaxMemory {
    /// 0 means no limit.
    Bytes(u64),
    Percent(u8),
}

impl MaxMemory {
    /// The rest is for the allocator's overhead, for replaying the log at a restart and for catching up.
    pub const DEFAULT_PERCENT: u8 = 50;

    pub fn parse(text: &str) -> Option<MaxMemory> {
        if let Some(percent) = text.trim().strip_suffix('%') {
            let percent = consort_parse::number(percent).filter(|percent| (1..=100).contains(percent));
            return percent.map(MaxMemory::Percent);
        }
        let bytes = parse_bytes(text)?;
        (bytes <= 1 << 60).then_some(MaxMemory::Bytes(bytes))
    }

    /// Parses `maxmemory-clients`, for which `Some(None)` is `auto`.
    pub fn parse_for_clients(text: &str) -> Option<Option<MaxMemory>> {
        match consort_parse::word(text).as_str() {
            "auto" => Some(None),
            "0%" => Some(Some(MaxMemory::Bytes(0))),
            _ => MaxMemory::parse(text).map(Some),
        }
    }

    /// 0 means no limit, which is also the share of a system that does not report its memory.
    pub fn bytes(self) -> u64 {
        match self {
            MaxMemory::Bytes(bytes) => bytes,
            MaxMemory::Percent(percent) => {
                (u128::from(system_memory::available_bytes().unwrap_or(0)) * u128::from(percent) / 100) as u64
            }
        }
    }
}

impl fmt::Display for MaxMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MaxMemory::Bytes(bytes) => f.write_str(&format_bytes(*bytes)),
            MaxMemory::Percent(percent) => write!(f, "{percent}%"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_sizes_and_shares() {
        for (text, expected) in [
            ("0", MaxMemory::Bytes(0)),
            ("100mb", MaxMemory::Bytes(100 << 20)),
            ("100M", MaxMemory::Bytes(100_000_000)),
            ("1.5gb", MaxMemory::Bytes(3 << 29)),
            ("25%", MaxMemory::Percent(25)),
        ] {
            assert_eq!(MaxMemory::parse(text), Some(expected));
            assert_eq!(MaxMemory::parse(&expected.to_string()), Some(expected));
        }
        for wrong in ["", "%", "0%", "101%", "-1", "0.5", "m", "18446744073709551615"] {
            assert_eq!(MaxMemory::parse(wrong), None, "{wrong}");
        }
    }
}
