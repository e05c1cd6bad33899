//! Measures the [congestion](consort_replication::model::congestion) of this node's links, exchanges it with
//! the peers and reports it to the shards. It needs cluster version 4.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::BytesMut;
use consort_core::{NodeId, Time};
use consort_replication::model::congestion::{Congestion, Queue, QueueMeter, REPORT_INTERVAL, REPORT_TTL};
use tokio::sync::Notify;

use super::Link;
use super::ping::Frame;
use crate::base::clock::monotonic;
use crate::peer::Sink;

/// In a larger cluster, the peers take turns.
const REPORTS_PER_INTERVAL: usize = 16;

#[derive(Debug, Default)]
pub struct LinkLoad {
    pub meter: QueueMeter,
    /// Wakes [`watch_congestion`]. No markers are sent without it.
    pub watcher: Option<Arc<Notify>>,
    /// The peer's own congested links, and until when that counts.
    reported: (Vec<(NodeId, Queue)>, Time),
}

pub fn now() -> Time {
    Time::default() + monotonic()
}

impl Link {
    /// The frame that must follow these bytes on the data lane, if any.
    pub(super) fn marker_after(&self, bytes: usize) -> Option<BytesMut> {
        let LinkLoad { meter, watcher, .. } = &mut *self.load.lock();
        let watcher = watcher.as_ref()?;
        let marker = meter.on_send(bytes, now())?;
        watcher.notify_one();
        Some(Frame::Marker(marker.0).encode())
    }

    /// Whether control messages take the control lane.
    pub(super) fn separates_control(&self) -> bool {
        let meter = &self.load.lock().meter;
        self.is_distant.load(Ordering::Relaxed) || (meter.is_measuring() && meter.is_bypassed(now()))
    }

    pub(super) fn on_congested(&self, links: Vec<(NodeId, Queue)>) {
        let mut load = self.load.lock();
        load.reported = (links, now() + REPORT_TTL / 2);
        load.watcher.iter().for_each(|watcher| watcher.notify_one());
    }
}

/// Runs as long as the node, and sleeps while no data is under way.
pub async fn watch_congestion<S: Sink>(sink: Rc<S>) {
    let (me, peers) = (sink.node().identity.node(), sink.peers());
    let mut reported = Arc::new(Congestion::default());
    for round in 0usize.. {
        tokio::time::sleep(REPORT_INTERVAL).await;
        let (links, now) = (peers.links(), now());
        let (mut congestion, mut own, mut is_measuring) = (Congestion::default(), Vec::new(), false);
        for link in &links {
            let LinkLoad { meter, reported: (theirs, until), .. } = &mut *link.load.lock();
            is_measuring |= meter.is_measuring();
            own.extend(meter.report(now).map(|queue| (link.id, queue)));
            let current = theirs.iter().filter(|_| now < *until);
            congestion.0.extend(current.map(|(to, queue)| ((link.id, *to), *queue)));
        }
        congestion.0.extend(own.iter().map(|(to, queue)| ((me, *to), *queue)));
        if !own.is_empty() {
            let (frame, turns) = (Frame::Congested(own).encode(), links.len().div_ceil(REPORTS_PER_INTERVAL));
            links.iter().skip(round % turns).step_by(turns).for_each(|link| _ = link.push_control(&frame));
        }
        if congestion != *reported {
            reported = Arc::new(congestion);
            sink.on_congestion(&reported);
        }
        if !is_measuring && reported.0.is_empty() {
            peers.marked.notified().await;
        }
    }
}
