//! The end of a batch of inputs: each replica that it has touched says what came of it, and all of that goes out together.

use consort_core::{CATALOGUE, Now};
use consort_raft::Hold;

use super::Shard;
use crate::contract::Output;

impl Shard {
    /// Ends a batch of inputs: gives out what is to be sent and persisted for all of them.
    pub fn finish(&mut self, now: Now, outputs: &mut Vec<Output>) {
        let now = self.cluster_time(now);
        self.refresh_clock_usable();
        self.outbox.writers.drain(..).for_each(|origin| self.gather.on_write(origin));
        for partition in &self.touched {
            self.gather.note(*partition, self.replicas.get(partition));
        }
        let holds = self.gather.begin(&mut self.touched, now.time);
        let may_differ = self.touched.contains(&CATALOGUE);
        self.finish_replicas(holds, now);
        if may_differ && self.read_catalogue(now) {
            // Partitions came and went.
            self.finish_replicas(holds, now);
        }
        for partition in std::mem::take(&mut self.outbox.forsaken) {
            // It is opened again once that is durable.
            self.give_up(partition);
        }
        self.gather.end(now.time);
        self.release_hints(now);
        self.tell_reports(now);
        self.keep_lost();
        self.settle(now, outputs);
        self.gate.flush(&mut self.outbox, outputs);
        self.note_given_up();
    }

    /// Partitions that come about are here when this ends, before it is looked at which ought to be.
    fn finish_replicas(&mut self, holds: (Hold, Hold), now: Now) {
        self.finish_touched(holds, now);
        while self.deliver(now) {
            self.finish_touched(holds, now);
        }
    }

    fn finish_touched(&mut self, (writes, shipments): (Hold, Hold), now: Now) {
        for partition in std::mem::take(&mut self.touched) {
            let Some(replica) = self.replicas.get_mut(&partition) else {
                match partition.hinted() {
                    None => self.finish_primary(partition, now),
                    Some(_) => self.finish_hints(partition, now),
                }
                continue;
            };
            replica.set_clock_usable(self.clock_usable);
            replica.hold(writes, shipments);
            replica.finish(now, &mut self.outbox);
            self.gather.note(partition, Some(replica));
            let (at, has_snapshot) = (replica.wake_at(now), replica.has_snapshot());
            let was_read = replica.has_relaxed_reads();
            self.set_timer(partition, at);
            if has_snapshot {
                self.note_durable(partition);
            }
            if was_read && self.options.hot_reads > 0 {
                self.heat.arm(now.time);
            }
        }
    }
}
