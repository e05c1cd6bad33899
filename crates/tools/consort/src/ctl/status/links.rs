//! The regions and round trips in `consort ctl status`.

use std::collections::BTreeMap;

use consort_client::status::Node;

use crate::ctl::table::table;

/// A matrix of round trips, given each node's view of the members. Empty if no member has a region.
pub(super) fn lines(views: &BTreeMap<&str, &[Node]>) -> Vec<String> {
    let members = views.values().copied().flatten().filter(|node| !node.region.is_empty());
    let regions: BTreeMap<&str, &str> = members.map(|node| (&*node.name, &*node.region)).collect();
    if regions.is_empty() {
        return Vec::new();
    }
    let row = |(name, view): (&&str, &&[Node])| {
        let cell = |to: &&str| {
            let us = view.iter().find(|node| node.name == *to)?.round_trip_us?;
            Some(format!("{to}:{:.1}", us as f64 / 1e3))
        };
        let round_trips: Vec<String> = views.keys().filter_map(cell).collect();
        vec![name.to_string(), regions.get(name).unwrap_or(&"-").to_string(), round_trips.join(" ")]
    };
    let rows: Vec<_> = views.iter().map(row).collect();
    [vec![String::new()], table(&["NODE", "REGION", "ROUND TRIPS, MS"], &rows)].concat()
}
