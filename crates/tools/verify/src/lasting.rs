//! The kinds of lasting fault: one node, link or client half works, and the others must keep serving; or all
//! are overloaded for a while, and must recover.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The name that selects all kinds in `--faults`.
pub const ALL_KINDS: &str = "lasting";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Lasting {
    Link,
    OneWay,
    Deaf,
    Mute,
    Flapping,
    FullDisk,
    HungDisk,
    SlowDisk,
    Starved,
    StalledClient,
    Rot,
    FullMemory,
    Narrow,
    Burst,
}

impl Lasting {
    pub const ALL: [Lasting; 14] = [
        Lasting::Link,
        Lasting::OneWay,
        Lasting::Deaf,
        Lasting::Mute,
        Lasting::Flapping,
        Lasting::FullDisk,
        Lasting::HungDisk,
        Lasting::SlowDisk,
        Lasting::Starved,
        Lasting::StalledClient,
        Lasting::Rot,
        Lasting::FullMemory,
        Lasting::Narrow,
        Lasting::Burst,
    ];

    pub fn kind(self) -> &'static str {
        match self {
            Lasting::Link => "lasting cut",
            Lasting::OneWay => "lasting one way",
            Lasting::Deaf => "lasting deaf",
            Lasting::Mute => "lasting mute",
            Lasting::Flapping => "flapping",
            Lasting::FullDisk => "lasting disk full",
            Lasting::HungDisk => "disk hung",
            Lasting::SlowDisk => "disk very slow",
            Lasting::Starved => "starved",
            Lasting::StalledClient => "stalled client",
            Lasting::Rot => "bit rot",
            Lasting::FullMemory => "memory full",
            Lasting::Narrow => "narrow link",
            Lasting::Burst => "burst",
        }
    }

    pub fn describe(self, node: &str, other: &str) -> String {
        match self {
            Lasting::Link => format!("the link between {node} and {other} stays cut"),
            Lasting::OneWay => format!("{node} cannot send to {other}"),
            Lasting::Deaf => format!("{node} receives nothing from its peers"),
            Lasting::Mute => format!("{node} sends nothing to its peers"),
            Lasting::Flapping => format!("the links of {node} go down and up"),
            Lasting::FullDisk => format!("every write to the disk of {node} finds no space"),
            Lasting::HungDisk => format!("fsync hangs on {node}"),
            Lasting::SlowDisk => format!("fsync takes seconds on {node}"),
            Lasting::Starved => format!("{node} rarely gets the processor"),
            Lasting::StalledClient => format!("a client of {node} stops reading its replies"),
            Lasting::Rot => format!("a bit flips in each snapshot of {node} and {other}"),
            Lasting::FullMemory => format!("the memory of {node} is full, but not of data"),
            Lasting::Narrow => format!("the links from {node} are too narrow for the load"),
            Lasting::Burst => format!("all links are narrow, and a burst of writes hits {node}"),
        }
    }

    pub fn is_of_disk(self) -> bool {
        matches!(self, Lasting::FullDisk | Lasting::HungDisk | Lasting::SlowDisk)
    }

    /// How long the load exceeds what the whole cluster can serve. The bound applies from then on.
    pub fn excess(self) -> Duration {
        Duration::from_secs(if self == Lasting::Burst { 4 } else { 0 })
    }

    /// How long the clients of healthy nodes may go unserved.
    pub fn bound(self) -> Duration {
        Duration::from_secs(if self.is_of_disk() || self == Lasting::Burst { 5 } else { 3 })
    }
}
