//! A read timeout for a source that may fall silent without closing its connection.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::{Sleep, sleep};

/// A reader that fails with `ErrorKind::TimedOut` if a read is pending for too long. Time between reads does
/// not count.
pub struct TimeoutReader<R> {
    input: R,
    timeout: Duration,
    timer: Option<Pin<Box<Sleep>>>,
}

impl<R> TimeoutReader<R> {
    pub fn new(input: R, timeout: Duration) -> TimeoutReader<R> {
        TimeoutReader { input, timeout, timer: None }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for TimeoutReader<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Poll::Ready(read) = Pin::new(&mut self.input).poll_read(context, buffer) {
            self.timer = None;
            return Poll::Ready(read);
        }
        let timeout = self.timeout;
        ready!(self.timer.get_or_insert_with(|| Box::pin(sleep(timeout))).as_mut().poll(context));
        self.timer = None;
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "read timed out")))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[test]
    fn timeout_counts_only_while_a_read_is_pending() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(async {
            let (mut source, reader) = tokio::io::duplex(64);
            let mut reader = TimeoutReader::new(reader, Duration::from_millis(20));
            source.write_all(b"ab").await.unwrap();
            assert_eq!(reader.read_u8().await.unwrap(), b'a');
            sleep(Duration::from_millis(40)).await;
            assert_eq!(reader.read_u8().await.unwrap(), b'b');
            assert_eq!(reader.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
            source.write_all(b"c").await.unwrap();
            assert_eq!(reader.read_u8().await.unwrap(), b'c', "a read can be retried after a timeout");
        });
    }
}
