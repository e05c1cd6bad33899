//! The probes for load balancers and orchestrators.

use std::time::Duration;

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use consort_replication::health::describe_unfit;

use crate::state::{Context, copies, status};

/// How long a node that has just started is not ready because it lacks a link.
const LINK_GRACE_PERIOD: Duration = Duration::from_secs(5);

fn respond(result: Result<(), String>, success: &'static str) -> Response {
    match result {
        Ok(()) => success.into_response(),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason + "\n").into_response(),
    }
}

/// Fails if the node has done no work for so long that it should be restarted.
pub fn live(context: &Context) -> Response {
    let standstill = context.health.lasting_standstill().map(|(cause, duration)| {
        format!("{}, for {} s", describe_unfit(&context.config.node, cause), duration.as_secs())
    });
    respond(standstill.map_or(Ok(()), Err), "alive\n")
}

/// Tells load balancers whether to send clients here.
pub fn serving(context: &Context) -> Response {
    let result = match context.config.witness {
        true => Err("this node is a witness".into()),
        false => status::observe(context, &context.cluster.state()).serves(),
    };
    respond(result, "ready\n")
}

/// Succeeds if the node serves and all its copies are complete.
pub fn ready(context: &Context) -> Response {
    respond(check_ready(context), "ready\n")
}

fn check_ready(context: &Context) -> Result<(), String> {
    let state = context.cluster.state();
    let catalogue = copies::catalogue(&state).ok_or("the catalogue is not loaded yet")?;
    // The next restart may stop the only peer that this node has reached so far.
    let is_starting = state.linked_at.is_some_and(|at| state.updated_at.since(at) < LINK_GRACE_PERIOD);
    if let Some(peer) = state.nodes.iter().find(|peer| is_starting && !state.is_reachable(peer.id)) {
        return Err(format!("still connecting to {}", peer.name));
    }
    status::observe(context, &state).serves()?;
    match &copies::incomplete_at(state.myself, &status::moves(&state), catalogue)[..] {
        [] => Ok(()),
        incomplete => Err(format!("incomplete copies: {}", incomplete.join(", "))),
    }
}
