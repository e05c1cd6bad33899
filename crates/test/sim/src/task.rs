//! Futures without a runtime. Their owner polls them whenever something may have changed.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

pub struct Task<'a, T = ()>(Pin<Box<dyn Future<Output = T> + 'a>>);

impl<'a, T> Task<'a, T> {
    pub fn new(future: impl Future<Output = T> + 'a) -> Self {
        Task(Box::pin(future))
    }

    pub fn poll(&mut self) -> Poll<T> {
        self.0.as_mut().poll(&mut Context::from_waker(Waker::noop()))
    }
}

impl<T> fmt::Debug for Task<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Task")
    }
}
