//! Asks a member whether its data folder has a cluster version at which this binary serves.
//!
//! The question is the first half of a handshake, for the cluster `?<name>`. Every release answers a hello
//! with its own before it checks or records anything about the dialer, so the question changes nothing.

use consort_cluster::Version;
use consort_config::Config;
use consort_datadir::identity::Identity;
use consort_process::random;
use consort_tls::Stream;

use super::proof::{ProofPurpose, make_proof};
use super::{
    Frame, Hello, Rejection, challenge_dialer, check_certificate, greet, probed_cluster, read_introduction,
    refuse, transcript, write,
};

/// The ways into a cluster that is not finalized at [`Version::OLDEST`].
pub const FINALIZE_FIRST: &str = "To upgrade node by node, run release 0.5.0 on every node, and then NODE \
    UPGRADE FINALIZE. Otherwise stop all nodes and start them with the new binary";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// Its folder has this version, so the cluster is finalized or its conversion has begun.
    Current(Version),
    /// It runs this release, and waits to convert its folder.
    Waiting,
    /// It runs an earlier release, and its folder was too old when it started.
    Unfinalized,
}

impl Standing {
    fn of(hello: &Hello) -> Standing {
        match hello.identity.cluster_version() {
            version if !version.needs_conversion() => Standing::Current(version.min(Version::NEWEST)),
            _ if hello.newest >= Version::NEWEST => Standing::Waiting,
            _ => Standing::Unfinalized,
        }
    }
}

fn hello(config: &Config, identity: Identity) -> Hello {
    let mut nonce = [0; 32];
    random::fill(&mut nonce);
    let peer = config.myself().peer.to_string();
    Hello {
        identity,
        incarnation: 0,
        nonce,
        peer,
        members_epoch: 0,
        members_only: true,
        newest: Version::NEWEST,
    }
}

pub(super) fn is_question(hello: &Hello, config: &Config) -> bool {
    hello.identity.cluster == probed_cluster(&config.cluster)
}

/// Asks the member with this name, or any member. `identity` is the asking node's.
pub async fn ask(
    stream: &mut Stream,
    config: &Config,
    identity: &Identity,
    name: Option<&str>,
) -> Result<Standing, Rejection> {
    check_certificate(stream, name).await?;
    let ours = hello(config, Identity { cluster: probed_cluster(&config.cluster), ..identity.clone() });
    let theirs = match greet(stream, &config.peer_secret.accepted(), &ours).await {
        Err(Rejection::OlderRelease) => return Ok(Standing::Unfinalized),
        greeted => greeted?.0,
    };
    let Identity { cluster, name: found, .. } = &theirs.identity;
    if *cluster != config.cluster || name.is_some_and(|name| name != found) {
        return Err(Rejection::WeRefused(format!("this is node '{found}' of the cluster '{cluster}'")));
    }
    Ok(Standing::of(&theirs))
}

/// The accepting side for a node that waits to convert its folder. It answers questions and refuses links.
///
/// Returns the name and standing of a member that has dialed, since its address may have changed.
pub async fn answer(
    stream: &mut Stream,
    config: &Config,
    identity: &Identity,
) -> Result<Option<(String, Standing)>, Rejection> {
    let Frame::Hello(theirs) = read_introduction(stream).await? else { return Ok(None) };
    let secrets = config.peer_secret.accepted();
    let secret = match challenge_dialer(stream, config, &secrets, &theirs).await? {
        Ok(secret) => secret,
        Err(refusal) => return Err(refuse(stream, refusal, Vec::new()).await),
    };
    let standing = Standing::of(&theirs);
    if is_question(&theirs, config) {
        let ours = hello(config, identity.clone());
        let proof = make_proof(secret, ProofPurpose::Acceptor, &transcript(stream, &theirs, &ours));
        write(stream, &Frame::Welcome(ours, proof)).await?;
        // A joining node asks too, and its identity says nothing about the cluster.
        return Ok((standing == Standing::Waiting).then_some((theirs.identity.name, standing)));
    }
    let reason = format!("node '{}' waits to convert its data folder. {FINALIZE_FIRST}", identity.name);
    refuse(stream, reason.into(), Vec::new()).await;
    let is_ours = theirs.identity.founding_params() == identity.founding_params();
    Ok(is_ours.then_some((theirs.identity.name, standing)))
}
