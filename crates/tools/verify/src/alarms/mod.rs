//! Compares the alarms in the cluster's status with what its clients experienced.
//!
//! An operator restarts the next node when there is no alarm, so failures must raise one, and it must end
//! once the cluster has recovered.

#[cfg(test)]
mod tests;
mod watcher;

use std::collections::BTreeMap;

use consort_check::Finding;
pub use watcher::Watcher;

use crate::availability::{Span, charged_us};
use crate::checker::{Verdict, invalid, simple_verdict};
use crate::record::Failure;

const WORKLOAD: &str = "status";
/// How long clients may fail without an alarm.
const SILENCE_LIMIT_US: u64 = 5_000_000;
/// How long an alarm may outlast the recovery: a node that flapped stays unfit for 8 s, and its alarm may
/// take another 10 s to end.
const ALARM_LIMIT_US: u64 = 20_000_000;
/// Errors further apart than this are occasional, unless nothing succeeded while the next request waited.
const MAX_GAP_US: u64 = 1_000_000;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Reading {
    /// Every node answered, and none had an alarm.
    Clear,
    /// The first alarm, and the node that reported it.
    Alarm(String),
    /// A node did not answer, which counts as an alarm, but may be this machine's fault.
    NoAnswer,
    /// A node runs a release whose alarms make no such promise.
    Exempt,
}

/// One round of asking all nodes.
#[derive(Clone, Debug)]
struct Poll {
    span: Span,
    reading: Reading,
}

#[derive(Clone, Debug, Default)]
struct Observations {
    polls: Vec<Poll>,
    /// When this machine stalled. Sorted and disjoint.
    stalls: Vec<Span>,
}

impl Observations {
    /// `keyspaces` holds the name and the failures of each. Returns `None` if every poll was exempt.
    fn failures_verdict(&self, keyspaces: &[(String, Vec<Failure>)]) -> Option<Verdict> {
        let polls = self.polls.iter().filter(|poll| poll.reading != Reading::Exempt).count();
        let clear = self.clear_spans();
        let (mut long_outages, mut longest, mut violations) = (0, 0, Vec::new());
        for (keyspace, failures) in keyspaces {
            for (node, (from, to)) in outages(failures) {
                long_outages += usize::from(charged_us(&self.stalls, (from, to)) > SILENCE_LIMIT_US);
                let overlapping = clear.iter().filter(|clear| clear.0 < to && from < clear.1);
                for (from, to) in overlapping.map(|clear| (clear.0.max(from), clear.1.min(to))) {
                    let charged = charged_us(&self.stalls, (from, to));
                    longest = longest.max(charged);
                    if charged > SILENCE_LIMIT_US {
                        violations.push(format!(
                            "requests to {keyspace} kept failing at n{} from {} to {}, and no node had an alarm",
                            node + 1,
                            seconds(from),
                            seconds(to)
                        ));
                    }
                }
            }
        }
        let finding = match violations.is_empty() {
            true => Finding::Valid,
            false => invalid("failures without an alarm", violations.join("\n")),
        };
        let note = format!(
            "{long_outages} outages over {}; at most {} of failures without an alarm",
            seconds(SILENCE_LIMIT_US),
            seconds(longest)
        );
        let verdict = simple_verdict("failures raise an alarm", WORKLOAD, finding, polls);
        (polls > 0).then_some(Verdict { note: Some(note), ..verdict })
    }

    fn clear_spans(&self) -> Vec<Span> {
        let runs = self.polls.split(|poll| poll.reading != Reading::Clear);
        runs.filter_map(|run| Some((run.first()?.span.1, run.last()?.span.0))).collect()
    }

    /// Returns `None` while the polls since `recovered_at` allow no verdict.
    fn recovery_verdict(&self, recovered_at: u64) -> Option<Verdict> {
        let polls = &self.polls[self.polls.partition_point(|poll| poll.span.0 < recovered_at)..];
        let verdict =
            |finding| simple_verdict("alarms end after the recovery", WORKLOAD, finding, polls.len());
        // A node that does not answer after the recovery may be starved, which starts the bound again.
        let mut since = recovered_at;
        for Poll { span: (at, ended_at), reading } in polls {
            match reading {
                Reading::Clear => {
                    let note = format!("no alarm {} after it", seconds(at - recovered_at));
                    return Some(Verdict { note: Some(note), ..verdict(Finding::Valid) });
                }
                Reading::Alarm(alarm) if charged_us(&self.stalls, (since, *at)) > ALARM_LIMIT_US => {
                    let (recovered_at, at) = (seconds(recovered_at), seconds(*at));
                    let text = format!("the cluster had recovered at {recovered_at}, but at {at} {alarm}");
                    return Some(verdict(invalid("alarm outlasts the recovery", text)));
                }
                Reading::Alarm(_) => {}
                Reading::NoAnswer | Reading::Exempt => since = *ended_at,
            }
        }
        None
    }
}

/// The times during which a node's reads or its writes kept failing, each with that node. An outage begins
/// with its first error, since a node cannot know earlier that a request will fail.
fn outages(failures: &[Failure]) -> Vec<(usize, Span)> {
    let mut series: BTreeMap<(usize, bool), Vec<Span>> = BTreeMap::new();
    for &Failure { from, to, node, is_write, follows_success } in failures {
        let outages = series.entry((node, is_write)).or_default();
        let failing_since = if follows_success { to } else { from };
        match outages.last_mut().filter(|outage| failing_since <= outage.1 + MAX_GAP_US) {
            Some(outage) => outage.1 = outage.1.max(to),
            None => outages.push((to, to)),
        }
    }
    series
        .into_iter()
        .flat_map(|((node, _), spans)| spans.into_iter().map(move |span| (node, span)))
        .collect()
}

fn seconds(microseconds: u64) -> String {
    format!("{:.1} s", microseconds as f64 / 1e6)
}
