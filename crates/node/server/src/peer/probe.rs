//! Probes, by which nodes find out whether their cluster exists ([`consort_datadir::first_start`]).
//!
//! A probe is a join request for the cluster `?<name>`, which no cluster can be called. It is therefore
//! dialed and authenticated like a join. One for `!<name>` also asks an empty node to found the cluster.

use std::time::Duration;

use consort_cluster::Version;
use consort_config::{Address, Config};
use consort_datadir::first_start::Answer;
use consort_state::Shared;
use futures_util::future::join_all;

use crate::peer::handshake::{JoinRequest, Rebuilds, Rejection};
use crate::peer::{handshake, join};

pub const TIMEOUT: Duration = Duration::from_secs(3);
/// How often a member probes a node that is not connected.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);

/// `node` is the sender's id, or 0 if the sender has not seen the cluster.
pub async fn probe(config: &Config, address: &Address, node: u64) -> Answer {
    send(config, address, handshake::probed_cluster(&config.cluster), node).await
}

pub async fn ask_to_found(config: &Config, address: &Address) -> Answer {
    send(config, address, handshake::cluster_to_found(&config.cluster), 0).await
}

async fn send(config: &Config, address: &Address, cluster: String, node: u64) -> Answer {
    let myself = config.myself();
    let request = JoinRequest {
        cluster,
        name: config.node.clone(),
        node,
        format: 0,
        client: myself.client.to_string(),
        peer: myself.peer.to_string(),
        zone: String::new(),
        weight: 0,
        rebuilds: Rebuilds::No,
        newest: Version::NEWEST,
    };
    let attempt = join::at_peer_port(config, address, async |stream| {
        handshake::probe(stream, request.clone(), &config.peer_secret).await
    });
    match tokio::time::timeout(TIMEOUT, attempt).await {
        Ok(Ok(status)) => Answer::Status(status),
        Ok(Err(Rejection::OlderRelease)) => Answer::OlderMember,
        Ok(Err(rejection)) => Answer::Failed(format!("{address}: {rejection}")),
        Err(_) => Answer::Failed(format!("{address}: no answer")),
    }
}

/// Probes the founders and members that are not connected, for as long as the node runs. They may have lost
/// their disks, and know no current member through which to return.
pub async fn announce(node: &Shared) {
    let config = &node.context.config;
    loop {
        tokio::time::sleep(ANNOUNCE_INTERVAL).await;
        let members = node.roster.content().nodes.into_iter();
        let members = members.filter_map(|(name, member)| Some((name, Address::parse(&member.peer)?)));
        let founders = config.other_founders().map(|founder| (founder.name.clone(), founder.peer.clone()));
        let (state, mut absent) = (node.context.cluster.state(), Vec::new());
        for (name, address) in members.chain(founders).filter(|(name, _)| *name != config.node) {
            if !state.nodes.iter().any(|peer| peer.name == name && peer.alive) && !absent.contains(&address) {
                absent.push(address);
            }
        }
        drop(state);
        join_all(absent.iter().map(|address| probe(config, address, node.identity.node))).await;
    }
}
