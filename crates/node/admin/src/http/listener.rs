//! The admin port's listener, which applies TLS and limits the number of connections with [`PreAuthLimiter`].

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::serve::Listener;
use consort_config::tls::{Port, Tls};
use consort_process::preauth::{PreAuthLimiter, PreAuthPermit};
use consort_tls::Stream;
use futures_util::future::{BoxFuture, MaybeDone, maybe_done};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpListener;

const TLS_REQUIRED: &[u8] = b"HTTP/1.0 400 Bad Request\r\n\r\nthis port requires TLS; use https://\n";

pub struct LimitedListener {
    listener: TcpListener,
    limiter: PreAuthLimiter,
    tls: Tls,
}

/// A connection that fails once it is evicted to make room for another.
pub struct LimitedConnection {
    /// The handshake runs in the connection's task, so that a slow one holds up no other.
    stream: MaybeDone<BoxFuture<'static, Option<Stream>>>,
    permit: PreAuthPermit,
}

impl LimitedListener {
    pub fn new(listener: TcpListener, tls: Tls) -> LimitedListener {
        LimitedListener { listener, limiter: PreAuthLimiter::default(), tls }
    }
}

impl Listener for LimitedListener {
    type Io = LimitedConnection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (LimitedConnection, SocketAddr) {
        let (stream, address) = Listener::accept(&mut self.listener).await;
        loop {
            if let Some(permit) = self.limiter.admit() {
                let tls = self.tls.clone();
                let accepting: BoxFuture<'static, _> =
                    Box::pin(
                        async move { tls.accept(Port::Admin, stream, TLS_REQUIRED).await?.attach().ok() },
                    );
                return (LimitedConnection { stream: maybe_done(accepting), permit }, address);
            }
            // The evicted connections are tasks on this thread; let them close.
            tokio::task::yield_now().await;
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

impl LimitedConnection {
    fn stream(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Pin<&mut Stream>>> {
        if self.permit.poll_evicted(cx).is_ready() {
            self.stream = MaybeDone::Done(None);
        }
        ready!(Pin::new(&mut self.stream).poll(cx));
        Poll::Ready(match &mut self.stream {
            MaybeDone::Done(Some(stream)) => Ok(Pin::new(stream)),
            _ => Err(io::ErrorKind::ConnectionAborted.into()),
        })
    }
}

impl AsyncRead for LimitedConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.stream(cx))?.poll_read(cx, buf)
    }
}

impl AsyncWrite for LimitedConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.stream(cx))?.poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.stream(cx))?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.stream(cx))?.poll_shutdown(cx)
    }
}
