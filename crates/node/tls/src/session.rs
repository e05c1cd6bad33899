//! The record layer of an established connection. The caller supplies the socket operations.

use std::cell::RefCell;
use std::io::{self, BufRead, ErrorKind, IoSlice, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, ready};

use bytes::{Buf, BytesMut};
use rustls::Connection;
use tokio::io::ReadBuf;

use crate::{Certificate, error};

/// The most that one call reads or encrypts.
const CHUNK_BYTES: usize = 64 << 10;

thread_local! {
    /// On its own, `rustls` would make a system call for every 4 KiB.
    static CIPHERTEXT: RefCell<Vec<u8>> = RefCell::new(vec![0; CHUNK_BYTES]);
}

pub struct Session {
    /// The other side's verified certificate; `None` for a client that sent none, and with a `binding`.
    pub certificate: Option<Certificate>,
    /// Set only for [anonymous](crate::anonymous) TLS.
    pub binding: Option<[u8; 32]>,
    records: Mutex<Records>,
}

impl std::fmt::Debug for Session {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Session").finish_non_exhaustive()
    }
}

pub struct Records {
    connection: Connection,
    /// Decrypted input that did not fit into the reader's buffer.
    pub unread: BytesMut,
    /// Why no input follows `unread`.
    end: Option<Result<(), rustls::Error>>,
    /// Output that is encrypted, but not yet reported as written.
    unreported: BytesMut,
}

impl Session {
    pub fn new(connection: Connection) -> io::Result<Arc<Session>> {
        let leaf = connection.peer_certificates().and_then(<[_]>::first);
        let damaged = || error::to_io(&rustls::CertificateError::BadEncoding.into());
        let certificate = leaf.map(|leaf| Certificate::parse(leaf).ok_or_else(damaged)).transpose()?;
        Ok(Session::open(connection, certificate, None))
    }

    pub fn anonymous(connection: Connection) -> io::Result<Arc<Session>> {
        let binding = connection.export_keying_material([0; 32], b"EXPORTER-Channel-Binding", None);
        Ok(Session::open(connection, None, Some(binding.map_err(|failure| error::to_io(&failure))?)))
    }

    fn open(
        mut connection: Connection,
        certificate: Option<Certificate>,
        binding: Option<[u8; 32]>,
    ) -> Arc<Session> {
        connection.set_buffer_limit(None);
        let mut records =
            Records { connection, unread: BytesMut::new(), end: None, unreported: BytesMut::new() };
        // Data may have arrived together with the end of the handshake.
        records.decrypt(&mut ReadBuf::new(&mut []));
        Arc::new(Session { certificate, binding, records: Mutex::new(records) })
    }

    pub fn lock(&self) -> MutexGuard<'_, Records> {
        self.records.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Records {
    /// A connection that closes without `close_notify` ends normally: many clients send none, and all our
    /// protocols detect a truncated message themselves.
    pub fn read(
        &mut self,
        into: &mut ReadBuf<'_>,
        mut receive: impl FnMut(&mut ReadBuf<'_>) -> Poll<io::Result<()>>,
    ) -> Poll<io::Result<()>> {
        let room = into.remaining();
        if !self.unread.is_empty() {
            into.put_slice(&self.unread[..room.min(self.unread.len())]);
            consume(&mut self.unread, room);
        }
        while room > 0 && into.remaining() == room {
            if let Some(end) = &self.end {
                return Poll::Ready(end.as_ref().copied().map_err(error::to_io));
            }
            ready!(CIPHERTEXT.with_borrow_mut(|scratch| {
                let mut scratch = ReadBuf::new(scratch);
                receive(&mut scratch).map_ok(|()| self.on_received(scratch.filled(), into))
            }))?;
        }
        Poll::Ready(Ok(()))
    }

    fn on_received(&mut self, mut ciphertext: &[u8], into: &mut ReadBuf<'_>) {
        if ciphertext.is_empty() {
            self.end = Some(Ok(()));
        }
        while !ciphertext.is_empty() && self.end.is_none() {
            match self.connection.read_tls(&mut ciphertext) {
                Ok(_) => self.decrypt(into),
                Err(failure) => self.end = Some(Err(rustls::Error::General(failure.to_string()))),
            }
        }
    }

    fn decrypt(&mut self, into: &mut ReadBuf<'_>) {
        self.end = match self.connection.process_new_packets() {
            Ok(state) => state.peer_has_closed().then_some(Ok(())),
            Err(failure) => Some(Err(failure)),
        };
        let mut reader = self.connection.reader();
        while let Ok(chunk @ [_, ..]) = reader.fill_buf() {
            let length = chunk.len();
            let (fitting, rest) = chunk.split_at(length.min(into.remaining()));
            into.put_slice(fitting);
            self.unread.extend_from_slice(rest);
            reader.consume(length);
        }
    }

    /// Reports bytes as written only once the socket has taken their records. See [`crate::WriteHalf`].
    pub fn write(
        &mut self,
        bytes: &[u8],
        send: impl FnMut(&[IoSlice<'_>]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        if self.unreported.is_empty() {
            let count = self.connection.writer().write(&bytes[..bytes.len().min(CHUNK_BYTES)])?;
            self.flush(send).inspect_err(|_| self.unreported.extend_from_slice(&bytes[..count]))?;
            return Ok(count);
        }
        let count = bytes.len().min(self.unreported.len());
        if bytes[..count] != self.unreported[..count] {
            return Err(io::Error::other("an interrupted TLS write was not resumed"));
        }
        self.flush(send)?;
        consume(&mut self.unreported, count);
        Ok(count)
    }

    pub fn close(&mut self, send: impl FnMut(&[IoSlice<'_>]) -> io::Result<usize>) -> io::Result<()> {
        self.connection.send_close_notify();
        self.flush(send)
    }

    fn flush(&mut self, send: impl FnMut(&[IoSlice<'_>]) -> io::Result<usize>) -> io::Result<()> {
        let mut sender = Sender(send);
        while self.connection.wants_write() {
            if self.connection.write_tls(&mut sender)? == 0 {
                return Err(ErrorKind::WriteZero.into());
            }
        }
        Ok(())
    }
}

/// Frees an emptied buffer, so that idle connections hold none.
fn consume(buffer: &mut BytesMut, count: usize) {
    if count < buffer.len() { buffer.advance(count) } else { *buffer = BytesMut::new() }
}

struct Sender<F>(F);

impl<F: FnMut(&[IoSlice<'_>]) -> io::Result<usize>> Write for Sender<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
