//! A connection that is plain or encrypted, with the interface of a socket. A plain one costs one branch per
//! system call.
//!
//! The runtime learns of readiness only between tasks. The `_now` methods go straight to the kernel, for a
//! worker that a script keeps from running its tasks.

use std::io::{self, ErrorKind, IoSlice, Read};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

use crate::Certificate;
use crate::session::Session;

const HAS_SOCKET: &str = "only a consumed stream lacks its socket";

/// Both kinds of socket are read and written by the same system calls, so one type serves for both. The
/// result has no addresses and no TCP options.
pub fn from_unix(socket: tokio::net::UnixStream) -> io::Result<TcpStream> {
    TcpStream::from_std(std::os::fd::OwnedFd::from(socket.into_std()?).into())
}

/// A connection that belongs to no runtime, so that it can move to another thread's.
#[derive(Debug)]
pub struct Detached {
    socket: std::net::TcpStream,
    session: Option<Arc<Session>>,
}

impl Detached {
    pub(crate) fn new(socket: TcpStream, session: Option<Arc<Session>>) -> io::Result<Detached> {
        Ok(Detached { socket: socket.into_std()?, session })
    }

    pub fn plain(socket: TcpStream) -> io::Result<Detached> {
        Detached::new(socket, None)
    }

    pub fn attach(self) -> io::Result<Stream> {
        Ok(Stream::new(TcpStream::from_std(self.socket)?, self.session))
    }
}

#[derive(Debug)]
pub struct Stream {
    pub reader: ReadHalf,
    pub writer: WriteHalf,
}

impl From<TcpStream> for Stream {
    fn from(socket: TcpStream) -> Stream {
        Stream::new(socket, None)
    }
}

impl Stream {
    pub(crate) fn new(socket: TcpStream, session: Option<Arc<Session>>) -> Stream {
        let (reader, writer) = socket.into_split();
        let reader = ReadHalf { socket: reader, session: session.clone() };
        Stream { reader, writer: WriteHalf { socket: Some(writer), session } }
    }

    pub fn is_tls(&self) -> bool {
        self.reader.session.is_some()
    }

    /// The other side's verified certificate.
    pub fn certificate(&self) -> Option<&Certificate> {
        self.reader.session.as_ref()?.certificate.as_ref()
    }

    /// A value that only the two ends of a session without certificates share. Empty for other connections.
    pub fn binding(&self) -> &[u8] {
        self.reader.session.as_ref().and_then(|session| session.binding.as_ref()).map_or(&[], |it| it)
    }

    pub(crate) fn set_session(&mut self, session: Arc<Session>) {
        (self.reader.session, self.writer.session) = (Some(session.clone()), Some(session));
    }

    /// Leaves TLS without a further byte, so that another connection can begin on the socket. Both sides must
    /// do so at an agreed point, with nothing unread.
    pub fn into_socket(mut self) -> io::Result<TcpStream> {
        self.writer.session = None;
        self.reader.socket.reunite(self.writer.socket.take().expect(HAS_SOCKET)).map_err(io::Error::other)
    }

    /// Keeps the TLS session, with any input that it has buffered.
    pub fn detach(self) -> io::Result<Detached> {
        let session = self.reader.session.clone();
        Detached::new(self.into_socket()?, session)
    }

    pub fn into_split(self) -> (ReadHalf, WriteHalf) {
        (self.reader, self.writer)
    }
}

#[derive(Debug)]
pub struct ReadHalf {
    socket: OwnedReadHalf,
    session: Option<Arc<Session>>,
}

impl ReadHalf {
    /// For setting options.
    pub fn socket(&self) -> &TcpStream {
        self.socket.as_ref()
    }

    /// Appends available input and returns its length. The socket's task sees an error or the end later.
    pub fn read_now(&mut self, scratch: &mut [u8], into: &mut BytesMut) -> usize {
        let (socket, mut scratch) = (SockRef::from(self.socket.as_ref()), ReadBuf::new(scratch));
        let receive = |buf: &mut ReadBuf<'_>| {
            Poll::Ready((&*socket).read(buf.initialize_unfilled()).map(|count| buf.advance(count)))
        };
        let mut rest = BytesMut::new();
        if let Some(session) = &self.session {
            let mut records = session.lock();
            let _ = records.read(&mut scratch, receive);
            // Nothing would wake the task for input that has left the socket.
            rest = std::mem::take(&mut records.unread);
        } else {
            let _ = receive(&mut scratch);
        }
        into.extend_from_slice(scratch.filled());
        into.extend_from_slice(&rest);
        scratch.filled().len() + rest.len()
    }
}

impl AsyncRead for ReadHalf {
    #[inline]
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            ReadHalf { socket, session: None } => Pin::new(socket).poll_read(cx, buf),
            ReadHalf { socket, session: Some(session) } => poll_decrypted(socket, session, cx, buf),
        }
    }
}

#[inline(never)]
fn poll_decrypted(
    socket: &mut OwnedReadHalf,
    session: &Session,
    cx: &mut Context<'_>,
    buf: &mut ReadBuf<'_>,
) -> Poll<io::Result<()>> {
    session.lock().read(buf, |scratch| Pin::new(&mut *socket).poll_read(cx, scratch))
}

/// Written bytes are with the kernel, so nothing needs flushing. In return, a write that would block must be
/// retried with the same bytes, to which more may be appended; other bytes get an error. Dropping it shuts
/// down writing.
#[derive(Debug)]
pub struct WriteHalf {
    /// Taken only by [`Stream::into_socket`].
    socket: Option<OwnedWriteHalf>,
    session: Option<Arc<Session>>,
}

impl WriteHalf {
    #[inline]
    fn socket(&self) -> &TcpStream {
        self.socket.as_ref().expect(HAS_SOCKET).as_ref()
    }

    #[inline]
    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        match &self.session {
            None => self.socket().try_write(bytes),
            Some(session) => self.try_write_encrypted(session, bytes),
        }
    }

    #[inline(never)]
    fn try_write_encrypted(&self, session: &Session, bytes: &[u8]) -> io::Result<usize> {
        session.lock().write(bytes, |records| self.socket().try_write_vectored(records))
    }

    pub fn write_now(&self, bytes: &[u8]) -> io::Result<usize> {
        match &self.session {
            None => self.send_now(&[IoSlice::new(bytes)]),
            Some(session) => session.lock().write(bytes, |records| self.send_now(records)),
        }
    }

    fn send_now(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        SockRef::from(self.socket()).send_vectored_with_flags(slices, libc::MSG_NOSIGNAL)
    }

    #[inline(never)]
    fn when_writable<T>(
        &self,
        cx: &mut Context<'_>,
        attempt: impl Fn() -> io::Result<T>,
    ) -> Poll<io::Result<T>> {
        loop {
            ready!(self.socket().poll_write_ready(cx))?;
            match attempt() {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                done => return Poll::Ready(done),
            }
        }
    }
}

impl AsyncWrite for WriteHalf {
    #[inline]
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match &self.session {
            None => Pin::new(self.socket.as_mut().expect(HAS_SOCKET)).poll_write(cx, bytes),
            Some(session) => self.when_writable(cx, || self.try_write_encrypted(session, bytes)),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(session) = &self.session {
            let close = || session.lock().close(|records| self.socket().try_write_vectored(records));
            ready!(self.when_writable(cx, close))?;
        }
        Pin::new(self.socket.as_mut().expect(HAS_SOCKET)).poll_shutdown(cx)
    }
}

impl Drop for WriteHalf {
    /// OpenSSL reports an end without `close_notify` as an error.
    fn drop(&mut self) {
        if let Some(session) = &self.session {
            let _ = session.lock().close(|records| self.send_now(records));
        }
    }
}

impl AsyncRead for Stream {
    #[inline]
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.reader).poll_read(cx, buf)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.writer).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_shutdown(cx)
    }
}
