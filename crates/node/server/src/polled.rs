//! Sockets that a worker polls by hand while a script keeps it from running its tasks.

use std::cell::RefCell;
use std::rc::Weak;

pub trait Polled {
    /// Handles the input that has arrived, without waiting and without using the worker's shard.
    /// A connection that has moved here returns to its first worker instead, whatever `may_answer` is.
    fn poll_now(&self, may_answer: bool);
}

#[derive(Debug, Default)]
pub struct PolledSet(RefCell<Vec<Weak<dyn Polled>>>);

impl PolledSet {
    /// The socket is a member until it is dropped.
    pub fn insert(&self, socket: Weak<dyn Polled>) {
        let mut sockets = self.0.borrow_mut();
        if sockets.len() == sockets.capacity() {
            sockets.retain(|socket| socket.strong_count() > 0);
            let live = sockets.len();
            sockets.reserve(live);
        }
        sockets.push(socket);
    }

    pub fn poll_all(&self, may_answer: bool) {
        self.0.borrow().iter().filter_map(Weak::upgrade).for_each(|socket| socket.poll_now(may_answer));
    }
}
