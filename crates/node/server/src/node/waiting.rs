//! What a node shows while it cannot serve yet: the reason in its log and on its admin port.

use std::net::TcpListener;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use consort_admin::http::{self, AdminServer};
use consort_config::{Address, Config};
use consort_process::sync::Mutex;

/// An unchanged reason is logged again after this long.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30);
const RESOLVE_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, Default)]
pub struct Waiting(Arc<Mutex<Option<(String, Instant)>>>);

impl Waiting {
    /// `reason` completes "waiting ...".
    pub fn set(&self, reason: &str) {
        // Parts of the reason come from other hosts.
        let reason = reason.replace(char::is_control, " ");
        let mut last = self.0.lock();
        if last.as_ref().is_none_or(|(text, at)| *text != reason || at.elapsed() >= REPEAT_INTERVAL) {
            tracing::warn!("waiting {reason}");
            *last = Some((reason, Instant::now()));
        }
    }

    pub fn clear(&self) {
        *self.0.lock() = None;
    }

    /// Waits until the node is stopped.
    pub async fn hold<T>(&self, reason: &str) -> T {
        loop {
            self.set(reason);
            tokio::time::sleep(REPEAT_INTERVAL).await;
        }
    }

    /// Serves the admin port, where only the liveness probe passes, and waits until the node can listen on
    /// its other addresses.
    pub async fn begin(&self, config: &Config) -> Result<Option<AdminServer>, String> {
        if let Some(address) = &config.listen_admin {
            self.until_local(address).await;
        }
        let waiting = self.clone();
        let unavailable = async move || {
            let text = waiting.0.lock().as_ref().map(|(reason, _)| format!("waiting {reason}\n"));
            (StatusCode::SERVICE_UNAVAILABLE, text.unwrap_or_else(|| "starting\n".into()))
        };
        let router = Router::new().route("/health/live", get(async || "alive\n")).fallback(unavailable);
        let server = http::serve(config, router)?;
        self.until_local(&config.listen_peer).await;
        // Redis' `bind` may name addresses that the machine lacks.
        if config.redis.is_none() {
            self.until_local(&config.listen_client).await;
        }
        Ok(server)
    }

    /// The name of a new container may not exist yet, or still have the address of its predecessor.
    async fn until_local(&self, address: &Address) {
        loop {
            let host = &address.host;
            let problem = match tokio::net::lookup_host((host.as_str(), 0)).await {
                Ok(found) => match TcpListener::bind(&found.collect::<Vec<_>>()[..]) {
                    Ok(_) => return self.clear(),
                    Err(error) => error,
                },
                Err(error) => error,
            };
            self.set(&format!("for {host} to be an address of this machine ({problem})"));
            tokio::time::sleep(RESOLVE_INTERVAL).await;
        }
    }
}
