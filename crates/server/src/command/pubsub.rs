//! `PUBSUB`: introspection of this node's subscriptions.

use consort_data::glob::Pattern;
use consort_resp::Value;
use consort_session::pubsub::ChannelKind;

use super::subcommand::{Container, row};
use super::{Action, Call, integer, wrong_arity};

pub(super) const PUBSUB: Container = Container {
    name: "pubsub",
    subcommands: &[
        row("channels", -2, "CHANNELS [<pattern>]", "List the channels that have subscribers.", |call| {
            names(call, ChannelKind::Channels)
        }),
        row("numpat", 2, "NUMPAT", "Return the number of patterns.", |call| {
            integer(call.context.channels.names(ChannelKind::Patterns).len()).into()
        }),
        row(
            "numsub",
            -2,
            "NUMSUB [<channel> ...]",
            "Return the number of subscribers of each channel.",
            |call| subscriber_counts(call, ChannelKind::Channels),
        ),
        row(
            "shardchannels",
            -2,
            "SHARDCHANNELS [<pattern>]",
            "List the shard channels that have subscribers.",
            |call| names(call, ChannelKind::Shards),
        ),
        row(
            "shardnumsub",
            -2,
            "SHARDNUMSUB [<shardchannel> ...]",
            "Return the number of subscribers of each shard channel.",
            |call| subscriber_counts(call, ChannelKind::Shards),
        ),
    ],
    unsupported: &[],
};

pub(super) fn pubsub(call: &mut Call<'_>) -> Action {
    PUBSUB.run(call)
}

fn names(call: &mut Call<'_>, kind: ChannelKind) -> Action {
    if call.arguments.len() > 3 {
        return wrong_arity("pubsub|channels").into();
    }
    let pattern = match call.arguments.get(2).map(|pattern| Pattern::parse(pattern)).transpose() {
        Ok(pattern) => pattern,
        Err(refusal) => return refusal.into(),
    };
    let is_match = |name: &[u8]| pattern.as_ref().is_none_or(|pattern| pattern.matches(name));
    let names = call.context.channels.names(kind).into_iter().map(|(name, _)| name);
    Value::Array(names.filter(|name| is_match(name)).map(Value::Bulk).collect()).into()
}

fn subscriber_counts(call: &mut Call<'_>, kind: ChannelKind) -> Action {
    let count = |name| integer(call.context.channels.subscriber_count(kind, name));
    let counted = call.arguments[2..].iter().flat_map(|name| [Value::Bulk(name.clone()), count(name)]);
    Value::Array(counted.collect()).into()
}
