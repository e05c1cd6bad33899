//! Runs one scenario to its end.

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::clock::TrueTime;
use crate::counters::Counters;
use crate::oracle::Violation;
use crate::scenario::Scenario;
use crate::world::World;

#[derive(Clone, Debug)]
pub struct Outcome {
    pub violation: Option<Violation>,
    pub counters: Counters,
    pub simulated_ns: TrueTime,
    /// A hash of the events, which is the same for every run of a scenario.
    pub trace: u64,
    /// The range of events spanning a requested move or the first split, if there was one.
    pub moved: Option<std::ops::Range<u64>>,
    /// The event trace as text, if requested.
    pub story: Vec<String>,
}

/// A panic counts as a violation. `story` keeps the event trace, which slows the run but does not change it.
pub fn run(scenario: &Scenario, story: bool) -> Outcome {
    consort_types::coverage::take();
    let mut world = World::new(scenario.clone(), story);
    let ended = catch_unwind(AssertUnwindSafe(|| world.run()));
    let violation = match ended {
        Ok(result) => result.err(),
        Err(panic) => {
            let text = panic
                .downcast_ref::<String>()
                .cloned()
                .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            Some(Violation::new("panic", text.unwrap_or_default()))
        }
    };
    for (name, count) in consort_types::coverage::take() {
        world.counters.add_many(name, count);
    }
    Outcome {
        violation,
        counters: world.counters.clone(),
        simulated_ns: world.at(),
        moved: world.moved(),
        trace: world.story.hash(),
        story: world.story.into_lines(),
    }
}
