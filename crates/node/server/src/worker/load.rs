//! Passes a worker's samples to the node's [load](consort_state::diagnostics::load).

use std::sync::Arc;

use bytes::Bytes;
use consort_cluster::model::request::Call;
use consort_data::script::is_script_command;
use consort_state::clients::Client;
use consort_state::diagnostics::load::{Load, Sample, Times};
use consort_types::Time;

use super::{Engine, Worker};

/// A sampled command that waits for its reply. It is recorded when it is dropped, with or without a reply.
#[derive(Debug)]
pub struct SampledCommand {
    pub load: Arc<Load>,
    pub client: Arc<Client>,
    pub keys: Vec<(u16, Bytes)>,
    pub key_count: u64,
    pub weight: u64,
    pub request_bytes: u64,
    pub reply_bytes: u64,
}

/// Each with the index of its command in the run.
pub type Samples = Box<[(usize, SampledCommand)]>;

impl Drop for SampledCommand {
    #[inline(never)]
    fn drop(&mut self) {
        let SampledCommand { ref client, ref keys, key_count, weight, request_bytes, reply_bytes, .. } =
            *self;
        self.load.add_command(&Sample { client, keys, key_count, weight, request_bytes, reply_bytes });
    }
}

impl Worker {
    #[inline(never)]
    pub(super) fn publish_timings(&self, engine: &mut Engine, now: Time) {
        self.sampling.borrow_mut().review(now);
        let timings = engine.shard.take_timings(now);
        self.node.context.diagnostics.load().add_timings(self.index, &self.traffic_rows.borrow(), &timings);
    }

    #[inline(never)]
    pub(super) fn record_times(&self, call: &Call, times: &Times) {
        let row = self.traffic_rows.borrow().of(|| call.keys().next().map(|key| &key[..]));
        let is_read = call.commands().all(|(command, _)| command.is_read() && !is_script_command(command));
        self.node.context.diagnostics.load().add_times((row, !is_read), times);
    }
}
