//! Limits unauthenticated connections. Anyone who can reach the peer or `admin` port can open them without a
//! secret. Each takes a file descriptor, and a node without free descriptors cannot write its log.
//!
//! At the limit, a new connection evicts the oldest. Silent connections therefore lock nobody out, and a
//! legitimate one authenticates long before it could be evicted.

use std::collections::VecDeque;
use std::task::{Context, Poll};

use tokio::sync::mpsc::{Receiver, Sender, channel};

/// Connections beyond this number evict the oldest.
const MAX_ACTIVE: usize = 32;
/// The hard limit, including evicted connections that have not closed yet.
pub const MAX_OPEN: usize = 2 * MAX_ACTIVE;

/// The unauthenticated connections of one port, oldest first.
#[derive(Debug, Default)]
pub struct PreAuthLimiter(VecDeque<Sender<()>>);

/// Drop it when the connection closes or authenticates.
#[derive(Debug)]
pub struct PreAuthPermit(Receiver<()>);

impl PreAuthLimiter {
    /// Returns `None` if too many evicted connections are still open.
    pub fn admit(&mut self) -> Option<PreAuthPermit> {
        self.0.retain(|sender| !sender.is_closed());
        if self.0.len() >= MAX_OPEN {
            return None;
        }
        if let Some(first) = self.0.len().checked_sub(MAX_ACTIVE) {
            // Older connections have already been evicted.
            let _ = self.0[first].try_send(());
        }
        let (sender, receiver) = channel(1);
        self.0.push_back(sender);
        Some(PreAuthPermit(receiver))
    }
}

impl PreAuthPermit {
    pub async fn evicted(&mut self) {
        std::future::poll_fn(|cx| self.poll_evicted(cx)).await;
    }

    pub fn poll_evicted(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.0.poll_recv(cx).map(|_| ())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_is_evicted_and_the_hard_limit_holds() {
        let mut limiter = PreAuthLimiter::default();
        let mut permits: VecDeque<PreAuthPermit> =
            (0..MAX_ACTIVE).map(|_| limiter.admit().unwrap()).collect();
        let evictions = |permits: &mut VecDeque<PreAuthPermit>| {
            let mut cx = Context::from_waker(std::task::Waker::noop());
            permits.iter_mut().map(|permit| permit.poll_evicted(&mut cx).is_ready()).collect::<Vec<bool>>()
        };
        assert!(!evictions(&mut permits).contains(&true));
        permits.extend([limiter.admit().unwrap(), limiter.admit().unwrap()]);
        assert_eq!(evictions(&mut permits)[..3], [true, true, false]);
        permits.drain(..2);
        permits.extend((0..MAX_ACTIVE).map(|_| limiter.admit().unwrap()));
        assert!(limiter.admit().is_none());
        permits.pop_front();
        assert!(limiter.admit().is_some());
    }
}
