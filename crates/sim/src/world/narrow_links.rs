//! Gives every link a rate, and measures its queue with the server's [`QueueMeter`].

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use consort_core::{Time, planted};
use consort_replication::contract::{Input, wire};
use consort_replication::model::congestion::{Congestion, QueueMeter, REPORT_INTERVAL};

use super::{Event, Stage, World};
use crate::bug::Bug;
use crate::clock::{MILLISECOND, TrueTime};
use crate::network::{Delivery, Link};
use crate::scenario::Narrow;

#[derive(Debug, Default)]
pub(super) struct NarrowLinks {
    lanes: BTreeMap<Link, DataLane>,
    pub carried_bytes: u64,
    /// If set, only the links to or from this node are narrow.
    pub faulty: Option<usize>,
}

#[derive(Debug, Default)]
struct DataLane {
    free_at: TrueTime,
    meter: QueueMeter,
    /// With the time at which each returns.
    markers: VecDeque<(TrueTime, Time)>,
}

impl DataLane {
    fn meter(&mut self, at: TrueTime) -> &mut QueueMeter {
        while let Some((returned_at, marker)) = self.markers.pop_front_if(|(due, _)| *due <= at) {
            self.meter.on_returned(marker, Time(returned_at));
        }
        &mut self.meter
    }
}

impl NarrowLinks {
    pub fn longest_queue(&self, at: TrueTime) -> TrueTime {
        let needed = self.lanes.iter().filter(|((_, to), _)| self.faulty != Some(*to));
        needed.map(|(_, lane)| lane.free_at.saturating_sub(at)).max().unwrap_or(0)
    }
}

impl World {
    /// As in the server, the heartbeats of several groups do not wait for the appends of others.
    pub(super) fn separate_lanes(&self, message: &wire::Message) -> Option<[wire::Message; 2]> {
        let (Some(_), wire::Message::Many(messages)) = (&self.scenario.load, message) else { return None };
        let (control, data): (Vec<_>, Vec<_>) = messages.iter().cloned().partition(|(_, it)| it.is_control());
        (!control.is_empty() && !data.is_empty()).then(|| [data, control].map(wire::Message::Many))
    }

    /// Adds the time on a narrow link to a delivery.
    pub(super) fn transmit(&mut self, link: Link, delivery: &mut Delivery, bytes: usize, is_control: bool) {
        let (Some(load), Some(arrival)) = (&self.scenario.load, &mut delivery.arrival) else { return };
        let (lane, now) = (self.narrow_links.lanes.entry(link).or_default(), Time(self.at));
        self.narrow_links.carried_bytes += bytes as u64;
        let may_overtake = is_control && !planted!(self.scenario.raft(), Bug::HeartbeatBehindData);
        if may_overtake && lane.meter(self.at).is_bypassed(now) {
            return;
        }
        let end = if load.narrow == Narrow::FromLeader { link.0 } else { link.1 };
        let is_narrow =
            self.stages.current == Stage::Break && self.narrow_links.faulty.is_none_or(|node| node == end);
        let takes = if is_narrow { bytes as u64 * MILLISECOND / load.bytes_per_ms.max(1) } else { 0 };
        lane.free_at = lane.free_at.max(self.at) + takes + 1;
        *arrival = lane.free_at.max(*arrival);
        lane.markers.extend(lane.meter.on_send(bytes, now).map(|marker| (*arrival + MILLISECOND, marker)));
    }

    pub(super) fn report_congestion(&mut self) {
        self.queue.push(self.at + REPORT_INTERVAL.as_nanos() as TrueTime, Event::CongestionTurn);
        let (mut congestion, now) = (Congestion::default(), Time(self.at));
        for (&(from, to), lane) in &mut self.narrow_links.lanes {
            if !self.network.is_cut((from, to)) && self.nodes[to].process.is_some() {
                lane.meter.on_delivery(now);
            }
            let ends = (self.nodes[from].id, self.nodes[to].id);
            congestion.0.extend(lane.meter(self.at).report(now).map(|queue| (ends, queue)));
        }
        let congestion = Arc::new(congestion);
        for node in 0..self.nodes.len() {
            self.enqueue(node, self.nodes[node].generation, Input::Congestion(congestion.clone()));
        }
    }
}
