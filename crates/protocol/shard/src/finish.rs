//! Ends a batch of inputs: collects the effects of every touched replica and emits them together.

use consort_cluster::contract::Output;
use consort_raft::Deferral;
use consort_types::{CATALOGUE, Now, Time};

use super::Shard;

impl Shard {
    pub fn finish(&mut self, now: Now, outputs: &mut Vec<Output>) {
        let now = self.cluster_time(now);
        self.dispatch_shared(now, outputs);
        self.refresh_clock_usable();
        self.evict_excess(now);
        if self.snapshot_pacing.is_active() {
            self.resume_snapshots(now);
        }
        self.outbox.writers.drain(..).for_each(|connection| self.group_commit.on_write(connection));
        let touched = self.schedule.touched_mut();
        for partition in touched.as_slice() {
            self.group_commit.update_backlog(*partition, self.replicas.ordered(*partition));
        }
        let deferrals = self.group_commit.begin(touched, now.time);
        let catalogue_touched = touched.as_slice().contains(&CATALOGUE);
        self.finish_replicas(deferrals, now);
        if catalogue_touched && self.read_catalogue(now) {
            // Replicas were opened or dropped.
            self.finish_replicas(deferrals, now);
        }
        // A replica that is about to be reset must not be finished again.
        while self.outbox.to_reset.is_empty() && self.continue_reclaim() {
            self.finish_replicas(deferrals, now);
        }
        for partition in std::mem::take(&mut self.outbox.to_reset) {
            // The replica is reopened empty once the drop is durable.
            self.drop_replica(partition);
        }
        self.group_commit.end(now.time);
        self.report_usage(now);
        self.release_hints(now);
        self.send_to_controller(now);
        self.update_lost_writes();
        self.forwards.follow_logs(now.time, &mut self.outbox);
        if self.forwards.query_at <= now.time {
            self.query_outcomes(now.time);
        }
        if self.options.notification_filter.reports_changes() {
            // Caches are invalidated before the writes are answered.
            outputs.append(&mut self.outbox.outputs);
        }
        self.settle(now, outputs);
        self.release_own_writes(now.time, outputs);
        let emitted = outputs.len();
        self.barrier.flush(&mut self.outbox, outputs);
        if let [.., Output::Persist(batch)] = &outputs[emitted..] {
            self.fitness.meter.on_batch(batch, now.time);
            self.admission.disk.on_batch(batch, now.time);
        }
        self.separated.rename_in_events(outputs);
        self.shared.repeat_in_events(outputs);
        self.drop_fenced(outputs);
        self.assign_drops_to_batch();
        self.end_reclaim(outputs);
    }

    /// Like [`Shard::finish`], for a batch whose inputs took until `ended`, which may be past its leases.
    pub fn finish_late(&mut self, now: Now, ended: Time, outputs: &mut Vec<Output>) {
        self.outbox.late_at = Some(ended);
        self.finish(now, outputs);
        self.outbox.late_at = None;
    }

    /// Finishes the replicas and starts the children of splits, which must exist before the shard reconciles.
    fn finish_replicas(&mut self, deferrals: (Deferral, Deferral), now: Now) {
        self.finish_touched(deferrals, now);
        while self.start_children(now) {
            self.finish_touched(deferrals, now);
        }
    }
}
