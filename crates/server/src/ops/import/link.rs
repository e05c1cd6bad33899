//! A connection to the source: the handshake, signs of life, and how far the source is.

use std::time::Duration;

use bytes::BytesMut;
use consort_resp::{Limits, Value, ValueDecoder, encode_request};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

use super::End;
use super::read_timeout::Patient;
use super::source::{self, Source};

/// How often the source is told how far this is.
pub const TELL_INTERVAL: Duration = Duration::from_secs(1);
/// A source that says nothing for so long is gone (Redis pings its replicas every 10 s).
const SILENCE: Duration = Duration::from_secs(60);
/// How long it may take to say how far it is.
pub const ANSWER_PATIENCE: Duration = Duration::from_secs(2);
/// The longest line of a handshake.
const LINE_BYTES: u64 = 64 << 10;

/// What the source sends.
pub type Input = BufReader<Patient<OwnedReadHalf>>;

/// Such a connection, on which this node has logged in.
pub struct Link {
    pub reader: Input,
    pub writer: OwnedWriteHalf,
}

impl Link {
    /// Connects and logs in.
    ///
    /// # Errors
    /// The source cannot be reached, or does not let this node in.
    pub async fn open(source: &Source) -> Result<Link, End> {
        let stream = TcpStream::connect((source.host.as_str(), source.port)).await?;
        let (reader, writer) = stream.into_split();
        let reader = BufReader::with_capacity(256 << 10, Patient::new(reader, SILENCE));
        let mut link = Link { reader, writer };
        if let Some(login) = source.login() {
            let answer = link.ask(&login).await?;
            if !answer.starts_with('+') {
                // A server without `AUTH` repeats the arguments of the unknown command.
                let shown = answer.split(", with args").next().unwrap_or_default();
                let text = format!("the source does not let this node in: {shown}");
                return Err(if source::is_refused_for_good(&answer) {
                    End::Failed(text)
                } else {
                    End::Broken(text)
                });
            }
        }
        Ok(link)
    }

    /// The first line of the answer.
    ///
    /// # Errors
    /// See [`line`].
    pub async fn ask(&mut self, words: &[&str]) -> Result<String, End> {
        let mut out = BytesMut::new();
        encode_request(words, &mut out);
        self.writer.write_all(&out).await?;
        line(&mut self.reader).await
    }

    /// The text of an `INFO` command.
    ///
    /// # Errors
    /// The connection broke, or the source refuses the command.
    async fn info(&mut self, words: &[&str]) -> Result<String, End> {
        let (mut decoder, mut buffer) = (ValueDecoder::new(Limits::default()), BytesMut::new());
        encode_request(words, &mut buffer);
        self.writer.write_all(&buffer.split()).await?;
        loop {
            match decoder.decode(&mut buffer).map_err(|error| End::Failed(format!("the source: {error}")))? {
                Some(Value::Bulk(text)) => return Ok(String::from_utf8_lossy(&text).into_owned()),
                Some(Value::Error(text)) => {
                    let is_lasting =
                        ["NOAUTH", "NOPERM", "ERR unknown"].iter().any(|code| text.starts_with(code));
                    let reason = format!("the source refuses INFO, which an import needs: {text}");
                    return Err(if is_lasting { End::Failed(reason) } else { End::Broken(reason) });
                }
                Some(_) => return Err(End::Failed("the source does not answer INFO with a text".into())),
                None if self.reader.read_buf(&mut buffer).await? == 0 => {
                    return Err(End::Broken("the source closed the connection".into()));
                }
                None => {}
            }
        }
    }

    /// Is the source a node of a Redis Cluster, which replicates only its own shard? A Consort node also
    /// reports cluster mode, but exports all keys.
    ///
    /// # Errors
    /// The source does not say.
    pub async fn is_shard(&mut self) -> Result<bool, End> {
        let info = self.info(&["INFO"]).await?;
        Ok(field(&info, "cluster_enabled") == Some("1") && field(&info, "consort_version").is_none())
    }

    /// The source's current replication offset.
    ///
    /// # Errors
    /// The source does not say, or its replication ID is not `history`.
    pub async fn offset(&mut self, history: &str) -> Result<u64, End> {
        let info = self.info(&["INFO", "replication"]).await?;
        if field(&info, "master_replid").is_some_and(|other| other != history) {
            return Err(End::Broken("it is another one than the one that is followed".into()));
        }
        let offset = field(&info, "master_repl_offset").and_then(|offset| offset.parse().ok());
        offset.ok_or_else(|| End::Broken("its INFO has no master_repl_offset".into()))
    }
}

fn field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

/// A line without its end. Empty ones are signs of life.
///
/// # Errors
/// The connection broke.
pub async fn line(reader: &mut Input) -> Result<String, End> {
    loop {
        let mut bytes = Vec::new();
        let mut limited = (&mut *reader).take(LINE_BYTES);
        if limited.read_until(b'\n', &mut bytes).await? == 0 {
            return Err(End::Broken("the source closed the connection".into()));
        }
        let text = String::from_utf8_lossy(&bytes).trim_end().to_owned();
        if !text.is_empty() {
            return Ok(text);
        }
    }
}

/// Does some work, and says `sign` to the source every second meanwhile: one that hears nothing for a minute cuts its replica off.
pub async fn with_signs<T>(
    writer: &mut (impl AsyncWrite + Unpin),
    sign: &[u8],
    work: impl Future<Output = T>,
) -> T {
    let signs = async {
        loop {
            tokio::time::sleep(TELL_INTERVAL).await;
            if writer.write_all(sign).await.is_err() {
                // The next read says so, too, when nothing is under way.
                return std::future::pending().await;
            }
        }
    };
    tokio::select! {
        biased;
        done = work => done,
        never = signs => never,
    }
}

/// The source's offset in this history just now: what it has answered before is in front of that. It is asked on a connection of its own,
/// since it answers nothing to its replicas.
///
/// # Errors
/// Why it does not say that.
pub async fn offset_of(source: &Source, history: &str) -> Result<u64, String> {
    let ask = async { Link::open(source).await?.offset(history).await };
    let reason = match tokio::time::timeout(ANSWER_PATIENCE, ask).await {
        Ok(Ok(offset)) => return Ok(offset),
        Ok(Err(End::Broken(reason) | End::Failed(reason))) => reason,
        Ok(Err(End::Stopped)) | Err(_) => "it does not answer".into(),
    };
    Err(format!("the source does not say how far it is: {reason}"))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use super::*;

    fn block<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
    }

    #[test]
    fn the_source_hears_of_this_node_while_that_is_busy() {
        block(async {
            let (mut writer, mut source) = tokio::io::duplex(64);
            with_signs(&mut writer, b"alive", tokio::time::sleep(TELL_INTERVAL * 3 / 2)).await;
            drop(writer);
            let mut heard = String::new();
            source.read_to_string(&mut heard).await.unwrap();
            assert_eq!(heard, "alive");
        });
    }

    #[test]
    fn a_source_says_how_far_it_is_in_the_history_that_is_followed() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let source = Source::parse(&format!("redis://{}", listener.local_addr().unwrap())).unwrap();
        std::thread::spawn(move || {
            let info = "# Replication\r\nrole:master\r\nmaster_replid:abc\r\nmaster_replid2:000\r\n\
                        master_repl_offset:1234\r\nsecond_repl_offset:-1\r\n";
            let info = format!("${}\r\n{info}\r\n", info.len());
            for answer in [info.clone(), info, "-NOPERM no permissions\r\n".to_owned()] {
                let mut connection = listener.accept().unwrap().0;
                let _ = connection.read(&mut [0; 100]);
                connection.write_all(answer.as_bytes()).unwrap();
            }
        });
        assert_eq!(block(offset_of(&source, "abc")), Ok(1234));
        assert!(block(offset_of(&source, "abd")).unwrap_err().contains("another one"));
        assert!(block(offset_of(&source, "abc")).unwrap_err().contains("NOPERM"));
    }
}
