//! Carries the [subscriber counts](consort_session::receivers) between nodes.

use std::time::Duration;

use consort_cluster::Version;
use consort_process::charge::Charge;
use consort_session::receivers::{Message, TICK_MS};
use consort_state::clients::Clients;
use consort_types::NodeId;

use crate::peer::Sink;
use crate::peer::link::Peers;

/// The first byte of a peer frame that holds a [`Message`].
pub const FRAME_TAG: u8 = 0xcf;

fn send(peers: &Peers, to: NodeId, message: &Message) {
    let body = postcard::to_extend(message, vec![FRAME_TAG]).expect("numbers and bytes always encode");
    peers.send_now(Some(to), &body);
}

pub fn announce(clients: &Clients, peers: &Peers) {
    clients.receivers().lock().announce(clients.channels(), |to, message| send(peers, to, &message));
}

pub async fn run(sink: &impl Sink) {
    let (context, mut charge) = (&sink.node().context, <Charge>::default());
    loop {
        tokio::time::sleep(Duration::from_millis(TICK_MS)).await;
        let state = context.cluster.state();
        let is_told = |id: &NodeId| *id != state.myself && state.placement.version >= Version::V3;
        let peers: Vec<NodeId> = state.nodes.iter().map(|node| node.id).filter(is_told).collect();
        let mut receivers = context.clients.receivers().lock();
        receivers.tick(context.incarnation, &peers, context.clients.channels(), |to, message| {
            send(sink.peers(), to, &message)
        });
        charge.set(receivers.memory_bytes());
    }
}

/// `frame` excludes the tag.
pub fn on_frame(clients: &Clients, from: NodeId, frame: &[u8]) -> std::io::Result<()> {
    let message = postcard::from_bytes(frame).map_err(|error| std::io::Error::other(error.to_string()))?;
    clients.receivers().lock().on_message(from, message);
    Ok(())
}
