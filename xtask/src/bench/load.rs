//! A closed-loop load generator: each connection sends a batch of requests, waits for all replies, and
//! repeats.
//!
//! It uses one thread and `epoll`, to take as little CPU as possible from the servers on the same machine. An
//! operation's latency runs from handing its batch to the kernel until reading its reply. With
//! [`KeyOrder::Scheduled`] it runs from when the batch was due, so a stall counts for all that it delays.

use std::collections::VecDeque;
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
    /// Random keys at a fixed rate. Each batch takes the connection that has been idle longest, and the timer
    /// adds up to a millisecond to its latency.
    Scheduled { per_second: u32 },
    /// Each connection goes through its keys once.
    Once,
}

pub struct Outcome {
    /// The number of operations that succeeded before the deadline, or were scheduled before it.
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
        idle: VecDeque::new(),
        due: None,
    };
    let started = Instant::now();
    generator.end = started + duration;
    if let KeyOrder::Scheduled { .. } = order {
        (generator.idle, generator.due) = ((0..connections.len()).collect(), Some(started));
    } else {
        connections.iter_mut().try_for_each(|connection| generator.next_batch(connection))?;
    }
    let mut events = Events::with_capacity(1024);
    while generator.due.is_some() || connections.iter().any(|connection| connection.outstanding > 0) {
        if Instant::now() > generator.end + DRAIN_TIMEOUT {
            return Err(generator.timeout_error(&connections));
        }
        let timeout = generator.send_due(&mut connections)?.unwrap_or(Duration::from_millis(100));
        poll.poll(&mut events, Some(timeout)).or_else(ignore_interruption).map_err(io_error)?;
        for event in &events {
            let connection = &mut connections[event.token().0];
            if event.is_writable() {
                connection.flush()?;
            }
            let was_busy = connection.outstanding > 0;
            generator.on_readable(connection)?;
            if was_busy && connection.outstanding == 0 {
                generator.idle.push_back(event.token().0);
            }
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
    idle: VecDeque<usize>,
    /// The time of the next scheduled batch.
    due: Option<Instant>,
}

impl Generator {
    fn is_scheduled(&self) -> bool {
        matches!(self.order, KeyOrder::Scheduled { .. })
    }

    /// Returns the time until the next scheduled batch, unless that waits for a connection.
    fn send_due(&mut self, connections: &mut [Connection<'_>]) -> Result<Option<Duration>, String> {
        let KeyOrder::Scheduled { per_second } = self.order else { return Ok(None) };
        let (now, interval) = (Instant::now(), Duration::from_secs(self.pipeline as u64) / per_second);
        while let Some(due) = self.due {
            if due > now {
                return Ok(Some(due - now));
            }
            let Some(index) = self.idle.pop_front() else { break };
            self.next_batch(&mut connections[index])?;
            self.due = Some(due + interval).filter(|next| *next < self.end);
        }
        Ok(None)
    }

    fn next_batch(&mut self, connection: &mut Connection<'_>) -> Result<(), String> {
        let keys = connection.plan.keys;
        let size = match self.order {
            KeyOrder::Random | KeyOrder::Scheduled { .. } => self.pipeline,
            KeyOrder::Once => self.pipeline.min(keys.len() - connection.issued),
        };
        for _ in 0..size {
            let number = self.random.draw();
            let key = match self.order {
                KeyOrder::Random | KeyOrder::Scheduled { .. } => &keys[(number >> 32) as usize % keys.len()],
                KeyOrder::Once => &keys[connection.issued],
            };
            connection.plan.wire.request(key, &keys::value(number), &mut connection.out)?;
            connection.issued += 1;
        }
        connection.outstanding = size;
        connection.sent = self.due.unwrap_or_else(Instant::now);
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
            if connection.outstanding == 0 && !self.is_scheduled() && Instant::now() < self.end {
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
        let counts = now <= self.end || self.is_scheduled();
        for result in self.results.drain(..) {
            match result {
                Err(error) => {
                    self.outcome.failures += 1;
                    self.outcome.failure.get_or_insert(error);
                }
                Ok(()) if counts => {
                    self.outcome.operations += 1;
                    self.outcome.latency.saturating_record(latency);
                }
                Ok(()) => {}
            }
        }
    }

    fn timeout_error(&self, connections: &[Connection<'_>]) -> String {
        if let Some(due) = self.due {
            return format!("the load is {} s behind its schedule", due.elapsed().as_secs());
        }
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

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::thread;

    use super::*;
    use crate::bench::wire::Operation;
    use crate::bench::wire::resp::Resp;

    #[test]
    fn a_stall_counts_for_every_scheduled_request_behind_it() {
        let (listener, duration) = (TcpListener::bind("127.0.0.1:0").unwrap(), Duration::from_millis(100));
        let (address, keys) = (listener.local_addr().unwrap(), [keys::key(1)]);
        thread::spawn(move || {
            let (mut stream, mut stall) = (listener.accept().unwrap().0, 2 * duration);
            while stream.read(&mut [0; 64]).is_ok_and(|length| length > 0) {
                thread::sleep(std::mem::take(&mut stall));
                stream.write_all(b"+OK\r\n").unwrap();
            }
        });
        let plan = Plan { address, tls: None, wire: Box::new(Resp::new(Operation::Get, 0)), keys: &keys };
        let outcome = run(vec![plan], 1, duration, KeyOrder::Scheduled { per_second: 100 }, 0).unwrap();
        assert_eq!(outcome.operations, 10);
        assert!(Duration::from_nanos(outcome.latency.min()) > duration);
    }
}
