//! RESP, for Consort, Redis and the limit server.

use std::iter::Cycle;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;
use std::vec;

use bytes::BytesMut;
use consort_resp::{Limits, Value, ValueDecoder, encode_request};

use super::{OpResult, Operation, Wire};
use crate::bench::keys::{Key, VALUE_BYTES};

/// A RESP2 connection. Replies arrive in request order.
pub struct Resp {
    /// The requests cycle through these.
    operations: Cycle<vec::IntoIter<Operation>>,
    wait_replicas: usize,
    /// Whether the next reply belongs to a `WAIT`.
    waiting: bool,
    decoder: ValueDecoder,
}

impl Resp {
    pub fn new(operation: Operation, wait_replicas: usize) -> Self {
        let wait_replicas = if operation == Operation::Set { wait_replicas } else { 0 };
        let operations = vec![operation].into_iter().cycle();
        Resp { operations, wait_replicas, waiting: false, decoder: ValueDecoder::new(Limits::default()) }
    }

    /// Reads, with one write in every `period` requests. `offset` keeps connections from writing in step.
    pub fn mixed(period: usize, offset: usize) -> Self {
        let mut operations = vec![Operation::Get; period];
        operations[offset % period] = Operation::Set;
        Resp { operations: operations.into_iter().cycle(), ..Resp::new(Operation::Get, 0) }
    }
}

impl Wire for Resp {
    fn open(&mut self, _out: &mut Vec<u8>) {}

    fn request(&mut self, key: &Key, value: &[u8], out: &mut Vec<u8>) -> Result<(), String> {
        match self.operations.next().ok_or("no operation")? {
            Operation::Set => {
                out.extend_from_slice(b"*3\r\n$3\r\nSET\r\n$16\r\n");
                out.extend_from_slice(key);
                out.extend_from_slice(b"\r\n$64\r\n");
                out.extend_from_slice(value);
            }
            Operation::Get => {
                out.extend_from_slice(b"*2\r\n$3\r\nGET\r\n$16\r\n");
                out.extend_from_slice(key);
            }
        }
        out.extend_from_slice(b"\r\n");
        if self.wait_replicas > 0 {
            let wait = format!("*3\r\n$4\r\nWAIT\r\n$1\r\n{}\r\n$1\r\n0\r\n", self.wait_replicas);
            out.extend_from_slice(wait.as_bytes());
        }
        Ok(())
    }

    fn receive(
        &mut self,
        input: &mut BytesMut,
        _out: &mut Vec<u8>,
        results: &mut Vec<OpResult>,
    ) -> Result<(), String> {
        while let Some(value) = self.decoder.decode(input).map_err(|error| error.to_string())? {
            if self.waiting {
                self.waiting = false;
                results.push(match value {
                    Value::Integer(held) if held >= self.wait_replicas as i64 => Ok(()),
                    other => Err(format!("WAIT returned {other:?}")),
                });
                continue;
            }
            if self.wait_replicas > 0 && !value.is_error() {
                self.waiting = true;
                continue;
            }
            results.push(match value {
                Value::Simple(_) => Ok(()),
                Value::Bulk(bytes) if bytes.len() == VALUE_BYTES => Ok(()),
                Value::Error(text) => Err(text.into_owned()),
                other => Err(format!("unexpected reply {other:?}")),
            });
        }
        Ok(())
    }
}

/// A blocking connection, for commands that are not measured.
pub struct Client(consort_testing::Client);

impl Client {
    pub fn connect(address: SocketAddr) -> Result<Self, String> {
        let stream = TcpStream::connect(address).map_err(|error| format!("{address}: {error}"))?;
        let timeout = Some(Duration::from_secs(30));
        stream.set_read_timeout(timeout).map_err(|error| error.to_string())?;
        stream.set_nodelay(true).map_err(|error| error.to_string())?;
        Ok(Client(consort_testing::Client::over(stream)))
    }

    pub fn pipeline<A: AsRef<[u8]>>(&mut self, commands: &[Vec<A>]) -> Result<Vec<Value>, String> {
        let mut out = BytesMut::new();
        for command in commands {
            encode_request(command, &mut out);
        }
        self.0.send(&out).map_err(|error| error.to_string())?;
        commands.iter().map(|_| self.0.read().map_err(|error| error.to_string())).collect()
    }

    /// An error reply becomes an `Err`.
    pub fn call(&mut self, command: &[&str]) -> Result<Value, String> {
        match self.pipeline(&[command.to_vec()])?.pop() {
            Some(Value::Error(text)) => Err(format!("{}: {text}", command.join(" "))),
            Some(value) => Ok(value),
            None => Err("no reply".into()),
        }
    }

    pub fn info(&mut self) -> Result<String, String> {
        match self.call(&["INFO"])? {
            Value::Bulk(info) | Value::Verbatim(_, info) => Ok(String::from_utf8_lossy(&info).into_owned()),
            other => Err(format!("INFO: {other:?}")),
        }
    }
}

/// Looks up a field in an `INFO` row such as `partition0:role=leader,keys=7`.
pub fn field<'a>(row: &'a str, name: &str) -> Option<&'a str> {
    row.split([',', ':']).find_map(|field| field.strip_prefix(name)?.strip_prefix('='))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::keys;

    #[test]
    fn a_mixed_load_has_its_share_of_writes() {
        let (mut wire, mut out) = (Resp::mixed(20, 47), Vec::new());
        (0..100).for_each(|_| wire.request(&keys::key(1), b"", &mut out).unwrap());
        let text = String::from_utf8(out).unwrap();
        assert_eq!(["SET", "GET"].map(|name| text.matches(name).count()), [5, 95]);
    }

    #[test]
    fn replies_match_in_order_and_errors_are_reported() {
        let (mut wire, mut out, mut results) = (Resp::new(Operation::Get, 0), Vec::new(), Vec::new());
        wire.request(&keys::key(1), b"", &mut out).unwrap();
        assert_eq!(out, b"*2\r\n$3\r\nGET\r\n$16\r\nbench:0000000001\r\n");
        let mut input = BytesMut::from(&b"+OK\r\n-MOVED 1 a:1\r\n$-1\r\n+O"[..]);
        wire.receive(&mut input, &mut out, &mut results).unwrap();
        assert_eq!(results.len(), 3);
        assert_eq!(results[0], Ok(()));
        assert_eq!(results[1], Err("MOVED 1 a:1".to_string()));
        assert!(results[2].is_err(), "a missing value is a failure");
    }
}
