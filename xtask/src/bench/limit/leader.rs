//! The leader: one thread for all sockets, and one for the log.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use consort_resp::{Limits, RequestDecoder};
use hashbrown::HashMap;
use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Registry, Token, Waker};
use xxhash_rust::xxh3::Xxh3DefaultBuilder;

use super::Log;

const LISTENER: Token = Token(0);
const OWN_LOG: Token = Token(1);
const FIRST_FOLLOWER: usize = 2;
const READ_BYTES: usize = 64 << 10;

pub fn run(port: u16, followers: &[u16], log: Log) -> io::Result<()> {
    let mut poll = Poll::new()?;
    let waker = Arc::new(Waker::new(poll.registry(), OWN_LOG)?);
    let (to_log, batches) = channel();
    let (synced, log_done) = channel();
    thread::spawn(move || sync_batches(log, &batches, &synced, &waker));
    let mut listener = TcpListener::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, port)))?;
    poll.registry().register(&mut listener, LISTENER, Interest::READABLE)?;
    let mut peers = Vec::new();
    for (index, port) in followers.iter().enumerate() {
        let mut peer = connect(*port)?;
        poll.registry().register(&mut peer.stream, Token(FIRST_FOLLOWER + index), read_write())?;
        peers.push(peer);
    }
    let first_client = FIRST_FOLLOWER + peers.len();
    let mut leader = Leader {
        // The last entry is for the local log.
        synced: vec![0; peers.len() + 1],
        peers,
        clients: Vec::new(),
        free: Vec::new(),
        to_log,
        table: HashMap::default(),
        next_batch: Batch::default(),
        in_flight: None,
        sent: 0,
        buffer: vec![0; READ_BYTES],
    };
    let mut events = Events::with_capacity(1024);
    loop {
        poll.poll(&mut events, None)?;
        for event in &events {
            match event.token() {
                LISTENER => leader.on_connect(&listener, poll.registry(), first_client)?,
                OWN_LOG => {
                    let own = leader.peers.len();
                    leader.synced[own] += log_done.try_iter().count() as u64;
                }
                Token(token) if token < first_client => leader.on_follower(token - FIRST_FOLLOWER)?,
                Token(token) => leader.on_client(token - first_client),
            }
        }
        leader.advance()?;
    }
}

fn read_write() -> Interest {
    Interest::READABLE | Interest::WRITABLE
}

fn sync_batches(mut log: Log, batches: &Receiver<Arc<[u8]>>, synced: &Sender<()>, waker: &Waker) {
    for batch in batches {
        if let Err(error) = log.append(&batch) {
            eprintln!("limit server: log: {error}");
            std::process::exit(1);
        }
        if synced.send(()).is_err() || waker.wake().is_err() {
            return;
        }
    }
}

/// Retries, because the followers start just before the leader and may not be listening yet.
fn connect(port: u16) -> io::Result<Socket> {
    for _ in 0..500 {
        if let Ok(stream) = std::net::TcpStream::connect((Ipv4Addr::LOCALHOST, port)) {
            stream.set_nodelay(true)?;
            stream.set_nonblocking(true)?;
            return Ok(Socket { stream: TcpStream::from_std(stream), out: Vec::new(), written: 0 });
        }
        thread::sleep(Duration::from_millis(10));
    }
    Err(io::Error::other(format!("no follower on port {port}")))
}

#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    /// Each client's index and its number of writes in the batch.
    writers: Vec<(usize, usize)>,
}

struct Socket {
    stream: TcpStream,
    out: Vec<u8>,
    written: usize,
}

struct Client {
    socket: Socket,
    decoder: RequestDecoder,
    input: BytesMut,
    /// The number of unanswered writes.
    pending: usize,
    /// A read that must wait for the pending writes.
    blocked_read: Option<Vec<Bytes>>,
}

struct Leader {
    peers: Vec<Socket>,
    /// The number of batches synced by each follower, then by the local log.
    synced: Vec<u64>,
    clients: Vec<Option<Client>>,
    free: Vec<usize>,
    to_log: Sender<Arc<[u8]>>,
    table: HashMap<Bytes, Bytes, Xxh3DefaultBuilder>,
    next_batch: Batch,
    in_flight: Option<Batch>,
    sent: u64,
    buffer: Vec<u8>,
}

impl Leader {
    fn on_connect(&mut self, listener: &TcpListener, registry: &Registry, first: usize) -> io::Result<()> {
        loop {
            let mut stream = match listener.accept() {
                Ok((stream, _)) => stream,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            };
            stream.set_nodelay(true)?;
            let index = self.free.pop().unwrap_or(self.clients.len());
            registry.register(&mut stream, Token(first + index), read_write())?;
            let client = Client {
                socket: Socket { stream, out: Vec::new(), written: 0 },
                decoder: RequestDecoder::new(Limits::default()),
                input: BytesMut::new(),
                pending: 0,
                blocked_read: None,
            };
            if index == self.clients.len() {
                self.clients.push(Some(client));
            } else {
                self.clients[index] = Some(client);
            }
        }
    }

    fn on_follower(&mut self, index: usize) -> io::Result<()> {
        self.peers[index].flush()?;
        let mut acknowledged = 0;
        let open =
            self.peers[index].read_all(&mut self.buffer, |bytes| acknowledged += bytes.len() as u64)?;
        self.synced[index] += acknowledged;
        if open { Ok(()) } else { Err(io::Error::other("a follower disconnected")) }
    }

    fn on_client(&mut self, index: usize) {
        let Some(client) = self.clients.get_mut(index).and_then(Option::as_mut) else { return };
        let input = &mut client.input;
        let open = client.socket.read_all(&mut self.buffer, |bytes| input.extend_from_slice(bytes));
        if !open.unwrap_or(false) || self.serve(index).is_err() {
            self.drop_client(index);
        }
    }

    /// Processes a client's requests until one is a read that must wait for its writes.
    fn serve(&mut self, index: usize) -> Result<(), String> {
        let Some(client) = self.clients[index].as_mut() else { return Ok(()) };
        let mut writes = 0;
        loop {
            let request = match client.blocked_read.take() {
                Some(request) => request,
                None => match client.decoder.decode(&mut client.input).map_err(|error| error.to_string())? {
                    Some(request) => request,
                    None => break,
                },
            };
            match request.as_slice() {
                [name, key, value] if name.eq_ignore_ascii_case(b"SET") => {
                    for part in [key, value] {
                        self.next_batch.bytes.extend_from_slice(&(part.len() as u32).to_be_bytes());
                        self.next_batch.bytes.extend_from_slice(part);
                    }
                    self.table.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
                    writes += 1;
                }
                _ if client.pending + writes > 0 => {
                    client.blocked_read = Some(request);
                    break;
                }
                [name, key] if name.eq_ignore_ascii_case(b"GET") => match self.table.get(key) {
                    Some(value) => {
                        client.socket.out.extend_from_slice(format!("${}\r\n", value.len()).as_bytes());
                        client.socket.out.extend_from_slice(value);
                        client.socket.out.extend_from_slice(b"\r\n");
                    }
                    None => client.socket.out.extend_from_slice(b"$-1\r\n"),
                },
                _ => client.socket.out.extend_from_slice(b"-ERR only SET and GET\r\n"),
            }
        }
        if writes > 0 {
            client.pending += writes;
            self.next_batch.writers.push((index, writes));
        }
        client.socket.flush().map_err(|error| error.to_string())
    }

    /// Replies to the batch in flight once a majority has it, and sends the next.
    fn advance(&mut self) -> io::Result<()> {
        loop {
            let mut synced = self.synced.clone();
            synced.sort_unstable();
            let committed = synced[synced.len() / 2];
            if self.in_flight.is_some() && committed < self.sent {
                return Ok(());
            }
            if let Some(batch) = self.in_flight.take() {
                self.reply(&batch);
            }
            if self.next_batch.writers.is_empty() {
                return Ok(());
            }
            let batch = std::mem::take(&mut self.next_batch);
            for peer in &mut self.peers {
                peer.out.extend_from_slice(&(batch.bytes.len() as u32).to_be_bytes());
                peer.out.extend_from_slice(&batch.bytes);
                peer.flush()?;
            }
            if self.to_log.send(batch.bytes.as_slice().into()).is_err() {
                return Err(io::Error::other("the log thread exited"));
            }
            self.sent += 1;
            self.in_flight = Some(batch);
        }
    }

    fn reply(&mut self, batch: &Batch) {
        for (index, writes) in &batch.writers {
            let Some(client) = self.clients[*index].as_mut() else { continue };
            client.pending = client.pending.saturating_sub(*writes);
            client.socket.out.extend(std::iter::repeat_n(b"+OK\r\n", *writes).flatten());
            if self.serve(*index).is_err() {
                self.drop_client(*index);
            }
        }
    }

    /// A client's index is reused only if no batch refers to it.
    fn drop_client(&mut self, index: usize) {
        let named = |batch: &Batch| batch.writers.iter().any(|(writer, _)| *writer == index);
        let waited_for = named(&self.next_batch) || self.in_flight.as_ref().is_some_and(named);
        if self.clients[index].take().is_some() && !waited_for {
            self.free.push(index);
        }
    }
}

impl Socket {
    fn flush(&mut self) -> io::Result<()> {
        while self.written < self.out.len() {
            match self.stream.write(&self.out[self.written..]) {
                Ok(length) => self.written += length,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        self.out.clear();
        self.written = 0;
        Ok(())
    }

    /// Passes all available input to `take`. Returns false once the peer has closed the connection.
    fn read_all(&mut self, buffer: &mut [u8], mut take: impl FnMut(&[u8])) -> io::Result<bool> {
        loop {
            match self.stream.read(buffer) {
                Ok(0) => return Ok(false),
                Ok(length) => take(&buffer[..length]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(true),
                Err(error) => return Err(error),
            }
        }
    }
}
