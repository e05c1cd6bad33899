//! Finds lasting failures among the outcomes of commands and probes.
//!
//! The failures of a failover end before they count. Successes do not end a series at once, because one
//! failing group may be among many that work.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use consort_resp::ErrorCode;
use consort_types::timing::FAILURE_GAP;
use consort_types::{Time, planted};

use super::{Bug, describe_keyspace};

const LASTING: Duration = Duration::from_secs(2);
/// A series ends this long after its last failure if anything has succeeded since.
const GAP_WITH_SUCCESS: Duration = Duration::from_millis(1500);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Activity {
    Reads,
    Writes,
    /// The node's own requests to the leaders of an idle keyspace.
    Probes,
}

impl Activity {
    pub fn name(self) -> &'static str {
        ["reads", "writes", "probes"][self as usize]
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The prefix; `None` for commands that belong to no single keyspace.
    pub keyspace: Option<Bytes>,
    pub activity: Activity,
    /// Of the latest failure.
    pub code: ErrorCode,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.keyspace {
            Some(prefix) => write!(f, "{} of {}", self.activity.name(), describe_keyspace(prefix))?,
            None => f.write_str("commands")?,
        }
        write!(f, " fail with {}", self.code)
    }
}

#[derive(Debug)]
struct Series {
    first_at: Time,
    last_at: Time,
    code: ErrorCode,
    has_succeeded_since: bool,
}

impl Series {
    fn has_ended(&self, now: Time) -> bool {
        now.since(self.last_at) >= if self.has_succeeded_since { GAP_WITH_SUCCESS } else { FAILURE_GAP }
    }
}

#[derive(Debug, Default)]
pub struct Outcomes {
    series: BTreeMap<(Option<Bytes>, Activity), Series>,
    pub planted: Option<Bug>,
}

impl Outcomes {
    /// Whether an error says that the cluster could not serve a valid command.
    pub fn is_failure(code: ErrorCode) -> bool {
        code.is_unavailable() || code == ErrorCode::OutOfMemory
    }

    pub fn record_failure(
        &mut self,
        keyspace: Option<Bytes>,
        activity: Activity,
        code: ErrorCode,
        now: Time,
    ) {
        self.expire(now);
        let new = Series { first_at: now, last_at: now, code, has_succeeded_since: false };
        let key = (keyspace, activity);
        let first_at = self.series.get(&key).map_or(now, |series| series.first_at);
        self.series.insert(key, Series { first_at, ..new });
    }

    pub fn record_success(&mut self, keyspace: Option<Bytes>, activity: Activity) {
        if let Some(series) = self.series.get_mut(&(keyspace, activity)) {
            series.has_succeeded_since = true;
        }
    }

    pub fn is_empty(&self) -> bool {
        self.series.is_empty()
    }

    pub fn lasting(&mut self, now: Time) -> Vec<Failure> {
        self.expire(now);
        let lasting =
            self.series.iter().filter(|(_, series)| series.last_at.since(series.first_at) >= LASTING);
        let failure = |((keyspace, activity), series): (&(Option<Bytes>, Activity), &Series)| Failure {
            keyspace: keyspace.clone(),
            activity: *activity,
            code: series.code,
        };
        lasting.map(failure).collect()
    }

    fn expire(&mut self, now: Time) {
        if !planted!(self, Bug::AlarmNeverEnds) {
            self.series.retain(|_, series| !series.has_ended(now));
        }
    }
}
