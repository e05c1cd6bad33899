//! The stamp of a mutation: chosen once, where the command is prepared, and carried with it.

use crate::events::NotificationFilter;

/// The time, origin and random seed of a mutation. Commands take every input that could differ between
/// replicas from here.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Stamp {
    /// The physical part of the hybrid time: wall-clock milliseconds, never less than in any earlier stamp
    /// that the origin has seen.
    pub time_ms: u64,
    /// The logical part of the hybrid time: orders stamps within a millisecond.
    pub logical: u16,
    /// The node that prepared the command.
    pub origin: u64,
    /// The origin's sequence number.
    pub sequence: u64,
    /// The seed for commands that need randomness (`SPOP`, `math.random` in scripts).
    pub seed: u64,
    /// The keyspace events to generate.
    pub notify: NotificationFilter,
}
