//! The probes for load balancers and orchestrators.

use std::time::Duration;

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use consort_state::Context;
use consort_state::cluster_view::copies;
use consort_state::diagnostics::status;

/// How long a node that has just started is not ready because it lacks a link.
const LINK_GRACE_PERIOD: Duration = Duration::from_secs(5);

fn respond(result: Result<(), impl ToString>, success: &'static str) -> Response {
    match result {
        Ok(()) => success.into_response(),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason.to_string() + "\n").into_response(),
    }
}

/// Fails if the node should be restarted.
pub fn live(context: &Context) -> Response {
    respond(context.diagnostics.health().live(&status::observe(context, &context.cluster.state())), "alive\n")
}

/// Tells load balancers whether to send clients here.
pub fn serving(context: &Context) -> Response {
    let result = match context.config.witness {
        true => Err("this node is a witness".into()),
        false => context
            .diagnostics
            .health()
            .serving(&status::observe(context, &context.cluster.state()))
            .map_err(|failure| failure.to_string()),
    };
    respond(result, "ready\n")
}

/// Succeeds if the node is not degraded and all its copies are complete. With `allows_outage`, it does not
/// wait for groups whose majority its peers miss too.
pub fn ready(context: &Context, allows_outage: bool) -> Response {
    respond(check_ready(context, allows_outage), "ready\n")
}

fn check_ready(context: &Context, allows_outage: bool) -> Result<(), String> {
    let state = context.cluster.state();
    let catalogue = copies::catalogue(&state).ok_or("the catalogue is not loaded yet")?;
    // The next restart may stop the only peer that this node has reached so far.
    let is_starting = state.linked_at.is_some_and(|at| state.updated_at.since(at) < LINK_GRACE_PERIOD);
    if let Some(peer) = state.nodes.iter().find(|peer| is_starting && !state.is_reachable(peer.id)) {
        return Err(format!("still connecting to {}", peer.name));
    }
    let (observed, mut moves) = (status::observe(context, &state), status::moves(&state));
    if allows_outage && observed.is_outage_shared() {
        context.diagnostics.health().serving(&observed).map_err(|failure| failure.to_string())?;
        moves.retain(|pending| !observed.awaits_majority(pending));
    } else if let Some(reason) = observed.degradation() {
        return Err(reason);
    }
    match &copies::incomplete_at(state.myself, &moves, catalogue)[..] {
        [] => Ok(()),
        incomplete => Err(format!("incomplete copies: {}", incomplete.join(", "))),
    }
}
