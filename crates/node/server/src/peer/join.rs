//! The joining node's side of a join or a rebuild. The member's side is `ops::admit`.

use std::time::Duration;

use consort_cluster::Version;
use consort_config::{Address, Config};
use consort_datadir::format::{finish_format, has_data};
use consort_datadir::identity::Identity;
use consort_datadir::rebuild;
use consort_datadir::roster::Roster;
use consort_process::clock::wall_clock_ms;
use consort_process::denial::{Denial, DenialKind};
use consort_process::random;
use consort_raft::HardState;
use consort_tls::Stream;
use consort_types::{CATALOGUE, NodeId};

use crate::peer::handshake::standing::{self, FINALIZE_FIRST, Standing};
use crate::peer::handshake::{JoinRequest, Joined, Rebuilds, Rejection};
use crate::peer::{handshake, link};

const JOIN_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Allows for the catalogue electing a leader.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates an identity and has the cluster admit it in place of the node's former self.
pub async fn rebuild(
    config: &Config,
    roster: &Roster,
    found: Option<Identity>,
    kind: Rebuilds,
) -> Result<Identity, String> {
    let others = || config.other_founders().map(|node| node.peer.clone());
    let seeds: Vec<Address> = roster.other_peers(&config.node).into_iter().chain(others()).collect();
    if seeds.is_empty() {
        let text =
            "--rebuild fetches everything from the other nodes, and none is known: list one under `nodes`";
        return Err(text.into());
    }
    if let Some(found) = &found {
        found.check(config)?;
    }
    let has_old_files = has_data(config) && found.as_ref().is_none_or(|found| !found.rebuilding);
    if has_old_files {
        rebuild::check_replicated(&config.data)?;
    }
    // Resume an interrupted attempt, because its identity may already have been admitted.
    let pending = match found.clone().filter(|found| found.rebuilding && found.joined) {
        Some(pending) => Some(pending),
        None => Identity::load_pending(&config.data).ok().flatten().filter(|it| it.check(config).is_ok()),
    };
    let mut is_resumed = pending.is_some();
    let new_identity = || new_identity(config, found.as_ref().map_or(0, |found| found.created_ms));
    let mut identity = pending.unwrap_or_else(new_identity);
    let kind = if kind == Rebuilds::Kept && !has_data(config) { Rebuilds::Lost } else { kind };
    let joined = loop {
        identity.save_pending(&config.data)?;
        match request_admission(config, &seeds, &identity, kind).await {
            // The node stopped after withdrawing this request, but before deleting its file.
            Err((_, denial)) if is_resumed && denial.kind == DenialKind::RetiredId => {
                tracing::info!("the earlier request was withdrawn; asking again under a new id");
                (identity, is_resumed) = (new_identity(), false);
            }
            Err((seed, denial)) => {
                return Err(format!("the member at {seed} refused to admit this node: {denial}"));
            }
            Ok(joined) => break joined,
        }
    };
    if has_old_files {
        rebuild::set_aside(&config.data, identity.node);
    }
    finish(config, roster, identity, joined)
}

/// An unfinished identity with a random id, created later than `after_ms`.
pub fn new_identity(config: &Config, after_ms: u64) -> Identity {
    let (id, created_ms) = (NodeId(random::number().max(1)), wall_clock_ms().max(after_ms + 1));
    Identity { joined: true, rebuilding: true, ..Identity::new(config, id, created_ms) }
}

pub(super) fn request(config: &Config, identity: &Identity, rebuilds: Rebuilds) -> JoinRequest {
    let myself = config.myself();
    JoinRequest {
        cluster: config.cluster.clone(),
        name: config.node.clone(),
        node: identity.node,
        format: identity.format,
        client: myself.client.to_string(),
        peer: myself.peer.to_string(),
        zone: config.own_zone().into(),
        weight: myself.weight,
        newest: Version::NEWEST,
        rebuilds,
    }
}

/// Formats the folder of an admitted node.
pub fn finish(
    config: &Config,
    roster: &Roster,
    mut identity: Identity,
    Joined { layout, members, version, inherited }: Joined,
) -> Result<Identity, String> {
    identity = identity.with_cluster_version(version);
    identity.partitions = layout.partitions;
    identity.replication_factor = layout.replication_factor;
    identity.nodes = layout.nodes;
    identity.save(&config.data)?;
    Identity::remove_pending(&config.data);
    roster.replace(members)?;
    consort_datadir::inherited::store(&config.data, &inherited)?;
    let id = format!("{:016x}", identity.node);
    tracing::info!(node = config.node, id, "joined the cluster");
    finish_format(config, identity, vec![(CATALOGUE, HardState::default().after_drop())])
        .map_err(String::from)
}

/// Tries the seeds in turn until one admits this node or refuses it permanently.
async fn request_admission(
    config: &Config,
    seeds: &[Address],
    identity: &Identity,
    rebuilds: Rebuilds,
) -> Result<Joined, (Address, Denial)> {
    loop {
        let mut reasons = Vec::new();
        for seed in seeds {
            match request_join(config, seed, identity, rebuilds).await {
                Ok(joined) => return Ok(joined),
                Err(Rejection::TheyRefused(denial)) if denial.kind != DenialKind::Temporary => {
                    return Err((seed.clone(), denial));
                }
                Err(other) => reasons.push(format!("{seed}: {other}")),
            }
        }
        tracing::warn!(reasons = reasons.join("; "), "no member has admitted this node yet");
        tokio::time::sleep(JOIN_RETRY_INTERVAL).await;
    }
}

pub async fn request_join(
    config: &Config,
    address: &Address,
    identity: &Identity,
    rebuilds: Rebuilds,
) -> Result<Joined, Rejection> {
    let attempt = async {
        check_finalized(config, address, identity).await?;
        at_peer_port(config, address, async |stream| {
            handshake::join(stream, request(config, identity, rebuilds), &config.peer_secret).await
        })
        .await
    };
    match tokio::time::timeout(JOIN_TIMEOUT, attempt).await {
        Ok(result) => result,
        Err(_) => Err(Rejection::Network("the join request timed out".into())),
    }
}

/// A member of the previous release would admit this node at any cluster version, and name it only then.
async fn check_finalized(config: &Config, address: &Address, identity: &Identity) -> Result<(), Rejection> {
    let ask = async |stream: &mut Stream| standing::ask(stream, config, identity, None).await;
    match at_peer_port(config, address, ask).await {
        Ok(Standing::Waiting) => Err(Rejection::WeRefused("it waits to convert its data folder".into())),
        Ok(Standing::Unfinalized) => Err(Rejection::WeRefused(format!(
            "its cluster was not finalized at version {} when it started. {FINALIZE_FIRST}. If the cluster \
             has been finalized since, restart or upgrade that member first",
            Version::OLDEST
        ))),
        Err(rejection @ Rejection::Network(_)) => Err(rejection),
        // The request fails for the same reason, and the member then says whether that is for good.
        Ok(Standing::Current(_)) | Err(_) => Ok(()),
    }
}

/// Runs a handshake with the node that has `address` as its peer address or as its client address.
pub async fn at_peer_port<T>(
    config: &Config,
    address: &Address,
    handshake: impl AsyncFn(&mut Stream) -> Result<T, Rejection>,
) -> Result<T, Rejection> {
    let outcome = handshake(&mut link::open(address, &config.tls).await?).await;
    let Err(Rejection::ClientPort(peer)) = outcome else { return outcome };
    let advice = match peer.is_loopback() {
        true => "; other machines need it restarted with CONSORT_LISTEN_PEER=ADDRESS:7379",
        false => "",
    };
    let failed = |error| Rejection::Network(format!("cannot reach its listen.peer, {peer}: {error}{advice}"));
    handshake(&mut link::open(&peer, &config.tls).await.map_err(failed)?).await
}
