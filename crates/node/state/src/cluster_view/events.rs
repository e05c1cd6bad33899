//! The events that follow from a change of the catalogue. Every node records them in the same words.

use consort_cluster::catalogue::{Catalogue, LastBackup};

use crate::cluster_view::names::state_name;
use crate::diagnostics::audit::{Event, rfc3339};

pub const CLUSTER_EVENT_KINDS: [&str; 3] = ["member", "split", "backup"];

/// A continuous backup reports a restore point every minute. One an hour is enough for the trail.
const CONTINUOUS_GAP_MS: std::ops::Range<u64> = 55_000..130_000;
const HOUR_MS: u64 = 3_600_000;

pub fn between(before: &Catalogue, after: &Catalogue) -> Vec<Event> {
    let mut events = Vec::new();
    let mut add = |kind, text| events.push(Event::of_node(kind, text));
    for (_, member) in before.members.iter().filter(|(id, _)| !after.members.contains_key(id)) {
        add("member", format!("node {} was removed", member.name));
    }
    for (id, member) in &after.members {
        match before.members.get(id) {
            None => add("member", format!("node {} joined", member.name)),
            Some(old) if old.state != member.state => {
                add("member", format!("node {} is now {}", member.name, state_name(member.state)));
            }
            Some(_) => {}
        }
    }
    let founded = after.partitions.len().saturating_sub(after.parents.len());
    for (child, parent) in (founded..).zip(&after.parents).skip(before.parents.len()) {
        add("split", format!("partition {child} was split from partition {}", parent.0));
    }
    if let Some(text) = backup(before.last_backup, after.last_backup) {
        add("backup", text);
    }
    events
}

fn backup(before: LastBackup, after: LastBackup) -> Option<String> {
    if after == before {
        return None;
    }
    if after.has_failed {
        return Some("a backup failed".into());
    }
    let is_routine = !before.has_failed
        && CONTINUOUS_GAP_MS.contains(&after.time_ms.saturating_sub(before.time_ms))
        && after.time_ms / HOUR_MS == before.time_ms / HOUR_MS;
    (!is_routine).then(|| format!("a backup stored the restore point {}", rfc3339(after.time_ms)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_continuous_backup_is_recorded_hourly_and_when_it_fails_or_recovers() {
        let at = |minute: u64| LastBackup { time_ms: minute * 60_000, has_failed: minute == 70 };
        let recorded = (1..130).filter(|minute| backup(at(minute - 1), at(*minute)).is_some());
        assert_eq!(Vec::from_iter(recorded), [60, 70, 71, 120]);
        assert_eq!(backup(at(70), at(70)), None);
        assert_eq!(
            backup(at(1), at(9)).unwrap(),
            "a backup stored the restore point 1970-01-01T00:09:00.000Z"
        );
    }
}
