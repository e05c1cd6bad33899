//! Publishes this node's [password](consort_state::users::passwords) and the rest of its
//! [configuration](consort_state::parameters) in the catalogue.

use std::rc::Rc;
use std::time::Duration;

use consort_cluster::Version;
use consort_cluster::catalogue::{Catalogue, Change};
use consort_state::users::passwords::{default_record, default_rules, set_default_record};
use consort_state::{Shared, parameters};

use crate::ops::catalogue::change_catalogue;
use crate::worker::Worker;

const PUBLISH_INTERVAL: Duration = Duration::from_millis(100);
/// Other founders wait for the first publication before they serve.
const STARTING_INTERVAL: Duration = Duration::from_millis(10);

/// Whether the catalogue lacks a change that this node has to make.
pub fn is_unpublished(node: &Shared, catalogue: &Catalogue) -> bool {
    !changes(node, catalogue).is_empty()
}

fn changes(node: &Shared, catalogue: &Catalogue) -> Vec<Change> {
    let hashes = node.context.users.passwords().wanted(node.identity.node(), catalogue);
    let parameters = match catalogue.version >= Version::V6 {
        true => parameters::wanted(&node.context, catalogue),
        false => catalogue.parameters.clone(),
    };
    if (&hashes, &parameters) == (&catalogue.passwords, &catalogue.parameters) {
        return Vec::new();
    }
    let record = default_rules(&catalogue.users).map(|user| default_record(user, &hashes, &parameters));
    let changes = [Change::Passwords(hashes), Change::Parameters(parameters)];
    changes.into_iter().chain(record.map(set_default_record)).collect()
}

/// Keeps the catalogue in step with this node's configuration.
pub async fn keep_published(worker: Rc<Worker>) {
    let (node, config) = (&worker.node, &worker.node.context.config);
    if config.password.is_set() && !config.authenticates_peers() {
        tracing::warn!("password is set without peer_secret: anyone who can reach the peer port can join");
    }
    let change = |catalogue: &Catalogue| Ok(Change::Sequence(changes(node, catalogue)));
    loop {
        let catalogue = node.context.cluster.state().catalogue.clone();
        if catalogue.as_ref().is_some_and(|catalogue| is_unpublished(node, catalogue))
            && let Err(reason) = change_catalogue(&worker, &change).await
        {
            tracing::debug!(reason = reason.to_string(), "this node's configuration is not published yet");
        }
        tokio::time::sleep(if catalogue.is_some() { PUBLISH_INTERVAL } else { STARTING_INTERVAL }).await;
    }
}
