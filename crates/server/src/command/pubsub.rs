//! `PUBSUB`: who listens at this node.

use consort_data::glob::Pattern;
use consort_resp::Value;

use super::subcommand::{Container, row};
use super::{Action, Call, integer, wrong_arity};
use crate::state::pubsub::Space;

pub(super) const PUBSUB: Container = Container {
    name: "pubsub",
    subcommands: &[
        row("channels", -2, "CHANNELS [<pattern>]", "List the channels that somebody listens to.", |call| {
            names(call, Space::Channels)
        }),
        row("numpat", 2, "NUMPAT", "Return the number of patterns.", |call| {
            integer(call.context.channels.names(Space::Patterns).len()).into()
        }),
        row("numsub", -2, "NUMSUB [<channel> ...]", "Return how many listen to each channel.", |call| {
            listeners(call, Space::Channels)
        }),
        row(
            "shardchannels",
            -2,
            "SHARDCHANNELS [<pattern>]",
            "List the shard channels that somebody listens to.",
            |call| names(call, Space::Shards),
        ),
        row(
            "shardnumsub",
            -2,
            "SHARDNUMSUB [<shardchannel> ...]",
            "Return how many listen to each shard channel.",
            |call| listeners(call, Space::Shards),
        ),
    ],
    absent: &[],
};

pub(super) fn pubsub(call: &mut Call<'_>) -> Action {
    PUBSUB.run(call)
}

fn names(call: &mut Call<'_>, space: Space) -> Action {
    if call.arguments.len() > 3 {
        return wrong_arity("pubsub|channels").into();
    }
    let pattern = match call.arguments.get(2).map(|pattern| Pattern::parse(pattern)).transpose() {
        Ok(pattern) => pattern,
        Err(refusal) => return refusal.into(),
    };
    let is_asked = |name: &[u8]| pattern.as_ref().is_none_or(|pattern| pattern.matches(name));
    let names = call.context.channels.names(space).into_iter().map(|(name, _)| name);
    Value::Array(names.filter(|name| is_asked(name)).map(Value::Bulk).collect()).into()
}

fn listeners(call: &mut Call<'_>, space: Space) -> Action {
    let count = |name| integer(call.context.channels.listeners(space, name));
    let counted = call.arguments[2..].iter().flat_map(|name| [Value::Bulk(name.clone()), count(name)]);
    Value::Array(counted.collect()).into()
}
