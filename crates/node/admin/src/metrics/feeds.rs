//! The series of change feeds. They describe the whole cluster, so every node has the same.

use consort_cluster::model::feed::{Feed, FeedStatus};
use consort_data::database;
use consort_resp::Escaped;
use consort_state::cluster_view::ClusterState;

use super::encoder::{Encoder, Labels};

fn labels(feed: &Feed) -> Labels {
    let (database, name) = database::split(&feed.target);
    vec![("stream", Escaped(name).to_string()), ("db", database.to_string())]
}

pub fn encode(out: &mut Encoder<'_>, state: &ClusterState) {
    let known = || state.placement.feeds.iter().filter_map(|feed| Some((feed, state.feeds.get(&feed.id)?)));
    let rows =
        |figure: fn(&FeedStatus) -> u64| known().map(move |(feed, status)| (labels(feed), figure(status)));
    out.gauges("feed_entries", "The entries in a feed's stream.", rows(|status| status.entries));
    out.gauges("feed_bytes", "The size of a feed's stream.", rows(|status| status.bytes));
    out.gauges(
        "feed_limit_bytes",
        "A feed's MAXBYTES.",
        known().map(|(feed, _)| (labels(feed), feed.options.max_bytes)),
    );
    out.gauges(
        "feed_unread_entries",
        "The entries that the slowest consumer group has not read.",
        rows(|status| status.unread),
    );
    out.gauges(
        "feed_backlog_bytes",
        "The entries that have not reached the stream yet.",
        rows(|status| status.lag.backlog_bytes),
    );
    let lags = known().map(|(feed, status)| (labels(feed), status.lag.lag_ms as f64 / 1e3));
    out.gauges("feed_lag_seconds", "For how long some source group has been behind or unreachable.", lags);
    out.gauges(
        "feed_stalled",
        "1 if a feed is full and refuses writes, or is far behind.",
        rows(|status| status.stall().is_some().into()),
    );
}
