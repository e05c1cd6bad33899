//! The load generator's protocols. Each encodes one request per operation and matches replies to operations.
//!
//! [`resp`] is for Consort, Redis and the limit server; [`etcd`] is gRPC over [`http2`].

pub mod etcd;
pub mod http2;
pub mod resp;

use bytes::BytesMut;
use clap::ValueEnum;

use super::keys::Key;

/// The operation to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Operation {
    /// Write a value.
    Set,
    /// Read a value linearizably.
    Get,
}

impl Operation {
    pub fn name(self) -> &'static str {
        match self {
            Operation::Set => "SET",
            Operation::Get => "GET",
        }
    }
}

pub type OpResult = Result<(), String>;

/// The client side of a protocol, for one connection and one kind of operation. It does no I/O: it appends
/// bytes to send to `out`, and consumes received bytes from `input`.
pub trait Wire {
    /// Writes the connection preface.
    fn open(&mut self, out: &mut Vec<u8>);

    fn request(&mut self, key: &Key, value: &[u8], out: &mut Vec<u8>) -> Result<(), String>;

    /// Consumes all complete replies from `input`. Protocol-level responses, such as acknowledgements, go to
    /// `out`.
    fn receive(
        &mut self,
        input: &mut BytesMut,
        out: &mut Vec<u8>,
        results: &mut Vec<OpResult>,
    ) -> Result<(), String>;
}
