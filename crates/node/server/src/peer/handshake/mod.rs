//! The peer handshake, which ensures that only authenticated, compatible nodes of one cluster exchange
//! messages.
//!
//! ```text
//! dialer                                   acceptor
//!   Hello(identity, nonce)       ->
//!                                <-        Challenge(nonce)
//!   Proofs(over hello and nonce) ->          checks
//!          checks                <-        Welcome(identity, nonce, proof over both hellos)
//!   Proof(over both hellos)      ->          checks
//!                                <-        Accepted(members, if the dialer's list is older)
//! ```
//!
//! `Accepted` lets a node that was cut off learn of new members. One of them may now lead the catalogue, so
//! there may be no other way to learn of it. Either side may instead send `Refused` with a reason, so that
//! both can log it. A joining node sends `Join` instead of `Hello`. After its `Proofs` it requires the
//! member's `Proof`, and receives the members once it is admitted.
//!
//! A client port answers the first frame with a RESP error that names the peer address.
//!
//! The challenge keeps a stranger from collecting a [proof] to guess the secret against. It is left out
//! without a secret.
//!
//! With certificates, these frames follow the TLS handshake, and each side's certificate must list its name.
//! Without them, the [challenge] may start TLS, and the proofs then also cover that session.
//!
//! A refusal that reports the other side's disk as wiped ends that process, so it carries its own proof.
//! Without a secret, only a dialer trusts it, having dialed the configured address.
//!
//! The frame header (length, magic, versions) is the same in all protocol versions. A trailing CRC-32 of
//! everything but the length keeps corruption from being taken for the peer's message.

mod challenge;
mod proof;
pub mod standing;

use std::{fmt, io};

use bytes::{BufMut, BytesMut};
use consort_cluster::Version;
use consort_cluster::catalogue::generation;
use consort_cluster::folder_history::{Position, Record, Report};
use consort_config::parameter::Values;
use consort_config::tls::{Mode, Port};
use consort_config::{Address, Config, Secret};
use consort_datadir::first_start::{Stage, Status};
use consort_datadir::identity::{FoundingParams, Identity, derived_id};
use consort_datadir::recovery::MANUAL;
use consort_datadir::roster::{IdentityMismatch, MemberList};
use consort_process::denial::Denial;
use consort_process::random;
use consort_state::Shared;
use consort_tls::Stream;
use consort_types::NodeId;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use self::proof::{ProofPurpose, check_proof, make_proof, make_proofs, shared_secret};
use crate::peer::link::Peers;

const MAGIC: &[u8; 8] = b"consort\0";
/// The oldest and the newest protocol in a frame's header. The range begins with that of the first release,
/// because an older binary must answer for this one to learn what it is.
const VERSIONS: (u16, u16) = (PROTOCOL_OFFSET + 1, Version::NEWEST.0 + PROTOCOL_OFFSET);
/// A peer protocol is its cluster version plus this.
const PROTOCOL_OFFSET: u16 = 17;
const CLIENT_PORT: &str = "ERR this is a client port; the peer address is ";
const PROTECTED: &str = "protected mode: this peer port has no authentication, so it admits only loopback \
    addresses. Set the same token_file on all nodes, or require TLS";
const MAX_ERROR_BYTES: u64 = 512;
const MAX_FRAME_BYTES: usize = 64 << 10;
/// The limit for frames with the member list, which are accepted only from a node that this one dialed.
const MAX_MEMBERS_FRAME_BYTES: usize = 16 << 20;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    pub identity: Identity,
    /// Random for each start of the sender.
    pub incarnation: u64,
    /// Random for each connection.
    pub nonce: [u8; 32],
    /// The sender's peer address. It may have changed, and the sender can update the catalogue only once a
    /// peer answers it.
    pub peer: String,
    /// The catalogue epoch of the sender's member list.
    pub members_epoch: u64,
    /// Whether the sender dials only to refresh its member list.
    pub members_only: bool,
    /// The newest cluster version that the sender supports; it travels in the frame header.
    #[serde(skip)]
    pub newest: Version,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    pub cluster: String,
    pub name: String,
    pub node: u64,
    /// The format id of the node's data folder.
    pub format: u64,
    pub client: String,
    pub peer: String,
    pub zone: String,
    pub weight: u32,
    /// Whether the node replaces the member of the same name.
    pub rebuilds: Rebuilds,
    /// The newest cluster version that the node supports; it travels in the frame header.
    #[serde(skip)]
    pub newest: Version,
}

/// Whether a joining node is a former member being rebuilt. The first two variants stay readable by binaries
/// that lack the third.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rebuilds {
    /// Sent only by release 0.5.0.
    No,
    /// The former member's data is gone.
    Lost,
    /// The former member's data still exists, and is discarded once the node is admitted.
    Kept,
    /// The node is empty, and replaces the member of its name if there is one whose data has enough other
    /// copies. Sent only to a member that has answered a probe.
    IfMember,
    /// The node has an outdated or damaged folder of the member `node`. It replaces only that member, and
    /// only if its data has enough other copies.
    Outdated { node: u64 },
}

/// The reply to an admitted node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joined {
    pub layout: FoundingParams,
    pub members: MemberList,
    /// The active cluster version, so that the node refuses older binaries from its first moment. It
    /// travels in the frame header, as the oldest version that the sender speaks.
    #[serde(skip)]
    pub version: Version,
    /// What the node [inherits](consort_datadir::inherited). It travels in a frame of its own.
    #[serde(skip)]
    pub inherited: Values,
}

#[derive(Debug)]
pub enum Incoming {
    Peer(Box<Hello>),
    /// The dialer wanted only the member list, or this node's status. A member, whose id this is, may go on
    /// with a [`RouteRequest`].
    MembersOnly(Option<NodeId>),
    /// An authenticated node asks to join. Reply with [`answer_join`].
    Join(Box<JoinRequest>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Frame {
    Hello(Hello),
    Welcome(Hello, Vec<u8>),
    Proof(Vec<u8>),
    Accepted(Option<Box<MemberList>>),
    Join {
        request: Box<JoinRequest>,
        nonce: [u8; 32],
    },
    Challenge {
        nonce: [u8; 32],
    },
    Joined(Box<Joined>),
    /// `wiped` is set if the other side's disk was wiped, and holds the sender's proof.
    Refused {
        wiped: Option<Vec<u8>>,
        reason: String,
    },
    /// The answer to a challenge.
    Proofs(Vec<Vec<u8>>),
    /// The answer to a [probe](crate::peer::probe).
    Status(Box<Status>),
    /// These two follow the handshake, in the check of the data folders.
    Report(Report),
    /// With the positions that the sender has seen of other nodes.
    Position(Position, Vec<Record>),
    /// These two may follow a handshake with `members_only`.
    Route(RouteRequest),
    Ready,
    /// A challenge that a TLS handshake follows. Sent only to binaries that support cluster version 6.
    EncryptingChallenge {
        nonce: [u8; 32],
    },
    /// Follows `Joined` from cluster version 6.
    Inherited(Values),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum RouteRequest {
    /// Tests the route of this connection.
    Probe,
    /// Asks the acceptor to join this socket to a new connection to that node.
    RelayTo(NodeId),
    /// From a relay: another node will dial the acceptor on this socket.
    Relayed,
    /// The acceptor has asked to be called back, and will dial on this socket.
    CalledBack,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// A network error, worth retrying.
    Network(String),
    WeRefused(String),
    /// The address is the client port of the node with this peer address.
    ClientPort(Address),
    /// The peer is unknown, but may be a member that this node has not learned of yet.
    UnknownPeer(String),
    TheyRefused(Denial),
    /// The peer runs a release beside which this one cannot run.
    OlderRelease,
    /// The peer knows this node with a different disk, so this node must stop.
    WeAreWiped(Denial),
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Rejection::Network(text) => f.write_str(text),
            Rejection::OlderRelease => {
                write!(f, "refused: it runs a release that is too old. {}", standing::FINALIZE_FIRST)
            }
            Rejection::ClientPort(peer) => write!(f, "it is a client port; the peer address is {peer}"),
            Rejection::WeRefused(text) | Rejection::UnknownPeer(text) => write!(f, "refused: {text}"),
            Rejection::TheyRefused(denial) | Rejection::WeAreWiped(denial) => {
                write!(f, "refused by the peer: {denial}")
            }
        }
    }
}

impl From<io::Error> for Rejection {
    fn from(error: io::Error) -> Rejection {
        // A node that fails TLS is alive, which a forced recovery must know.
        match consort_tls::is_tls_error(&error) {
            true => Rejection::WeRefused(error.to_string()),
            false => Rejection::Network(error.to_string()),
        }
    }
}

fn hello(node: &Shared) -> Hello {
    let mut nonce = [0; 32];
    random::fill(&mut nonce);
    let members_epoch = node.roster.content().epoch;
    let (identity, incarnation) = (node.identity.clone(), node.context.incarnation);
    let peer = node.context.config.myself().peer.to_string();
    Hello { identity, incarnation, nonce, peer, members_epoch, members_only: false, newest: Version::NEWEST }
}

/// Performs the dialer's side of the handshake with the node named `expected`, and learns of any new members.
/// With `members_only`, that is the connection's only purpose.
pub async fn dial(
    stream: &mut Stream,
    node: &Shared,
    peers: &Peers,
    expected: &str,
    members_only: bool,
) -> Result<Hello, Rejection> {
    check_certificate(stream, Some(expected)).await?;
    let ours = Hello { members_only, ..hello(node) };
    let secrets = node.context.config.peer_secret.accepted();
    let (theirs, secret) = greet(stream, &secrets, &ours).await?;
    let transcript = transcript(stream, &ours, &theirs);
    let checked = match check_name(&theirs, expected) {
        Ok(()) => check_peer(node, &theirs).await,
        refused => refused,
    };
    if let Err(refusal) = checked {
        let proof = make_proof(secret, ProofPurpose::DialerRefuses, &transcript);
        return Err(refuse(stream, refusal, proof).await);
    }
    write(stream, &Frame::Proof(make_proof(secret, ProofPurpose::Dialer, &transcript))).await?;
    match read_up_to(MAX_MEMBERS_FRAME_BYTES, stream).await? {
        Frame::Accepted(members) => {
            if let Some(members) = members {
                let epoch = members.epoch;
                if node.roster.learn(*members, node.identity.node()) {
                    tracing::info!(epoch, "received a newer member list from a peer");
                    peers.follow_roster(node);
                }
            }
            Ok(theirs)
        }
        // The peer is at the configured address and has proved that it has the secret, if there is one.
        other => Err(parse_refusal(other, |proof| {
            check_proof(secret, ProofPurpose::AcceptorRefuses, &transcript, proof).is_ok()
        })),
    }
}

/// Sends `ours`, and returns the acceptor's authenticated hello and the secret that both have.
async fn greet<'a>(
    stream: &mut Stream,
    secrets: &'a [String],
    ours: &Hello,
) -> Result<(Hello, Option<&'a str>), Rejection> {
    write(stream, &Frame::Hello(ours.clone())).await?;
    let mut reply = read(stream).await?;
    if let Some(nonce) = challenge::receive(stream, &reply).await? {
        let proofs = make_proofs(secrets, ProofPurpose::Challenged, &transcript(stream, ours, &nonce));
        write(stream, &Frame::Proofs(proofs)).await?;
        reply = read(stream).await?;
    }
    let Frame::Welcome(theirs, proof) = reply else { return Err(unexpected(reply)) };
    match shared_secret(secrets, ProofPurpose::Acceptor, &transcript(stream, ours, &theirs), &[proof]) {
        Ok(secret) => Ok((theirs, secret)),
        Err(refusal) => Err(refuse(stream, refusal, Vec::new()).await),
    }
}

/// The error for a client connection whose first bytes are a handshake frame.
pub fn client_port_error(input: &[u8], config: &Config) -> Option<String> {
    let [_, _, 0, 0, after_length @ ..] = input else { return None };
    after_length.starts_with(MAGIC).then(|| format!("{CLIENT_PORT}{}", config.myself().peer))
}

/// Reads the rest of a RESP error, which may also be about TLS or protected mode.
async fn read_error(start: &[u8], stream: &mut Stream) -> io::Result<Rejection> {
    let mut line = start.to_vec();
    BufReader::new(stream.take(MAX_ERROR_BYTES)).read_until(b'\r', &mut line).await?;
    let line = line.trim_ascii().escape_ascii().to_string();
    Ok(match line.strip_prefix(CLIENT_PORT).and_then(Address::parse) {
        Some(peer) => Rejection::ClientPort(peer),
        None => Rejection::WeRefused(format!("this is not a peer port: {line}")),
    })
}

/// Starts TLS if the dialer does. Tells a dialer whose mode does not fit this node's, or that protected mode
/// keeps out.
pub async fn accept_transport(socket: TcpStream, config: &Config) -> Option<Stream> {
    let (tls, address) = (&config.tls, socket.peer_addr().ok()?);
    let reason = "this peer port requires TLS; set tls.peer_mode to preferred or required".into();
    let refusal = encode(&Frame::Refused { wiped: None, reason }).ok()?;
    if tls.mode(Port::Peer) == Mode::Off && consort_tls::begins_with_tls(&socket).await.ok()? {
        consort_tls::refuse(socket, MAGIC).await;
        return None;
    }
    let stream = tls.accept(Port::Peer, socket, &refusal).await?.attach().ok()?;
    if config.refuses_peers_from(address.ip()) {
        tracing::warn!(%address, rejection = PROTECTED, "rejected a peer");
        let refusal = encode(&Frame::Refused { wiped: None, reason: PROTECTED.into() }).ok()?;
        consort_tls::refuse(stream, &refusal).await;
        return None;
    }
    Some(stream)
}

/// Checks that the other side of a TLS connection is the node `name`, or some node.
async fn check_certificate(stream: &mut Stream, name: Option<&str>) -> Result<(), Rejection> {
    let checked = match stream.certificate() {
        Some(certificate) => certificate.check_node(name),
        None if stream.is_tls() && stream.binding().is_empty() => Err(consort_tls::Defect::Missing),
        None => Ok(()),
    };
    match checked {
        Ok(()) => Ok(()),
        Err(defect) => Err(refuse(stream, format!("the certificate {defect}").into(), Vec::new()).await),
    }
}

/// Reads the dialer's first frame, and checks the name in it.
async fn read_introduction(stream: &mut Stream) -> Result<Frame, Rejection> {
    let frame = read(stream).await?;
    let name = match &frame {
        Frame::Hello(hello) => &hello.identity.name,
        Frame::Join { request, .. } => &request.name,
        _ => return Err(unexpected(frame)),
    };
    check_certificate(stream, Some(name)).await?;
    Ok(frame)
}

pub async fn accept(stream: &mut Stream, node: &Shared) -> Result<Incoming, Rejection> {
    let secrets = node.context.config.peer_secret.accepted();
    let theirs = match read_introduction(stream).await? {
        Frame::Hello(theirs) => theirs,
        Frame::Join { request, nonce } => {
            accept_join(stream, &node.context.config, &request, nonce).await?;
            if request.cluster == node.identity.cluster {
                return Ok(Incoming::Join(request));
            }
            write(stream, &Frame::Status(Box::new(member_status(node)))).await?;
            return Ok(Incoming::MembersOnly(None));
        }
        other => return Err(unexpected(other)),
    };
    let secret = match challenge_dialer(stream, &node.context.config, &secrets, &theirs).await? {
        Ok(secret) => secret,
        Err(refusal) => return Err(refuse(stream, refusal, Vec::new()).await),
    };
    let ours = hello(node);
    let transcript = transcript(stream, &theirs, &ours);
    let proof = make_proof(secret, ProofPurpose::Acceptor, &transcript);
    write(stream, &Frame::Welcome(ours, proof)).await?;
    if standing::is_question(&theirs, &node.context.config) {
        return Ok(Incoming::MembersOnly(None));
    }
    let proof = match read(stream).await? {
        Frame::Proof(proof) => proof,
        // Any host can dial, so without a secret the refusal cannot be authenticated. An old majority that
        // ran on may have removed this node.
        other => {
            return Err(parse_refusal(other, |proof| {
                secret.is_some()
                    && !is_fenced_out(node, &theirs)
                    && check_proof(secret, ProofPurpose::DialerRefuses, &transcript, proof).is_ok()
            }));
        }
    };
    let checked = match check_proof(secret, ProofPurpose::Dialer, &transcript, &proof) {
        Ok(()) => check_peer(node, &theirs).await,
        refused => refused,
    };
    if let Err(refusal) = checked {
        let proof = make_proof(secret, ProofPurpose::AcceptorRefuses, &transcript);
        return Err(refuse(stream, refusal, proof).await);
    }
    let members = Some(node.roster.content()).filter(|members| members.epoch > theirs.members_epoch);
    write(stream, &Frame::Accepted(members.map(Box::new))).await?;
    Ok(if theirs.members_only {
        Incoming::MembersOnly(Some(theirs.identity.node()))
    } else {
        Incoming::Peer(Box::new(theirs))
    })
}

/// Returns the secret for the rest of the handshake.
async fn challenge_dialer<'a>(
    stream: &mut Stream,
    config: &Config,
    secrets: &'a [String],
    theirs: &Hello,
) -> Result<Result<Option<&'a str>, Refusal>, Rejection> {
    if secrets.is_empty() {
        return Ok(Ok(None));
    }
    let nonce = challenge::send(stream, config, theirs.newest).await?;
    let transcript = transcript(stream, theirs, &nonce);
    match read(stream).await? {
        Frame::Proofs(proofs) => Ok(shared_secret(secrets, ProofPurpose::Challenged, &transcript, &proofs)),
        other => Err(unexpected(other)),
    }
}

pub async fn join(stream: &mut Stream, request: JoinRequest, secret: &Secret) -> Result<Joined, Rejection> {
    match send_request(stream, request, secret).await? {
        Frame::Joined(joined) if joined.version < Version::V6 => Ok(*joined),
        Frame::Joined(joined) => match read(stream).await? {
            Frame::Inherited(inherited) => Ok(Joined { inherited, ..*joined }),
            other => Err(unexpected(other)),
        },
        other => Err(unexpected(other)),
    }
}

pub async fn probe(stream: &mut Stream, request: JoinRequest, secret: &Secret) -> Result<Status, Rejection> {
    match send_request(stream, request, secret).await? {
        Frame::Status(status) => check_certificate(stream, Some(&status.name)).await.map(|()| *status),
        other => Err(unexpected(other)),
    }
}

/// Sends a join request or a probe, and returns the reply.
async fn send_request(
    stream: &mut Stream,
    request: JoinRequest,
    secret: &Secret,
) -> Result<Frame, Rejection> {
    check_certificate(stream, None).await?;
    let mut nonce = [0; 32];
    random::fill(&mut nonce);
    let encoded_request = postcard::to_allocvec(&request).unwrap_or_default();
    write(stream, &Frame::Join { request: Box::new(request), nonce }).await?;
    let reply = read(stream).await?;
    let Some(challenge) = challenge::receive(stream, &reply).await? else { return Err(unexpected(reply)) };
    let transcript = [&nonce[..], &challenge, &encoded_request, stream.binding()].concat();
    let secrets = secret.accepted();
    if secrets.is_empty() {
        write(stream, &Frame::Proof(Vec::new())).await?;
    } else {
        write(stream, &Frame::Proofs(make_proofs(&secrets, ProofPurpose::Joiner, &transcript))).await?;
        let proof = match read(stream).await? {
            Frame::Proof(proof) => proof,
            other => return Err(unexpected(other)),
        };
        shared_secret(&secrets, ProofPurpose::Member, &transcript, &[proof])
            .map_err(|refusal| Rejection::WeRefused(refusal.reason))?;
    }
    read_up_to(MAX_MEMBERS_FRAME_BYTES, stream).await
}

/// A node that knows the cluster and has dialed an empty one.
#[derive(Debug)]
pub struct Caller {
    pub name: String,
    /// `None` unless the caller is authenticated, so that a stranger cannot make this node dial anywhere.
    pub peer: Option<Address>,
}

/// The accepting side for a node without an identity. It answers only probes. `status` is told whether
/// the probe asks it to found the cluster, and may refuse that.
pub async fn accept_while_empty(
    stream: &mut Stream,
    config: &Config,
    status: impl Fn(bool) -> Result<Status, String>,
) -> Result<Option<Caller>, Rejection> {
    match read_introduction(stream).await? {
        // No reply: `--force-new-cluster` takes even a refusal for a sign of life.
        Frame::Hello(Hello { identity, .. }) if identity.cluster == config.cluster => {
            Ok(Some(Caller { name: identity.name, peer: None }))
        }
        Frame::Join { request, nonce } if request.cluster != config.cluster => {
            accept_join(stream, config, &request, nonce).await?;
            match status(request.cluster == cluster_to_found(&config.cluster)) {
                Ok(status) => write(stream, &Frame::Status(Box::new(status))).await?,
                Err(reason) => return Err(refuse(stream, reason.into(), Vec::new()).await),
            }
            let caller = Caller { peer: Address::parse(&request.peer), name: request.name };
            Ok((request.node != 0).then_some(caller))
        }
        _ => Ok(None),
    }
}

fn member_status(node: &Shared) -> Status {
    let identity = &node.identity;
    let members = node.roster.content().nodes.into_iter();
    let founders = members.filter(|(name, record)| record.node == derived_id(&identity.cluster, name).0);
    let stage = Stage::Member { founders: founders.map(|(name, record)| (name, record.format)).collect() };
    Status { name: identity.name.clone(), params: identity.founding_params(), stage }
}

/// The cluster that a probe names in place of `cluster`.
pub fn probed_cluster(cluster: &str) -> String {
    format!("?{cluster}")
}

/// The cluster that a probe of `consort init` names in place of `cluster`.
pub fn cluster_to_found(cluster: &str) -> String {
    format!("!{cluster}")
}

/// Authenticates a join request or a probe.
async fn accept_join(
    stream: &mut Stream,
    config: &Config,
    request: &JoinRequest,
    nonce: [u8; 32],
) -> Result<(), Rejection> {
    let secrets = &config.peer_secret.accepted();
    let challenge = challenge::send(stream, config, request.newest).await?;
    let encoded_request = postcard::to_allocvec(request).unwrap_or_default();
    let transcript = [&nonce[..], &challenge, &encoded_request, stream.binding()].concat();
    let secret = match read(stream).await? {
        // From a node without a secret, which expects no proof in return.
        Frame::Proof(proof) if proof.is_empty() => {
            shared_secret(secrets, ProofPurpose::Joiner, &transcript, &[proof])
        }
        Frame::Proofs(proofs) => {
            let secret = shared_secret(secrets, ProofPurpose::Joiner, &transcript, &proofs);
            if let Ok(secret) = secret {
                write(stream, &Frame::Proof(make_proof(secret, ProofPurpose::Member, &transcript))).await?;
            }
            secret
        }
        other => return Err(unexpected(other)),
    };
    let named = request.cluster.strip_prefix(['?', '!']).unwrap_or(&request.cluster);
    let checked = secret.and_then(|_| match named == config.cluster {
        true => Ok(()),
        false => Err(Refusal::from(format!("this is the cluster '{}', not '{named}'", config.cluster))),
    });
    match checked {
        Ok(()) => Ok(()),
        Err(refusal) => Err(refuse(stream, refusal, Vec::new()).await),
    }
}

pub async fn answer_join(stream: &mut Stream, answer: Result<Joined, String>) -> Result<(), Rejection> {
    match answer {
        Ok(joined) if joined.version < Version::V6 => write(stream, &Frame::Joined(Box::new(joined))).await,
        Ok(joined) => {
            let inherited = Frame::Inherited(joined.inherited.clone());
            write(stream, &Frame::Joined(Box::new(joined))).await?;
            write(stream, &inherited).await
        }
        Err(reason) => {
            refuse(stream, Refusal::from(reason), Vec::new()).await;
            Ok(())
        }
    }
}

struct Refusal {
    wiped: bool,
    unknown_peer: bool,
    reason: String,
}

impl From<String> for Refusal {
    fn from(reason: String) -> Refusal {
        Refusal { wiped: false, unknown_peer: false, reason }
    }
}

/// Sends a refusal, with `proof` if it reports the other side's disk as wiped.
async fn refuse(stream: &mut Stream, refusal: Refusal, proof: Vec<u8>) -> Rejection {
    let frame = Frame::Refused { wiped: refusal.wiped.then_some(proof), reason: refusal.reason.clone() };
    let _ = write(stream, &frame).await;
    let _ = stream.shutdown().await;
    if refusal.unknown_peer {
        Rejection::UnknownPeer(refusal.reason)
    } else {
        Rejection::WeRefused(refusal.reason)
    }
}

/// Interprets a frame that ends the handshake. A wiped-disk refusal ends this process, so it is trusted only
/// if `verify` accepts its proof. Otherwise it is an ordinary refusal and is retried later.
fn parse_refusal(frame: Frame, verify: impl Fn(&[u8]) -> bool) -> Rejection {
    match frame {
        Frame::Refused { wiped: Some(proof), reason } if verify(&proof) => {
            Rejection::WeAreWiped(Denial::decode(reason))
        }
        frame => unexpected(frame),
    }
}

/// Interprets a frame that ends the handshake before its sender is authenticated.
pub(super) fn unexpected(frame: Frame) -> Rejection {
    match frame {
        Frame::Refused { reason, .. } => Rejection::TheyRefused(Denial::decode(reason)),
        _ => Rejection::WeRefused("unexpected handshake frame".into()),
    }
}

fn check_name(theirs: &Hello, expected: &str) -> Result<(), Refusal> {
    if theirs.identity.name == expected {
        return Ok(());
    }
    let name = &theirs.identity.name;
    Err(format!("the address of node '{expected}' belongs to node '{name}'; correct the addresses").into())
}

/// Checks that the peer is acceptable, and durably records anything new about it.
async fn check_peer(node: &Shared, theirs: &Hello) -> Result<(), Refusal> {
    let (ours, identity) = (&node.identity, &theirs.identity);
    ours.founding_params().check_same(&identity.founding_params()).map_err(String::from)?;
    if is_fenced_out(node, theirs) {
        let reason = Denial::fenced_out(&identity.name, MANUAL).to_string();
        return Err(Refusal { wiped: true, unknown_peer: false, reason });
    }
    node.version.admits(&identity.name, theirs.newest).map_err(String::from)?;
    if identity.name == ours.name || identity.node == ours.node {
        return Err(format!("two nodes claim to be '{}'", identity.name).into());
    }
    match node.roster.admit_async(identity).await {
        Ok(_) => Ok(()),
        Err(IdentityMismatch::Wiped(reason)) => Err(Refusal { wiped: true, unknown_peer: false, reason }),
        Err(IdentityMismatch::Removed(denial)) => {
            Err(Refusal { wiped: true, unknown_peer: false, reason: denial.to_string() })
        }
        Err(IdentityMismatch::Unknown(reason)) => Err(Refusal { wiped: false, unknown_peer: true, reason }),
        Err(IdentityMismatch::Disk(reason)) => Err(reason.into()),
    }
}

/// Whether a forced recovery has left the peer behind. The survivors never knew of a node that joined only
/// the old majority, but its member list is of an earlier generation.
fn is_fenced_out(node: &Shared, theirs: &Hello) -> bool {
    let members = node.roster.content();
    let is_member = members.nodes.values().any(|record| record.node == theirs.identity.node);
    node.recovery.fenced().contains(&theirs.identity.node())
        || (!is_member && generation(theirs.members_epoch) < generation(members.epoch))
}

/// What a proof covers. `answer` is the acceptor's challenge or hello.
fn transcript(stream: &Stream, dialer: &Hello, answer: &impl Serialize) -> Vec<u8> {
    [&postcard::to_allocvec(&(dialer, answer)).unwrap_or_default(), stream.binding()].concat()
}

pub(super) async fn write(stream: &mut Stream, frame: &Frame) -> Result<(), Rejection> {
    Ok(stream.write_all(&encode(frame)?).await?)
}

fn encode(frame: &Frame) -> Result<BytesMut, Rejection> {
    let body = postcard::to_allocvec(frame).map_err(|error| Rejection::Network(error.to_string()))?;
    let mut bytes = BytesMut::with_capacity(body.len() + 20);
    bytes.put_u32_le((body.len() + 16) as u32);
    bytes.put_slice(MAGIC);
    bytes.put_u16_le(match frame {
        Frame::Joined(joined) => joined.version.0 + PROTOCOL_OFFSET,
        _ => VERSIONS.0,
    });
    bytes.put_u16_le(VERSIONS.1);
    bytes.put_slice(&body);
    let sum = crc32fast::hash(&bytes[4..]);
    bytes.put_u32_le(sum);
    Ok(bytes)
}

pub(super) async fn read(stream: &mut Stream) -> Result<Frame, Rejection> {
    read_up_to(MAX_FRAME_BYTES, stream).await
}

async fn read_up_to(max_bytes: usize, stream: &mut Stream) -> Result<Frame, Rejection> {
    let length = stream.read_u32_le().await? as usize;
    if !(12..=max_bytes).contains(&length) {
        return Err(match (length as u32).to_le_bytes() {
            [b'-', start @ ..] if start.iter().all(u8::is_ascii_uppercase) => {
                read_error(&start, stream).await?
            }
            _ => Rejection::WeRefused("this is not a Consort node".into()),
        });
    }
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await?;
    decode(&bytes)
}

fn decode(bytes: &[u8]) -> Result<Frame, Rejection> {
    let (frame, newest) = decode_any_release(bytes).map_err(Rejection::WeRefused)?;
    if newest < Version::OLDEST { Err(Rejection::OlderRelease) } else { Ok(frame) }
}

/// Also returns the newest cluster version of the sender.
fn decode_any_release(bytes: &[u8]) -> Result<(Frame, Version), String> {
    let (magic, rest) = bytes.split_at_checked(8).ok_or("a handshake frame is too short")?;
    if magic != MAGIC {
        return Err("this is not a Consort node".into());
    }
    let (versions, body) = rest.split_at_checked(4).ok_or("a handshake frame is too short")?;
    let low = u16::from_le_bytes([versions[0], versions[1]]);
    let high = u16::from_le_bytes([versions[2], versions[3]]);
    if high < VERSIONS.0 || low > VERSIONS.1 {
        return Err(format!(
            "the peer speaks versions {low} to {high} of the protocol, this node {} to {}",
            VERSIONS.0, VERSIONS.1
        ));
    }
    let (body, sum) = body.split_last_chunk::<4>().ok_or("a handshake frame is too short")?;
    if crc32fast::hash(&bytes[..bytes.len() - 4]) != u32::from_le_bytes(*sum) {
        return Err("a handshake frame is damaged".into());
    }
    let mut frame = postcard::from_bytes(body).map_err(|_| "a handshake frame is malformed")?;
    let newest = Version(high - PROTOCOL_OFFSET);
    match &mut frame {
        Frame::Hello(hello) | Frame::Welcome(hello, _) => hello.newest = newest,
        Frame::Join { request, .. } => request.newest = newest,
        Frame::Joined(joined) => joined.version = Version(low.max(VERSIONS.0) - PROTOCOL_OFFSET),
        _ => {}
    }
    Ok((frame, newest))
}

/// Extracts the dialer's name from the first bytes of a connection, for a proxy between two nodes. Returns
/// `None` if more bytes are needed.
///
/// # Errors
/// Fails if the bytes are not a handshake of a supported version.
pub fn dialer_name(bytes: &[u8]) -> io::Result<Option<String>> {
    let Some((length, rest)) = bytes.split_first_chunk::<4>() else { return Ok(None) };
    let length = u32::from_le_bytes(*length) as usize;
    if length > MAX_FRAME_BYTES {
        return Err(io::Error::other("this is not a Consort node"));
    }
    let Some(frame) = rest.get(..length) else { return Ok(None) };
    match decode(frame).map_err(|rejection| io::Error::other(rejection.to_string()))? {
        Frame::Hello(hello) => Ok(Some(hello.identity.name)),
        Frame::Join { request, .. } => Ok(Some(request.name)),
        _ => Err(io::Error::other("unexpected handshake frame")),
    }
}

#[cfg(test)]
mod tests;
