//! The client of one healthy machine. It sends writes at a fixed rate whether or not earlier ones have been
//! answered, so the result does not depend on a client library's timeouts.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use consort_resp::Value;
use consort_testing::Client;
use consort_testing::client::text_of;

use super::cluster::{CLIENT_PORT, MASTER_NAME, Product, SECOND_PORT, socket};
use super::machines::NODES;
use crate::bench::keys::{Key, key};
use crate::bench::wire::etcd::{Etcd, NOT_FOUND};
use crate::bench::wire::{Operation, Wire};

const INTERVAL: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(3);
const READ_BACK_TIMEOUT: Duration = Duration::from_secs(20);

type Failure = Box<dyn std::error::Error>;

pub struct Writer {
    product: Product,
    node: usize,
    value: Vec<u8>,
    idle: Mutex<Vec<Connection>>,
}

enum Connection {
    Resp(Client),
    Etcd(TcpStream, Etcd, BytesMut),
    /// Asks the machine's Sentinel for the master before each request.
    Sentinel(Client, Option<(SocketAddr, Client)>),
}

impl Writer {
    pub fn new(product: Product, node: usize, value_bytes: usize) -> Writer {
        Writer { product, node, value: vec![b'x'; value_bytes], idle: Mutex::default() }
    }

    fn key(&self, number: u32) -> Key {
        key(number * NODES as u32 + self.node as u32)
    }

    fn connect(&self, operation: Operation) -> Result<Connection, Failure> {
        let address = socket(self.node, CLIENT_PORT);
        Ok(match self.product {
            Product::Consort | Product::ConsortSync => Connection::Resp(Client::over(open(address)?)),
            Product::Valkey => {
                Connection::Sentinel(Client::over(open(socket(self.node, SECOND_PORT))?), None)
            }
            Product::Etcd => {
                let (mut stream, mut wire, mut out) =
                    (open(address)?, Etcd::new(address, operation), Vec::new());
                wire.open(&mut out);
                stream.write_all(&out)?;
                Connection::Etcd(stream, wire, BytesMut::new())
            }
        })
    }

    pub fn write(&self, number: u32) -> Result<(), String> {
        let idle = || self.idle.lock().expect("no writer panics");
        let write = || -> Result<(), Failure> {
            let reused = idle().pop();
            let mut connection = reused.map_or_else(|| self.connect(Operation::Set), Ok)?;
            connection.request(&self.key(number), Some(&self.value))?;
            idle().push(connection);
            Ok(())
        };
        write().map_err(|error| error.to_string())
    }

    /// Writes a new key each time. Returns the number and time of each acknowledged write.
    pub fn write_until(&self, end: Instant) -> Vec<(u32, Instant)> {
        let (acknowledged, all) = std::sync::mpsc::channel();
        thread::scope(|scope| {
            for number in (1..).take_while(|_| Instant::now() < end) {
                let acknowledged = &acknowledged;
                scope.spawn(move || self.write(number).map(|()| acknowledged.send((number, Instant::now()))));
                thread::sleep(INTERVAL);
            }
        });
        all.try_iter().collect()
    }

    /// Returns `None` if the system serves no reads.
    pub fn count_missing(&self, writes: &[(u32, Instant)]) -> Option<usize> {
        let count = || -> Result<usize, Failure> {
            let mut connection = self.connect(Operation::Get)?;
            writes
                .iter()
                .map(|(number, _)| Ok(usize::from(!connection.request(&self.key(*number), None)?)))
                .sum()
        };
        let deadline = Instant::now() + READ_BACK_TIMEOUT;
        while Instant::now() < deadline {
            match count() {
                Ok(missing) => return Some(missing),
                Err(_) => thread::sleep(INTERVAL),
            }
        }
        None
    }
}

fn open(address: SocketAddr) -> Result<TcpStream, Failure> {
    let stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

impl Connection {
    /// Writes `value` if there is one, and otherwise reads. Returns whether the key exists.
    fn request(&mut self, key: &Key, value: Option<&[u8]>) -> Result<bool, Failure> {
        let client = match self {
            Connection::Resp(client) => client,
            Connection::Sentinel(sentinel, master) => {
                let reply = sentinel.try_call_args(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", MASTER_NAME])?;
                let Value::Array(parts) = reply else { return Err("no master".into()) };
                let address: SocketAddr = Vec::from_iter(parts.iter().map(text_of)).join(":").parse()?;
                let client = match master.take() {
                    Some((known, client)) if known == address => client,
                    _ => Client::over(open(address)?),
                };
                &mut master.insert((address, client)).1
            }
            Connection::Etcd(stream, wire, input) => {
                let (mut out, mut results, mut chunk) = (Vec::new(), Vec::new(), [0; 16 << 10]);
                wire.request(key, value.unwrap_or_default(), &mut out)?;
                loop {
                    stream.write_all(&std::mem::take(&mut out))?;
                    match results.pop() {
                        Some(Ok(())) => return Ok(true),
                        Some(Err::<_, String>(error)) if error == NOT_FOUND => return Ok(false),
                        Some(Err(error)) => return Err(error.into()),
                        None => {}
                    }
                    match stream.read(&mut chunk)? {
                        0 => return Err("etcd closed the connection".into()),
                        length => input.extend_from_slice(&chunk[..length]),
                    }
                    wire.receive(input, &mut out, &mut results)?;
                }
            }
        };
        let reply = match value {
            Some(value) => client.try_call_args(&[&b"SET"[..], key, value])?,
            None => client.try_call_args(&[&b"EXISTS"[..], key])?,
        };
        match reply {
            Value::Error(text) => Err(text.into_owned().into()),
            reply => Ok(reply != Value::Integer(0)),
        }
    }
}
