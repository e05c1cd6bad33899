//! Returns the keys that [growth](Catalogue::gathered) has put into one group to the partitions, once they
//! take too much of a node's memory.

use std::time::Duration;

use consort_core::{PartitionId, Time};

use super::round::{Request, Round};
use crate::catalogue::{Catalogue, MoveChange};
use crate::model::keyspace_move::{MoveReply, MoveRequest, MoveVerb};

const INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Sizes {
    pub round: Round,
}

impl Sizes {
    pub fn new() -> Sizes {
        Sizes { round: Round::numbered(1 << 61) }
    }

    pub fn wake_at(&self) -> Time {
        if self.round.requests.is_empty() { Time::NEVER } else { self.round.began + INTERVAL }
    }

    pub fn advance(&mut self, catalogue: &Catalogue, now: Time) -> Option<MoveChange> {
        let change = (self.round.replies())
            .filter(|(_, reply)| **reply == MoveReply::IsOversized(true))
            .find_map(|((group, _), _)| remedy(catalogue, group.keyspace()));
        if self.round.began + INTERVAL <= now {
            let groups = catalogue.gathered.iter().map(|number| PartitionId::of_keyspace(*number, 0));
            let existing = groups.filter(|group| catalogue.groups.raft(*group).is_some());
            let ask = |group| Request::new(group, MoveRequest::new(None, MoveVerb::IsOversized), now);
            self.round.begin(existing.map(ask).collect(), now);
        }
        change
    }
}

fn remedy(catalogue: &Catalogue, keyspace: u16) -> Option<MoveChange> {
    match &catalogue.keyspace_moves.active {
        Some(active) => (active.target == keyspace && active.is_undecided()).then(|| {
            MoveChange::Fail("the keys are too large for one group, and stay in the partitions".into())
        }),
        None => catalogue.spreading_of(keyspace).map(MoveChange::Order),
    }
}
