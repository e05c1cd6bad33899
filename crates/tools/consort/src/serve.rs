//! `consort server` and `consort config`.

use std::io::Read;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Error, Result, anyhow};
use clap::Args;
use consort_server::config::{Config, Loaded, Sources, decode, load};
use consort_server::{Node, Setup, StartFlags};
use sd_notify::NotifyState;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::terminal;

/// The sources of the configuration.
#[derive(Args, Clone, Debug)]
pub struct ConfigArgs {
    /// The configuration file (TOML)
    #[arg(long, short, env = "CONSORT_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// The file with the cluster's token, which names its members and holds their secret
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<String>,
    /// This node's name, as listed in the token or under [[nodes]]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// The data folder
    #[arg(long, value_name = "DIR")]
    data: Option<String>,
    /// Override a setting, such as timing.heartbeat=50ms; takes precedence over the file and the environment
    #[arg(long = "set", value_name = "FIELD=VALUE", value_parser = pair)]
    set: Vec<(String, String)>,
}

#[derive(Args, Debug)]
pub struct Options {
    #[command(flatten)]
    from: ConfigArgs,
    /// Discard the contents of the data folder, rejoin under a new identity, and fetch all data from the
    /// peers
    #[arg(long)]
    rebuild: bool,
    /// Make this node, the lone survivor of its cluster, the only member. Writes that it lacks are lost. Acts
    /// once, and only if no other member answers
    #[arg(long)]
    force_new_cluster: bool,
    /// Stop when standard input closes, so that the node cannot outlive its parent process
    #[arg(long, hide = true)]
    stop_with_stdin: bool,
}

#[derive(Args, Debug)]
pub struct ShowOptions {
    #[command(flatten)]
    from: ConfigArgs,
    /// Explain each setting and its consequences
    #[arg(long)]
    explain: bool,
    /// Include passwords
    #[arg(long)]
    secrets: bool,
}

fn pair(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((field, value)) => Ok((field.trim().to_string(), value.to_string())),
        None => Err("accepted: field=value, such as timing.heartbeat=50ms".into()),
    }
}

pub fn configuration(sources: &ConfigArgs) -> Result<Config> {
    let Loaded { config, warnings } = read_sources(sources)?;
    warnings.iter().for_each(terminal::warning);
    Ok(config)
}

fn read_sources(sources: &ConfigArgs) -> Result<Loaded> {
    let named = [("name", &sources.name), ("data", &sources.data), ("token_file", &sources.token_file)];
    let named = named.into_iter().filter_map(|(field, value)| Some((field.to_string(), value.clone()?)));
    let flags: Vec<(String, String)> = sources.set.iter().cloned().chain(named).collect();
    let file = match &sources.config {
        Some(path) => {
            let name = path.display().to_string();
            let text = std::fs::read(path).map_err(Error::new).and_then(|bytes| Ok(decode(&bytes)?));
            let text = text.with_context(|| format!("cannot read {name}"))?;
            Some((name, text))
        }
        None => None,
    };
    let file = file.as_ref().map(|(name, text)| (name.as_str(), text.as_str()));
    load(Sources { file, environment: &environment(), flags: &flags })
        .map_err(|error| anyhow!("invalid configuration\n{error}"))
}

pub fn environment() -> Vec<(String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

pub fn show(options: &ShowOptions) -> Result<ExitCode> {
    let config = configuration(&options.from)?;
    config.check_peers(&[])?;
    terminal::document(&config.to_toml(options.explain, options.secrets));
    Ok(ExitCode::SUCCESS)
}

pub async fn run(options: Options) -> Result<ExitCode> {
    crate::ignored_signals::install().map_err(Error::msg)?;
    // A SIGHUP during startup takes effect once the node is ready.
    let hangups = signal(SignalKind::hangup()).context("cannot listen for SIGHUP")?;
    let Loaded { config, warnings } = read_sources(&options.from)?;
    consort_server::log::start(&config.node, &config.log, config.log_format);
    warnings.iter().for_each(terminal::warning);
    let started_with = config.clone();
    let start = StartFlags { rebuild: options.rebuild, force_new_cluster: options.force_new_cluster };
    let stop = stop_signal(options.stop_with_stdin).map_err(Error::msg)?;
    let on_ready = |node| drop(tokio::spawn(reload_on_hangup(hangups, node, options.from, started_with)));
    run_node(config, start, None, on_ready, stop).await.map_err(Error::msg)
}

pub async fn run_node(
    config: Config,
    start: StartFlags,
    setup: Option<Setup>,
    on_ready: impl FnOnce(Node),
    stop: impl Future<Output = ()>,
) -> Result<ExitCode, String> {
    consort_server::raise_fd_limit(config.limits.max_clients);
    consort_server::set_page_release(release_pages);
    tokio::spawn(release_memory());
    notify_systemd(&[NotifyState::Status("opening the data folder, or waiting for the other nodes")]);
    let on_ready = |node| {
        notify_systemd(&[NotifyState::Ready, NotifyState::Status("running")]);
        on_ready(node);
    };
    let outcome = consort_server::run(config, start, WRITE_BACKUP, setup, on_ready, stop).await;
    outcome.map(|()| ExitCode::SUCCESS).map_err(|failure| failure.to_string())
}

async fn reload_on_hangup(mut hangups: Signal, node: Node, sources: ConfigArgs, started_with: Config) {
    while hangups.recv().await.is_some() {
        tracing::info!(signal = "SIGHUP", "reloading");
        let reloaded = configuration(&sources).and_then(|config| {
            let settings = started_with.changes_needing_restart(&config).join(", ");
            if !settings.is_empty() {
                tracing::warn!(settings, "changed settings take effect only after a restart");
            }
            Ok(node.reload(&config)?)
        });
        let status = match reloaded {
            Ok(()) => "running",
            Err(error) => {
                tracing::error!(error = %format_args!("{error:#}"), "reload failed; the affected settings are unchanged");
                "running; the last reload failed"
            }
        };
        notify_systemd(&[NotifyState::Status(status)]);
    }
}

/// Does nothing unless systemd has set `NOTIFY_SOCKET`.
fn notify_systemd(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "cannot notify systemd");
    }
}

const WRITE_BACKUP: consort_server::BackupWriter = |config, batches| {
    let access = consort_backup::Access { instance_credentials: config.backup.instance_credentials };
    let destination = config.backup.destination.as_deref().unwrap_or_default();
    let warn = |reason: String| tracing::warn!(reason, "backup.recipients_file is not set");
    let recipients_file = config.backup.recipients_file.clone();
    // The system call filter of Redis' systemd unit kills a process that changes a priority.
    let may_lower_priority = config.redis.is_none();
    consort_backup::save(
        destination,
        access,
        recipients_file,
        &config.cluster,
        may_lower_priority,
        batches,
        warn,
    )
    .map_err(std::io::Error::other)
};

/// The allocator returns freed memory to the system only during a later call. Without this task, a node that
/// applies a long log and then idles would hold twice the memory it needs.
async fn release_memory() {
    let mut timer = tokio::time::interval(std::time::Duration::from_secs(1));
    loop {
        timer.tick().await;
        release_pages(false);
    }
}

fn release_pages(at_once: bool) {
    // SAFETY: `mi_collect` may be called from any thread at any time.
    #[allow(unsafe_code)]
    unsafe {
        libmimalloc_sys::mi_collect(at_once);
    }
}

/// Completes at the first SIGINT, SIGTERM or SIGQUIT or, with `with_stdin`, when standard input closes. A
/// second signal exits the process immediately.
pub fn stop_signal(with_stdin: bool) -> Result<impl Future<Output = ()>, String> {
    let failed = |error: std::io::Error| format!("cannot listen for signals: {error}");
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
    let mut quit = signal(SignalKind::quit()).map_err(failed)?;
    let mut input = with_stdin.then(stdin_closed);
    Ok(async move {
        let reason = tokio::select! {
            _ = interrupt.recv() => "SIGINT",
            _ = terminate.recv() => "SIGTERM",
            _ = quit.recv() => "SIGQUIT",
            () = async {
                match input.take() {
                    Some(ended) => drop(ended.await),
                    None => std::future::pending().await,
                }
            } => "end of standard input",
        };
        tracing::info!(reason, "stopping: transferring leadership");
        notify_systemd(&[NotifyState::Stopping, NotifyState::Status("transferring leadership")]);
        tokio::spawn(async move {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
                _ = quit.recv() => {}
            }
            tracing::warn!("second signal: stopping immediately");
            std::process::exit(1);
        });
    })
}

/// Completes when standard input closes. Uses a blocking thread, because stdin can be any kind of file.
pub fn stdin_closed() -> tokio::sync::oneshot::Receiver<()> {
    let (ended, input) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        let mut buffer = [0; 64];
        while matches!(std::io::stdin().read(&mut buffer), Ok(read) if read > 0) {}
        let _ = ended.send(());
    });
    input
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_field_value_pairs() {
        assert_eq!(pair("a.b=c=d"), Ok(("a.b".into(), "c=d".into())));
        assert!(pair("a").is_err());
    }
}
