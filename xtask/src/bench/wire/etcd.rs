//! etcd's gRPC calls `Put`, `Range` (linearizable by default) and `Status`, with their few protobuf fields
//! encoded by hand. Source: the public API description of etcd 3.4.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use bytes::BytesMut;

use super::http2::{Http2, grpc_headers};
use super::{OpResult, Operation, Wire};
use crate::bench::keys::Key;

pub const NOT_FOUND: &str = "key not found";
/// A gRPC message begins with a flags byte and its length.
const MESSAGE_HEADER_BYTES: usize = 5;
/// Protobuf wire type 2: a length followed by bytes.
const LENGTH_DELIMITED: u8 = 2;

/// The key's field number in both `PutRequest` and `RangeRequest`.
const KEY: u8 = 1;
const PUT_VALUE: u8 = 2;
const RANGE_RESPONSE_KVS: u64 = 2;
const STATUS_HEADER: u64 = 1;
const STATUS_LEADER: u64 = 4;
const HEADER_MEMBER: u64 = 2;

/// An etcd connection. Pipelined requests use concurrent streams.
pub struct Etcd {
    operation: Operation,
    http: Http2,
    headers: Vec<u8>,
    body: Vec<u8>,
    closed: Vec<Vec<u8>>,
}

impl Etcd {
    pub fn new(address: SocketAddr, operation: Operation) -> Self {
        let path = match operation {
            Operation::Set => "/etcdserverpb.KV/Put",
            Operation::Get => "/etcdserverpb.KV/Range",
        };
        let headers = grpc_headers(&address.to_string(), path);
        Etcd { operation, http: Http2::new(), headers, body: Vec::new(), closed: Vec::new() }
    }
}

impl Wire for Etcd {
    fn open(&mut self, out: &mut Vec<u8>) {
        self.http.open(out);
    }

    fn request(&mut self, key: &Key, value: &[u8], out: &mut Vec<u8>) -> Result<(), String> {
        self.body.clear();
        self.body.resize(MESSAGE_HEADER_BYTES, 0);
        put_field(KEY, key, &mut self.body);
        if self.operation == Operation::Set {
            put_field(PUT_VALUE, value, &mut self.body);
        }
        let length = (self.body.len() - MESSAGE_HEADER_BYTES) as u32;
        self.body[1..MESSAGE_HEADER_BYTES].copy_from_slice(&length.to_be_bytes());
        self.http.request(&self.headers, &self.body, out)
    }

    fn receive(
        &mut self,
        input: &mut BytesMut,
        out: &mut Vec<u8>,
        results: &mut Vec<OpResult>,
    ) -> Result<(), String> {
        self.http.receive(input, out, &mut self.closed)?;
        for body in self.closed.drain(..) {
            results.push(match (message(&body), self.operation) {
                (Ok(message), Operation::Get) if field(message, RANGE_RESPONSE_KVS).is_none() => {
                    Err(NOT_FOUND.into())
                }
                (outcome, _) => outcome.map(|_| ()),
            });
        }
        Ok(())
    }
}

fn message(body: &[u8]) -> Result<&[u8], String> {
    if body.is_empty() {
        return Err("the call failed".into());
    }
    let length = body.get(1..MESSAGE_HEADER_BYTES).and_then(|length| length.try_into().ok());
    let length = length.map(u32::from_be_bytes).ok_or("truncated gRPC message")?;
    let message = &body[MESSAGE_HEADER_BYTES..];
    if message.len() == length as usize { Ok(message) } else { Err("gRPC message length mismatch".into()) }
}

/// Appends a bytes field. Its number must be below 16.
fn put_field(number: u8, bytes: &[u8], out: &mut Vec<u8>) {
    debug_assert!(number < 16);
    out.push(number << 3 | LENGTH_DELIMITED);
    let mut length = bytes.len();
    while length >= 0x80 {
        out.push(length as u8 | 0x80);
        length >>= 7;
    }
    out.push(length as u8);
    out.extend_from_slice(bytes);
}

enum Field<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

fn field(mut message: &[u8], wanted: u64) -> Option<Field<'_>> {
    while !message.is_empty() {
        let tag = varint(&mut message)?;
        let content = match tag & 7 {
            0 => Field::Number(varint(&mut message)?),
            2 => {
                let length = usize::try_from(varint(&mut message)?).ok()?;
                let (bytes, rest) = message.split_at_checked(length)?;
                message = rest;
                Field::Bytes(bytes)
            }
            _ => return None,
        };
        if tag >> 3 == wanted {
            return Some(content);
        }
    }
    None
}

fn varint(message: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let (&byte, rest) = message.split_first()?;
        *message = rest;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

pub fn is_leader(address: SocketAddr) -> Result<bool, String> {
    let body = Connection::open(address)?.call("/etcdserverpb.Maintenance/Status", &[])?;
    let message = message(&body)?;
    let member = match field(message, STATUS_HEADER) {
        Some(Field::Bytes(header)) => field(header, HEADER_MEMBER),
        _ => None,
    };
    match (member, field(message, STATUS_LEADER)) {
        (Some(Field::Number(member)), Some(Field::Number(leader))) if leader != 0 => Ok(member == leader),
        _ => Err(format!("{address} has no leader")),
    }
}

/// A blocking gRPC connection.
pub struct Connection {
    address: SocketAddr,
    stream: TcpStream,
    http: Http2,
    input: BytesMut,
    out: Vec<u8>,
    /// The bodies of the finished calls.
    closed: Vec<Vec<u8>>,
}

impl Connection {
    pub fn open(address: SocketAddr) -> Result<Connection, String> {
        let io_error = |error: std::io::Error| format!("{address}: {error}");
        let stream = TcpStream::connect(address).map_err(io_error)?;
        stream.set_read_timeout(Some(Duration::from_secs(10))).map_err(io_error)?;
        stream.set_nodelay(true).map_err(io_error)?;
        let (mut http, mut out) = (Http2::new(), Vec::new());
        http.open(&mut out);
        Ok(Connection { address, stream, http, input: BytesMut::new(), out, closed: Vec::new() })
    }

    pub fn send(&mut self, path: &str, message: &[u8]) -> Result<(), String> {
        let body = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
        self.http.request(&grpc_headers(&self.address.to_string(), path), &body, &mut self.out)?;
        self.flush()
    }

    /// Returns the response body.
    pub fn call(&mut self, path: &str, message: &[u8]) -> Result<Vec<u8>, String> {
        self.send(path, message)?;
        while self.closed.is_empty() {
            self.receive()?;
        }
        Ok(self.closed.remove(0))
    }

    /// Reads a streaming response until these bytes have arrived.
    pub fn wait_for(&mut self, wanted: &[u8]) -> Result<(), String> {
        let mut received = Vec::new();
        while !received.windows(wanted.len()).any(|part| part == wanted) {
            received.extend(self.receive()?);
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), String> {
        self.stream
            .write_all(&std::mem::take(&mut self.out))
            .map_err(|error| format!("{}: {error}", self.address))
    }

    fn receive(&mut self) -> Result<Vec<u8>, String> {
        let mut buffer = [0; 4096];
        let length = self.stream.read(&mut buffer).map_err(|error| format!("{}: {error}", self.address))?;
        if length == 0 {
            return Err(format!("{} closed the connection", self.address));
        }
        self.input.extend_from_slice(&buffer[..length]);
        self.http.receive(&mut self.input, &mut self.out, &mut self.closed)?;
        self.flush().map(|()| buffer[..length].to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_fields_by_number() {
        let mut bytes = vec![0x18, 0xac, 0x02];
        put_field(2, b"value", &mut bytes);
        assert!(matches!(field(&bytes, 3), Some(Field::Number(300))));
        assert!(matches!(field(&bytes, 2), Some(Field::Bytes(b"value"))));
        assert!(field(&bytes, 4).is_none());
        assert!(field(&bytes[..bytes.len() - 1], 2).is_none(), "a truncated field is not returned");
    }

    #[test]
    fn empty_or_truncated_response_is_an_error() {
        assert!(message(b"").is_err());
        assert!(message(b"\0\0\0\0\x02a").is_err());
        assert_eq!(message(b"\0\0\0\0\x02ab").unwrap(), b"ab");
    }
}
