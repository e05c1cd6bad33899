//! Applies Redis' users and parameters and loads its data, before the node admits clients.
//!
//! It applies only the users and shared settings that have changed in its configuration, so that its restart
//! undoes no command, and needs no majority.

use std::path::Path;
use std::time::{Duration, Instant};

use consort_client::connection::{Connection, Login};
use consort_client::status::{Status, text};
use consort_resp::{ErrorCode, Value};
use consort_server::config::MaxMemory;
use consort_server::config::parameter::Parameter;
use consort_server::config::redis_server::RedisServer;
use consort_server::{RedisFolder, applied};

/// The parameters that have catalogue records of their own, with their defaults.
const STORED: [(&str, &str); 2] = [("maxmemory-policy", "noeviction"), ("notify-keyspace-events", "")];
/// The parameters that could interrupt a load.
const LIMITS: [&str; 3] = ["maxmemory", "maxmemory-clients", "timeout"];
const PASSWORD: &str = "requirepass";
/// The node answers only after it has read its log, which may take any time.
const NO_TIMEOUT: Duration = Duration::MAX;
/// The largest share with which a node can still restart.
const MEMORY_FOR_LOADING: MaxMemory = MaxMemory::Percent(75);
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

pub async fn run(server: &RedisServer, folder: &RedisFolder, login: &Login) -> Result<(), String> {
    let has_peers = tokio::select! {
        ready = call(login, &["DBSIZE"]) => ready.and(has_peers(login).await)?,
        found = await_peers(login) => found.map(|()| true)?,
    };
    let (data, current) = (&server.config.data, stored_settings(server));
    let earlier = match () {
        // The file of a node that has lost its disk may be older than the cluster's users and passwords.
        () if applied::has_just_joined(data)? => current.clone(),
        // A first start that did not finish has left its record, but not its catalogue.
        () if folder.is_new => applied::Digests::new(),
        () => applied::load(data)?,
    };
    let is_changed = |name: &str| earlier.get(name) != current.get(name);
    if has_peers && earlier != current {
        // Until there is a majority, restoring the former file must still help.
        tracing::info!("changed users and shared settings need a majority; undo them to start without one");
        call(login, &["DBSIZE"]).await?;
    }
    let mut pending = earlier.clone();
    pending.extend(current.clone());
    pending.iter_mut().filter(|(name, _)| is_changed(name)).for_each(|(_, digest)| digest.clear());
    applied::store(data, &pending)?;

    // What has left the configuration must leave the catalogue too.
    let mut users = server.users.clone();
    for name in earlier.keys().filter(|name| !current.contains_key(*name) && *name != PASSWORD) {
        match STORED.iter().find(|(stored, _)| stored == name) {
            Some((name, default)) => drop(call(login, &["CONFIG", "SET", name, default]).await?),
            None if name == "user default" => {
                let password =
                    server.config.password.current().map_or("nopass".into(), |it| format!(">{it}"));
                let rules = ["reset", "on", "~*", "&*", "+@all", &password].map(String::from);
                users.insert("default".into(), rules.into());
            }
            None => drop(call(login, &["ACL", "DELUSER", name.trim_start_matches("user ")]).await?),
        }
    }
    for (name, rules) in users.iter().filter(|(name, _)| is_changed(&format!("user {name}"))) {
        let command = ["ACL", "SETUSER", name].into_iter().chain(rules.iter().map(String::as_str));
        call(login, &Vec::from_iter(command)).await.map_err(|reason| format!("user {name}: {reason}"))?;
    }
    if !users.contains_key("default") {
        // On a new folder, the password is this node's own, and must not replace that of a cluster.
        apply_password(server, is_changed(PASSWORD) && !folder.is_new, login).await?;
    }

    let file = server.files.existing.first().filter(|_| folder.is_new);
    let limit = server.config.maxmemory.bytes();
    if let Some(file) = file {
        // Like Redis, the node loads all keys and only then applies its limits.
        let raised = if limit == 0 { 0 } else { limit.max(MEMORY_FOR_LOADING.bytes()) };
        set_limits(login, [raised.to_string(), "auto".into(), "0".into()]).await?;
        let advice = "To start without it, move it away; consort backup restore has more options";
        load(file, login)
            .await
            .map_err(|reason| format!("cannot load {}: {reason}\n{advice}", file.display()))?;
    }
    // An eviction policy would have dropped keys during the load.
    for (name, value) in server.parameters.iter().filter(|(name, _)| is_changed(name)) {
        call(login, &["CONFIG", "SET", name, value]).await?;
    }
    if file.is_some() {
        let values = server.config.observable_values();
        let shown = |name: &str| Parameter::find(name).map(|it| it.show(&values[name])).unwrap_or_default();
        set_limits(login, LIMITS.map(shown)).await?;
    }
    applied::store(data, &current)?;
    call(login, &["CONFIG", "RESETSTAT"]).await?;
    call(login, &["SLOWLOG", "RESET"]).await?;
    Ok(folder.finish()?)
}

/// The configuration's part of the catalogue.
fn stored_settings(server: &RedisServer) -> applied::Digests {
    let parameters =
        STORED.iter().filter_map(|(name, _)| Some((*name, server.parameters.get(*name)?.clone())));
    let password = server.config.password.current().or(server.clears_password.then(String::new));
    let values = parameters.chain(password.map(|text| (PASSWORD, text)));
    let digests = values.map(|(name, value)| (name.into(), applied::digest(&value)));
    digests.chain(applied::of_users(&server.users)).collect()
}

async fn set_limits(login: &Login, values: [String; 3]) -> Result<(), String> {
    let pairs = LIMITS.into_iter().zip(&values).flat_map(|(name, value)| [name, value.as_str()]);
    call(login, &Vec::from_iter(["CONFIG", "SET"].into_iter().chain(pairs).chain(["LOCAL"]))).await.map(drop)
}

async fn has_peers(login: &Login) -> Result<bool, String> {
    let status = Status::parse(&call(login, &["CONSORT", "STATUS"]).await?);
    Ok(status.ok_or("cannot read the node's status")?.nodes.len() > 1)
}

/// Gives a lone node time to answer first: while it reads its log, it may list members that have left.
async fn await_peers(login: &Login) -> Result<(), String> {
    loop {
        tokio::time::sleep(REPORT_INTERVAL).await;
        if has_peers(login).await? {
            return Ok(());
        }
    }
}

/// A changed `requirepass` replaces whatever commands have put in its place. An unchanged one only ends
/// `nopass`.
async fn apply_password(server: &RedisServer, is_changed: bool, login: &Login) -> Result<(), String> {
    let Value::Array(users) = call(login, &["ACL", "LIST"]).await? else {
        return Err("cannot list the users".into());
    };
    let is_open =
        |line: String| line.starts_with("user default ") && line.split(' ').any(|rule| rule == "nopass");
    let is_open = users.iter().filter_map(text).any(is_open);
    let password = server.config.password.current().unwrap_or_default();
    let is_due = match password.is_empty() {
        true => !is_open && is_changed && server.clears_password,
        false => is_open || (is_changed && call(login, &["AUTH", "default", &password]).await.is_err()),
    };
    if is_due {
        call(login, &["CONFIG", "SET", PASSWORD, &password]).await?;
    } else if password.is_empty() && !is_open {
        tracing::warn!("an earlier password still applies; CONFIG SET requirepass \"\" removes it");
    }
    Ok(())
}

async fn load(file: &Path, login: &Login) -> Result<(), String> {
    let (path, own) = (Path::new(".").join(file), login.clone());
    let (done, mut outcome) = tokio::sync::oneshot::channel();
    // Reading the file blocks.
    std::thread::spawn(move || done.send(crate::in_runtime(consort_backup::cli::load(&path, own))));
    loop {
        let info = text(&call(login, &["INFO", "keyspace"]).await?).unwrap_or_default();
        let counts =
            info.split([':', ',']).filter_map(|part| part.strip_prefix("keys=")?.parse::<u64>().ok());
        tracing::info!(keys = counts.sum::<u64>(), "loading {}", file.display());
        if let Ok(outcome) = tokio::time::timeout(REPORT_INTERVAL, &mut outcome).await {
            return outcome.map_err(|error| error.to_string())?.map(drop);
        }
    }
}

/// Waits while the cluster is unavailable. Every command here may run twice.
async fn call(login: &Login, command: &[&str]) -> Result<Value, String> {
    let mut reported = Instant::now();
    loop {
        match Connection::open("this node", login, NO_TIMEOUT).await?.request(command, NO_TIMEOUT).await? {
            Value::Error(reason) if !ErrorCode::of(&reason).is_some_and(ErrorCode::is_unavailable) => {
                return Err(reason.into_owned());
            }
            Value::Error(reason) if reported.elapsed() >= REPORT_INTERVAL => {
                tracing::warn!(%reason, "waiting for the cluster before clients are admitted");
                reported = Instant::now();
            }
            Value::Error(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            reply => return Ok(reply),
        }
    }
}
