//! Scenarios of [`Focus::Groups`]: those of another focus, in a keyspace that has `GROUPS`.

use super::{Focus, Scenario};
use crate::random::Random;

impl Scenario {
    pub(super) fn draw_with_groups(random: &mut Random) -> Scenario {
        use Focus::{
            Backups, Elections, Hot, Leaderless, Members, Merged, Moves, Primary, Rebuilds, Recovery, Splits,
        };
        let bases = [
            Members, Members, Moves, Moves, Elections, Splits, Hot, Rebuilds, Recovery, Recovery, Backups,
            Primary, Merged, Leaderless,
        ];
        let base = Scenario::draw_focused(*random.pick(&bases), random);
        Scenario { groups: Some(random.between(1, 4) as u8), ..base }
    }

    /// Whether the keys are in a `raft` keyspace with groups of its own.
    pub(crate) fn has_raft_groups(&self) -> bool {
        self.groups.is_some() && self.acknowledgement.is_none() && !self.merged
    }
}
