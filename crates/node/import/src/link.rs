//! A connection to the source: login, heartbeats and offset queries.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use consort_config::tls::Tls;
use consort_resp::{ErrorCode, Limits, Value, ValueDecoder, encode_request};
use consort_state::jobs::imports::Endpoint;
use consort_state::jobs::imports::source::{self, Credentials};
use consort_tls::{ReadHalf, Stream, WriteHalf};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::job::{Interruption, Job};
use super::read_timeout::TimeoutReader;

pub const ACK_INTERVAL: Duration = Duration::from_secs(1);
/// A source that is silent for this long is considered lost. Redis pings its replicas every 10 s.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
pub const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const READ_BYTES: usize = 16 << 10;
const MAX_LINE_BYTES: u64 = 64 << 10;

pub type SourceReader = BufReader<TimeoutReader<ReadHalf>>;

/// The settings for connections to the source's servers.
#[derive(Clone, Default)]
pub struct Dialer {
    pub credentials: Credentials,
    tls: Option<Tls>,
    /// The hosts in the URL. Clusters and sentinels announce IP addresses, which certificates rarely list,
    /// so a certificate for one of these is accepted too.
    hosts: Vec<String>,
}

impl Dialer {
    pub fn new(job: &Job) -> Dialer {
        let source = &job.import.definition.source;
        Dialer {
            credentials: source.credentials.clone(),
            tls: source.tls.then(|| job.worker.node().context.config.tls.clone()),
            hosts: source.endpoints.iter().map(|endpoint| endpoint.host.clone()).collect(),
        }
    }

    async fn secure(&self, socket: TcpStream, endpoint: &Endpoint) -> std::io::Result<Stream> {
        let Some(tls) = &self.tls else { return Ok(socket.into()) };
        let connector = tls.remote().await?;
        tokio::time::timeout(READ_TIMEOUT, connector.connect(socket, &endpoint.host, &self.hosts)).await?
    }
}

pub struct SourceLink {
    pub reader: SourceReader,
    pub writer: WriteHalf,
    pub replies: Replies,
    local_port: u16,
    /// If the source is a Consort, the port under which it lists this connection.
    pub export_port: Option<u16>,
}

impl SourceLink {
    /// Connects and logs in.
    pub async fn open(endpoint: &Endpoint, dialer: &Dialer) -> Result<SourceLink, Interruption> {
        let socket = TcpStream::connect((endpoint.host.as_str(), endpoint.port)).await?;
        let local_port = socket.local_addr()?.port();
        let (reader, writer) = dialer.secure(socket, endpoint).await?.into_split();
        let reader = BufReader::with_capacity(256 << 10, TimeoutReader::new(reader, READ_TIMEOUT));
        let replies = Replies(ValueDecoder::new(Limits::default()), BytesMut::new());
        let mut link = SourceLink { reader, writer, replies, local_port, export_port: None };
        if let Some(login) = dialer.credentials.login() {
            let answer = link.request(&login).await?;
            if !answer.starts_with('+') {
                // A server without `AUTH` repeats the arguments of the unknown command.
                let shown = answer.split(", with args").next().unwrap_or_default();
                let shown = shown.replace(login[login.len() - 1], "(redacted)");
                let text = format!("the source rejected the login: {shown}");
                return Err(if source::is_permanent_login_error(&answer) {
                    Interruption::Failed(text)
                } else {
                    Interruption::Broken(text)
                });
            }
        }
        Ok(link)
    }

    /// If the source is a Consort, identifies this connection and asks only for the keys with the prefix.
    pub async fn configure_export(
        &mut self,
        prefix: &[u8],
        is_own_member: impl Fn(&str) -> bool,
    ) -> Result<(), Interruption> {
        match self.text(&["INFO"]).await {
            Ok(info) if field(&info, "member_tag").is_some_and(is_own_member) => {
                return Err(Interruption::Failed("the source is a node of this cluster".into()));
            }
            Ok(info) if field(&info, "consort_version").is_some() => {}
            // A Redis can be followed without `INFO`.
            Ok(_) | Err(Interruption::Failed(_)) => return Ok(()),
            Err(broken) => return Err(broken),
        }
        self.request(&["REPLCONF", "listening-port", &self.local_port.to_string()]).await?;
        // Release 0.3 replies with an error, and sends all keys.
        self.request(&[b"REPLCONF".as_slice(), b"prefix", prefix]).await?;
        self.export_port = Some(self.local_port);
        Ok(())
    }

    /// Returns the first line of the reply.
    pub async fn request(&mut self, words: &[impl AsRef<[u8]>]) -> Result<String, Interruption> {
        let mut out = BytesMut::new();
        encode_request(words, &mut out);
        self.writer.write_all(&out).await?;
        read_line(&mut self.reader).await
    }

    /// Runs a command whose reply is a string.
    pub async fn text(&mut self, words: &[&str]) -> Result<String, Interruption> {
        match self.query(words).await? {
            Value::Bulk(text) => Ok(String::from_utf8_lossy(&text).into_owned()),
            _ => Err(Interruption::Failed(format!("the source's reply to {} is not a string", words[0]))),
        }
    }

    pub async fn query(&mut self, words: &[&str]) -> Result<Value, Interruption> {
        let command = words.iter().map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
        accepted(words[0], self.pipeline(&[command]).await?.remove(0))
    }

    /// Returns one reply per command, errors included.
    pub async fn pipeline(&mut self, commands: &[Vec<Bytes>]) -> Result<Vec<Value>, Interruption> {
        let (mut out, mut replies) = (BytesMut::new(), Vec::new());
        commands.iter().for_each(|command| encode_request(command, &mut out));
        // A proxy may stop reading while its replies are unread.
        let write = async { self.writer.write_all(&out).await.map_err(Interruption::from) };
        let read = async {
            while replies.len() < commands.len() {
                replies.push(self.replies.next(&mut self.reader).await?);
            }
            Ok(replies)
        };
        Ok(tokio::try_join!(write, read)?.1)
    }

    /// The source's current replication offset. Fails if it reports a different replication ID.
    pub async fn offset(&mut self, replication_id: &str) -> Result<u64, Interruption> {
        let info = self.text(&["INFO", "replication"]).await?;
        if field(&info, "master_replid").is_some_and(|other| other != replication_id) {
            return Err(Interruption::Broken(
                "its replication ID differs from the one being followed".into(),
            ));
        }
        let offset = field(&info, "master_repl_offset").and_then(|offset| offset.parse().ok());
        offset.ok_or_else(|| Interruption::Broken("its INFO has no master_repl_offset".into()))
    }
}

/// A decoder with the input that it has not consumed.
pub struct Replies(ValueDecoder, BytesMut);

impl Replies {
    pub async fn next(&mut self, reader: &mut SourceReader) -> Result<Value, Interruption> {
        let failed = |error| Interruption::Failed(format!("the source: {error}"));
        loop {
            if let Some(reply) = self.0.decode(&mut self.1).map_err(failed)? {
                return Ok(reply);
            }
            self.1.reserve(READ_BYTES);
            if reader.read_buf(&mut self.1).await? == 0 {
                return Err(Interruption::Broken("the source closed the connection".into()));
            }
        }
    }
}

/// Fails if the reply to the command `name` is an error.
pub fn accepted(name: &str, reply: Value) -> Result<Value, Interruption> {
    let Value::Error(text) = reply else { return Ok(reply) };
    let is_permanent = match ErrorCode::split(&text) {
        Some((ErrorCode::NoAuth | ErrorCode::NoPerm, _)) => true,
        // Redis has no code for an unknown command or master.
        Some((ErrorCode::Generic, message)) => {
            message.starts_with("unknown") || message.starts_with("No such")
        }
        _ => false,
    };
    let reason = format!("the source refuses {name}, which an import needs: {text}");
    Err(if is_permanent { Interruption::Failed(reason) } else { Interruption::Broken(reason) })
}

pub fn field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

/// Reads a line without its terminator, skipping empty lines, which are heartbeats.
pub async fn read_line(reader: &mut SourceReader) -> Result<String, Interruption> {
    loop {
        let mut bytes = Vec::new();
        let mut limited = (&mut *reader).take(MAX_LINE_BYTES);
        if limited.read_until(b'\n', &mut bytes).await? == 0 {
            return Err(Interruption::Broken("the source closed the connection".into()));
        }
        let text = String::from_utf8_lossy(&bytes).trim_end().to_owned();
        if !text.is_empty() {
            return Ok(text);
        }
    }
}

/// Runs `work` while sending `heartbeat` to the source every second, because a source disconnects a replica
/// that is silent for a minute.
pub async fn with_heartbeats<T>(
    writer: &mut (impl AsyncWrite + Unpin),
    heartbeat: &[u8],
    work: impl Future<Output = T>,
) -> T {
    let heartbeats = async {
        loop {
            tokio::time::sleep(ACK_INTERVAL).await;
            if writer.write_all(heartbeat).await.is_err() {
                // Let the work finish; the next read reports the broken connection.
                return std::future::pending().await;
            }
        }
    };
    tokio::select! {
        biased;
        done = work => done,
        never = heartbeats => never,
    }
}

/// The source's current offset, which covers every write that it has acknowledged. Uses a separate
/// connection, because a source does not reply to its replicas.
pub async fn source_offset(
    endpoint: &Endpoint,
    dialer: &Dialer,
    replication_id: &str,
) -> Result<u64, String> {
    let query = async { SourceLink::open(endpoint, dialer).await?.offset(replication_id).await };
    let reason = match tokio::time::timeout(QUERY_TIMEOUT, query).await {
        Ok(Ok(offset)) => return Ok(offset),
        Ok(Err(Interruption::Broken(reason) | Interruption::Failed(reason))) => reason,
        _ => "it is not responding".into(),
    };
    Err(format!("cannot get the source's offset: {reason}"))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use super::*;

    fn block_on<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
    }

    #[test]
    fn heartbeats_are_sent_while_busy() {
        block_on(async {
            let (mut writer, mut source) = tokio::io::duplex(64);
            with_heartbeats(&mut writer, b"alive", tokio::time::sleep(ACK_INTERVAL * 3 / 2)).await;
            drop(writer);
            let mut received = String::new();
            source.read_to_string(&mut received).await.unwrap();
            assert_eq!(received, "alive");
        });
    }

    #[test]
    fn offset_is_reported_only_for_the_followed_replication_id() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = Endpoint::parse(&listener.local_addr().unwrap().to_string(), 0).unwrap();
        let offset = |id| block_on(source_offset(&endpoint, &Dialer::default(), id));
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
        assert_eq!(offset("abc"), Ok(1234));
        assert!(offset("abd").unwrap_err().contains("replication ID differs"));
        assert!(offset("abc").unwrap_err().contains("NOPERM"));
    }
}
