//! Scenarios with a keyspace that evicts.

use consort_data::Eviction;
use consort_replication::model::memory_limit::MemoryLimit;

use super::{Focus, Scenario};
use crate::random::Random;

impl Scenario {
    pub(super) fn draw_with_cache(random: &mut Random) -> Scenario {
        use Focus::{Elections, Moves, Pauses, Primary, Splits};
        let base = match *random.pick(&[
            None,
            None,
            Some(Splits),
            Some(Moves),
            Some(Elections),
            Some(Pauses),
            Some(Primary),
        ]) {
            Some(focus) => Scenario::draw_focused(focus, random),
            None => Scenario::draw(random),
        };
        let eviction = *random.pick(&Eviction::ALL[1..]);
        Scenario { cache: Some(MemoryLimit { max_bytes: random.between(2_000, 8_000), eviction }), ..base }
    }
}
