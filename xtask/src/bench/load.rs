//! A closed-loop load generator: each connection sends a batch of requests, waits for all replies, and
//! repeats.
//!
//! It uses one thread and `epoll`, to take as little CPU as possible from the servers on the same machine. An
//! operation's latency runs from handing its batch to the kernel until reading its reply. Open-loop load,
//! where requests arrive regardless of reply speed, is in `outage/overload.rs`.

use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use consort_tls::Connector;
use consort_types::Random;
use hdrhistogram::Histogram;
use mio::{Events, Interest, Poll, Token};

use super::keys::{self, Key};
use super::tls::Transport;
use super::wire::{OpResult, Wire};

/// How long to wait for replies after the last request.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const READ_BYTES: usize = 256 << 10;

pub struct Plan<'a> {
    pub address: SocketAddr,
    pub tls: Option<Connector>,
    pub wire: Box<dyn Wire>,
    /// The keys to choose from. Must not be empty.
    pub keys: &'a [Key],
}

/// The order in which keys are used, which also decides when a run ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyOrder {
    /// Random keys, until the time is up.
    Random,
    /// Each connection goes through its keys once.
    Once,
}

pub struct Outcome {
    /// The number of operations that succeeded before the deadline.
    pub operations: u64,
    pub failures: u64,
    /// The first failure.
    pub failure: Option<String>,
    pub elapsed: Duration,
    /// The latency of successful operations, in nanoseconds.
    pub latency: Histogram<u64>,
}

impl Outcome {
    fn new() -> Result<Self, String> {
        let latency = new_histogram()?;
        Ok(Outcome { operations: 0, failures: 0, failure: None, elapsed: Duration::ZERO, latency })
    }
}

/// Nanoseconds, from 1 us to 2 minutes.
pub fn new_histogram() -> Result<Histogram<u64>, String> {
    Histogram::new_with_bounds(1_000, 120_000_000_000, 3).map_err(|error| error.to_string())
}

struct Connection<'a> {
    stream: Transport,
    plan: Plan<'a>,
    input: BytesMut,
    out: Vec<u8>,
    /// The number of bytes of `out` already written.
    written: usize,
    /// When the current batch was sent, and how many of its replies are outstanding.
    sent: Instant,
    outstanding: usize,
    issued: usize,
}

/// Runs the load for `duration`, or less with [`KeyOrder::Once`].
pub fn run(
    plans: Vec<Plan<'_>>,
    pipeline: usize,
    duration: Duration,
    order: KeyOrder,
    seed: u64,
) -> Result<Outcome, String> {
    let io_error = |error: io::Error| format!("load: {error}");
    let mut poll = Poll::new().map_err(io_error)?;
    let mut connections = Vec::with_capacity(plans.len());
    for (index, plan) in plans.into_iter().enumerate() {
        let mut connection = Connection::open(plan)?;
        let interest = Interest::READABLE | Interest::WRITABLE;
        poll.registry().register(&mut connection.stream.socket, Token(index), interest).map_err(io_error)?;
        connections.push(connection);
    }
    let mut generator = Generator {
        random: Random::new(seed),
        pipeline,
        order,
        end: Instant::now() + duration,
        outcome: Outcome::new()?,
        buffer: vec![0; READ_BYTES],
        results: Vec::new(),
    };
    let started = Instant::now();
    generator.end = started + duration;
    for connection in &mut connections {
        generator.next_batch(connection)?;
    }
    let mut events = Events::with_capacity(1024);
    while connections.iter().any(|connection| connection.outstanding > 0) {
        if Instant::now() > generator.end + DRAIN_TIMEOUT {
            return Err(generator.timeout_error(&connections));
        }
        poll.poll(&mut events, Some(Duration::from_millis(100)))
            .or_else(ignore_interruption)
            .map_err(io_error)?;
        for event in &events {
            let connection = &mut connections[event.token().0];
            if event.is_writable() {
                connection.flush()?;
            }
            generator.on_readable(connection)?;
        }
    }
    generator.outcome.elapsed = started.elapsed().min(duration);
    Ok(generator.outcome)
}

fn ignore_interruption(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::Interrupted { Ok(()) } else { Err(error) }
}

struct Generator {
    random: Random,
    pipeline: usize,
    order: KeyOrder,
    end: Instant,
    outcome: Outcome,
    buffer: Vec<u8>,
    results: Vec<OpResult>,
}

impl Generator {
    fn next_batch(&mut self, connection: &mut Connection<'_>) -> Result<(), String> {
        let keys = connection.plan.keys;
        let size = match self.order {
            KeyOrder::Random => self.pipeline,
            KeyOrder::Once => self.pipeline.min(keys.len() - connection.issued),
        };
        for _ in 0..size {
            let number = self.random.draw();
            let key = match self.order {
                KeyOrder::Random => &keys[(number >> 32) as usize % keys.len()],
                KeyOrder::Once => &keys[connection.issued],
            };
            connection.plan.wire.request(key, &keys::value(number), &mut connection.out)?;
            connection.issued += 1;
        }
        connection.outstanding = size;
        connection.sent = Instant::now();
        connection.flush()
    }

    fn on_readable(&mut self, connection: &mut Connection<'_>) -> Result<(), String> {
        loop {
            match connection.stream.read(&mut self.buffer) {
                Ok(0) => return Err(format!("{} closed the connection", connection.plan.address)),
                Ok(length) => connection.input.extend_from_slice(&self.buffer[..length]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(format!("{}: {error}", connection.plan.address)),
            }
            let Connection { plan, input, out, .. } = connection;
            plan.wire.receive(input, out, &mut self.results)?;
            self.count(connection);
            if connection.outstanding == 0 && Instant::now() < self.end {
                self.next_batch(connection)?;
            } else {
                connection.flush()?;
            }
        }
    }

    fn count(&mut self, connection: &mut Connection<'_>) {
        let now = Instant::now();
        let latency = (now - connection.sent).as_nanos() as u64;
        connection.outstanding = connection.outstanding.saturating_sub(self.results.len());
        for result in self.results.drain(..) {
            match result {
                Err(error) => {
                    self.outcome.failures += 1;
                    self.outcome.failure.get_or_insert(error);
                }
                Ok(()) if now <= self.end => {
                    self.outcome.operations += 1;
                    self.outcome.latency.saturating_record(latency);
                }
                Ok(()) => {}
            }
        }
    }

    fn timeout_error(&self, connections: &[Connection<'_>]) -> String {
        let waiting: Vec<_> = connections.iter().filter(|connection| connection.outstanding > 0).collect();
        let address = waiting.first().map(|connection| connection.plan.address.to_string());
        format!(
            "{} connections got no reply, including one to {}",
            waiting.len(),
            address.unwrap_or_default()
        )
    }
}

impl<'a> Connection<'a> {
    fn open(mut plan: Plan<'a>) -> Result<Self, String> {
        let io_error = |error: io::Error| format!("{}: {error}", plan.address);
        let stream = Transport::open(plan.address, plan.tls.as_ref()).map_err(io_error)?;
        let mut out = Vec::new();
        plan.wire.open(&mut out);
        Ok(Connection {
            stream,
            plan,
            input: BytesMut::new(),
            out,
            written: 0,
            sent: Instant::now(),
            outstanding: 0,
            issued: 0,
        })
    }

    fn flush(&mut self) -> Result<(), String> {
        while self.written < self.out.len() {
            match self.stream.write(&self.out[self.written..]) {
                Ok(length) => self.written += length,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(format!("{}: {error}", self.plan.address)),
            }
        }
        self.out.clear();
        self.written = 0;
        match self.stream.flush() {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                Err(format!("{}: {error}", self.plan.address))
            }
            _ => Ok(()),
        }
    }
}
