//! The keyspace options `MAXMEMORY` and `EVICT`, which all strategies share.

use bytes::Bytes;
use consort_acl::profile::keyword;
use consort_cluster::catalogue::{Catalogue, Change};
use consort_cluster::model::memory_limit::MemoryLimit;
use consort_data::Eviction;
use consort_resp::Value;
use consort_state::cluster_view::ClusterState;

use super::{bulk, error, integer};

/// Splits `MAXMEMORY <size>` and `EVICT <policy>` from the other options. The limit is `None` if both are
/// omitted; if one is, it keeps its value from `current`.
pub(super) fn parse(
    options: &[Bytes],
    current: MemoryLimit,
) -> Result<(Vec<Bytes>, Option<MemoryLimit>), Value> {
    let (mut rest, mut limit, mut words) = (Vec::new(), None, options.iter());
    while let Some(word) = words.next() {
        if word.eq_ignore_ascii_case(b"maxmemory") {
            let text = words.next().map(|size| String::from_utf8_lossy(size)).unwrap_or_default();
            limit.get_or_insert(current).max_bytes = consort_parse::size(&text).map_err(|reason| {
                error(format!("ERR MAXMEMORY must be a size such as 100mb, or 0 for no limit ({reason})"))
            })?;
        } else if word.eq_ignore_ascii_case(b"evict") {
            let eviction = words.next().and_then(|name| Eviction::parse(keyword(name).as_bytes()));
            limit.get_or_insert(current).eviction =
                eviction.ok_or_else(|| error(format!("ERR EVICT must be one of {}", Eviction::names())))?;
        } else {
            rest.push(word.clone());
        }
    }
    Ok((rest, limit))
}

/// Extends the creation or alteration of a keyspace by its limit.
pub(super) fn with_limit(change: Change, prefix: &Bytes, limit: Option<MemoryLimit>) -> Change {
    match limit {
        Some(limit) => Change::Sequence(vec![change, Change::LimitMemory { prefix: prefix.clone(), limit }]),
        None => change,
    }
}

/// A keyspace's limit and use. The use is null where no limit makes the nodes account for it.
pub(super) fn fields(
    prefix: &[u8],
    catalogue: &Catalogue,
    state: &ClusterState,
) -> [(&'static str, Value); 4] {
    let (limit, usage) = (catalogue.memory_limit(prefix), state.keyspace_usage.get(prefix));
    [
        ("maxmemory", integer(limit.max_bytes)),
        ("evict", bulk(limit.eviction.name())),
        ("used_memory", usage.map_or(Value::Null, |usage| integer(usage.bytes))),
        ("keys", usage.map_or(Value::Null, |usage| integer(usage.keys))),
    ]
}

/// Describes the behaviour at the memory limit, for `KEYSPACE EXPLAIN`.
pub(super) fn when_full(prefix: &[u8], limit: MemoryLimit) -> String {
    let evicted = match (limit.eviction.may_evict(false), limit.eviction.may_evict(true)) {
        (true, _) => "keys are evicted, including acknowledged writes",
        (false, true) => "keys with an expiry are evicted, and then writes that grow data are refused",
        (false, false) => "writes that grow data are refused, and no key is evicted",
    };
    let at = match (limit.max_bytes, prefix.is_empty()) {
        (0, _) => "at a node's maxmemory",
        (_, true) => "at MAXMEMORY or a node's maxmemory",
        (_, false) => "at MAXMEMORY",
    };
    format!("{at}, {evicted}")
}
