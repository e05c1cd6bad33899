//! A blocking RESP client, and accessors for its replies.

use std::io::{self, Read, Write};
use std::net::TcpStream;

use bytes::BytesMut;
use consort_resp::{Limits, Value, ValueDecoder, encode_request};

use crate::wait::{LIMIT, eventually};

pub struct Client<S = TcpStream> {
    pub stream: S,
    decoder: ValueDecoder,
    buffer: BytesMut,
}

impl Client {
    pub fn connect(port: u16) -> io::Result<Client> {
        Client::connect_to("127.0.0.1", port)
    }

    pub fn connect_to(host: &str, port: u16) -> io::Result<Client> {
        let stream = TcpStream::connect((host, port))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(LIMIT))?;
        stream.set_write_timeout(Some(LIMIT))?;
        Ok(Client::over(stream))
    }

    /// Whether more data arrives within a short time.
    pub fn has_more(&mut self) -> bool {
        let soon = Some(std::time::Duration::from_millis(200));
        self.stream.set_read_timeout(soon).expect("set the read timeout");
        let has_data = !self.buffer.is_empty() || self.stream.peek(&mut [0]).is_ok_and(|count| count > 0);
        self.stream.set_read_timeout(Some(LIMIT)).expect("set the read timeout");
        has_data
    }
}

impl<S: Read + Write> Client<S> {
    /// Leaves the stream's options and timeouts as they are.
    pub fn over(stream: S) -> Self {
        Client { stream, decoder: ValueDecoder::new(Limits::default()), buffer: BytesMut::new() }
    }

    pub fn read(&mut self) -> io::Result<Value> {
        loop {
            let decoded = self.decoder.decode(&mut self.buffer);
            if let Some(value) = decoded.map_err(|error| io::Error::other(error.to_string()))? {
                return Ok(value);
            }
            let mut chunk = [0; 16 << 10];
            let count = match self.stream.read(&mut chunk) {
                // A read with a timeout is not restarted after a signal.
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                count => count?,
            };
            if count == 0 {
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the connection was closed"));
            }
            self.buffer.extend_from_slice(&chunk[..count]);
        }
    }

    pub fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)
    }

    pub fn try_call(&mut self, text: &str) -> io::Result<Value> {
        self.send(&request(text))?;
        self.read()
    }

    pub fn try_call_args(&mut self, words: &[impl AsRef<[u8]>]) -> io::Result<Value> {
        self.send(&encode(words))?;
        self.read()
    }

    pub fn call(&mut self, text: &str) -> Value {
        self.try_call(text).unwrap_or_else(|error| panic!("{text}: {error}"))
    }

    pub fn call_until_ok(&mut self, text: &str) {
        eventually(text, || self.call(text) == Value::OK);
    }

    /// Returns the first reply that is not an error.
    pub fn call_until_success(&mut self, text: &str) -> Value {
        eventually(text, || Some(self.call(text)).filter(|reply| !reply.is_error()))
    }

    /// Like [`Client::call`], for arguments that may contain spaces.
    pub fn call_args(&mut self, words: &[&[u8]]) -> Value {
        self.try_call_args(words).expect("the connection is open")
    }

    /// Pipelines commands that may be repeated, and resumes at the first that fails. It times out only if it
    /// makes no progress.
    #[track_caller]
    pub fn load(&mut self, commands: impl IntoIterator<Item = String>) -> Vec<Value> {
        let (commands, mut replies) = (Vec::from_iter(commands), Vec::new());
        while let Some(batch) = commands[replies.len()..].chunks(500).next() {
            replies.extend(eventually(&format!("{:.80}", batch[0]), || match self.pipeline(batch) {
                received if received[0].is_error() => Err(format!("{:?}", received[0])),
                received => Ok(received.into_iter().take_while(|reply| !reply.is_error())),
            }));
        }
        replies
    }

    /// Like [`Client::load`], for commands that reply `OK`.
    #[track_caller]
    pub fn load_ok(&mut self, commands: impl IntoIterator<Item = String>) {
        assert_eq!(self.load(commands).into_iter().find(|reply| *reply != Value::OK), None);
    }

    pub fn pipeline(&mut self, commands: &[String]) -> Vec<Value> {
        let bytes: Vec<u8> = commands.iter().flat_map(|command| request(command)).collect();
        self.send(&bytes).expect("the connection is open");
        commands.iter().map(|_| self.read().expect("the connection is open")).collect()
    }
}

/// Encodes a command whose words are separated by spaces.
pub fn request(text: &str) -> Vec<u8> {
    encode(&text.split(' ').collect::<Vec<_>>())
}

pub fn request_of(words: &[&[u8]]) -> Vec<u8> {
    encode(words)
}

fn encode(words: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut bytes = BytesMut::new();
    encode_request(words, &mut bytes);
    bytes.into()
}

pub fn bulk(text: &str) -> Value {
    Value::bulk(text.as_bytes().to_vec())
}

#[track_caller]
pub fn text_of(value: &Value) -> String {
    match value {
        Value::Bulk(bytes) | Value::Verbatim(_, bytes) => String::from_utf8_lossy(bytes).into_owned(),
        other => panic!("{other:?} is not a bulk string"),
    }
}

#[track_caller]
pub fn error_of(reply: &Value) -> String {
    match reply {
        Value::Error(text) => text.to_string(),
        other => panic!("expected an error: {other:?}"),
    }
}

pub fn is_error(reply: &Value, prefix: &str) -> bool {
    matches!(reply, Value::Error(text) if text.starts_with(prefix))
}

/// A field of a map, or of its flat RESP2 form.
pub fn field<'a>(value: &'a Value, name: &str) -> &'a Value {
    let named = |key: &Value| matches!(key, Value::Bulk(bytes) if bytes.as_ref() == name.as_bytes());
    let found = match value {
        Value::Map(pairs) => pairs.iter().find(|(key, _)| named(key)).map(|(_, value)| value),
        Value::Array(flat) => flat.chunks_exact(2).find(|pair| named(&pair[0])).map(|pair| &pair[1]),
        _ => None,
    };
    found.unwrap_or_else(|| panic!("no field {name} in {value:?}"))
}

pub fn elements(value: &Value) -> &[Value] {
    match value {
        Value::Array(elements) => elements,
        other => panic!("{other:?} is not an array"),
    }
}
