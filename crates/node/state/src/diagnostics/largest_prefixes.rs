//! The largest key prefixes for the dashboard. Sampling them reads keys, so it happens only while it is open.

use consort_process::sync::Mutex;
use serde::Serialize;
use tokio::sync::Notify;

#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// Escaped.
    pub prefix: String,
    pub keys: u64,
    pub bytes: u64,
    /// `exact`, `about`, or `at least` if the sample has rare large keys.
    pub accuracy: &'static str,
}

#[derive(Debug, Default)]
pub struct LargestPrefixes {
    pub rows: Mutex<Option<Vec<Row>>>,
    pub wanted: Notify,
}

impl LargestPrefixes {
    /// Returns the latest sample, and asks for another.
    pub fn request(&self) -> Option<Vec<Row>> {
        self.wanted.notify_one();
        self.rows.lock().clone()
    }
}
