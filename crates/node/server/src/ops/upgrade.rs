//! `NODE UPGRADE`: the status and the finalization of a rolling upgrade.
//!
//! Members are asked for their version with a fresh handshake each time. A stored answer could be out of
//! date, because any member may go back to the previous binary until the upgrade is finalized.

use std::collections::BTreeMap;
use std::rc::Rc;

use consort_admin::operation::Upgrade;
use consort_cluster::Version;
use consort_cluster::catalogue::{Catalogue, Change};
use consort_cluster::model::refusal::Refusal;
use consort_resp::{ErrorCode, Value};
use consort_types::NodeId;
use tokio::task::JoinSet;

use crate::ops::catalogue::{change_catalogue, wait_until_applied};
use crate::ops::error::OpError;
use crate::peer::link;
use crate::worker::Worker;

pub async fn run(worker: &Rc<Worker>, upgrade: Upgrade) -> Result<Value, OpError> {
    let answers = probe_members(worker).await;
    let supported: BTreeMap<NodeId, Version> =
        answers.iter().filter_map(|(id, answer)| Some((*id, *answer.as_ref().ok()?))).collect();
    let finalize = Change::Finalize { to: Version::NEWEST, supported };
    if upgrade == Upgrade::Finalize {
        let catalogue = change_catalogue(worker, &|_| Ok(finalize.clone())).await?;
        wait_until_applied(worker, catalogue.epoch).await;
        return Ok(Value::OK);
    }
    let catalogue = worker.node.context.cluster.state().catalogue.clone();
    let catalogue = catalogue
        .ok_or_else(|| Refusal::new(ErrorCode::ClusterDown, "this node has not read the catalogue yet"))?;
    let state = match finalize.apply(&catalogue) {
        _ if catalogue.version >= Version::NEWEST => "finalized",
        Ok(_) => "ready",
        Err(_) => "waiting",
    };
    Ok(status(&catalogue, state, &answers))
}

/// Asks all members at once for the newest version that they support.
async fn probe_members(worker: &Rc<Worker>) -> BTreeMap<NodeId, Result<Version, String>> {
    let mut probes = JoinSet::new();
    for link in worker.bus.peers.links() {
        let worker = worker.clone();
        probes.spawn_local(async move { (link.id, link::probe_version(&*worker, &link).await) });
    }
    let myself = (worker.node.identity.node(), Ok(Version::NEWEST));
    probes.join_all().await.into_iter().chain([myself]).collect()
}

fn status(catalogue: &Catalogue, state: &str, answers: &BTreeMap<NodeId, Result<Version, String>>) -> Value {
    let text = |text: &str| Value::bulk(text.as_bytes().to_vec());
    let number = |version: Version| Value::Integer(version.0.into());
    let mut members: Vec<_> = catalogue.members.iter().collect();
    members.sort_by_key(|(_, member)| &member.name);
    let members = members.into_iter().map(|(id, member)| {
        let (version, error) = match answers.get(id) {
            Some(Ok(version)) => (number(*version), Value::Null),
            Some(Err(reason)) => (Value::Null, text(reason)),
            None => (Value::Null, text("it has only just joined")),
        };
        Value::Map(vec![
            (text("name"), text(&member.name)),
            (text("version"), version),
            (text("error"), error),
        ])
    });
    Value::Map(vec![
        (text("state"), text(state)),
        (text("active_version"), number(catalogue.version)),
        (text("binary_version"), number(Version::NEWEST)),
        (text("members"), Value::Array(members.collect())),
    ])
}
