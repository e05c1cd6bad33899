//! Runs the [`Mover`] while this node leads the catalogue. `preflight` checks a move before it is ordered.

pub mod preflight;

use std::rc::Rc;
use std::time::{Duration, Instant};

use consort_cluster::catalogue::KeyspaceMoves;
use consort_cluster::mover::Mover;
use consort_process::random;
use consort_resp::Escaped;
use tokio::task::JoinSet;

use crate::worker::Worker;

/// How soon a new leader of the catalogue notices a move, and that a keyspace should follow a split.
const MOVING_INTERVAL: Duration = Duration::from_millis(50);
const IDLE_INTERVAL: Duration = Duration::from_secs(2);

pub async fn run(worker: Rc<Worker>) {
    let (node, clock) = (worker.node.identity.node(), &worker.node.clock);
    let (mut mover, mut requests) = (Mover::new(node, random::number()), JoinSet::new());
    let (mut logged, mut logged_delay) = (None, Default::default());
    loop {
        let state = worker.node.context.cluster.state();
        let mut wake_at =
            Instant::now() + if state.placement.moving.is_some() { MOVING_INTERVAL } else { IDLE_INTERVAL };
        if let Some(catalogue) = &state.catalogue {
            log_progress(&mut logged, &catalogue.keyspace_moves);
            log_delay(&mut logged_delay, &catalogue.keyspace_moves);
            if state.catalogue_leader == Some(node) && !worker.node.recovery.has_fenced_member(catalogue) {
                for (ticket, group, call) in mover.poll(
                    (catalogue, &state.placement, &state.sizes),
                    &|node| state.is_reachable(node),
                    clock.time(),
                ) {
                    let worker = worker.clone();
                    requests.spawn_local(async move {
                        (ticket, worker.request(group, call, worker.deadline()).await)
                    });
                }
                wake_at = clock.instant_of(mover.wake_at()).map_or(wake_at, |at| at.min(wake_at));
            }
        }
        drop(state);
        let first = tokio::select! {
            Some(answered) = requests.join_next() => Some(answered),
            () = worker.placement_changed.notified() => None,
            () = tokio::time::sleep_until(wake_at.into()) => None,
        };
        for (ticket, reply) in
            first.into_iter().chain(std::iter::from_fn(|| requests.try_join_next())).flatten()
        {
            mover.handle_reply(ticket, &reply, clock.time());
        }
    }
}

/// `logged` is the prefix and source of the move whose start was logged.
fn log_progress(logged: &mut Option<(bytes::Bytes, u16)>, moves: &KeyspaceMoves) {
    let active = moves.active.as_ref().filter(|active| active.is_undecided());
    let current = active.map(|active| (active.order.prefix.clone(), active.source));
    if *logged == current {
        return;
    }
    if let Some((prefix, _)) = std::mem::replace(logged, current) {
        let keyspace = Escaped(&prefix);
        match moves.failures.get(&prefix) {
            Some(reason) => tracing::warn!(%keyspace, reason, "a keyspace move was rolled back"),
            None if moves.order_of(&prefix).is_some() => {
                tracing::info!(%keyspace, "a keyspace move that was waiting has returned to the queue");
            }
            None => tracing::info!(%keyspace, "a keyspace has moved"),
        }
    }
    if let Some((prefix, _)) = logged {
        tracing::info!(keyspace = %Escaped(prefix), "a keyspace is moving");
    }
}

/// `logged` holds the retries and the obstacle that were last seen.
fn log_delay(logged: &mut (u32, String), moves: &KeyspaceMoves) {
    let Some(active) = &moves.active else { return };
    let (retries, waits_for) = (active.retries, &active.progress.waits_for);
    if retries > logged.0 || (!waits_for.is_empty() && *waits_for != logged.1) {
        tracing::info!(keyspace = %Escaped(&active.order.prefix), retries, waits_for, "a keyspace move is delayed");
    }
    *logged = (retries, waits_for.clone());
}
