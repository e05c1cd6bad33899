//! A member's side of a join or a rebuild: admits the node through the catalogue.

use consort_cluster::Version;
use consort_cluster::catalogue::{Catalogue, Change, Member, MemberState, generation};
use consort_cluster::model::refusal::Refusal;
use consort_config::Address;
use consort_datadir::identity::derived_id;
use consort_datadir::roster::MemberList;
use consort_datadir::version::check_binary;
use consort_state::parameters;
use consort_tls::Stream;
use consort_types::NodeId;

use crate::ops::catalogue::change_catalogue;
use crate::peer::handshake;
use crate::peer::handshake::{JoinRequest, Joined, Rebuilds};
use crate::worker::Worker;

pub async fn admit(worker: &Worker, stream: &mut Stream, request: JoinRequest) {
    let node = &worker.node;
    let id = NodeId(request.node);
    let peer = Vec::from_iter(Address::parse(&request.peer));
    let member = Member {
        name: request.name.clone(),
        client: request.client,
        peer: request.peer,
        zone: request.zone,
        weight: request.weight,
        state: MemberState::Active,
        format: request.format,
    };
    let is_automatic = matches!(request.rebuilds, Rebuilds::IfMember | Rebuilds::Outdated { .. });
    let is_alive = |node: NodeId| worker.node.context.cluster.state().is_alive(node);
    // A member that is cut off or frozen stays connected, but its copies are of no use.
    let is_reachable = |node: NodeId| worker.node.context.cluster.state().is_reachable(node);
    // Rebuilt for each attempt, since the catalogue may have changed.
    let change = |catalogue: &Catalogue| {
        // The request may have come over loopback, but the links would use the advertised addresses.
        node.context.config.check_peers(&peer).map_err(|error| Refusal::Uncoded(error.into()))?;
        // Checked against the catalogue that the change applies to, since a finalization may race with it.
        // The folder is ahead of it during a conversion.
        check_binary(catalogue.version.max(node.version.get()), &request.name, request.newest)
            .map_err(|error| Refusal::Uncoded(error.into()))?;
        if node.recovery.is_unfinished(catalogue) {
            return Err(Refusal::try_again("a forced recovery is not finished"));
        }
        // The founders' values become the cluster's only if all members have them, which this node may not.
        let is_unrecorded = |(other, member): (&NodeId, &Member)| {
            *other == derived_id(&node.identity.cluster, &member.name)
                && !catalogue.parameters.files.contains_key(other)
                && is_reachable(*other)
        };
        if catalogue.version >= Version::V6 && catalogue.members.iter().any(is_unrecorded) {
            return Err(Refusal::try_again("a founder has not recorded its settings yet"));
        }
        let former = catalogue.member_named(&request.name).map(|(former, _)| former);
        // A member may still be replaced: the danger then exists already, and the status names it.
        if former.is_none() && node.context.config.is_alone() {
            return Err(Refusal::generic(format!(
                "node '{}' is configured as a single node, and would found a second cluster after losing its \
                 data folder. Restart it with a token or `nodes` that also lists '{}'",
                node.identity.name, request.name
            )));
        }
        let rebuilds = request.rebuilds != Rebuilds::No;
        // A forced recovery has already removed the nodes that it declared dead.
        let was_lost =
            generation(catalogue.epoch) > 0 && catalogue.removed.values().any(|name| *name == request.name);
        if let Rebuilds::Outdated { node } = request.rebuilds
            && former != Some(NodeId(node))
            && former != Some(id)
        {
            return Err(Refusal::generic(format!(
                "node '{}' was removed or replaced meanwhile",
                request.name
            )));
        }
        if rebuilds && former.is_none() && !was_lost && !is_automatic {
            return Err(Refusal::generic(format!(
                "there is no node '{}' in the cluster for this one to replace; start it without --rebuild, on an \
                 empty data folder",
                request.name
            )));
        }
        let replaces = former.filter(|former| rebuilds && *former != id);
        if is_automatic && replaces.is_some_and(is_alive) {
            return Err(Refusal::try_again(format!("another node named '{}' is running", request.name)));
        }
        // An empty folder loses nothing, unless the former node still runs somewhere else. But only an
        // operator may accept that data is lost.
        let kept = replaces.filter(|former| request.rebuilds != Rebuilds::Lost || is_alive(*former));
        let voting = node.context.cluster.state().catalogue_members.clone().unwrap_or_default();
        if let Some(needed) =
            kept.and_then(|former| catalogue.blocks_rebuild_of(former, &voting, &is_reachable))
        {
            if is_automatic {
                let how = if request.rebuilds == Rebuilds::IfMember { "" } else { " on an empty folder" };
                return Err(Refusal::try_again(format!(
                    "without '{}' too few nodes hold {needed}: other copies are unreachable or incomplete \
                     (NODE MOVES). Bring them back, or accept the loss with --rebuild{how}",
                    request.name
                )));
            }
            return Err(Refusal::try_again(format!(
                "without '{}' too few nodes hold {needed}: other copies are unreachable or incomplete (NODE \
                 MOVES), and may need this one to become complete. The node keeps its data: start it \
                 without --rebuild until NODE MOVES is empty. If its data is lost anyway, move the data \
                 folder away and start it with --rebuild again",
                request.name
            )));
        }
        Ok(Change::Join { node: id, member: member.clone(), replaces })
    };
    let joined = change_catalogue(worker, &change).await.map(|catalogue| Joined {
        layout: node.identity.founding_params(),
        members: MemberList::from_catalogue(&catalogue),
        version: catalogue.version.max(node.version.get()),
        inherited: parameters::inherited(&catalogue.parameters, id),
    });
    let joined = joined.map_err(|error| error.to_string());
    // A waiting node repeats its request for as long as it is refused, and logs the reason itself.
    if joined.is_ok() || !is_automatic {
        tracing::info!(peer = request.name, id = %format!("{:016x}", id.0), refused = joined.as_ref().err(), "handled a join request");
    }
    if let Err(rejection) = handshake::answer_join(stream, joined).await {
        tracing::warn!(%rejection, "cannot reply to a join request");
    }
}
