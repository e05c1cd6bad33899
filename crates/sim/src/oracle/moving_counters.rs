//! Checks counters whose keyspaces move: an acknowledged increment counts once, and a refused one never.

use std::collections::BTreeMap;

use consort_replication::Reply;
use consort_resp::Value;

use super::Violation;

/// A key, and a field if the counter is in a hash.
pub type Name = (String, Option<u64>);

#[derive(Debug, Default)]
pub struct MovingCounters(BTreeMap<Name, Counter>);

#[derive(Debug, Default)]
struct Counter {
    /// By the number of the keyspace that acknowledged them.
    acknowledged: BTreeMap<u16, u64>,
    /// The increments that were sent and not refused.
    possible: u64,
    refused: u64,
}

impl MovingCounters {
    pub fn names(&self) -> impl Iterator<Item = &Name> {
        self.0.keys()
    }

    pub fn on_sent(&mut self, name: &Name) {
        self.0.entry(name.clone()).or_default().possible += 1;
    }

    pub fn on_reply(&mut self, name: &Name, keyspace: u16, reply: &Reply) {
        let counter = self.0.entry(name.clone()).or_default();
        match reply {
            Reply::Done(Value::Integer(_)) => *counter.acknowledged.entry(keyspace).or_default() += 1,
            Reply::Done(_) => counter.possible -= 1,
            Reply::Refused(_) => {
                (counter.possible, counter.refused) = (counter.possible - 1, counter.refused + 1)
            }
            Reply::Unknown(_) => {}
        }
    }

    pub fn forget_acknowledged(&mut self) {
        self.0.values_mut().for_each(|counter| counter.acknowledged.clear());
    }

    pub fn forget_refused(&mut self) {
        self.0.values_mut().for_each(|counter| counter.possible += std::mem::take(&mut counter.refused));
    }

    /// The least that a read may return. A weak read may miss the increments of its own keyspace, but none
    /// that a move has brought there.
    pub fn least(&self, name: &Name, weak_in: Option<u16>) -> u64 {
        let all = self.0.get(name).into_iter().flat_map(|counter| &counter.acknowledged);
        all.filter(|(keyspace, _)| Some(**keyspace) != weak_in).map(|(_, count)| count).sum()
    }

    pub fn check(&self, name: &Name, least: u64, reply: &Value) -> Result<(), Violation> {
        let value = match reply {
            Value::Null => Some(0),
            Value::Bulk(digits) => String::from_utf8_lossy(digits).parse().ok(),
            _ => None,
        };
        let most = self.0.get(name).map_or(0, |counter| counter.possible);
        match value.is_some_and(|value| (least..=most).contains(&value)) {
            true => Ok(()),
            false => {
                Err(Violation::new("keyspace move", format!("{name:?} is {reply:?}, not {least} to {most}")))
            }
        }
    }
}
