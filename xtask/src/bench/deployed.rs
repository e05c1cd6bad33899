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

use super::KEYS;
use super::keys::{self, Key};
use super::load::{self, KeyOrder, Plan};
use super::mix::SCRIPT;
use super::systems::System;
use super::wire::resp::Client;
use super::wire::{OpResult, Wire};

pub const CONNECTIONS: usize = 48;
const VALUE_BYTES: usize = 300;
/// A limit far above the data of these loads, so that nothing is evicted.
pub const AMPLE_MEMORY: &str = "2gb";

pub fn add_user(system: &System) -> Result<(), String> {
    let command = ["ACL", "SETUSER", "app", "on", ">secret", "~bench:*", "+@all", "-@dangerous"];
    system.plain_addresses.iter().try_for_each(|address| Client::connect(*address)?.call(&command).map(drop))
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

/// What a load's reads and writes are.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Commands {
    GetAndSet,
    GetAndSetWithExpiry,
    /// `MGET` of eight keys, and `MSET` of two.
    SeveralKeys,
    /// These have only writes.
    Hash,
    Script,
}

#[derive(Clone, Copy)]
pub struct Load {
    pub writes_in_ten: usize,
    pub commands: Commands,
    pub pipeline: usize,
    pub connections: usize,
    /// A limit on the requests of all connections together.
    pub per_second: Option<u32>,
    pub logs_in: bool,
}

pub const GET: Load = Load {
    writes_in_ten: 0,
    commands: Commands::GetAndSet,
    pipeline: 16,
    connections: CONNECTIONS,
    per_second: None,
    logs_in: false,
};
pub const SET: Load = Load { writes_in_ten: 10, ..GET };
pub const MIX: Load = Load { writes_in_ten: 1, ..GET };
pub const MGET: Load = Load { commands: Commands::SeveralKeys, pipeline: 1, ..GET };

impl Load {
    /// Returns the number of requests. Without a duration, there is one for each of `keys`.
    pub fn run(
        self,
        addresses: &[SocketAddr],
        keys: &[Key],
        duration: Option<Duration>,
    ) -> Result<u64, String> {
        let chunks = keys.chunks(keys.len().div_ceil(self.connections));
        let targets = chunks.map(|own| if duration.is_some() { keys } else { own });
        self.run_at(&Vec::from_iter(addresses.iter().copied().cycle().zip(targets)), duration)
    }

    /// Like [`Load::run`], with the address and the keys of each connection.
    pub fn run_at(self, targets: &[(SocketAddr, &[Key])], duration: Option<Duration>) -> Result<u64, String> {
        let due = Rc::new(Cell::new(Instant::now()));
        let plans = targets.iter().enumerate().map(|(index, &(address, keys))| Plan {
            address,
            tls: None,
            wire: Box::new(Requests {
                load: self,
                number: index,
                setup_replies: usize::from(self.logs_in) + usize::from(self.commands == Commands::Script),
                script_hash: consort_data::script::sha1_hex(SCRIPT.as_bytes()),
                due: due.clone(),
                random: Random::new(index as u64),
                decoder: ValueDecoder::new(Limits::default()),
            }),
            keys,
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
    setup_replies: usize,
    script_hash: String,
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
        if self.load.commands == Commands::Script {
            encode(&[b"SCRIPT", b"LOAD", SCRIPT.as_bytes()], out);
        }
    }

    fn request(&mut self, key: &Key, _value: &[u8], out: &mut Vec<u8>) -> Result<(), String> {
        if let Some(rate) = self.load.per_second {
            // This also delays the reading of replies, so these loads report no latency.
            thread::sleep(self.due.get().saturating_duration_since(Instant::now()));
            self.due.set(self.due.get() + Duration::from_secs(1) / rate);
        }
        self.number += 1;
        let (random, commands) = (&mut self.random, self.load.commands);
        let other_key = |random: &mut Random| keys::key((random.draw() % u64::from(KEYS)) as _);
        if self.number % 10 >= self.load.writes_in_ten {
            if commands == Commands::SeveralKeys {
                let keys = [(); 8].map(|()| other_key(random));
                encode(&Vec::from_iter([&b"MGET"[..]].into_iter().chain(keys.iter().map(|it| &it[..]))), out);
            } else {
                encode(&[b"GET", key], out);
            }
            return Ok(());
        }
        let value = [(); VALUE_BYTES.div_ceil(keys::VALUE_BYTES)].map(|()| keys::value(random.draw()));
        let (value, with_suffix) =
            (&value.as_flattened()[..VALUE_BYTES], |suffix: &[u8]| [key, suffix].concat());
        match commands {
            Commands::GetAndSet => encode(&[b"SET", key, value], out),
            Commands::GetAndSetWithExpiry => encode(&[b"SET", key, value, b"EX", b"3600"], out),
            Commands::SeveralKeys => encode(&[b"MSET", key, value, &other_key(random), value], out),
            Commands::Hash => encode(&[b"HSET", &with_suffix(b":hash"), b"field", value], out),
            Commands::Script => {
                encode(
                    &[b"EVALSHA", self.script_hash.as_bytes(), b"1", &with_suffix(b":rate"), b"3600"],
                    out,
                );
            }
        }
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
                _ if self.setup_replies > 0 && !reply.is_error() => self.setup_replies -= 1,
                Value::Simple(_) | Value::Integer(_) => results.push(Ok(())),
                Value::Bulk(value) if value.len() == VALUE_BYTES => results.push(Ok(())),
                Value::Array(values) if values.iter().all(|it| matches!(it, Value::Bulk(_))) => {
                    results.push(Ok(()))
                }
                other => return Err(format!("unexpected reply {other:?}")),
            }
        }
        Ok(())
    }
}
