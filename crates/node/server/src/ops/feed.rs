//! Starts and stops change feeds, and runs this node's [`FeedRelay`].

use std::rc::Rc;
use std::time::{Duration, Instant};

use consort_admin::operation::{FeedOrder, GivenOptions};
use consort_cluster::catalogue::{Catalogue, Change, FeedChange};
use consort_cluster::feed_relay::{Cluster, FeedRelay};
use consort_cluster::model::feed::{
    Feed, FeedOptions, FeedReply, FeedRequest, FeedState, FeedStatus, FeedVerb,
};
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::request::Call;
use consort_data::Command;
use consort_data::database::describe;
use consort_process::random;
use consort_resp::{ErrorCode, Escaped, Value};
use consort_state::clients::Client;
use tokio::task::JoinSet;

use super::catalogue::{change_catalogue, wait_until_applied};
use super::error::OpError;
use crate::worker::Worker;

const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const START_POLL_INTERVAL: Duration = Duration::from_millis(5);

pub async fn run(worker: &Worker, order: &FeedOrder, client: &Client) -> Result<Value, OpError> {
    // The catalogue that is changed decides, because this node's copy may be behind.
    let permit = |existing: &Feed| {
        if order.may_refuse_writes || !existing.options.refuses {
            return Ok(());
        }
        let users = &worker.node.context.users;
        users.log_denial(client, "key", "toplevel", order.prefix.clone(), client.names().user);
        Err(Refusal::new(ErrorCode::NoPerm, "No permissions to access a key"))
    };
    let feed =
        Feed::new(random::number(), order.prefix.clone(), order.target.clone(), FeedOptions::default());
    match order.options {
        Some(options) => start(worker, &feed, options, permit).await?,
        None => stop(worker, &feed, permit).await?,
    }
    Ok(Value::OK)
}

fn existing<'c>(feed: &Feed, catalogue: &'c Catalogue) -> Option<&'c Feed> {
    catalogue.feeds.iter().find(|other| (&other.prefix, &other.target) == (&feed.prefix, &feed.target))
}

/// Returns once every group records its changes. It waits for `INITIAL` only until the request's deadline.
async fn start(
    worker: &Worker,
    feed: &Feed,
    given: GivenOptions,
    permit: impl Fn(&Feed) -> Result<(), Refusal>,
) -> Result<(), OpError> {
    let (command, deadline) = (Command::lookup(b"type").expect("TYPE is a command"), worker.deadline());
    let call = Call::Command { command, arguments: vec!["TYPE".into(), feed.target.clone()], token: None };
    let group = worker.placement().feed_target(feed);
    if let Value::Simple(name) = OpError::check(worker.request(group, call, deadline).await)?
        && !matches!(&*name, "none" | "stream")
    {
        return Err(Refusal::generic(format!(
            "the key {} holds a {name}, not a stream",
            describe(&feed.target)
        ))
        .into());
    }
    let change = |catalogue: &Catalogue| {
        let options =
            given.resolve(&feed.target, catalogue, worker.node.context.settings.maxmemory_bytes.get())?;
        let changed = existing(feed, catalogue).filter(|existing| existing.options != options);
        changed.map_or(Ok(()), &permit)?;
        let start = Change::Feed(FeedChange::Start(Feed { options, ..feed.clone() }));
        // Only a new feed lists the existing keys.
        let gains_initial = |old: &&Feed| {
            options.has_initial && !old.options.has_initial && options.values == old.options.values
        };
        Ok(match changed.filter(gains_initial) {
            Some(old) => Change::Sequence(vec![Change::Feed(FeedChange::Stop { id: old.id }), start]),
            None => start,
        })
    };
    let epoch = change_catalogue(worker, &change).await?.epoch;
    wait_until_applied(worker, epoch).await;
    loop {
        let state =
            worker.placement().feeds.iter().find(|other| other.target == feed.target).map(|feed| feed.state);
        match (state, worker.node.clock.time() >= deadline) {
            (Some(FeedState::Running), _) | (Some(FeedState::Initial), true) => return Ok(()),
            (_, true) => {
                return Err(OpError::unknown(
                    "the feed was created, but some groups may not record their changes yet: repeat the command, \
                     or watch KEYSPACE FEEDS",
                ));
            }
            (_, false) => tokio::time::sleep(START_POLL_INTERVAL).await,
        }
    }
}

async fn stop(
    worker: &Worker,
    feed: &Feed,
    permit: impl Fn(&Feed) -> Result<(), Refusal>,
) -> Result<(), OpError> {
    let Feed { prefix, target, .. } = feed;
    let change = |catalogue: &Catalogue| {
        let missing = || {
            Refusal::generic(format!("there is no feed from '{}' to {}", Escaped(prefix), describe(target)))
        };
        let feed = existing(feed, catalogue).ok_or_else(missing)?;
        permit(feed)?;
        Ok(Change::Feed(FeedChange::Stop { id: feed.id }))
    };
    wait_until_applied(worker, change_catalogue(worker, &change).await?.epoch).await;
    Ok(())
}

/// Asks each feed's stream. A new leader has no figures for a moment, so the previous ones stand in.
pub async fn statuses(worker: &Rc<Worker>) -> Vec<(Feed, Option<FeedStatus>)> {
    let (placement, mut requests) = (worker.placement(), JoinSet::new());
    for feed in placement.feeds.iter().cloned() {
        let (worker, group) = (worker.clone(), placement.feed_target(&feed));
        let call = FeedRequest { feed: feed.id, node: None, verb: FeedVerb::Status(None) }.into_call();
        requests.spawn_local(async move {
            let status = match FeedReply::from_reply(&worker.request(group, call, worker.deadline()).await) {
                FeedReply::Status(status) => Some(status),
                _ => worker.node.context.cluster.state().feeds.get(&feed.id).copied(),
            };
            (feed, status)
        });
    }
    let mut all = requests.join_all().await;
    all.sort_by_key(|(feed, _)| feed.count);
    all
}

pub async fn run_relay(worker: Rc<Worker>) {
    let (node, clock, view) = (worker.node.identity.node(), &worker.node.clock, &worker.node.context.cluster);
    let (mut relay, mut requests) = (FeedRelay::default(), JoinSet::new());
    loop {
        let (state, mut wake_at) = (view.state(), Instant::now() + IDLE_INTERVAL);
        if let Some(catalogue) =
            state.catalogue.as_ref().filter(|known| !worker.node.recovery.has_fenced_member(known))
        {
            let cluster = Cluster {
                node,
                catalogue,
                placement: &state.placement,
                leads: &|group| state.status(group).is_some_and(|status| status.leader == Some(node)),
                is_alive: &|node| state.is_reachable(node),
            };
            for (ticket, group, call) in relay.poll(cluster, clock.time()) {
                let worker = worker.clone();
                requests.spawn_local(async move {
                    (ticket, worker.request(group, call, worker.deadline()).await)
                });
            }
            wake_at = clock.instant_of(relay.wake_at()).map_or(wake_at, |at| at.min(wake_at));
        }
        drop(state);
        view.set_feeds(relay.statuses(clock.time()));
        let first = tokio::select! {
            Some(answered) = requests.join_next() => Some(answered),
            () = worker.placement_changed.notified() => None,
            () = tokio::time::sleep_until(wake_at.into()) => None,
        };
        for (ticket, reply) in
            first.into_iter().chain(std::iter::from_fn(|| requests.try_join_next())).flatten()
        {
            relay.handle_reply(ticket, &reply, clock.time());
        }
    }
}
