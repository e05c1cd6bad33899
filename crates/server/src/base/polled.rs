//! Sockets that a worker polls by hand while a script keeps it from running its tasks.
//!
//! The runtime learns of readiness only between tasks, so these functions go straight to the kernel.

use std::cell::RefCell;
use std::io::Read;
use std::rc::Weak;

use bytes::BytesMut;
use socket2::SockRef;
use tokio::net::TcpStream;

pub trait Polled {
    /// Handles the input that has arrived, without waiting and without using the worker's shard.
    fn poll_now(&self);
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

    pub fn poll_all(&self) {
        self.0.borrow().iter().filter_map(Weak::upgrade).for_each(|socket| socket.poll_now());
    }
}

/// Appends available input and returns its length. The socket's task sees an error or the end later.
pub fn read_now(socket: &TcpStream, scratch: &mut [u8], into: &mut BytesMut) -> usize {
    let count = (&*SockRef::from(socket)).read(scratch).unwrap_or(0);
    into.extend_from_slice(&scratch[..count]);
    count
}

pub fn write_now(socket: &TcpStream, bytes: &[u8]) -> std::io::Result<usize> {
    SockRef::from(socket).send_with_flags(bytes, libc::MSG_NOSIGNAL)
}
