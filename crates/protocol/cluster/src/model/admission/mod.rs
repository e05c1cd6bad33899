//! Admission: work that would wait long for a link, a disk or a processor waits here instead.
//!
//! Here it has had no effect and costs nothing, so it can be reordered and refused. `order` decides who is
//! next, and `queue` who is refused. [`Gate`] releases work on its client's node, as fast as earlier work
//! completes. `Turns` releases it on the node that runs it, whenever the worker has time.

mod abandoned;
mod disk;
mod gate;
mod order;
mod peak;
mod queue;
mod quota;
#[cfg(test)]
mod tests;
mod turns;

use std::time::Duration;

use consort_data::script::{ScriptEnvelope, is_script_command};
use consort_resp::ErrorCode;
use xxhash_rust::xxh3::xxh3_64;

pub use self::disk::DiskLoad;
pub use self::gate::{Class, Gate, Kind, Limits, Ticket};
pub use self::queue::Verdict;
pub use self::quota::Quota;
pub use self::turns::Turns;
use super::refusal::Refusal;
use super::request::Call;

/// Inputs left after this time wait for a worker's next batch, so that outputs go out before peers consider
/// the node dead.
pub const MAX_BATCH_TIME: Duration = Duration::from_millis(50);
/// A longer wait suggests a queue. It is well below the delay at which windows settle, so that they stay in
/// force while they keep a resource busy.
pub const LONG_WAIT: Duration = Duration::from_millis(80);
/// A long wait is remembered for this long, so that nothing changes whenever a queue runs empty.
pub const LONG_WAIT_TTL: Duration = Duration::from_secs(1);
/// A request waits this long at a gate that makes progress.
pub const MAX_WAIT: Duration = Duration::from_secs(30);
/// A log that has advanced this recently keeps its requests waiting. With a postponement, that is about the
/// default timeout.
pub const MAX_PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// Bounds the windows and queues of a group.
const OPERATIONS: u64 = 61;

/// It also covers the later commands that the connection has sent.
pub const OVERLOADED: Refusal = Refusal::constant(
    ErrorCode::Busy,
    "the cluster is overloaded and this or an earlier command has waited too long, nothing was done",
);
pub const STALLED: Refusal = Refusal::constant(
    ErrorCode::Busy,
    "the cluster is overloaded and could not finish the command in time, nothing was done",
);

/// A hash of the call's script, or else of its first command's name. It stands for the cost, which neither
/// the size nor a new connection reveals, so that cheap calls do not queue behind costly ones.
pub fn operation_of(call: &Call) -> u8 {
    let script = call.commands().find(|(command, _)| is_script_command(command));
    let hash = match script.and_then(|(_, arguments)| arguments.get(1)).map(ScriptEnvelope::decode) {
        Some(script) => xxh3_64(&script.function.unwrap_or(script.text)),
        None => call.commands().next().map_or(0, |(command, _)| xxh3_64(command.name.as_bytes())),
    };
    (hash % OPERATIONS) as u8 * 2 + u8::from(matches!(call, Call::Transaction { .. }))
}

/// A hash of the start of a call, by which its retry is recognised.
pub fn fingerprint_of(call: &Call) -> u64 {
    let words = call.commands().flat_map(|(_, arguments)| &arguments[1..]).take(4);
    words.fold(0, |hash, word| hash.rotate_left(1) ^ xxh3_64(&word[..word.len().min(128)]))
}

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
