//! Admission: work that would wait long for a link, a disk or a processor waits here instead.
//!
//! Here it has had no effect and costs nothing, so it can be reordered and refused. `queue` decides who is
//! next, and who cannot finish in time. [`Gate`] releases work on its client's node, as fast as earlier work
//! completes. `Turns` releases it on the node that runs it, whenever the worker has time.

mod disk;
mod gate;
mod peak;
mod queue;
mod quota;
#[cfg(test)]
mod tests;
mod turns;

use std::time::Duration;

use consort_resp::ErrorCode;

pub use self::disk::DiskLoad;
pub use self::gate::{Class, Gate, Kind, Limits, Ticket};
pub use self::queue::Verdict;
pub use self::quota::Quota;
pub use self::turns::Turns;
use super::refusal::Refusal;

/// Inputs left after this time wait for a worker's next batch, so that outputs go out before peers consider
/// the node dead.
pub const MAX_BATCH_TIME: Duration = Duration::from_millis(50);
/// A longer wait suggests a queue. It is well below the delay at which windows settle, so that they stay in
/// force while they keep a resource busy.
pub const LONG_WAIT: Duration = Duration::from_millis(80);
/// A long wait is remembered for this long, so that nothing changes whenever a queue runs empty.
pub const LONG_WAIT_TTL: Duration = Duration::from_secs(1);

pub const OVERLOADED: Refusal = Refusal::constant(
    ErrorCode::Busy,
    "the cluster is overloaded and could not finish the command in time, nothing was done",
);

consort_types::enum_with_all! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Resource {
        Link,
        Disk,
        Processor,
    }
}

impl Resource {
    pub fn name(self) -> &'static str {
        match self {
            Resource::Link => "link",
            Resource::Disk => "disk",
            Resource::Processor => "processor",
        }
    }
}
