//! Packs this replica's patches while a peer is absent and none can be folded
//! (`docs/design/multi-primary.md`).

use std::collections::BTreeMap;

use bytes::Bytes;
use consort_causal::Causal;
use consort_cluster::contract::outbox::Outbox;
use consort_data::crdt::{Change, CrdtKind, Dot, VersionVector};
use consort_types::{NodeId, Now, Time};

use super::Replica;
use super::fold::{CHECK_INTERVAL, Reports, STEP_BYTES, STEP_INTERVAL};

#[derive(Debug, Default)]
pub(super) struct Packing {
    /// The keys that this replica has patched, each with its last write, for the next pass.
    written: BTreeMap<Bytes, Dot>,
    /// Those that the current pass has yet to visit.
    pass: BTreeMap<Bytes, Dot>,
    /// The peers that `reports` and `stable` leave out.
    absent: Vec<NodeId>,
    reports: Reports,
    stable: VersionVector,
    due_at: Option<Time>,
}

/// While peers are absent: this replica's last mutation before one left.
pub(super) fn absent_since(causal: &Causal) -> Option<Dot> {
    let (vector, origin) = (causal.absent_since()?, causal.next_dot().origin);
    Some(Dot { origin, counter: vector.get(origin) })
}

impl Packing {
    pub fn wake_at(&self) -> Time {
        self.due_at.unwrap_or(Time::NEVER)
    }

    pub fn on_write(&mut self, changes: &[Change], dot: Dot) {
        let patches = changes.iter().filter(|change| change.crdt_kind() == Some(CrdtKind::Patch));
        self.written.extend(patches.map(|change| (change.key().clone(), dot)));
    }
}

impl Replica {
    pub(super) fn pack_patches(&mut self, now: Now, outbox: &Outbox) {
        if self.packing.written.is_empty() && self.packing.pass.is_empty() {
            self.packing.due_at = None;
            return;
        }
        if now.time < *self.packing.due_at.get_or_insert(now.time + CHECK_INTERVAL) {
            return;
        }
        let Some(since) = self.causal.as_ref().and_then(absent_since) else {
            self.packing = Packing::default();
            return;
        };
        self.packing.due_at = Some(now.time + CHECK_INTERVAL);
        let (now_ms, may_fold) = (self.now_ms(now), self.may_fold(outbox));
        let (Some(causal), packing, true) = (&mut self.causal, &mut self.packing, may_fold) else { return };
        if packing.absent != causal.absent_peers() {
            (packing.absent, packing.reports) = (causal.absent_peers().to_vec(), Reports::default());
            packing.stable = VersionVector::new();
        }
        if packing.pass.is_empty() {
            let Some(stable) = packing.reports.stable(causal.reported(&packing.absent), causal) else {
                return;
            };
            (packing.stable, packing.pass) = (stable, std::mem::take(&mut packing.written));
        }
        let mut budget = 4 * STEP_BYTES;
        while budget > 0
            && let Some((key, last)) = packing.pass.pop_first()
        {
            if let Some(changes) =
                causal.table().pack_changes(&key, (since, &packing.stable), now_ms, &mut budget)
            {
                // If the layer outgrows a log entry, the patches stay.
                let _ = causal.write(changes.into(), self.options.max_payload_bytes, now);
            }
            if !packing.stable.covers(last) && causal.vector().covers(last) {
                packing.written.entry(key).or_insert(last);
            }
        }
        if !packing.pass.is_empty() {
            packing.due_at = Some(now.time + STEP_INTERVAL);
        }
    }
}
