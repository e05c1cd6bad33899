//! A client connection to this node, for the work that covers whole databases: scans and `SWAPDB`.

use std::io;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use consort_config::tls::Port;
use consort_config::{Address, Config};
use consort_process::scan;
use consort_resp::{Limits, Value, ValueDecoder, encode_request};
use consort_state::Shared;
use consort_state::users;
use consort_tls::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::job::Job;

const READ_BYTES: usize = 64 << 10;
const SCAN_COUNT: &str = "1000";

pub fn word(word: &'static str) -> Bytes {
    Bytes::from_static(word.as_bytes())
}

pub fn decimal(number: impl ToString) -> Bytes {
    Bytes::from(number.to_string())
}

/// The databases that an import may write to.
pub fn databases(job: &Job) -> Vec<u64> {
    let is_single = job.import.definition.source.database.is_some();
    let count = if is_single { 1 } else { job.worker.node().context.config.databases.into() };
    (0..count).filter(|number| job.selection(*number).is_ok()).collect()
}

pub struct Local {
    node: Arc<Shared>,
    database: u64,
    stream: Option<Stream>,
}

impl Local {
    pub fn new(job: &Job, database: u64) -> Local {
        Local { node: job.worker.node().clone(), database, stream: None }
    }

    /// Fails if any command does, and then leaves the outcomes of all unknown.
    pub async fn request(&mut self, commands: &[Vec<Bytes>]) -> Result<Vec<Value>, String> {
        let answers = self.try_request(commands).await;
        if answers.is_err() {
            self.stream = None;
        }
        answers
    }

    /// One page of the keys with a prefix, and the next cursor unless it is the last page.
    pub async fn scan(
        &mut self,
        prefix: &[u8],
        cursor: &Bytes,
    ) -> Result<(Vec<Bytes>, Option<Bytes>), String> {
        let pattern = scan::pattern(prefix);
        let scan =
            vec![word("SCAN"), cursor.clone(), word("MATCH"), pattern, word("COUNT"), word(SCAN_COUNT)];
        parse_page(self.request(&[scan]).await?.pop().unwrap_or(Value::Null))
    }

    async fn try_request(&mut self, commands: &[Vec<Bytes>]) -> Result<Vec<Value>, String> {
        let mut out = BytesMut::new();
        if self.stream.is_none() {
            let stream = connect(&self.node.context.config).await;
            self.stream = Some(stream.map_err(|error| format!("this node cannot reach itself: {error}"))?);
            let login =
                [b"AUTH".as_slice(), users::INTERNAL_USER, self.node.context.users.internal_password()];
            encode_request(&login, &mut out);
            encode_request(&["SELECT", &self.database.to_string()], &mut out);
            // The import's writes belong to no session.
            encode_request(&["CLIENT", "CONSISTENCY", "strong"], &mut out);
            // No command may follow a failed `SELECT`.
            self.exchange(out.split(), 3).await?;
        }
        for command in commands {
            encode_request(command, &mut out);
        }
        self.exchange(out, commands.len()).await
    }

    async fn exchange(&mut self, out: BytesMut, expected: usize) -> Result<Vec<Value>, String> {
        let Some(stream) = &mut self.stream else { return Err("no connection".into()) };
        // Write and read concurrently, because the node stops reading while its replies are unread.
        let Stream { reader, writer } = stream;
        let broken = |error| format!("this node's connection to itself: {error}");
        let write = async { writer.write_all(&out).await.map_err(broken) };
        let read = async {
            let (mut decoder, mut buffer) = (ValueDecoder::new(Limits::default()), BytesMut::new());
            let mut replies = Vec::with_capacity(expected);
            while replies.len() < expected {
                match decoder.decode(&mut buffer).map_err(|error| error.to_string())? {
                    Some(Value::Error(text)) => return Err(text.into_owned()),
                    Some(reply) => replies.push(reply),
                    None => {
                        buffer.reserve(READ_BYTES);
                        if reader.read_buf(&mut buffer).await.map_err(broken)? == 0 {
                            return Err("this node closed its connection to itself".to_owned());
                        }
                    }
                }
            }
            Ok(replies)
        };
        Ok(tokio::try_join!(write, read)?.1)
    }
}

/// The client port's loopback address, if it has one. Protected mode may admit no other.
fn over_loopback(config: &Config) -> Option<Address> {
    let addresses = config.client_ports().into_iter().map(|port| port.address);
    addresses.filter(|address| address.port == config.listen_client.port).find_map(|address| {
        match address.host.as_str() {
            "0.0.0.0" => Some(Address::loopback(address.port)),
            "::" => Some(Address { host: "::1".into(), ..address }),
            _ => address.is_loopback().then_some(address),
        }
    })
}

async fn connect(config: &Config) -> io::Result<Stream> {
    if let Some(path) = &config.listen_unix {
        return Ok(consort_tls::from_unix(tokio::net::UnixStream::connect(path).await?)?.into());
    }
    let (address, tls) = (&config.myself().client, &config.tls);
    let dialed = over_loopback(config).filter(|_| !address.is_loopback()).unwrap_or(address.clone());
    let socket = TcpStream::connect((dialed.host.as_str(), dialed.port)).await?;
    if !tls.dials(Port::Client) {
        return Ok(socket.into());
    }
    // The certificate may be renewed during the handshake.
    let (before, stream) = (tls.loaded(), tls.connect_to_node(socket, &address.host).await?);
    let loaded = [before, tls.loaded()];
    match loaded
        .iter()
        .flat_map(|loaded| &loaded.own)
        .any(|own| stream.certificate() == Some(&own.identity.certificate))
    {
        true => Ok(stream),
        false => Err(io::Error::other(format!("{address} has another server's certificate"))),
    }
}

/// The names in a reply of the `SCAN` family, and the next cursor unless it is the last page.
pub fn parse_page(page: Value) -> Result<(Vec<Bytes>, Option<Bytes>), String> {
    let Value::Array(page) = page else { return Err("unexpected SCAN reply".into()) };
    let [Value::Bulk(next), Value::Array(names)] = &page[..] else {
        return Err("unexpected SCAN reply".into());
    };
    let names = names.iter().filter_map(|name| match name {
        Value::Bulk(name) => Some(name.clone()),
        _ => None,
    });
    Ok((names.collect(), (next != "0").then(|| next.clone())))
}
