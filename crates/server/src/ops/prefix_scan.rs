//! The keys under a prefix, looked through some thousands at a time, on behalf of changes of keyspaces.
//!
//! *Before one is made*: is there a key that it would hide? Keys are not moved from one keyspace to another: what stands under the
//! prefix stays where it is, and would be seen by nobody until the new keyspace is dropped. A key may be written after that, before
//! the writer's node knows of the keyspace. So it is looked again once all nodes know, and whoever made the keyspace is told of such a key.
//!
//! *Before one is dropped* that shares its groups with others, as keyspaces of the strategy `raft` do: its keys are deleted. Those of
//! a keyspace with groups of its own go with the groups. Here, too: a key that is written meanwhile may stay behind.

use std::rc::Rc;

use bytes::Bytes;
use consort_core::PartitionId;
use consort_data::{Command, Home, Homes, Route};
use consort_replication::catalogue::{Catalogue, Change};
use consort_replication::model::policy::Policy;
use consort_replication::model::request::{Call, Reply};
use consort_resp::Value;

use crate::client::dispatch::home_after;
use crate::ops::partial::failed_after;
use crate::worker::{Routed, Worker};

/// Keys that a step looks at.
const SCANNED_AT_ONCE: &str = "2000";
/// Keys that one command deletes.
const DELETED_AT_ONCE: usize = 256;

/// Who was asked, and by what it was chosen.
type Asked = (PartitionId, Routed);

/// Makes a change, unless it would hide keys, and deletes the keys of a keyspace before that is dropped. If the change says where keys
/// belong, all nodes that can be reached go by it when this ends. `make` makes it up for the catalogue as it is then.
///
/// # Errors
/// Such a key; or why the change cannot be made, and how many keys are deleted all the same. Or the keyspace is made and hides a key
/// that was written meanwhile.
pub async fn change(
    worker: &Rc<Worker>,
    change: &Change,
    make: &dyn Fn(&Catalogue) -> Result<Change, String>,
) -> Result<(), String> {
    let mut deleted = 0;
    if !prefix_of(change).is_empty() {
        worker.confirmed().await?;
    }
    let around = Homes::keyspace_of(&*worker.node.context.cluster.state().placement, prefix_of(change));
    let done = match prepare(worker, change, around, &mut deleted).await {
        Ok(()) => worker.change(make).await,
        Err(reason) => Err(reason),
    };
    let catalogue = done.map_err(|reason| match deleted {
        0 => reason,
        _ => failed_after(&format!("{deleted} keys were deleted, and the keyspace may still exist"), &reason),
    })?;
    #[cfg(feature = "planted-bugs")]
    if crate::base::planted::has(crate::base::planted::Mutant::ToldBeforeAllKnow) {
        return Ok(());
    }
    // What is told of keys whoever leads them tells.
    if says_where_keys_belong(change) || matches!(change, Change::Told(_)) {
        worker.wait_until_known(catalogue.epoch).await;
    }
    let Change::CreateKeyspace { prefix, policy, .. } = change else { return Ok(()) };
    worker.wait_until_counted(prefix).await;
    let hidden = match settle(worker, around).await {
        Ok(()) => hidden_by(worker, &catalogue, around, prefix, policy).await,
        Err(reason) => Err(reason),
    };
    match hidden {
        Ok(None) => Ok(()),
        Ok(Some(key)) => Err(format!(
            "UNKNOWN the keyspace is made, but keys with this prefix were written meanwhile, such as \
             '{key}', and it hides them: drop it to see them again, and stop writing them before you \
             make it"
        )),
        Err(reason) => Err(failed_after(
            "the keyspace is made, but whether it hides keys that were written meanwhile is not known",
            &reason,
        )),
    }
}

/// A key that a keyspace with this prefix and policy hides, or would hide: it stands in the groups of `around`, the keyspace that the
/// prefix was in, and is in the new one by the longest prefix of the catalogue.
async fn hidden_by(
    worker: &Rc<Worker>,
    catalogue: &Catalogue,
    around: u16,
    prefix: &[u8],
    policy: &Policy,
) -> Result<Option<String>, String> {
    if around == 0 && *policy == Policy::Raft {
        // They share their groups.
        return Ok(None);
    }
    let keyspace_of = |key: &[u8]| catalogue.keyspace_of(key).map(|(prefix, _)| prefix);
    let mut hidden = None;
    for_each_page(worker, around, prefix, async |_, keys| {
        let found = keys.iter().find(|key| keyspace_of(key) == keyspace_of(prefix));
        hidden = found.map(|key| consort_resp::Escaped(key).to_string());
        Ok(hidden.is_none())
    })
    .await?;
    Ok(hidden)
}

/// What the groups of a keyspace had taken before their leaders heard of the change, and not committed yet, is seen by reads after this.
async fn settle(worker: &Rc<Worker>, keyspace: u16) -> Result<(), String> {
    let (placement, routed) = (worker.placement(), worker.routed());
    for partition in placement.all().filter(|partition| partition.keyspace() == keyspace) {
        // A transaction sees all that is under way, and is answered when that is certain.
        let call = Call::Transaction { commands: Vec::new(), watches: Vec::new() };
        match worker.ask_chosen((partition, routed), call, worker.deadline()).await {
            Reply::Done(_) => {}
            Reply::Refused(text) | Reply::Unknown(text) => return Err(text),
        }
    }
    Ok(())
}

async fn prepare(
    worker: &Rc<Worker>,
    change: &Change,
    around: u16,
    deleted: &mut usize,
) -> Result<(), String> {
    #[cfg(feature = "planted-bugs")]
    if crate::base::planted::has(crate::base::planted::Mutant::DroppedKeysStay) {
        return Ok(());
    }
    let known = || worker.node.context.cluster.state().catalogue.clone();
    let Some(catalogue) = known() else { return Ok(()) };
    match change {
        // Its keys are now in the keyspace of the longest prefix that this one has. That there is one already, the catalogue says.
        Change::CreateKeyspace { prefix, policy, .. } if !catalogue.keyspaces.contains_key(prefix) => {
            match hidden_by(worker, &catalogue, around, prefix, policy).await? {
                Some(key) => Err(format!(
                    "ERR there are keys with this prefix, such as '{key}', and the new keyspace would hide them: move or delete them first"
                )),
                None => Ok(()),
            }
        }
        // The empty prefix is refused by the catalogue.
        Change::DropKeyspace { prefix } if around == 0 && !prefix.is_empty() => {
            let since = |catalogue: &Catalogue| Some(catalogue.keyspaces.get(prefix)?.since);
            let Some(dropped) = since(&catalogue) else { return Ok(()) };
            for_each_page(worker, around, prefix, async |asked, keys| {
                for some in keys.chunks(DELETED_AT_ONCE) {
                    // Others may be made within it meanwhile, whose keys stay, though this node has not heard of them; or it is dropped, and made anew.
                    let catalogue = worker.confirmed().await?;
                    if since(&catalogue) != Some(dropped) {
                        return Err("ERR somebody else has dropped the keyspace meanwhile".into());
                    }
                    let is_own =
                        |key: &&Bytes| catalogue.keyspace_of(key).is_some_and(|(of, _)| of == prefix);
                    let own: Vec<Bytes> = some.iter().filter(is_own).cloned().collect();
                    if !own.is_empty() {
                        delete(worker, asked, &own).await?;
                        *deleted += own.len();
                    }
                }
                Ok(true)
            })
            .await
        }
        _ => Ok(()),
    }
}

/// Does it say of some keys that they belong elsewhere, or what their keyspace promises?
fn says_where_keys_belong(change: &Change) -> bool {
    use consort_replication::catalogue::Change::{AlterKeyspace, CreateKeyspace, DropKeyspace};
    matches!(change, CreateKeyspace { .. } | AlterKeyspace { .. } | DropKeyspace { .. })
}

fn prefix_of(change: &Change) -> &[u8] {
    match change {
        Change::CreateKeyspace { prefix, .. } | Change::DropKeyspace { prefix } => prefix,
        _ => b"",
    }
}

/// Goes through all keys with this prefix in the groups of a keyspace, some at a time, with where they were asked for, until `take` says that it
/// has enough.
async fn for_each_page(
    worker: &Rc<Worker>,
    keyspace: u16,
    prefix: &[u8],
    mut take: impl AsyncFnMut(Asked, Vec<Bytes>) -> Result<bool, String>,
) -> Result<(), String> {
    let command = Command::lookup(b"scan").expect("SCAN is a command");
    let cursor = |home: Home| Bytes::from(consort_data::route::scan_cursor(home).to_string());
    let mut at = cursor(Home { keyspace, slot: 0 });
    loop {
        let text = |word: &'static str| Bytes::from_static(word.as_bytes());
        let (pattern, count) = (pattern(prefix), text(SCANNED_AT_ONCE));
        let arguments = vec![text("SCAN"), at, text("MATCH"), pattern, text("COUNT"), count];
        // Partitions are split meanwhile: each page is asked for where it is by now.
        let (placement, routed) = (worker.placement(), worker.routed());
        let Ok(Route::Home(home)) = consort_data::route(command, &arguments, &*placement, 0) else {
            unreachable!("SCAN goes where its cursor stands")
        };
        let asked = (placement.at(home), routed);
        let reply = ask(worker, asked, command, arguments).await?;
        let Value::Array(parts) = reply else { return Err(unreadable(&reply)) };
        let [Value::Bulk(next), Value::Array(keys)] = &parts[..] else {
            return Err("ERR the keys could not be looked through".into());
        };
        let keys = keys.iter().filter_map(|key| match key {
            Value::Bulk(key) => Some(key.clone()),
            _ => None,
        });
        if !take(asked, keys.collect()).await? {
            return Ok(());
        }
        at = next.clone();
        if at.as_ref() == b"0" {
            // One that was never split takes its end for that of all.
            let after = home_after(&placement, asked.0).filter(|home| home.keyspace == keyspace);
            let Some(home) = after else { return Ok(()) };
            at = cursor(home);
        }
    }
}

async fn delete(worker: &Rc<Worker>, asked: Asked, keys: &[Bytes]) -> Result<(), String> {
    let command = Command::lookup(b"del").expect("DEL is a command");
    let arguments = std::iter::once(Bytes::from_static(b"DEL")).chain(keys.iter().cloned()).collect();
    match ask(worker, asked, command, arguments).await? {
        Value::Integer(_) => Ok(()),
        other => Err(unreadable(&other)),
    }
}

async fn ask(
    worker: &Rc<Worker>,
    asked: Asked,
    command: &'static Command,
    arguments: Vec<Bytes>,
) -> Result<Value, String> {
    let call = Call::Command { command, arguments, token: None };
    match worker.ask_chosen(asked, call, worker.deadline()).await {
        Reply::Done(value) => Ok(value),
        Reply::Refused(text) => Err(text),
        Reply::Unknown(text) => Err(format!("UNKNOWN {text}")),
    }
}

fn unreadable(reply: &Value) -> String {
    match reply {
        Value::Error(text) => text.clone().into_owned(),
        other => format!("ERR the keys could not be looked through: {other:?}"),
    }
}

/// What all keys with the prefix match, and no others.
pub fn pattern(prefix: &[u8]) -> Bytes {
    let special = |byte: &u8| matches!(byte, b'*' | b'?' | b'[' | b']' | b'\\' | b'^' | b'-');
    let escape = |byte: &u8| special(byte).then_some(b'\\');
    let literal = prefix.iter().flat_map(|byte| escape(byte).into_iter().chain([*byte]));
    literal.chain([b'*']).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_takes_a_prefix_as_it_is() {
        assert_eq!(pattern(b"a:[*]"), &b"a:\\[\\*\\]*"[..]);
        assert_eq!(pattern(b"\xe2\x82:"), &b"\xe2\x82:*"[..]);
        assert_eq!(pattern(b""), &b"*"[..]);
    }
}
