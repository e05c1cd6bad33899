//! Reads from a source that may fall silent without closing its connection.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::{Sleep, sleep};

/// A reader that fails with `ErrorKind::TimedOut` once it has waited so long for anything. Time in which nobody reads does not count.
pub struct Patient<R> {
    input: R,
    patience: Duration,
    /// While it waits.
    until: Option<Pin<Box<Sleep>>>,
}

impl<R> Patient<R> {
    pub fn new(input: R, patience: Duration) -> Patient<R> {
        Patient { input, patience, until: None }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for Patient<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Poll::Ready(read) = Pin::new(&mut self.input).poll_read(context, buffer) {
            self.until = None;
            return Poll::Ready(read);
        }
        let patience = self.patience;
        ready!(self.until.get_or_insert_with(|| Box::pin(sleep(patience))).as_mut().poll(context));
        self.until = None;
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "it is silent")))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[test]
    fn silence_ends_a_read_and_a_pause_of_the_reader_does_not() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(async {
            let (mut source, reader) = tokio::io::duplex(64);
            let mut reader = Patient::new(reader, Duration::from_millis(20));
            source.write_all(b"ab").await.unwrap();
            assert_eq!(reader.read_u8().await.unwrap(), b'a');
            sleep(Duration::from_millis(40)).await;
            assert_eq!(reader.read_u8().await.unwrap(), b'b');
            assert_eq!(reader.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
            source.write_all(b"c").await.unwrap();
            assert_eq!(reader.read_u8().await.unwrap(), b'c', "it may be tried again");
        });
    }
}
