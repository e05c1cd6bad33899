//! Paged scans of the keys under a prefix, for keyspace changes.
//!
//! *Creating a keyspace* first checks that it would hide no keys. Without `ADOPT` no keys are moved, so
//! existing ones under the prefix would be invisible until the new keyspace is dropped. A client may write
//! one after that scan, so the prefix is then [reserved](super::reservation) and scanned again.
//! Idempotency tokens do not name their keys, so any token of the enclosing keyspace may belong to a key that
//! the prefix once had. If there are tokens, the keyspace is therefore created by a move, which copies them.
//!
//! *Dropping a keyspace* that shares its groups with others, as `raft` keyspaces do, first deletes its keys.
//! A keyspace with its own groups loses its keys with them. Here too, a concurrently written key may be left
//! behind.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use consort_cluster::catalogue::{Catalogue, Change, MoveChange, MoveOrder};
use consort_cluster::model::consistency::Consistency;
use consort_cluster::model::cross_group::{TransactionRequest, Verb};
use consort_cluster::model::keyspace_move::{MoveReply, MoveVerb};
use consort_cluster::model::policy::Policy;
use consort_cluster::model::refusal::Refusal;
use consort_cluster::model::replica_set::{Level, Quorum};
use consort_cluster::model::request::{Admin, Call, Reply, RequestOptions};
use consort_cluster::model::version::Version;
use consort_data::database::{self, Selection};
use consort_data::{Command, KeyLocation, KeyLocator, Route};
use consort_process::planted;
use consort_process::scan::pattern;
use consort_resp::Value;
use consort_session::node::Routed;
use consort_types::{CATALOGUE, NodeId, PartitionId};
use futures_util::future::{join_all, try_join_all};

use crate::ops::catalogue::{
    NOT_READ, change_catalogue, confirmed_catalogue, wait_until_applied, wait_until_counted,
};
use crate::ops::error::OpError;
use crate::ops::keyspace_move::preflight;
use crate::ops::reservation::{Reservation, enforce};
use crate::worker::Worker;

const SCAN_COUNT: &str = "2000";
const ALL_SLOTS: (u16, u16) = (0, consort_data::slot::SLOTS - 1);
const POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(20);
const DELETE_BATCH: usize = 256;

/// A partition, and the placement from which it was chosen.
type Target = (PartitionId, Routed);
/// The keyspace to scan, and the options of those reads.
type Source<'a> = (u16, &'a RequestOptions);

/// Applies a catalogue change unless it would hide keys, deleting a keyspace's keys before it is dropped. If
/// the change affects keyspaces, every reachable node has applied it when this returns.
pub async fn change(
    worker: &Rc<Worker>,
    change: &Change,
    build_change: &dyn Fn(&Catalogue) -> Result<Change, Refusal>,
) -> Result<(), OpError> {
    // A keyspace's further options follow its creation or alteration, which decides the steps here.
    let change = match change {
        Change::Sequence(changes) => changes.first().unwrap_or(change),
        _ => change,
    };
    let mut deleted = 0;
    if let Some(order) = change.move_order() {
        preflight::check(worker, &*confirmed_catalogue(worker).await?, order, false).await?;
    }
    let state = || worker.node.context.cluster.state();
    let local_epoch = || state().catalogue.as_ref().map(|catalogue| catalogue.epoch);
    let find_enclosing = || KeyLocator::keyspace_of(&*state().placement, prefix_of(change));
    let mut early_scan = None;
    if !prefix_of(change).is_empty() {
        // A creation only scans, so it need not wait a round trip for the catalogue unless that has changed.
        let epoch = local_epoch();
        let scan = async {
            let is_creation = matches!(change, Change::CreateKeyspace { .. });
            Ok::<_, OpError>(is_creation && prepare(worker, change, find_enclosing(), &mut 0).await.is_ok())
        };
        let ((), is_clear) = tokio::try_join!(await_cleaning(worker, prefix_of(change)), scan)?;
        early_scan = is_clear.then_some(epoch);
    }
    let enclosing = find_enclosing();
    let prepared = match early_scan == Some(local_epoch()) {
        true => Ok(()),
        false => prepare(worker, change, enclosing, &mut deleted).await,
    };
    let can_reserve = worker.placement().version >= Version::V6;
    let done = match (prepared, change) {
        (Ok(()), Change::CreateKeyspace { prefix, policy, .. })
            if can_reserve && may_hide(enclosing, policy) =>
        {
            create(worker, prefix, policy, build_change).await
        }
        (Ok(()), _) => change_catalogue(worker, build_change).await,
        (Err(reason), _) => Err(reason),
    };
    let catalogue = done.map_err(|reason| match deleted {
        0 => reason,
        _ => reason.after(&format!("{deleted} keys were deleted, and the keyspace may still exist")),
    })?;
    if planted::has(planted::Mutant::RepliesBeforeApplied) {
        return Ok(());
    }
    if changes_keyspaces(change) || matches!(change, Change::KeyspaceMove(_)) {
        wait_until_applied(worker, catalogue.epoch).await;
    }
    let Change::CreateKeyspace { prefix, policy, .. } = change else { return Ok(()) };
    if can_reserve {
        wait_until_counted(worker, prefix).await;
        return Ok(());
    }
    // Before cluster version 6, a key that was written meanwhile can only be reported.
    let check = find_key_written_meanwhile(worker, &catalogue, enclosing, prefix, policy);
    let (hidden, ()) = tokio::join!(check, wait_until_counted(worker, prefix));
    match hidden {
        Ok(None) => Ok(()),
        Ok(Some(key)) => Err(OpError::unknown(format!(
            "the keyspace was created, but it hides keys with this prefix that were written meanwhile, such \
             as {key}: drop it to see them again, and stop writing them before you create it"
        ))),
        Err(reason) => Err(reason.after(
            "the keyspace was created, but it is unknown whether it hides keys that were written meanwhile",
        )),
    }
}

/// Creates a keyspace if no key has its prefix, while the prefix is reserved.
async fn create(
    worker: &Rc<Worker>,
    prefix: &Bytes,
    policy: &Policy,
    build_change: &dyn Fn(&Catalogue) -> Result<Change, Refusal>,
) -> Result<Arc<Catalogue>, OpError> {
    // Options that are refused anyway should stop no writes.
    let local = worker.node.context.cluster.state().catalogue.clone().ok_or(NOT_READ)?;
    build_change(&local)?.apply(&local)?;
    let (reservation, catalogue) = Reservation::make(worker, prefix).await?;
    let enclosing = KeyLocator::keyspace_of(&catalogue.placement(), prefix);
    let created = async {
        enforce(worker, &catalogue, enclosing).await?;
        match find_key_written_meanwhile(worker, &catalogue, enclosing, prefix, policy).await {
            Ok(None) => {}
            Ok(Some(key)) => return Err(would_hide(&key).into()),
            Err(reason) => {
                // Another command may have created the keyspace, and so have interrupted the scan.
                confirmed_catalogue(worker).await?.check_no_keyspace(prefix)?;
                let text = format!("the keyspace was not created, because it might hide keys ({reason})");
                return Err(Refusal::try_again(text).into());
            }
        }
        // The new groups of a merged keyspace would have no use for tokens.
        let needs_move = !policy.is_merged() && has_tokens(worker, enclosing).await?;
        let build = |current: &Catalogue| {
            reservation.check(current)?;
            build_change(current).map(|change| if needs_move { as_adoption(change) } else { change })
        };
        Ok::<_, OpError>((change_catalogue(worker, &build).await?, needs_move))
    };
    let created = created.await;
    if !matches!(created, Ok((_, false))) {
        reservation.release(worker).await;
    }
    match created? {
        (catalogue, false) => Ok(catalogue),
        (_, true) => await_adoption(worker, prefix).await,
    }
}

async fn has_tokens(worker: &Worker, keyspace: u16) -> Result<bool, Refusal> {
    let placement = worker.placement();
    let ordered = placement
        .all()
        .filter(|group| group.keyspace() == keyspace && !placement.replica_sets.contains_key(group));
    let replies = ordered.map(|group| preflight::ask(worker, group, None, MoveVerb::HasTokens));
    Ok(try_join_all(replies).await?.contains(&MoveReply::HasTokens(true)))
}

/// Turns the creation of a keyspace, with its further options, into what `ADOPT` would have ordered.
fn as_adoption(creation: Change) -> Change {
    let changes = if let Change::Sequence(changes) = creation { changes } else { vec![creation] };
    let limit = changes.iter().find_map(|change| match change {
        Change::LimitMemory { limit, .. } => Some(*limit),
        _ => None,
    });
    let changes = changes.into_iter().filter_map(|change| match change {
        Change::CreateKeyspace { prefix, policy, read, regions } => {
            let order = MoveOrder { prefix, policy: Some(policy), read, limit, is_forced: false, regions };
            Some(Change::KeyspaceMove(Box::new(MoveChange::Order(order))))
        }
        Change::LimitMemory { .. } => None,
        other => Some(other),
    });
    Change::Sequence(changes.collect())
}

/// Waits for the move that creates a keyspace, because `OK` to a plain creation means that it exists.
async fn await_adoption(worker: &Worker, prefix: &[u8]) -> Result<Arc<Catalogue>, OpError> {
    const PENDING: &str = "the keyspace will exist once a move has copied the idempotency tokens to it: \
                           KEYSPACE INFO shows the progress";
    let deadline = worker.deadline();
    loop {
        let catalogue = confirmed_catalogue(worker).await.map_err(|_| OpError::unknown(PENDING))?;
        let moves = &catalogue.keyspace_moves;
        if catalogue.keyspaces.contains_key(prefix) {
            return Ok(catalogue);
        }
        if moves.order_of(prefix).is_none() {
            let reason = moves.failures.get(prefix).map_or("it was dropped meanwhile", String::as_str);
            return Err(Refusal::generic(format!("the keyspace was not created: {reason}")).into());
        }
        if worker.node.clock.time() >= deadline {
            return Err(OpError::unknown(PENDING));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// A `raft` keyspace without groups of its own uses the partitions, like the default keyspace.
fn may_hide(enclosing: u16, policy: &Policy) -> bool {
    enclosing != 0 || *policy != Policy::Raft
}

fn would_hide(key: &str) -> Refusal {
    Refusal::generic(format!(
        "there are keys with this prefix, such as {key}, and the new keyspace would hide them: add ADOPT to \
         take them over"
    ))
}

/// Confirms the catalogue, and fails if a move forbids creating or dropping this prefix. One that has ended
/// gets the request timeout to delete its old keys.
async fn await_cleaning(worker: &Worker, prefix: &[u8]) -> Result<(), OpError> {
    let deadline = worker.deadline();
    loop {
        let moves = &confirmed_catalogue(worker).await?.keyspace_moves;
        let Err(refusal) = moves.check_unrelated(prefix) else { return Ok(()) };
        if moves.active.as_ref().is_none_or(|active| active.is_undecided())
            || worker.node.clock.time() >= deadline
        {
            return Err(refusal.into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Finds a key that a keyspace with this prefix and policy hides or would hide: one that is stored in the
/// groups of the enclosing keyspace `enclosing`, but belongs to the new keyspace by longest prefix.
async fn find_hidden_key(
    worker: &Rc<Worker>,
    catalogue: &Catalogue,
    (enclosing, options): Source<'_>,
    prefix: &[u8],
    policy: &Policy,
) -> Result<Option<String>, OpError> {
    if !may_hide(enclosing, policy) {
        return Ok(None);
    }
    let keyspace_of = |key: &[u8]| catalogue.keyspace_of(key).map(|(prefix, _)| prefix);
    let placement = worker.placement();
    let groups = placement.all().filter(|partition| partition.keyspace() == enclosing);
    let scans = groups.map(|group| placement.slots_of(group).unwrap_or(ALL_SLOTS)).map(|slots| async move {
        let mut hidden = None;
        for_each_page(worker, (enclosing, options), slots, prefix, async |_, keys| {
            let found = keys.iter().find(|key| keyspace_of(key) == keyspace_of(prefix));
            hidden = found.map(|key| database::describe(key));
            Ok(hidden.is_none())
        })
        .await?;
        Ok::<_, OpError>(hidden)
    });
    Ok(try_join_all(scans).await?.into_iter().flatten().next())
}

/// Waits for the writes that a keyspace's groups accepted before their leaders applied the change, so that
/// later reads see them.
async fn await_pending_writes(worker: &Rc<Worker>, keyspace: u16) -> Result<(), OpError> {
    let (placement, routed) = (worker.placement(), worker.routed());
    let waits =
        placement.all().filter(|partition| partition.keyspace() == keyspace).map(|partition| async move {
            // An empty transaction is ordered after all pending writes, and is answered once they commit.
            let call = Call::Transaction { commands: Vec::new(), watches: Vec::new() };
            OpError::check(worker.request_with((partition, routed), call, None, worker.deadline()).await)
        });
    try_join_all(waits).await.map(drop)
}

/// Like [`find_hidden_key`], once `catalogue` has stopped writes to the prefix. Any replica of a merged
/// keyspace may hold such a key, and one that is cut off still takes more, so this fails unless all of them
/// answer.
async fn find_key_written_meanwhile(
    worker: &Rc<Worker>,
    catalogue: &Catalogue,
    enclosing: u16,
    prefix: &[u8],
    policy: &Policy,
) -> Result<Option<String>, OpError> {
    await_transactions(worker, enclosing, false).await?;
    await_pending_writes(worker, enclosing).await?;
    let (placement, deadline) = (worker.placement(), worker.deadline());
    let merged = || placement.replica_sets.iter().filter(|(group, _)| group.keyspace() == enclosing);
    let replicas: BTreeSet<NodeId> = merged().flat_map(|(_, set)| set.members.keys().copied()).collect();
    for node in replicas {
        loop {
            match worker.request(CATALOGUE, Call::Admin(Admin::Epoch { node }), deadline).await {
                Reply::Done(Value::Integer(epoch)) if epoch >= catalogue.epoch as i64 => break,
                Reply::Done(_) if worker.node.clock.time() < deadline => {
                    tokio::time::sleep(POLL_INTERVAL).await
                }
                _ => {
                    return Err(
                        Refusal::generic("a replica of the enclosing keyspace does not answer").into()
                    );
                }
            }
        }
    }
    // No read is fresh in a sloppy keyspace. A quorum of all replicas comes closest.
    if !merged().any(|(group, _)| placement.refusal(*group, Consistency::Bounded(1)).is_none()) {
        let is_leaderless = merged().any(|(_, set)| set.leaderless.is_some());
        let quorum = is_leaderless.then_some(Quorum { read: Some(Level::All), write: None });
        let options = RequestOptions { quorum, ..RequestOptions::default() };
        return find_hidden_key(worker, catalogue, (enclosing, &options), prefix, policy).await;
    }
    let confirmed_at = worker.node.clock.time();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        // The bound also limits a read's wait, so it grows. Half of the time leaves room for clock drift.
        let fresh = Consistency::Bounded(worker.node.clock.time().since(confirmed_at).as_millis() as u32 / 2);
        let options = RequestOptions { consistency: Some(fresh), wants_position: true, ..Default::default() };
        let found = find_hidden_key(worker, catalogue, (enclosing, &options), prefix, policy).await;
        if found.is_ok() || worker.node.clock.time() >= deadline {
            return found;
        }
    }
}

/// Waits for the keyspace's open transactions across groups. A group that is down is passed over, or
/// else a keyspace without a majority could not be dropped.
async fn await_transactions(worker: &Rc<Worker>, keyspace: u16, is_dropped: bool) -> Result<(), OpError> {
    let (placement, deadline) = (worker.placement(), worker.deadline());
    let mut down = Vec::new();
    let mut must_wait = |group, reply| match reply {
        Reply::Done(is_drained) => is_drained == Value::Integer(0),
        Reply::Refused(refusal) if !refusal.invites_retry() => {
            down.push(group);
            false
        }
        _ => true,
    };
    let call = TransactionRequest::new(Default::default(), Verb::Drain { is_dropped }).into_call();
    for (group, _) in
        placement.raft_records().filter(|(group, _)| group.keyspace() == keyspace && placement.joins_groups())
    {
        while must_wait(group, worker.request(group, call.clone(), worker.deadline()).await) {
            if worker.node.clock.time() + 2 * POLL_INTERVAL >= deadline {
                return Err(Refusal::try_again("a transaction across groups is unresolved").into());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    if is_dropped && !down.is_empty() {
        check_no_intent_depends(worker, keyspace, down).await
    } else {
        Ok(())
    }
}

/// Dropping a home group aborts its intents, although other groups may have applied their parts.
async fn check_no_intent_depends(
    worker: &Rc<Worker>,
    keyspace: u16,
    homes: Vec<PartitionId>,
) -> Result<(), OpError> {
    let call = TransactionRequest::new(Default::default(), Verb::DependsOn(homes)).into_call();
    let placement = worker.placement();
    let others = placement.raft_records().filter(|(group, _)| group.keyspace() != keyspace);
    let replies =
        join_all(others.map(|(group, _)| worker.request(group, call.clone(), worker.deadline()))).await;
    if replies.contains(&Reply::Done(Value::Integer(1))) {
        let text = "the keyspace is down and has the outcome of a transaction with other keys: bring its \
                    nodes back, or see consort ctl recover plan";
        return Err(Refusal::generic(text).into());
    }
    if !replies.iter().all(|reply| matches!(reply, Reply::Done(_))) {
        tracing::warn!("dropping a keyspace while other groups are down too may keep part of a transaction");
    }
    Ok(())
}

async fn prepare(
    worker: &Rc<Worker>,
    change: &Change,
    enclosing: u16,
    deleted: &mut usize,
) -> Result<(), OpError> {
    if planted::has(planted::Mutant::DroppedKeysStay) {
        return Ok(());
    }
    let local_catalogue = || worker.node.context.cluster.state().catalogue.clone();
    let Some(catalogue) = local_catalogue() else { return Ok(()) };
    match change {
        // Its keys currently belong to the enclosing keyspace. A duplicate prefix is refused by the
        // catalogue.
        Change::CreateKeyspace { prefix, policy, .. } if !catalogue.keyspaces.contains_key(prefix) => {
            match find_hidden_key(worker, &catalogue, (enclosing, &RequestOptions::default()), prefix, policy)
                .await?
            {
                Some(key) => Err(would_hide(&key).into()),
                None => Ok(()),
            }
        }
        // The empty prefix is refused by the catalogue.
        Change::DropKeyspace { prefix } if enclosing == 0 && !prefix.is_empty() => {
            let created_epoch = |catalogue: &Catalogue| Some(catalogue.keyspaces.get(prefix)?.created_epoch);
            let Some(dropped) = created_epoch(&catalogue) else { return Ok(()) };
            for_each_page(
                worker,
                (enclosing, &RequestOptions::default()),
                ALL_SLOTS,
                prefix,
                async |target, keys| {
                    for batch in keys.chunks(DELETE_BATCH) {
                        // Recheck the catalogue: a nested keyspace may have been created, whose keys must
                        // stay, or this one may have been dropped and recreated.
                        let catalogue = confirmed_catalogue(worker).await?;
                        if created_epoch(&catalogue) != Some(dropped) {
                            return Err(Refusal::generic("the keyspace was dropped concurrently").into());
                        }
                        catalogue.keyspace_moves.check_unrelated(prefix)?;
                        let is_own = |key: &&Bytes| {
                            catalogue.keyspace_of(key).is_some_and(|(owner, _)| owner == prefix)
                        };
                        let own: Vec<Bytes> = batch.iter().filter(is_own).cloned().collect();
                        if !own.is_empty() {
                            delete(worker, target, &own).await?;
                            *deleted += own.len();
                        }
                    }
                    Ok(true)
                },
            )
            .await
        }
        Change::DropKeyspace { prefix } if !prefix.is_empty() && catalogue.keyspaces.contains_key(prefix) => {
            await_transactions(worker, enclosing, true).await
        }
        _ => Ok(()),
    }
}

/// Whether the change moves keys between keyspaces or alters a keyspace's guarantees.
fn changes_keyspaces(change: &Change) -> bool {
    use consort_cluster::catalogue::Change::{AlterKeyspace, CreateKeyspace, DropKeyspace, SetEviction};
    matches!(change, CreateKeyspace { .. } | AlterKeyspace { .. } | DropKeyspace { .. } | SetEviction(_))
}

fn prefix_of(change: &Change) -> &[u8] {
    match change {
        Change::CreateKeyspace { prefix, .. } | Change::DropKeyspace { prefix } => prefix,
        _ => b"",
    }
}

/// Passes each page of stored keys with `prefix` in a keyspace's groups, of any database, to `on_page`, with
/// the partition it came from, until `on_page` returns false.
async fn for_each_page(
    worker: &Rc<Worker>,
    (keyspace, options): Source<'_>,
    (first_slot, last_slot): (u16, u16),
    prefix: &[u8],
    mut on_page: impl AsyncFnMut(Target, Vec<Bytes>) -> Result<bool, OpError>,
) -> Result<(), OpError> {
    let command = Command::lookup(b"scan").expect("SCAN is a command");
    let cursor = |location: KeyLocation| Bytes::from(consort_data::route::scan_cursor(location).to_string());
    let mut position = cursor(KeyLocation { keyspace, slot: first_slot });
    loop {
        let text = |word: &'static str| Bytes::from_static(word.as_bytes());
        let (pattern, count) = (pattern(prefix), text(SCAN_COUNT));
        // Route each page afresh, since partitions may split during the scan.
        let (placement, routed) = (worker.placement(), worker.routed());
        let name = Selection { database: database::ALL, ..Selection::default() }.attach(b"SCAN");
        let arguments = vec![name, position, text("MATCH"), pattern, text("COUNT"), count];
        let Ok(Route::Location(location)) = consort_data::route(command, &arguments, &*placement, 0) else {
            unreachable!("SCAN is routed by its cursor")
        };
        if location.keyspace != keyspace || location.slot > last_slot {
            return Ok(());
        }
        let target = (placement.group_at(location), routed);
        let reply = submit(worker, target, command, arguments, options).await?;
        let Value::Array(parts) = reply else { return Err(unexpected_reply(&reply)) };
        let [Value::Bulk(next), Value::Array(keys)] = &parts[..] else {
            return Err(Refusal::generic("cannot scan the keys").into());
        };
        let keys = keys.iter().filter_map(|key| match key {
            Value::Bulk(key) => Some(key.clone()),
            _ => None,
        });
        if !on_page(target, keys.collect()).await? {
            return Ok(());
        }
        position = next.clone();
        if position.as_ref() == b"0" {
            // A partition that was never split returns cursor 0 at its own end.
            let after = placement.location_after(target.0).filter(|location| location.keyspace == keyspace);
            let Some(location) = after else { return Ok(()) };
            position = cursor(location);
        }
    }
}

async fn delete(worker: &Rc<Worker>, target: Target, keys: &[Bytes]) -> Result<(), OpError> {
    let command = Command::lookup(b"del").expect("DEL is a command");
    let arguments = std::iter::once(Bytes::from_static(b"DEL")).chain(keys.iter().cloned()).collect();
    match submit(worker, target, command, arguments, &Default::default()).await? {
        Value::Integer(_) => Ok(()),
        other => Err(unexpected_reply(&other)),
    }
}

async fn submit(
    worker: &Rc<Worker>,
    target: Target,
    command: &'static Command,
    arguments: Vec<Bytes>,
    options: &RequestOptions,
) -> Result<Value, OpError> {
    let call = Call::Command { command, arguments, token: None };
    OpError::check(worker.request_with(target, call, options.clone().boxed(), worker.deadline()).await)
}

fn unexpected_reply(reply: &Value) -> OpError {
    OpError::Refused(match reply {
        Value::Error(text) => Refusal::decode(text),
        _ => Refusal::generic("cannot scan the keys: unexpected reply"),
    })
}
