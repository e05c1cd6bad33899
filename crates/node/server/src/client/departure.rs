//! Decides when a connection moves to [a better worker](crate::worker::balance).

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Sleep, sleep};

use crate::client::host::Dispatch;
use crate::worker::Worker;

/// Each connection decides in one of this many periods, so that the effect shows before all have moved.
const STAGGER_PERIODS: u64 = 4;
/// The pause after a move, or an attempt at one.
const REST_PERIODS: u64 = 10;
/// A client that never stops sending is not read for at most this long, so that its commands end.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub struct Departure {
    client: u64,
    next_period: u64,
    /// The new worker, and the end of the wait for replies.
    planned: Option<(usize, Pin<Box<Sleep>>)>,
}

impl Departure {
    pub fn new(worker: &Worker, client: u64, has_moved: bool) -> Departure {
        let next_period = match worker.node.context.config.development.rotate_connections {
            true => 0,
            false => worker.bus.balance.period() + if has_moved { REST_PERIODS } else { 1 },
        };
        Departure { client, next_period, planned: None }
    }

    /// Call it at the start of a turn.
    #[inline]
    pub fn consider(&mut self, worker: &Worker, dispatch: &Dispatch) {
        if worker.bus.balance.period() >= self.next_period && self.planned.is_none() {
            self.planned = self.choose(worker, dispatch).map(|to| (to, Box::pin(sleep(DRAIN_TIMEOUT))));
        }
    }

    #[cold]
    fn choose(&mut self, worker: &Worker, dispatch: &Dispatch) -> Option<usize> {
        if worker.node.context.config.development.rotate_connections {
            return Some((worker.index + 1) % worker.node.workers());
        }
        let (balance, period) = (&worker.bus.balance, worker.bus.balance.period());
        self.next_period = period + 1;
        let number = self.client + period;
        // Saving processor time is not worth a pause.
        if !number.is_multiple_of(STAGGER_PERIODS)
            || !(dispatch.may_suspend() || balance.is_saturated(worker.index))
        {
            return None;
        }
        let spread = (number / STAGGER_PERIODS) as usize;
        let owner = dispatch.usual_group().map(|group| worker.owner(group));
        let to = balance.better_worker(worker.index, owner, spread)?;
        self.next_period = period + REST_PERIODS;
        Some(to)
    }

    #[inline]
    pub fn is_planned(&self) -> bool {
        self.planned.is_some()
    }

    /// Returns the worker to move to now. Pending while replies are due, which wake the connection.
    /// `needs_client` says that the connection may not settle unless its client is read.
    pub fn poll(
        &mut self,
        cx: &mut Context<'_>,
        dispatch: &Dispatch,
        needs_client: bool,
    ) -> Poll<Option<usize>> {
        let is_tied = dispatch.is_blocked() || dispatch.transaction().is_open() || dispatch.host.has_backup();
        let Some((to, mut timeout)) = self.planned.take().filter(|_| !needs_client && !is_tied) else {
            return Poll::Ready(None);
        };
        if dispatch.may_suspend() || timeout.as_mut().poll(cx).is_ready() {
            return Poll::Ready(dispatch.may_suspend().then_some(to));
        }
        self.planned = Some((to, timeout));
        Poll::Pending
    }
}
