//! Read leases for followers (Moraru et al., "Paxos Quorum Leases", SoCC 2014).
//!
//! Invariant: while a follower has a lease, its log holds every entry that is committed anywhere. It can then
//! read any key that its unapplied entries do not write.
//!
//! - The leader commits, and [announces](crate::announce), only what every holder has received.
//! - A lease runs from the follower's *request*, and counts once its log has all that was sent before the
//!   grant.
//! - No other leader is elected during a lease, because every majority includes a voter that has promised not
//!   to vote, or the leader, which promises the same, or the holder, which first drops its lease.
//!
//! `holder` is the follower's side, and `grants` the leader's. `delay` decides who may have a lease, and no
//! guarantee depends on it.

mod delay;
mod grants;
mod holder;

pub(crate) use grants::Grants;
pub(crate) use holder::Holder;
