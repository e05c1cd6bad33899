//! Applies Redis' users and parameters and loads its data, before the node admits clients.
//!
//! A lone node applies all of them, as Redis does. One with other members applies only what has changed in
//! its configuration, so that its restart undoes nothing for the cluster, and needs no majority.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use consort_client::connection::{Connection, Login};
use consort_client::status::{Status, text};
use consort_resp::{ErrorCode, Value};
use consort_server::RedisFolder;
use consort_server::config::MaxMemory;
use consort_server::config::redis_server::RedisServer;

/// The parameters that the catalogue stores, with their defaults.
const STORED: [(&str, &str); 2] = [("maxmemory-policy", "noeviction"), ("notify-keyspace-events", "")];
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
    let current = stored_settings(server);
    // The file of a node that has lost its disk may be older than the cluster's users and passwords.
    let earlier = if folder.has_just_joined()? { current.clone() } else { folder.settings()? };
    let is_changed = |name: &str| earlier.get(name) != current.get(name);
    let is_due = |name: &str| !has_peers || is_changed(name);
    if has_peers && earlier != current {
        // Until there is a majority, restoring the former file must still help.
        tracing::info!("changed users and shared settings need a majority; undo them to start without one");
        call(login, &["DBSIZE"]).await?;
    }
    let mut pending = earlier.clone();
    pending.extend(current.clone());
    pending.iter_mut().filter(|(name, _)| is_changed(name)).for_each(|(_, digest)| digest.clear());
    folder.record_settings(&pending)?;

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
    for (name, rules) in users.iter().filter(|(name, _)| is_due(&format!("user {name}"))) {
        let command = ["ACL", "SETUSER", name].into_iter().chain(rules.iter().map(String::as_str));
        call(login, &Vec::from_iter(command)).await.map_err(|reason| format!("user {name}: {reason}"))?;
    }
    if !users.contains_key("default") {
        // `CONFIG SET` is refused once the default user has rules of its own.
        if server.clears_password
            && is_due(PASSWORD)
            && call(login, &["CONFIG", "SET", PASSWORD, ""]).await.is_err()
        {
            call(login, &["ACL", "SETUSER", "default", "nopass"]).await?;
        }
        apply_password(server.config.password.current(), is_due(PASSWORD), login).await?;
    }

    let file = server.files.existing.first().filter(|_| folder.is_new);
    let limit = server.config.maxmemory.bytes();
    if let Some(file) = file {
        // Like Redis, the node loads all keys and only then applies its limit.
        let raised = if limit == 0 { 0 } else { limit.max(MEMORY_FOR_LOADING.bytes()) };
        call(login, &["CONFIG", "SET", "maxmemory", &raised.to_string()]).await?;
        let advice = "To start without it, move it away; consort backup restore has more options";
        load(file, login)
            .await
            .map_err(|reason| format!("cannot load {}: {reason}\n{advice}", file.display()))?;
    }
    // An eviction policy would have dropped keys during the load.
    for (name, value) in
        server.parameters.iter().filter(|(name, _)| !current.contains_key(*name) || is_due(name))
    {
        call(login, &["CONFIG", "SET", name, value]).await?;
    }
    if file.is_some() {
        call(login, &["CONFIG", "SET", "maxmemory", &limit.to_string()]).await?;
    }
    folder.record_settings(&current)?;
    call(login, &["CONFIG", "RESETSTAT"]).await?;
    call(login, &["SLOWLOG", "RESET"]).await?;
    Ok(folder.finish()?)
}

/// The configuration's part of the catalogue, as [`RedisFolder::settings`] lists it.
fn stored_settings(server: &RedisServer) -> BTreeMap<String, String> {
    let users = server.users.iter().map(|(name, rules)| (format!("user {name}"), rules.join("\n")));
    let parameters =
        STORED.iter().filter_map(|(name, _)| Some((name.to_string(), server.parameters.get(*name)?.clone())));
    let password = server.config.password.current().map(|text| (PASSWORD.into(), text));
    users.chain(parameters).chain(password).map(|(name, value)| (name, RedisFolder::digest(&value))).collect()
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

/// As in Redis, a start ends whatever `ACL SETUSER` has put in the place of `requirepass`. Unless that
/// is due, it only ends `nopass`.
async fn apply_password(password: Option<String>, is_due: bool, login: &Login) -> Result<(), String> {
    let Value::Array(users) = call(login, &["ACL", "LIST"]).await? else {
        return Err("cannot list the users".into());
    };
    let is_open =
        |line: String| line.starts_with("user default ") && line.split(' ').any(|rule| rule == "nopass");
    let is_open = users.iter().filter_map(text).any(is_open);
    let Some(password) = password else {
        if !is_open {
            tracing::warn!("an earlier password still applies; CONFIG SET requirepass \"\" removes it");
        }
        return Ok(());
    };
    if is_open || (is_due && call(login, &["AUTH", "default", &password]).await.is_err()) {
        call(login, &["ACL", "SETUSER", "default", "resetpass", &format!(">{password}")]).await?;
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
