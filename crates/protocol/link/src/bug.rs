//! Planted bugs, enabled one at a time to prove that the simulator detects them. A normal build cannot run
//! them.

consort_types::planted_bugs! {
    pub enum Bug {
        /// Heartbeats wait behind the data on a congested link.
        HeartbeatBehindData,
        /// A silent link probes all routes at the shortest interval, however many probes are under way.
        ProbeWithoutBackoff,
        /// Background traffic gets only what the clients leave of a link.
        CatchUpStarved,
    }
}
