//! What becomes of a request that may not run now.
//!
//! A feature only looks at the request and names a [`Detour`]. [`Replica::divert`] then takes the request, so
//! no feature can lose it or answer it twice.

use consort_cluster::contract::outbox::{Outbox, Work};
use consort_cluster::model::cross_group::AttemptId;
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::Reply;
use consort_data::cross_group::LockSet;
use consort_raft::ProposeRefused;
use consort_resp::ErrorCode;
use consort_types::{NodeId, Now};

use super::Replica;

pub(super) const DISK_FULL: Refusal =
    Refusal::constant(ErrorCode::DiskFull, "the disk of the partition's leader is full, nothing was written");

#[derive(Debug)]
pub(super) enum Detour {
    Refuse(Refusal),
    /// It is routed again, to this leader if one is known.
    Redirect(Option<NodeId>),
    /// It waits at the [gate](super::gate), and later writes wait behind it.
    Park,
    /// Its token is known, so it gets the reply of the earlier write.
    Retry,
    /// It waits for these locks, with this age.
    AwaitLocks(AttemptId, LockSet),
    /// An earlier request of its connection waits for locks.
    FollowLocked,
}

impl Replica {
    #[cold]
    pub(super) fn divert(&mut self, work: Work, detour: Detour, now: Now, outbox: &mut Outbox) {
        match detour {
            Detour::Refuse(refusal) => outbox.answers.push((work.requester, Reply::Refused(refusal))),
            Detour::Redirect(leader) => outbox.redirected.push((self.partition, work, leader)),
            Detour::Park => self.gate.park(work),
            Detour::Retry => self.answer_known_token(work, now, outbox),
            // The other connections must not wait too. The run's node sends its commands again, one by one.
            Detour::AwaitLocks(..) | Detour::FollowLocked if work.options.connections.is_some() => {
                consort_types::reached!("run.shared_met_lock");
                let refusal = Refusal::try_again("a key is locked, nothing was done");
                outbox.answers.push((work.requester, Reply::Refused(refusal)));
            }
            Detour::AwaitLocks(age, locks) => self.transactions.waiting.insert(age, work, locks),
            Detour::FollowLocked => self.transactions.waiting.follow(work, now),
        }
    }
}

impl From<Refusal> for Detour {
    fn from(refusal: Refusal) -> Detour {
        Detour::Refuse(refusal)
    }
}

impl From<ProposeRefused> for Detour {
    fn from(refused: ProposeRefused) -> Detour {
        match refused {
            ProposeRefused::NotLeader(leader) => Detour::Redirect(leader),
            ProposeRefused::DiskFull => DISK_FULL.into(),
            ProposeRefused::NotInSync { have, need } => {
                let refusal = Refusal::new(
                    ErrorCode::NoReplicas,
                    format!(
                        "{have} replicas are in sync, including the primary, but the keyspace requires \
                         {need}; nothing was written"
                    ),
                );
                refusal.into()
            }
            ProposeRefused::TooFewRegions { have, need } => {
                let refusal = Refusal::new(
                    ErrorCode::NoReplicas,
                    format!(
                        "the replicas in sync are in {have} regions, but ACK-REGIONS requires {need}; \
                         nothing was written"
                    ),
                );
                refusal.into()
            }
            ProposeRefused::RegionsUnreachable { have, need } => {
                let refusal = Refusal::new(
                    ErrorCode::NoReplicas,
                    format!(
                        "a write needs {need} regions, but replicas answer in {have}; nothing was written. To \
                         go on without the others, run NODE SETTING ack-regions 1, or give a keyspace with \
                         REGIONS a lower ACK-REGIONS"
                    ),
                );
                refusal.into()
            }
            ProposeRefused::Lagging { bytes } => {
                let refusal = Refusal::new(
                    ErrorCode::NoReplicas,
                    format!(
                        "the replicas in sync are {bytes} bytes behind and do not catch up; nothing was \
                         written"
                    ),
                );
                refusal.into()
            }
            // Leadership is being transferred.
            _ => Detour::Redirect(None),
        }
    }
}
