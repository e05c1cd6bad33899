//! Connections of those of whom nothing is known yet: whoever reaches the port of peers or of `admin` can open them without any secret. Each takes a
//! file descriptor, and a node that has none left cannot go on writing its log.
//!
//! So there is a bound, and where it is reached the one that came first has to go for the one that comes: who is silent keeps nobody out, and who
//! introduces himself has done that long before it is his turn to go.

use std::collections::VecDeque;
use std::task::{Context, Poll};

use tokio::sync::mpsc::{Receiver, Sender, channel};

/// So many may stay.
const MOST: usize = 32;
/// With those that were asked to go and have not gone yet there are so many at the most.
pub const MOST_HELD: usize = 2 * MOST;

/// Those who came to one port, in their order.
#[derive(Debug, Default)]
pub struct Strangers(VecDeque<Sender<()>>);

/// The stay of one of them; it is dropped with the connection, or once it is known whose that is.
#[derive(Debug)]
pub struct Visit(Receiver<()>);

impl Strangers {
    /// Another one comes. `None`: too many are still about to go.
    pub fn let_in(&mut self) -> Option<Visit> {
        self.0.retain(|stranger| !stranger.is_closed());
        if self.0.len() >= MOST_HELD {
            return None;
        }
        if let Some(first) = self.0.len().checked_sub(MOST) {
            // Those before it were asked already.
            let _ = self.0[first].try_send(());
        }
        let (sender, receiver) = channel(1);
        self.0.push_back(sender);
        Some(Visit(receiver))
    }
}

impl Visit {
    /// Completes when the connection has to go.
    pub async fn over(&mut self) {
        std::future::poll_fn(|cx| self.poll_over(cx)).await;
    }

    /// Ready when the connection has to go.
    pub fn poll_over(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.0.poll_recv(cx).map(|_| ())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_has_to_go_for_the_next_and_nobody_comes_while_too_many_are_still_there() {
        let mut strangers = Strangers::default();
        let mut visits: VecDeque<Visit> = (0..MOST).map(|_| strangers.let_in().unwrap()).collect();
        let asked = |visits: &mut VecDeque<Visit>| {
            let mut cx = Context::from_waker(std::task::Waker::noop());
            visits.iter_mut().map(|visit| visit.poll_over(&mut cx).is_ready()).collect::<Vec<bool>>()
        };
        assert!(!asked(&mut visits).contains(&true));
        visits.extend([strangers.let_in().unwrap(), strangers.let_in().unwrap()]);
        assert_eq!(asked(&mut visits)[..3], [true, true, false]);
        visits.drain(..2);
        visits.extend((0..MOST).map(|_| strangers.let_in().unwrap()));
        assert!(strangers.let_in().is_none());
        visits.pop_front();
        assert!(strangers.let_in().is_some());
    }
}
