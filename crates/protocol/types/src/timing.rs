//! The durations that depend on each other across modules. Others stay beside their use.
//!
//! Each section begins with the values that are chosen, and derives the rest. The relations that no formula
//! shows are asserted at the end. Derived values follow the defaults, not a node's settings.

use std::time::Duration;

use crate::RELAXED_SYNC;

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

const fn scaled(duration: Duration, numerator: u64, denominator: u64) -> Duration {
    ms(duration.as_millis() as u64 * numerator / denominator)
}

const fn sum(one: Duration, other: Duration) -> Duration {
    one.saturating_add(other)
}

const fn is_shorter(one: Duration, other: Duration) -> bool {
    one.as_nanos() < other.as_nanos()
}

// Failure detection.

/// The default of `timing.heartbeat`.
pub const HEARTBEAT: Duration = ms(60);
/// Clients of healthy nodes are served again within this time after a fault.
pub const MAX_OUTAGE: Duration = ms(3000);
/// The same after a disk fault.
pub const MAX_DISK_OUTAGE: Duration = ms(5000);
/// The same while stalls of half of the nodes are remembered. A further stall cannot be told from a death, so
/// it is waited out before the failover begins.
pub const MAX_OUTAGE_AFTER_STALLS: Duration = ms(5000);
/// A node reports a stall of its own for this long, and its peers remember each report for as long again.
pub const STALL_TTL: Duration = ms(60_000);
/// How long the stall of one node affects the others.
pub const STALLS_REMEMBERED_FOR: Duration = scaled(STALL_TTL, 2, 1);
/// If the controller has had no message from a primary for this long, one in-sync member's suspicion is
/// enough to depose it.
pub const PRIMARY_SILENCE_LIMIT: Duration = ms(800);
/// Peers that are not near get one node heartbeat in this many.
pub const FAR_INTERVAL_FACTOR: u32 = 8;
/// The default of `timing.election_timeout`.
pub const ELECTION_TIMEOUT: Duration = scaled(HEARTBEAT, 5, 1);
/// How long a reply to a leader promises not to vote. It is part of the peer protocol and must never change.
pub const IMPLICIT_PROMISE: Duration = ms(300);
const NODE_HEARTBEAT: Duration = scaled(HEARTBEAT, 2, 1);
/// The longest randomised election timeout, after which a silent node also counts as dead.
const FAILOVER: Duration = scaled(ELECTION_TIMEOUT, 2, 1);
/// The longest silence that is tolerated because live nodes have stalled.
pub const MAX_GRACE_PERIOD: Duration = MAX_OUTAGE;
/// The limit while only a minority of the nodes stalls. The others should then replace them, not wait.
pub const MAX_MINORITY_GRACE_PERIOD: Duration = scaled(MAX_OUTAGE, 1, 3);
/// How long a request may wait for a failed node once another one serves its group.
pub const ABANDON_AFTER: Duration = scaled(FAILOVER, 2, 1);
/// The end of a condition is repeated for this long, so that it reaches every peer.
pub const REPEAT_RECOVERY_FOR: Duration = scaled(NODE_HEARTBEAT, FAR_INTERVAL_FACTOR as u64 + 2, 1);
/// A peer's reports outlast the stalls that are tolerated in a live node.
pub const MEMORY_REPORT_TTL: Duration = MAX_GRACE_PERIOD;
pub const FITNESS_REPORT_TTL: Duration = scaled(MAX_GRACE_PERIOD, 4, 3);

// Requests.

/// The default of `timing.request_timeout`.
pub const REQUEST_TIMEOUT: Duration = ms(4000);
/// How long after a node became full writes wait for eviction, so that clients still get the reason.
pub const EVICTION_WAIT: Duration = scaled(REQUEST_TIMEOUT, 1, 2);
/// Failures that are further apart are no series. A client may wait for a whole timeout between two.
pub const FAILURE_GAP: Duration = scaled(REQUEST_TIMEOUT, 3, 2);

// Disks and processors.

/// A node does not report shorter waits.
pub const NOTICEABLE_DELAY: Duration = ms(75);
/// Long waits are lasting once they add up to this.
pub const SLOW_FOR: Duration = ms(2000);
/// A disk is stalled if it completes no sync for this long. One that is merely busy keeps completing them.
pub const LOG_STALLED_AFTER: Duration = ms(1500);
pub const DISK_PROBE_INTERVAL: Duration = ms(2000);
/// After its second failure a node regains leaderships only once it has worked for this long.
pub const FIRST_HOLD_DOWN: Duration = ms(8000);
/// A delay is remembered for one or two of these, so a peer's covers the whole of a node's series.
pub const DELAY_WINDOW: Duration = scaled(SLOW_FOR, 5, 4);
/// Followers that cannot store an entry have reported that within this time.
pub const DISK_REPORT_TIME: Duration = scaled(LOG_STALLED_AFTER, 4, 3);
/// A probe has stalled after this long. If all disks stall, the other nodes' probes have begun by then.
pub const PROBE_STALLED_AFTER: Duration = scaled(DISK_PROBE_INTERVAL, 3, 2);
/// How long an idle disk counts as slow. Its first probe may begin two intervals after its last sync.
pub const IDLE_DISK_VERDICT: Duration = scaled(DISK_PROBE_INTERVAL, 3, 1);

// Merged replicas.

/// A replica that has sent nothing for this long may be down. Its peers stop waiting for it and may ask to
/// exclude it, and the controller agrees.
pub const REPLICA_SILENT_AFTER: Duration = ms(2000);
/// Both ends give up a repair after this much silence. A piece may take long on a slow link.
pub const REPAIR_TIMEOUT: Duration = ms(20_000);
/// Quorums count on a replica for this long after its last message.
pub const QUORUM_REACHABLE_FOR: Duration = scaled(REPLICA_SILENT_AFTER, 3, 4);
/// A replica gets a fallback node before it counts as unreachable, so that no request is refused in between.
pub const FALLBACK_AFTER: Duration = scaled(QUORUM_REACHABLE_FOR, 2, 3);

// Read replicas.

pub const READ_RATE_INTERVAL: Duration = ms(1000);
pub const READ_RATE_TTL: Duration = scaled(READ_RATE_INTERVAL, 3, 1);
/// The time after which a new controller has received all read rates.
pub const READ_RATE_WARM_UP: Duration = scaled(READ_RATE_INTERVAL, 5, 1);

// Backups.

/// No request holds a group's proposals for longer.
pub const MAX_PROPOSAL_HOLD: Duration = ms(1000);
/// The longest hold that a backup asks for.
pub const MAX_CUT_HOLD: Duration = scaled(MAX_PROPOSAL_HOLD, 4, 5);

const _: () = {
    // A request outlasts a failover, a held group, and the refusal of a node that cannot store the catalogue.
    assert!(is_shorter(MAX_OUTAGE, REQUEST_TIMEOUT));
    assert!(is_shorter(MAX_PROPOSAL_HOLD, REQUEST_TIMEOUT));
    assert!(is_shorter(PROBE_STALLED_AFTER, REQUEST_TIMEOUT));
    // A primary is not deposed before it counts as dead, and the catalogue may need an election first.
    assert!(is_shorter(FAILOVER, PRIMARY_SILENCE_LIMIT));
    assert!(is_shorter(sum(FAILOVER, PRIMARY_SILENCE_LIMIT), MAX_OUTAGE));
    // Each way to find a fault leaves time for the failover.
    assert!(is_shorter(sum(MAX_MINORITY_GRACE_PERIOD, ABANDON_AFTER), MAX_OUTAGE));
    assert!(is_shorter(sum(MAX_GRACE_PERIOD, ABANDON_AFTER), MAX_OUTAGE_AFTER_STALLS));
    assert!(is_shorter(sum(SLOW_FOR, FAILOVER), MAX_OUTAGE));
    assert!(is_shorter(REPLICA_SILENT_AFTER, MAX_OUTAGE));
    assert!(is_shorter(sum(sum(LOG_STALLED_AFTER, DISK_REPORT_TIME), FAILOVER), MAX_DISK_OUTAGE));
    assert!(is_shorter(sum(sum(RELAXED_SYNC, SLOW_FOR), FAILOVER), MAX_DISK_OUTAGE));
    // Reports arrive before they are missed.
    assert!(is_shorter(sum(LOG_STALLED_AFTER, NODE_HEARTBEAT), DISK_REPORT_TIME));
    assert!(is_shorter(REPEAT_RECOVERY_FOR, FITNESS_REPORT_TTL));
    // A disk that is still slow shows that before its node leads again.
    assert!(is_shorter(IDLE_DISK_VERDICT, FIRST_HOLD_DOWN));
};
