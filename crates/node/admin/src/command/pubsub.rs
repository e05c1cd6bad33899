//! `PUBSUB`: introspection of the subscriptions.

use consort_data::glob::Pattern;
use consort_state::clients::query::ClientQuery;

use super::subcommand::{Container, row};
use super::{Action, Call, wrong_arity};

pub(super) const PUBSUB: Container = Container {
    name: "pubsub",
    subcommands: &[
        row("channels", -2, "CHANNELS [<pattern>]", "List the channels that have subscribers.", |call| {
            names(call, false)
        }),
        row("numpat", 2, "NUMPAT", "Return the number of patterns.", |call| {
            call.query_clients(ClientQuery::PatternCount)
        }),
        row(
            "numsub",
            -2,
            "NUMSUB [<channel> ...]",
            "Return the number of subscribers of each channel.",
            |call| subscriber_counts(call, false),
        ),
        row(
            "shardchannels",
            -2,
            "SHARDCHANNELS [<pattern>]",
            "List the shard channels that have subscribers.",
            |call| names(call, true),
        ),
        row(
            "shardnumsub",
            -2,
            "SHARDNUMSUB [<shardchannel> ...]",
            "Return the number of subscribers of each shard channel.",
            |call| subscriber_counts(call, true),
        ),
    ],
    unsupported: &[],
};

pub(super) fn pubsub(call: &mut Call<'_>) -> Action {
    PUBSUB.run(call)
}

fn names(call: &mut Call<'_>, is_sharded: bool) -> Action {
    if call.arguments.len() > 3 {
        return wrong_arity("pubsub|channels").into();
    }
    let pattern = call.arguments.get(2).map(|pattern| pattern.to_vec());
    match pattern.as_deref().map(Pattern::parse) {
        Some(Err(refusal)) => refusal.into(),
        _ => call.query_clients(ClientQuery::Channels { is_sharded, pattern }),
    }
}

fn subscriber_counts(call: &mut Call<'_>, is_sharded: bool) -> Action {
    let channels = call.arguments[2..].iter().map(|name| name.to_vec()).collect();
    call.query_clients(ClientQuery::Subscribers { is_sharded, channels })
}
