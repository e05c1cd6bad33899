//! The rules by which consecutive commands are taken from a connection's input as one run, without being
//! decoded and dispatched one by one.
//!
//! A run begins with [reads](crate::read_run) or with a [write](crate::write_run), and stops at the first
//! command that needs the general path. The connection's decoder must be between requests.

use bytes::Bytes;
use consort_cluster::model::placement::Placement;
use consort_cluster::model::version::Version;
use consort_data::{Command, KeyLocator};
use consort_resp::Limits;
use consort_types::PartitionId;

/// A connection's settings.
#[derive(Debug)]
pub struct ShortPath<'a, F> {
    pub placement: &'a Placement,
    pub limits: Limits,
    pub database: u16,
    pub max_commands: usize,
    /// Whether the command for this key may be taken.
    pub accepts: F,
}

/// The commands that were taken from the input.
#[derive(Debug)]
pub struct Taken {
    pub count: usize,
    /// As the client sent them.
    pub requests: Bytes,
}

impl<F: FnMut(&'static Command, &[u8]) -> bool> ShortPath<'_, F> {
    /// The group of a stored key, if its command may be taken.
    #[inline(always)]
    pub(crate) fn group_of(&mut self, command: &'static Command, key: &[u8]) -> Option<PartitionId> {
        let is_paused = self.placement.moving.as_ref().is_some_and(|moving| moving.is_switching());
        (self.placement.version >= Version::V2 && !is_paused && (self.accepts)(command, key))
            .then(|| self.placement.group_at(self.placement.location_of(key)))
    }
}
