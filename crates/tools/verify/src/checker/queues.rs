//! The verdicts on the `queues` and `streams` workloads.
//!
//! Adding, taking and acknowledging a job are all writes, so a keyspace's read level does not weaken these
//! checks. A permitted loss does: it can undo a delivery, and the job is then delivered again.

use consort_check::Finding;
use consort_check::queue::{self, Coverage, QueueHistory, QueueStates};

use super::{Checker, simple_verdict};

/// With fewer jobs, a run may end before the first delivery.
const ENOUGH_JOBS: usize = 50;

impl Checker {
    pub(super) fn check_queues(&mut self, workload: &'static str, all: &QueueHistory, states: &QueueStates) {
        if all.operations().is_empty() {
            return;
        }
        self.run_check("no job is invented", workload, all, 0, queue::describe, |history| {
            queue::genuine(history, states)
        });
        let (kept, exempt) = self.exemption.without(all);
        self.run_check("jobs are delivered in order", workload, &kept, exempt, queue::describe, |history| {
            queue::in_order(history, states)
        });
        self.run_check("no job is lost or duplicated", workload, &kept, exempt, queue::describe, |history| {
            queue::exactly_once(history, states)
        });
        let Coverage { delivered, awaited, .. } = queue::coverage(&kept);
        if let Some(verdict) = self.verdicts.last_mut() {
            verdict.note = Some(format!("{delivered} delivered, {awaited} to a waiting consumer"));
        }
        if let Coverage { added: added @ ENOUGH_JOBS.., delivered: 0, .. } = queue::coverage(all) {
            let finding = Finding::Unknown(format!("none of {added} jobs was delivered"));
            self.verdicts.push(simple_verdict("there is something to check", workload, finding, added));
        }
    }
}
