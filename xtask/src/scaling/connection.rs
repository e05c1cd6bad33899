//! A client's connection to the first node, through the shipped dispatch.

use std::sync::Arc;

use consort_cluster::contract::options::Options;
use consort_cluster::{Input, Output, Placement};
use consort_shard::Shard;
use consort_sim::{Effects, Frontend};
use consort_types::{NodeId, Now};

const ID: u64 = 1;

pub struct Connection {
    frontend: Frontend,
    pub received: Vec<u8>,
    /// For the node's shard.
    pub requests: Vec<Input>,
}

impl Connection {
    pub fn new(placement: Placement, is_ordered: bool) -> Connection {
        let mut frontend = Frontend::new(&Options::new(NodeId(1), 1, 1), Arc::new(placement), None);
        frontend.connect(ID, false, true, true);
        if is_ordered {
            frontend.order_pipelines(ID);
        }
        Connection { frontend, received: Vec::new(), requests: Vec::new() }
    }

    pub fn send(&mut self, bytes: &[u8], shard: &mut Shard, now: Now) {
        self.frontend.set_cluster_time(shard.cluster_now());
        self.frontend.on_statuses(&shard.status());
        let effects = self.frontend.on_bytes(ID, bytes, (Some(shard), now));
        self.collect(effects);
    }

    pub fn on_output(&mut self, output: Output, now: Now) {
        match output {
            Output::Reply { id, reply, position } => {
                let effects = self.frontend.on_reply(id, (reply, position), (None, now));
                self.collect(effects.expect("each request has one reply"));
            }
            Output::Event(event) => self.frontend.on_event(&event),
            _ => {}
        }
    }

    pub fn wake_if_due(&mut self, now: Now) {
        if self.frontend.wake_at() <= now.time {
            let effects = self.frontend.wake(now);
            self.collect(effects);
        }
    }

    fn collect(&mut self, effects: Effects) {
        effects.answers.iter().for_each(|(_, bytes)| self.received.extend_from_slice(bytes));
        for mut request in effects.requests {
            // The simulator makes some writes wait for more replicas than their keyspace does.
            request.options.iter_mut().for_each(|options| options.ack_level = None);
            self.requests.push(Input::Request(request));
        }
    }
}
