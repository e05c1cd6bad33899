//! The user, the eviction policy and the loads with which deployed systems are compared with bare ones.

use std::cell::Cell;
use std::io::Write;
use std::net::SocketAddr;
use std::rc::Rc;
use std::thread;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use consort_resp::{Limits, Value, ValueDecoder};
use consort_types::Random;

use super::keys::{self, Key};
use super::load::{self, KeyOrder, Plan};
use super::systems::System;
use super::wire::resp::Client;
use super::wire::{OpResult, Wire};

pub const CONNECTIONS: usize = 48;
const VALUE_BYTES: usize = 300;
/// A limit far above the data of these loads, so that nothing is evicted.
pub const AMPLE_MEMORY: &str = "2gb";

pub fn add_user(system: &System) -> Result<(), String> {
    let command = ["ACL", "SETUSER", "app", "on", ">secret", "~bench:*", "+@all", "-@dangerous"];
    Client::connect(system.plain_addresses[0])?.call(&command).map(drop)
}

pub fn log_in(out: &mut Vec<u8>) {
    encode(&[b"AUTH", b"app", b"secret"], out);
}

pub fn enable_eviction(system: &System, maxmemory: &str) -> Result<(), String> {
    configure(system, "maxmemory", maxmemory)?;
    configure(system, "maxmemory-policy", "allkeys-lru")
}

pub fn configure(system: &System, name: &str, value: &str) -> Result<(), String> {
    let set = |&address| Client::connect(address)?.call(&["CONFIG", "SET", name, value]).map(drop);
    system.plain_addresses.iter().try_for_each(set)
}

pub fn encode(words: &[&[u8]], out: &mut Vec<u8>) {
    let _ = write!(out, "*{}\r\n", words.len());
    for word in words {
        let _ = write!(out, "${}\r\n", word.len());
        out.extend_from_slice(word);
        out.extend_from_slice(b"\r\n");
    }
}

#[derive(Clone, Copy)]
pub struct Load {
    pub writes_in_ten: usize,
    pub expires: bool,
    pub pipeline: usize,
    pub connections: usize,
    /// A limit on the requests of all connections together.
    pub per_second: Option<u32>,
    pub logs_in: bool,
}

pub const GET: Load = Load {
    writes_in_ten: 0,
    expires: false,
    pipeline: 16,
    connections: CONNECTIONS,
    per_second: None,
    logs_in: false,
};
pub const SET: Load = Load { writes_in_ten: 10, ..GET };
pub const MIX: Load = Load { writes_in_ten: 1, ..GET };

impl Load {
    /// Returns the number of requests. Without a duration, there is one for each of `keys`.
    pub fn run(
        self,
        addresses: &[SocketAddr],
        keys: &[Key],
        duration: Option<Duration>,
    ) -> Result<u64, String> {
        let due = Rc::new(Cell::new(Instant::now()));
        let plans = keys.chunks(keys.len().div_ceil(self.connections)).enumerate().map(|(index, own)| Plan {
            address: addresses[index % addresses.len()],
            tls: None,
            wire: Box::new(Requests {
                load: self,
                number: index,
                awaits_login: self.logs_in,
                due: due.clone(),
                random: Random::new(index as u64),
                decoder: ValueDecoder::new(Limits::default()),
            }),
            keys: if duration.is_some() { keys } else { own },
        });
        let order = if duration.is_some() { KeyOrder::Random } else { KeyOrder::Once };
        let duration = duration.unwrap_or(Duration::from_secs(600));
        let outcome = load::run(plans.collect(), self.pipeline, duration, order, 0)?;
        if outcome.operations == 0 { Err("no replies".into()) } else { Ok(outcome.operations) }
    }
}

struct Requests {
    load: Load,
    /// Connections start at different numbers, so that they do not write in step.
    number: usize,
    awaits_login: bool,
    /// The time of the next request of any connection, if the rate is limited.
    due: Rc<Cell<Instant>>,
    random: Random,
    decoder: ValueDecoder,
}

impl Wire for Requests {
    fn open(&mut self, out: &mut Vec<u8>) {
        if self.load.logs_in {
            log_in(out);
        }
    }

    fn request(&mut self, key: &Key, _value: &[u8], out: &mut Vec<u8>) -> Result<(), String> {
        if let Some(rate) = self.load.per_second {
            // This also delays the reading of replies, so these loads report no latency.
            thread::sleep(self.due.get().saturating_duration_since(Instant::now()));
            self.due.set(self.due.get() + Duration::from_secs(1) / rate);
        }
        self.number += 1;
        let value: [[u8; keys::VALUE_BYTES]; VALUE_BYTES.div_ceil(keys::VALUE_BYTES)];
        let mut words: [&[u8]; 5] = [b"GET", key, b"", b"EX", b"3600"];
        let mut count = 2;
        if self.number % 10 < self.load.writes_in_ten {
            value = std::array::from_fn(|_| keys::value(self.random.draw()));
            words[0] = b"SET";
            words[2] = &value.as_flattened()[..VALUE_BYTES];
            count = if self.load.expires { 5 } else { 3 };
        }
        encode(&words[..count], out);
        Ok(())
    }

    fn receive(
        &mut self,
        input: &mut BytesMut,
        _out: &mut Vec<u8>,
        results: &mut Vec<OpResult>,
    ) -> Result<(), String> {
        while let Some(reply) = self.decoder.decode(input).map_err(|error| error.to_string())? {
            match reply {
                Value::Simple(_) if self.awaits_login => self.awaits_login = false,
                Value::Simple(_) => results.push(Ok(())),
                Value::Bulk(value) if value.len() == VALUE_BYTES => results.push(Ok(())),
                other => return Err(format!("unexpected reply {other:?}")),
            }
        }
        Ok(())
    }
}
