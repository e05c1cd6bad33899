//! The HTTP admin endpoint at `admin.listen`: a status page (`/`) and its data (`/api/`), Prometheus
//! metrics (`/metrics`), and probes for whether the node is up (`/health/live`), serves (`/health/serving`),
//! and serves with complete copies (`/health/ready`).
//!
//! It is read-only. It runs on its own thread and reads the same state as `INFO`, so frequent polling does
//! not slow the workers.

mod auth;
mod dashboard;
mod health;
mod listener;

use std::net::TcpListener;
use std::thread::JoinHandle;

use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri, header};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::get;
use axum::serve::ListenerExt;
use axum::{Json, Router};
use consort_config::{Config, ConfigError};
use consort_process::clock::monotonic_ms;
use consort_state::Context;
use tokio::sync::oneshot;

use self::listener::LimitedListener;
use crate::metrics;

/// The dashboard needs no build step and loads nothing from other hosts.
const PAGE: &str = include_str!("page.html");
const CHARTS: &str = include_str!("charts.js");
const TOP: &str = include_str!("top.js");

/// Starts the admin thread if `admin.listen` is set. It runs until the process exits.
pub fn start(context: &Context) -> Result<(), ConfigError> {
    if serve(&context.config, router(context.clone()))?.is_some()
        && let Some(address) = &context.config.listen_admin
    {
        tracing::info!(%address, "admin page");
    }
    Ok(())
}

/// The admin thread. Dropping this leaves it running.
pub struct AdminServer {
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl AdminServer {
    /// Closes the port and its connections.
    pub fn stop(self) {
        let _ = self.stop.send(());
        let _ = self.thread.join();
    }
}

/// Serves `router` at `admin.listen`, if that is set.
pub fn serve(config: &Config, router: Router) -> Result<Option<AdminServer>, ConfigError> {
    let Some(address) = config.listen_admin.clone() else { return Ok(None) };
    let fail = |error: std::io::Error| format!("admin.listen: cannot listen on {address}: {error}");
    let listener = TcpListener::bind((address.host.as_str(), address.port)).map_err(fail)?;
    listener.set_nonblocking(true).map_err(fail)?;
    let (stop, stopped) = oneshot::channel();
    let tls = config.tls.clone();
    let serve = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let listener = tokio::net::TcpListener::from_std(listener)?;
            // axum passes on the client's address for a custom listener only through this adapter.
            let listener = LimitedListener::new(listener, tls).tap_io(|_| {});
            let service = router.into_make_service_with_connect_info::<std::net::SocketAddr>();
            tokio::select! {
                served = axum::serve(listener, service).into_future() => served,
                Ok(()) = stopped => Ok(()),
            }
        })
    };
    let run = move || {
        if let Err(error) = serve() {
            tracing::error!(%error, "the admin server failed");
        }
    };
    let thread = std::thread::Builder::new().name("admin".into()).spawn(run).map_err(fail)?;
    Ok(Some(AdminServer { stop, thread }))
}

fn router(context: Context) -> Router {
    Router::new()
        .route("/", get(async || Html(PAGE)))
        .route("/api/state", get(async |State(context): State<Context>| Json(dashboard::state(&context))))
        .route(
            "/api/prefixes",
            get(async |State(context): State<Context>| Json(dashboard::prefixes(&context.diagnostics))),
        )
        .route("/api/history/{window}", get(history))
        .route(
            "/charts.js",
            get(async || ([(header::CONTENT_TYPE, "text/javascript; charset=utf-8")], CHARTS)),
        )
        .route(
            "/api/top",
            get(async |State(context): State<Context>| Json(context.diagnostics.load().dashboard.request())),
        )
        .route("/top.js", get(async || ([(header::CONTENT_TYPE, "text/javascript; charset=utf-8")], TOP)))
        .route("/metrics", metrics::route(&context))
        .route("/health/live", get(async |State(context): State<Context>| health::live(&context)))
        .route(
            "/health/ready",
            get(async |State(context): State<Context>, uri: Uri| {
                health::ready(&context, uri.query() == Some("allow=outage"))
            }),
        )
        .route("/health/serving", get(async |State(context): State<Context>| health::serving(&context)))
        .layer(axum::middleware::from_fn_with_state(context.clone(), auth::require))
        .with_state(context)
}

async fn history(State(context): State<Context>, Path(window): Path<String>) -> Response {
    match context.diagnostics.history().window(&window, monotonic_ms()) {
        Some(window) => Json(window).into_response(),
        None => (StatusCode::NOT_FOUND, "the windows are 5m, 1h and 24h\n").into_response(),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::TcpStream;

    use consort_config::Address;
    use consort_config::testing::three_nodes;
    use consort_state::testing::context_without_catalogue;
    use consort_state::testing::load_catalogue;
    use consort_testing::{ephemeral_ports, http};
    use serde_json::Value;

    use super::*;

    fn http_get(address: &Address, path: &str) -> (u16, String) {
        let response = http::get_1_1((address.host.as_str(), address.port), path).expect("a response");
        (response.status().expect("a status"), response.body().to_owned())
    }

    /// The context of n1 in a three-node cluster, before it has loaded the catalogue.
    fn context(address: &Address) -> Context {
        context_without_catalogue(consort_config::Config {
            listen_admin: Some(address.clone()),
            ..three_nodes()
        })
    }

    fn free_address() -> Address {
        Address::loopback(ephemeral_ports::<1>()[0])
    }

    /// Idle connections could otherwise exhaust the file descriptors that the log needs.
    #[test]
    fn idle_connections_are_evicted_for_new_ones() {
        let address = free_address();
        start(&context(&address)).expect("the port is free");
        let connect = || TcpStream::connect((address.host.as_str(), address.port)).expect("connect");
        let mut silent: Vec<TcpStream> = (0..200).map(|_| connect()).collect();
        assert_eq!(http_get(&address, "/health/live"), (200, "alive\n".into()));
        silent[0].set_read_timeout(Some(std::time::Duration::from_secs(20))).expect("valid timeout");
        let result = silent[0].read(&mut [0]);
        assert!(
            !matches!(&result, Err(error) if error.kind() == std::io::ErrorKind::WouldBlock),
            "{result:?}"
        );
    }

    #[test]
    fn serves_page_metrics_and_health() {
        let address = free_address();
        let context = context(&address);
        start(&context).expect("the port is free");
        assert!(
            start(&context)
                .expect_err("the port is in use")
                .to_string()
                .starts_with("admin.listen: cannot listen on")
        );
        assert_eq!(http_get(&address, "/health/live"), (200, "alive\n".into()));
        assert_eq!(http_get(&address, "/health/ready").0, 503, "the catalogue is not loaded");
        let (status, page) = http_get(&address, "/");
        assert!(status == 200 && page.contains("<title>Consort</title>"));
        assert_eq!(http_get(&address, "/nothing").0, 404);

        load_catalogue(&context.cluster);
        assert_eq!(http_get(&address, "/health/ready"), (200, "ready\n".into()));
        let (_, state) = http_get(&address, "/api/state");
        let state: Value = serde_json::from_str(state.trim()).expect("valid JSON");
        assert_eq!(state["nodes"][2]["silent_ms"], 1234);
        assert_eq!(state["keyspaces"][0]["writes"], "refused");
        let (status, metrics) = http_get(&address, "/metrics");
        assert_eq!(status, 200);
        assert!(metrics.contains("consort_unreachable_nodes 2"), "{metrics}");
    }
}
