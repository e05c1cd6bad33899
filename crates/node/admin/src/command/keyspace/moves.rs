//! The forms of `KEYSPACE CREATE`, `ALTER` and `DROP` that move keys, their `DRY-RUN`, and their progress.

use bytes::Bytes;
use consort_cluster::catalogue::{Catalogue, Change, MoveChange, MoveOrder, MoveProgress};
use consort_cluster::model::cross_group::Joined;
use consort_cluster::model::keyspace_move::Stage;
use consort_data::KeyLocator;
use consort_resp::Value;
use consort_state::cluster_view::ClusterView;

use super::describe::entry;
use crate::command::{Action, Call, ChangeBuilder, bulk, integer};

/// Removes a word without a value from the options. Returns true if it was there.
pub(super) fn take_flag(options: &mut Vec<Bytes>, flag: &str) -> bool {
    options.extract_if(.., |word| word.eq_ignore_ascii_case(flag.as_bytes())).count() > 0
}

pub(super) fn order(order: MoveOrder) -> Change {
    Change::KeyspaceMove(Box::new(MoveChange::Order(order)))
}

/// The action that makes a change, or with `DRY-RUN` describes it.
pub(super) fn action(call: &Call<'_>, build_fn: fn(&[Bytes], &Catalogue) -> Result<Change, Value>) -> Action {
    match ChangeBuilder::action(call, build_fn) {
        Action::BuildChange(builder) if take_flag(&mut call.arguments[3..].to_vec(), "dry-run") => {
            Action::DryRun(builder)
        }
        action => action,
    }
}

/// The fields of a `DRY-RUN` that set a keyspace before a change beside the same one after it.
pub fn compare_keyspace(
    cluster: &ClusterView,
    prefix: &[u8],
    before: &Catalogue,
    after: &Catalogue,
) -> Vec<(&'static str, Value)> {
    let state = cluster.state();
    let [from, to] = [before, after].map(|catalogue| {
        let described = catalogue
            .keyspace_of(prefix)
            .map(|(prefix, keyspace)| entry(prefix, keyspace, catalogue, &state));
        let Some(Value::Map(fields)) = described else { return [const { Value::Null }; 4] };
        let field = |name| {
            fields
                .iter()
                .find(|(found, _)| *found == bulk(name))
                .map_or(Value::Null, |(_, value)| value.clone())
        };
        [field("strategy"), field("promise"), field("read"), bulk(multi_key_scope(catalogue, prefix))]
    });
    let names = [
        ["strategy_now", "strategy"],
        ["promise_now", "promise"],
        ["read_now", "read"],
        ["multi_key_now", "multi_key"],
    ];
    names.into_iter().flatten().zip(from.into_iter().zip(to).flat_map(<[Value; 2]>::from)).collect()
}

/// The keys that an atomic command, transaction or script may use together.
fn multi_key_scope(catalogue: &Catalogue, prefix: &[u8]) -> &'static str {
    let placement = catalogue.placement();
    let number = placement.keyspace_of(prefix);
    match (placement.is_one_group(number), number) {
        _ if Joined(&placement).contains(prefix, false) => "any keys of the raft keyspaces",
        (true, 0) => "any keys of the raft keyspaces that share the partitions",
        (true, _) => "any keys of this keyspace",
        (false, 0) => "keys of one slot, of the raft keyspaces that share the partitions",
        (false, _) => "keys of one slot, of this keyspace",
    }
}

/// The fields of `KEYSPACE INFO` about the current or last move of a prefix, if there is one to report.
pub(super) fn fields(prefix: &[u8], catalogue: &Catalogue) -> Vec<(&'static str, Value)> {
    let moves = &catalogue.keyspace_moves;
    let (order, failure) = (moves.order_of(prefix), moves.failures.get(prefix));
    let active = moves.active.as_ref().filter(|active| active.order.prefix == prefix);
    let active = active.filter(|active| active.is_undecided() || order.is_none());
    let state = match (active.map(|active| active.stage), order) {
        (Some(Stage::Copying), _) => "copying",
        (Some(Stage::Switching { .. }), _) => "switching",
        (Some(Stage::Cleaning { .. }), _) => "cleaning",
        (None, Some(_)) => "queued",
        (None, None) if failure.is_some() => "rolled-back",
        (None, None) => return Vec::new(),
    };
    let mut fields = vec![("move", bulk(state))];
    let MoveProgress { keys, bytes, percent, waits_for } =
        active.map(|active| active.progress.clone()).unwrap_or_default();
    if let Some(order) = order {
        fields.extend([
            ("move_to", bulk(catalogue.ends_of(order).1.strategy().name())),
            ("move_percent", integer(u64::from(percent))),
            ("move_keys", integer(keys)),
            ("move_bytes", integer(bytes)),
            ("move_retries", integer(active.map_or(0, |active| active.retries))),
        ]);
    }
    fields.extend((!waits_for.is_empty()).then(|| ("move_waits_for", bulk(waits_for))));
    fields.extend(failure.map(|reason| ("move_error", bulk(reason.clone()))));
    fields
}
