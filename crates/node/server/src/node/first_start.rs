//! Formats an empty data folder: probes the founders, answers their probes, and carries out the
//! decisions of [`EmptyNode`].
//!
//! The node's format id, and whether it has seen the cluster, are stored as an unfinished `node.toml`. Its
//! client port stays closed and it completes no peer handshake, so a forced recovery counts it as dead.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use consort_config::tls::Port;
use consort_config::{Address, Config};
use consort_datadir::first_start::{Decision, EmptyNode, Formats, IF_LOST, Round};
use consort_datadir::format;
use consort_datadir::identity::{Identity, derived_id};
use consort_datadir::roster::Roster;
use consort_process::denial::DenialKind;
use futures_util::future::join_all;
use tokio::net::{TcpListener, TcpStream};

use crate::node::listeners;
use crate::node::waiting::Waiting;
use crate::peer::handshake::{Caller, Joined, Rebuilds, Rejection};
use crate::peer::{handshake, join, probe};

/// `consort init` repeats its request, so that none outlives it for long.
const REQUEST_LIFETIME: Duration = Duration::from_secs(5);
const CALLER_LIFETIME: Duration = Duration::from_secs(10);
const MAX_CALLERS: usize = 16;
const MIN_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(1);

enum Outcome {
    Agreed(Formats),
    Admitted(Box<(Identity, Joined)>),
}

struct FirstStart<'a> {
    config: &'a Config,
    waiting: &'a Waiting,
    node: RefCell<EmptyNode>,
    /// When `consort init` last asked this node to found the cluster.
    requested_at: Cell<Option<Instant>>,
    /// The nodes that know the cluster and have dialed this one, with their addresses if authenticated.
    callers: RefCell<BTreeMap<String, (Option<Address>, Instant)>>,
}

/// `found` is the unfinished identity in the folder, if any.
pub async fn format_folder(
    config: &Config,
    roster: &Roster,
    found: Option<Identity>,
    waiting: &Waiting,
) -> Result<Identity, String> {
    let may_found = config.check_founding().is_ok();
    let identity = unfinished_identity(config, found)?;
    let params = identity.founding_params();
    let node = EmptyNode::new(config.node.clone(), params, identity.format, may_found, identity.joined);
    let (requested_at, callers) = Default::default();
    let start = FirstStart { config, waiting, node: RefCell::new(node), requested_at, callers };
    let listener = listeners::listen(&config.listen_peer, "listen.peer").await?;
    let outcome = tokio::select! {
        outcome = start.decide(identity) => outcome?,
        never = start.answer_probes(&listener) => never,
    };
    waiting.clear();
    match outcome {
        Outcome::Agreed(formats) => {
            tracing::info!(cluster = config.cluster, "the founders have agreed: founding the cluster");
            format::bootstrap(config, roster, &formats).map_err(String::from)
        }
        Outcome::Admitted(admitted) => join::finish(config, roster, admitted.0, admitted.1),
    }
}

/// Keeps the ids of an earlier attempt, which other nodes may already rely on.
fn unfinished_identity(config: &Config, found: Option<Identity>) -> Result<Identity, String> {
    let mut identity = Identity { joined: false, ..join::new_identity(config, 0) };
    identity.node = derived_id(&config.cluster, &config.node).0;
    let earlier = Identity::load_pending(&config.data)?.or(found);
    if let Some(earlier) = earlier.filter(|it| it.cluster == config.cluster && it.name == config.node) {
        (identity.node, identity.format, identity.joined) = (earlier.node, earlier.format, earlier.joined);
    }
    identity.save(&config.data)?;
    Identity::remove_pending(&config.data);
    Ok(identity)
}

impl FirstStart<'_> {
    async fn decide(&self, mut identity: Identity) -> Result<Outcome, String> {
        let started = Instant::now();
        loop {
            let (round, members) = self.probe_all(&identity).await;
            let decision = self.node.borrow_mut().on_round(&round);
            match decision {
                Decision::Found(formats) => return Ok(Outcome::Agreed(formats)),
                Decision::Wait(reason) => self.waiting.set(&reason),
                Decision::Join => {
                    if let Some(joined) = self.ask(&mut identity, &members).await? {
                        return Ok(Outcome::Admitted(Box::new((identity, joined))));
                    }
                }
            }
            tokio::time::sleep((started.elapsed() / 30).clamp(MIN_PAUSE, MAX_PAUSE)).await;
        }
    }

    /// Also returns the addresses of the members that answered.
    async fn probe_all(&self, identity: &Identity) -> (Round, Vec<Address>) {
        let founders = || self.config.other_founders();
        let mut addresses: Vec<Address> = founders().map(|founder| founder.peer.clone()).collect();
        self.callers.borrow_mut().retain(|_, (_, at)| at.elapsed() < CALLER_LIFETIME);
        let callers: Vec<_> = self.callers.borrow().values().filter_map(|caller| caller.0.clone()).collect();
        for address in callers {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        let id = if identity.joined { identity.node } else { 0 };
        let answers = join_all(addresses.iter().map(|address| probe::probe(self.config, address, id))).await;
        let members = addresses.into_iter().zip(&answers).filter(|(_, answer)| answer.is_member());
        let members = members.map(|(address, _)| address).collect();
        let mut answers = answers.into_iter();
        let founders = founders().map(|founder| founder.name.clone()).zip(answers.by_ref()).collect();
        let caller = self.callers.borrow().keys().next().cloned();
        let is_requested = self.requested_at.get().is_some_and(|at| at.elapsed() < REQUEST_LIFETIME);
        (Round { founders, others: answers.collect(), caller, is_requested }, members)
    }

    /// Asks each member for admission, under an id that is durable first.
    async fn ask(&self, identity: &mut Identity, members: &[Address]) -> Result<Option<Joined>, String> {
        let renew = |identity: &mut Identity| {
            *identity = join::new_identity(self.config, identity.created_ms);
            identity.save(&self.config.data).map_err(String::from)
        };
        if !identity.joined {
            renew(identity)?;
        }
        let mut reasons = Vec::new();
        for address in members {
            match join::request_join(self.config, address, identity, Rebuilds::IfMember).await {
                Ok(joined) => return Ok(Some(joined)),
                // The node was admitted and removed again before it had formatted its folder.
                Err(Rejection::TheyRefused(denial)) if denial.kind == DenialKind::RetiredId => {
                    return renew(identity).map(|()| None);
                }
                Err(rejection) => reasons.push(format!("{address}: {rejection}")),
            }
        }
        self.waiting.set(&format!("for the cluster to admit this node ({}). {IF_LOST}", reasons.join("; ")));
        Ok(None)
    }

    async fn answer_probes<T>(&self, listener: &TcpListener) -> T {
        listeners::answer_before_start(listener, self.config, async |socket| self.answer(socket).await).await
    }

    async fn answer(&self, socket: TcpStream) -> Option<()> {
        let status = |asks_to_found| {
            if asks_to_found {
                self.config.check_founding()?;
                if let Some(caller) = self.callers.borrow().keys().next() {
                    return Err(format!("node '{caller}' of an existing cluster has dialed this node"));
                }
                self.requested_at.set(Some(Instant::now()));
            }
            Ok(self.node.borrow().status())
        };
        let mut stream = self.config.tls.accept(Port::Peer, socket, &[]).await?.attach().ok()?;
        let Caller { name, peer } =
            handshake::accept_while_empty(&mut stream, self.config, status).await.ok()??;
        let mut callers = self.callers.borrow_mut();
        if callers.len() < MAX_CALLERS || callers.contains_key(&name) {
            let known = callers.remove(&name).and_then(|(address, _)| address);
            callers.insert(name, (peer.or(known), Instant::now()));
        }
        Some(())
    }
}
