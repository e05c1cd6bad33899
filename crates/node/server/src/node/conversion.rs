//! Holds back a node whose data folder is from before the oldest cluster version that this binary serves.
//!
//! Such a node must never run beside an earlier release, which could not read what it writes. It therefore
//! changes nothing in its folder, and so can be rolled back, until one of these holds:
//!
//! - every member has answered with this release, except those in `membership.convert_without`;
//! - a member's folder is current, so the cluster is finalized or that member has seen the first condition.
//!
//! The node then raises the version in `node.toml`, which locks earlier releases out of its folder and its
//! links, and starts as usual. The catalogue's leader
//! [converts](consort_cluster::catalogue::Catalogue::conversion) the rest. A crash repeats the step that it
//! interrupts.
//!
//! A member that is left out loses nothing. With an earlier release it is cut off from the converted nodes,
//! as by a network fault, and with this one it follows them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use consort_cluster::Version;
use consort_config::{Address, Config};
use consort_datadir::identity::Identity;
use consort_datadir::roster::Roster;
use futures_util::future::{join_all, select_ok};
use tokio::net::TcpStream;

use crate::node::listeners;
use crate::node::waiting::Waiting;
use crate::peer::handshake::standing::{self, FINALIZE_FIRST, Standing};
use crate::peer::handshake::{self, Rejection};
use crate::peer::{join, probe};

const ASK_INTERVAL: Duration = Duration::from_millis(200);

/// The latest answer of each other member, or why it has given none.
type Answers = BTreeMap<String, Result<Standing, String>>;

#[derive(Debug, PartialEq, Eq)]
enum Decision {
    Convert(Version),
    /// This member runs an earlier release.
    Refuse(String),
    /// These members have not answered, for these reasons.
    Wait(Vec<(String, String)>),
}

fn decide(answers: &Answers, is_left_out: impl Fn(&str) -> bool) -> Decision {
    let current = answers.values().filter_map(|answer| match answer {
        Ok(Standing::Current(version)) => Some(*version),
        _ => None,
    });
    // This comes first, because a node of the previous release reports the version that it started with.
    if let Some(version) = current.max() {
        return Decision::Convert(version);
    }
    if let Some((name, _)) = answers.iter().find(|(_, answer)| **answer == Ok(Standing::Unfinalized)) {
        return Decision::Refuse(name.clone());
    }
    let awaited = answers.iter().filter(|(name, _)| !is_left_out(name));
    let silent =
        Vec::from_iter(awaited.filter_map(|(name, answer)| Some((name.clone(), answer.clone().err()?))));
    if silent.is_empty() { Decision::Convert(Version::NEWEST) } else { Decision::Wait(silent) }
}

/// Returns the version that the folder may take. A node that `forces` a new cluster waits for nobody.
pub async fn wait_for_members(
    config: &Config,
    identity: &Identity,
    roster: &Roster,
    forces: bool,
    waiting: &Waiting,
) -> Result<Version, String> {
    identity.check(config)?;
    config.check_peers(&roster.other_peers(&config.node))?;
    let mut members = roster.content().nodes;
    members.remove(&config.node);
    let unasked = members.keys().map(|name| (name.clone(), Err("not asked yet".to_owned())));
    let answers = RefCell::new(Answers::from_iter(unasked));
    let record = |name: &str, answer: Result<Standing, String>| {
        // A member that has answered may be busy with its own conversion, or be rebuilding its folder.
        if let Some(known) = answers.borrow_mut().get_mut(name)
            && (answer.is_ok() || *known != Ok(Standing::Waiting))
        {
            *known = answer;
        }
    };
    let answer = async |socket: TcpStream| {
        let mut stream = handshake::accept_transport(socket, config).await?;
        let (name, standing) = standing::answer(&mut stream, config, identity).await.ok()??;
        // Any host can dial, so only an answer from a member's address makes this node give up.
        (standing != Standing::Unfinalized).then(|| record(&name, Ok(standing)))
    };
    let is_left_out = |name: &str| forces || config.membership.convert_without.iter().any(|it| it == name);
    let old = identity.cluster_version();
    let ask_all = async {
        loop {
            join_all(members.iter().map(async |(name, member)| {
                record(name, ask(config, identity, name, &member.peer).await);
            }))
            .await;
            let decision = decide(&answers.borrow(), is_left_out);
            match decision {
                Decision::Convert(version) => return version,
                Decision::Refuse(name) => {
                    waiting.set(&format!(
                        "for an operator: this data folder is at cluster version {old}, and node '{name}' \
                         runs an earlier release. Nothing has been changed. {FINALIZE_FIRST}"
                    ));
                }
                Decision::Wait(silent) => {
                    let names = Vec::from_iter(silent.iter().map(|(name, _)| name.as_str())).join(",");
                    let reasons = silent.iter().map(|(name, reason)| format!("{name} ({reason})"));
                    waiting.set(&format!(
                        "for every member to start with this release, to convert the cluster from version \
                         {old}. No answer from {}. Nothing has been changed yet. To go on without them, \
                         restart this node with CONSORT_MEMBERSHIP_CONVERT_WITHOUT={names}",
                        Vec::from_iter(reasons).join(", ")
                    ));
                }
            }
            tokio::time::sleep(ASK_INTERVAL).await;
        }
    };
    let listener = listeners::listen(&config.listen_peer, "listen.peer").await?;
    let version = tokio::select! {
        version = ask_all => version,
        never = listeners::answer_before_start(&listener, config, answer) => never,
    };
    waiting.clear();
    tracing::warn!(from = %old, to = %version, "converting the data folder; earlier releases cannot return");
    Ok(version)
}

/// Asks at the address that the member has announced, and at the configured one.
async fn ask(config: &Config, identity: &Identity, name: &str, announced: &str) -> Result<Standing, String> {
    let configured = config.nodes.iter().filter(|node| node.name == name).map(|node| node.peer.clone());
    let mut addresses = Vec::from_iter(Address::parse(announced).into_iter().chain(configured));
    addresses.dedup();
    if addresses.is_empty() {
        return Err("its address is unknown".into());
    }
    let attempts = addresses.iter().map(|address| {
        Box::pin(join::at_peer_port(config, address, async |stream| {
            standing::ask(stream, config, identity, Some(name)).await
        }))
    });
    let timed_out = Rejection::Network("the connection timed out".into());
    let answer = tokio::time::timeout(probe::TIMEOUT, select_ok(attempts)).await.unwrap_or(Err(timed_out));
    answer.map(|(standing, _)| standing).map_err(|rejection| rejection.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folder_is_converted_only_when_no_member_can_be_serving_with_an_earlier_release() {
        let (silent, waiting) = (Err("down".to_owned()), Ok(Standing::Waiting));
        let (old, current) = (Ok(Standing::Unfinalized), Ok(Standing::Current(Version::OLDEST)));
        let waits = || Decision::Wait(vec![("n3".into(), "down".into())]);
        for (n2, n3, left_out, expected) in [
            (&waiting, &waiting, "", Decision::Convert(Version::NEWEST)),
            (&waiting, &silent, "", waits()),
            (&waiting, &silent, "n2", waits()),
            (&waiting, &silent, "n3", Decision::Convert(Version::NEWEST)),
            (&silent, &old, "", Decision::Refuse("n3".into())),
            (&waiting, &old, "n3", Decision::Refuse("n3".into())),
            (&current, &silent, "", Decision::Convert(Version::OLDEST)),
            (&old, &current, "", Decision::Convert(Version::OLDEST)),
        ] {
            let answers = Answers::from([("n2".into(), n2.clone()), ("n3".into(), n3.clone())]);
            assert_eq!(decide(&answers, |name| name == left_out), expected, "{answers:?} {left_out}");
        }
    }
}
