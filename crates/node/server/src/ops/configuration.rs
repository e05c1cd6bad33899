//! Carries out the commands that change users and settings, and those that use Redis' files for them.

use std::cell::Cell;
use std::fs::{self, File};
use std::path::Path;

use consort_admin::command::{ConfigEdit, Edit};
use consort_admin::operation::ConfigFile;
use consort_cluster::catalogue::Catalogue;
use consort_cluster::model::refusal::Refusal;
use consort_config::RedisMode;
use consort_config::redis_server::UserRules;
use consort_config::redis_server::rewrite::rewrite;
use consort_datadir::redis_server::applied;
use consort_resp::Value;
use consort_state::Context;
use consort_state::users::PROPAGATION_TIMEOUT;

use crate::ops::catalogue::{change_catalogue, confirmed_catalogue, wait_until_applied};
use crate::ops::error::OpError;
use crate::worker::Worker;

/// Keeps a file and the record of its contents in step.
static FILES: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

pub async fn edit_users(worker: &Worker, edit: &Edit) -> Result<Value, OpError> {
    let reply = Cell::new(Value::OK);
    let change = |catalogue: &Catalogue| {
        let (change, answer) = edit.change(catalogue, &worker.node.context.users)?;
        reply.set(answer);
        Ok(change)
    };
    let epoch = change_catalogue(worker, &change).await?.epoch;
    let _ = tokio::time::timeout(PROPAGATION_TIMEOUT, wait_until_applied(worker, epoch)).await;
    Ok(reply.into_inner())
}

pub async fn set(worker: &Worker, edit: ConfigEdit) -> Result<Value, OpError> {
    let context = &worker.node.context;
    let epoch = change_catalogue(worker, &|catalogue| Ok(edit.change(catalogue, context))).await?.epoch;
    if edit.password.is_some() {
        context.settings.set_password(edit.password);
    }
    wait_until_applied(worker, epoch).await;
    Ok(Value::OK)
}

pub async fn use_file(worker: &Worker, action: ConfigFile) -> Result<Value, OpError> {
    let _alone = FILES.lock().await;
    match action {
        ConfigFile::SaveUsers => {
            // Outdated users in the file would come back with the next `ACL LOAD`.
            confirmed_catalogue(worker).await?;
            with_files(worker, save_users).await?;
        }
        ConfigFile::Rewrite(lines) => {
            with_files(worker, move |_, redis| {
                let text =
                    fs::read(&redis.file).map_err(|error| format!("Rewriting config file: {error}"))?;
                Ok(applied::replace_configuration(&redis.file, &rewrite(&text, &lines))?)
            })
            .await?;
        }
        ConfigFile::LoadUsers => {
            let (listed, kept) = with_files(worker, |_, redis| {
                let listed = redis.read_users(File::open(redis.acl_file().unwrap_or_default()))?;
                Ok((listed, redis.inline_users.clone()))
            })
            .await?;
            let edit = Edit::Replace { listed: listed.clone(), kept };
            if let Err(refusal) = edit.check() {
                return Ok(refusal);
            }
            edit_users(worker, &edit).await?;
            let recorded = with_files(worker, move |context, redis| record_users(context, redis, &listed));
            recorded.await.map_err(|error| error.after("the users were loaded"))?;
        }
    }
    Ok(Value::OK)
}

async fn with_files<T: Send + 'static>(
    worker: &Worker,
    work: impl FnOnce(&Context, &RedisMode) -> Result<T, String> + Send + 'static,
) -> Result<T, OpError> {
    let node = worker.node.clone();
    let run = move || work(&node.context, &node.context.config.redis.clone().unwrap_or_default());
    let outcome =
        tokio::task::spawn_blocking(run).await.map_err(|error| OpError::unknown(error.to_string()))?;
    outcome.map_err(|reason| Refusal::generic(reason.replace('\n', "; ")).into())
}

fn save_users(context: &Context, redis: &RedisMode) -> Result<(), String> {
    let mut users = context.users.all();
    users.retain(|(name, _)| !redis.inline_users.iter().any(|inline| name == inline.as_bytes()));
    let lines =
        users.iter().flat_map(|(name, user)| [b"user ", &name[..], b" ", &user.text()[..], b"\n"].concat());
    let text = Vec::from_iter(lines);
    // A file that cannot be read would prevent the next start.
    let saved = redis.read_users(Ok(&text[..]))?;
    applied::replace_configuration(Path::new(redis.acl_file().unwrap_or_default()), &text)?;
    record_users(context, redis, &saved)
}

/// The next start must not take the file's new contents for an edit, which would undo later commands.
fn record_users(context: &Context, redis: &RedisMode, users: &UserRules) -> Result<(), String> {
    let mut digests = applied::load(&context.config.data)?;
    digests.retain(|name, _| name.strip_prefix("user ").is_none_or(|user| redis.inline_users.contains(user)));
    digests.extend(applied::of_users(users));
    Ok(applied::store(&context.config.data, &digests)?)
}
