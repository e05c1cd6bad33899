//! The `run_id` that all nodes report in standalone mode.
//!
//! Nchan refuses an address whose connections reach different ids, as behind a load balancer.
//! StackExchange.Redis assumes that its scripts are loaded for as long as the id stays. So each process draws
//! an id, and takes an older one from a peer together with that peer's scripts.

use consort_process::clock::wall_clock_ms;
use consort_process::sync::Mutex;

#[derive(Debug)]
pub struct RunId(Mutex<u128>);

impl RunId {
    /// Older ids are smaller. A wrong clock only makes the cluster's id change without need.
    pub fn new(incarnation: u64) -> RunId {
        RunId(Mutex::new((u128::from(wall_clock_ms()) << 64) | u128::from(incarnation)))
    }

    pub fn get(&self) -> u128 {
        *self.0.lock()
    }

    pub fn set(&self, id: u128) {
        *self.0.lock() = id;
    }
}
