//! The client of one healthy machine. It sends writes on a schedule whether or not earlier ones have been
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
use consort_types::Random;

use super::cluster::{CLIENT_PORT, MASTER_NAME, Product, SECOND_PORT, socket};
use super::machines::NODES;
use crate::bench::keys::{Key, key};
use crate::bench::wire::etcd::{Etcd, NOT_FOUND};
use crate::bench::wire::{Operation, Wire};

/// The largest value that fits one HTTP/2 frame to etcd.
pub const LARGE_VALUE_BYTES: usize = 16_000;
const READ_BACK_PAUSE: Duration = Duration::from_millis(100);
pub const TIMEOUT: Duration = Duration::from_secs(3);
const READ_BACK_TIMEOUT: Duration = Duration::from_secs(20);

type Failure = Box<dyn std::error::Error>;

pub struct Writer {
    product: Product,
    node: usize,
    value_bytes: usize,
    /// Whether Valkey must have each write on a replica. The writer's node must then be the master.
    pub waits_for_replica: bool,
    idle: Mutex<Vec<Connection>>,
}

pub struct Acknowledged {
    pub number: u32,
    pub due: Instant,
    pub at: Instant,
}

/// Starts so many writes in each second after `from`, and numbers them from 1.
pub fn offer(from: Instant, rates: &[u32], write: impl Fn(u32) -> bool + Sync) -> Vec<Acknowledged> {
    let times = (0..).zip(rates).flat_map(|(second, &rate)| {
        (0..rate)
            .map(move |turn| from + Duration::from_secs(second) + Duration::from_secs(turn.into()) / rate)
    });
    let (sender, all) = std::sync::mpsc::channel();
    thread::scope(|scope| {
        for (number, due) in (1..).zip(times) {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            let (sender, write) = (&sender, &write);
            scope.spawn(move || {
                write(number).then(|| sender.send(Acknowledged { number, due, at: Instant::now() }))
            });
        }
    });
    all.try_iter().collect()
}

enum Connection {
    Resp(Client),
    Etcd(TcpStream, Etcd, BytesMut),
    /// Asks the machine's Sentinel for the master before each request.
    Sentinel(Client, Option<(SocketAddr, Client)>),
}

impl Writer {
    pub fn new(product: Product, node: usize, value_bytes: usize) -> Writer {
        Writer { product, node, value_bytes, waits_for_replica: false, idle: Mutex::default() }
    }

    fn key(&self, number: u32) -> Key {
        key(number * NODES as u32 + self.node as u32)
    }

    fn connect(&self, operation: Operation) -> Result<Connection, Failure> {
        let address = socket(self.node, CLIENT_PORT);
        Ok(match self.product {
            Product::Consort | Product::ConsortSync => Connection::Resp(Client::over(open(address)?)),
            Product::Valkey if self.waits_for_replica => Connection::Resp(Client::over(open(address)?)),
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

    /// Random bytes, so that no system gains by compression.
    fn value(&self, number: u32) -> Vec<u8> {
        let mut random = Random::new(u64::from(number) * NODES as u64 + self.node as u64);
        let mut value = Vec::with_capacity(self.value_bytes);
        while value.len() < self.value_bytes {
            value.extend_from_slice(&random.draw().to_le_bytes());
        }
        value
    }

    /// Each number has its own key.
    pub fn write(&self, number: u32) -> Result<(), String> {
        let idle = || self.idle.lock().expect("no writer panics");
        let write = || -> Result<(), Failure> {
            let reused = idle().pop();
            let mut connection = reused.map_or_else(|| self.connect(Operation::Set), Ok)?;
            connection.request(&self.key(number), Some(&self.value(number)))?;
            if let (true, Connection::Resp(master)) = (self.waits_for_replica, &mut connection)
                && !matches!(master.try_call("WAIT 1 0")?, Value::Integer(1..))
            {
                return Err("no replica has the write".into());
            }
            idle().push(connection);
            Ok(())
        };
        write().map_err(|error| error.to_string())
    }

    /// Returns `None` if the system serves no reads.
    pub fn count_missing(&self, writes: &[Acknowledged]) -> Option<usize> {
        let count = || -> Result<usize, Failure> {
            let mut connection = self.connect(Operation::Get)?;
            writes
                .iter()
                .map(|write| Ok(usize::from(!connection.request(&self.key(write.number), None)?)))
                .sum()
        };
        let deadline = Instant::now() + READ_BACK_TIMEOUT;
        while Instant::now() < deadline {
            match count() {
                Ok(missing) => return Some(missing),
                Err(_) => thread::sleep(READ_BACK_PAUSE),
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
