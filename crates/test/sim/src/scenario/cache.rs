//! Scenarios with a keyspace that evicts.

use consort_cluster::model::memory_limit::MemoryLimit;
use consort_data::Eviction;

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
        let cache = Some(MemoryLimit { max_bytes: random.between(2_000, 8_000), eviction });
        let mut scenario = Scenario { cache, ..base };
        if random.chance(400) {
            scenario.avoid_expiry();
            scenario.add_memory_faults(random);
        }
        scenario
    }

    /// Where the default keyspace evicts keys with an expiry, the checked clients must set none.
    pub(super) fn avoid_expiry(&mut self) {
        self.workload.weights[1] = 0;
        self.workload.weights[0] += 1;
    }
}
