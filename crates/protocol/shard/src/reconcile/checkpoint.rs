//! Holds a catalogue back until its [checkpoint](Catalogue::needs_checkpoint) is durable.
//!
//! The shard goes on with the previous catalogue meanwhile, like a node that has not received the new one.

use std::sync::Arc;

use consort_cluster::bug::Bug;
use consort_cluster::catalogue::Catalogue;
use consort_cluster::contract::event::Event;
use consort_types::{CATALOGUE, Now, planted};

use crate::Shard;

#[derive(Debug)]
pub(super) struct Pending {
    catalogue: Arc<Catalogue>,
    read_at: (u64, u64),
    is_durable: bool,
}

impl Shard {
    pub(crate) fn awaits_checkpoint(&self) -> bool {
        self.reconciler.pending.is_some()
    }

    pub(crate) fn on_checkpointed(&mut self) {
        self.reconciler.pending.iter_mut().for_each(|pending| pending.is_durable = true);
        self.with(CATALOGUE, |_, _| {});
    }

    /// Returns true if the catalogue is in use at once.
    pub(super) fn adopt_or_checkpoint(
        &mut self,
        catalogue: Arc<Catalogue>,
        read_at: (u64, u64),
        now: Now,
    ) -> bool {
        // A catalogue from before the stored checkpoint does not show what that covers.
        let covered = self.catalogue().filter(|known| known.epoch >= self.options.checkpoint_epoch);
        let must_wait = self.options.awaits_checkpoints
            && catalogue.epoch > self.options.checkpoint_epoch
            && covered
                .is_none_or(|known| catalogue.version != known.version || catalogue.needs_checkpoint(known));
        if must_wait {
            self.outbox.event(Event::CheckpointNeeded(catalogue.clone(), read_at));
            let is_durable = planted!(self.options.raft, Bug::CheckpointNotAwaited);
            self.reconciler.pending = Some(Pending { catalogue, read_at, is_durable });
        } else {
            self.adopt_catalogue(catalogue, read_at, now);
        }
        !must_wait
    }

    pub(super) fn adopt_checkpointed(&mut self, now: Now) -> bool {
        let Some(pending) = self.reconciler.pending.take_if(|pending| pending.is_durable) else {
            return false;
        };
        self.adopt_catalogue(pending.catalogue, pending.read_at, now);
        true
    }

    fn adopt_catalogue(&mut self, catalogue: Arc<Catalogue>, read_at: (u64, u64), now: Now) {
        self.reconciler.catalogue = Some(catalogue.clone());
        self.controller.on_new_catalogue(now.time);
        self.set_placement(Arc::new(catalogue.placement()), now);
        self.outbox.event(Event::Catalogue(catalogue, read_at));
    }
}
