//! Checks counters whose keyspaces move: an acknowledged increment counts once, and a refused one never.

use std::collections::BTreeMap;

use consort_cluster::Reply;
use consort_resp::Value;
use consort_types::PartitionId;

use super::Violation;

/// A key, and a field if the counter is in a hash.
pub type Name = (String, Option<u64>);
/// The incarnation of an increment's node, and its connection, which has no other request.
pub type Sender = (u64, u64);
/// A group, an index and a term.
pub type EntryId = (PartitionId, u64, u64);

#[derive(Debug, Default)]
pub struct MovingCounters {
    counters: BTreeMap<Name, Counter>,
    /// The entries that were proposed for the increments that are in flight or refused.
    entries: BTreeMap<Sender, Vec<EntryId>>,
}

#[derive(Debug, Default)]
struct Counter {
    /// By the number of the keyspace that acknowledged them.
    acknowledged: BTreeMap<u16, u64>,
    /// The increments that were sent and not refused.
    possible: u64,
    refused: Vec<Sender>,
}

impl MovingCounters {
    pub fn names(&self) -> impl Iterator<Item = &Name> {
        self.counters.keys()
    }

    pub fn on_sent(&mut self, name: &Name, sender: Sender) {
        self.entries.insert(sender, Vec::new());
        self.counters.entry(name.clone()).or_default().possible += 1;
    }

    pub fn on_proposed(&mut self, sender: Sender, entry: EntryId) {
        self.entries.entry(sender).and_modify(|entries| entries.push(entry));
    }

    pub fn on_reply(&mut self, name: &Name, sender: Sender, keyspace: u16, reply: &Reply) {
        if !matches!(reply, Reply::Refused(_)) {
            self.entries.remove(&sender);
        }
        let counter = self.counters.entry(name.clone()).or_default();
        match reply {
            Reply::Done(Value::Integer(_)) => *counter.acknowledged.entry(keyspace).or_default() += 1,
            Reply::Done(_) => counter.possible -= 1,
            Reply::Refused(_) => {
                counter.possible -= 1;
                counter.refused.push(sender);
            }
            Reply::Unknown(_) => {}
        }
    }

    pub fn forget_acknowledged(&mut self) {
        self.counters.values_mut().for_each(|counter| counter.acknowledged.clear());
    }

    /// Lets the refused increments count whose entries a forced recovery keeps. Returns their number.
    pub fn excuse_refused(&mut self, is_kept: impl Fn(&EntryId) -> bool) -> u64 {
        let excuse = |counter: &mut Counter| {
            let is_excused = |sender: &mut Sender| self.entries[sender].iter().any(&is_kept);
            let count = counter.refused.extract_if(.., is_excused).count() as u64;
            counter.possible += count;
            count
        };
        self.counters.values_mut().map(excuse).sum()
    }

    /// The least that a read may return. A weak read may miss the increments of its own keyspace, but none
    /// that a move has brought there.
    pub fn least(&self, name: &Name, weak_in: Option<u16>) -> u64 {
        let all = self.counters.get(name).into_iter().flat_map(|counter| &counter.acknowledged);
        all.filter(|(keyspace, _)| Some(**keyspace) != weak_in).map(|(_, count)| count).sum()
    }

    pub fn check(&self, name: &Name, least: u64, reply: &Value) -> Result<(), Violation> {
        let value = match reply {
            Value::Null => Some(0),
            Value::Bulk(digits) => String::from_utf8_lossy(digits).parse().ok(),
            _ => None,
        };
        let most = self.counters.get(name).map_or(0, |counter| counter.possible);
        match value.is_some_and(|value| (least..=most).contains(&value)) {
            true => Ok(()),
            false => {
                Err(Violation::new("keyspace move", format!("{name:?} is {reply:?}, not {least} to {most}")))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use consort_cluster::model::refusal::Refusal;

    use super::*;

    #[test]
    fn only_refused_increments_in_the_kept_log_may_count() {
        let (mut counters, name) = (MovingCounters::default(), ("key".to_owned(), None));
        let (kept, other) = ((PartitionId(0), 7, 1), (PartitionId(0), 8, 1));
        for (connection, entry) in (0..).zip([Some(kept), Some(other), None]) {
            counters.on_sent(&name, (1, connection));
            entry.into_iter().for_each(|entry| counters.on_proposed((1, connection), entry));
            counters.on_reply(&name, (1, connection), 0, &Reply::Refused(Refusal::try_again("no")));
        }
        assert!(counters.check(&name, 0, &Value::bulk("1")).is_err());
        assert_eq!([(); 2].map(|()| counters.excuse_refused(|entry| *entry == kept)), [1, 0]);
        assert_eq!(
            ["1", "2"].map(|value| counters.check(&name, 0, &Value::bulk(value)).is_ok()),
            [true, false]
        );
    }
}
