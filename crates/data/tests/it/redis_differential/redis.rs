//! Starts and connects to a real Redis server.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command as Process, Stdio};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use consort_resp::{Limits, Value, ValueDecoder};

/// A connection to a private Redis server, which is stopped when the first connection is dropped.
pub struct Redis {
    /// Set only on the first connection.
    process: Option<Child>,
    port: u16,
    stream: TcpStream,
    decoder: ValueDecoder,
    buffer: BytesMut,
}

impl Redis {
    /// `None` if `redis-server` is not installed.
    pub fn start() -> Option<Redis> {
        Redis::start_program("redis-server".as_ref())
    }

    /// Starts the first Redis on the PATH that has `command`, or says that there is none.
    pub fn start_with(command: &str) -> Option<Redis> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let programs = std::env::split_paths(&path).map(|folder| folder.join("redis-server"));
        let found = programs.filter(|program| program.exists()).find_map(|program| {
            let mut redis = Redis::start_program(&program)?;
            (redis.request_line(&format!("COMMAND INFO {command}")) != Value::Array(vec![Value::Null]))
                .then_some(redis)
        });
        if found.is_none() {
            println!("skipped: no redis-server on the PATH has {command}");
        }
        found
    }

    fn start_program(program: &std::path::Path) -> Option<Redis> {
        // A port that was free a moment ago.
        let port = TcpListener::bind("127.0.0.1:0")
            .and_then(|listener| listener.local_addr())
            .expect("a port")
            .port();
        let process = Process::new(program)
            .args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"])
            .args(["--hz", "1", "--dir"])
            .arg(std::env::temp_dir())
            .stdout(Stdio::null())
            .spawn();
        let process = match process {
            Ok(process) => process,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let required =
                    std::env::var_os("CONSORT_REQUIRE_CLIENTS").is_some_and(|value| !value.is_empty());
                assert!(!required, "redis-server is not on the PATH");
                println!("skipped: redis-server is not on the PATH");
                return None;
            }
            Err(error) => panic!("failed to start redis-server: {error}"),
        };
        for _ in 0..200 {
            if let Ok(stream) = TcpStream::connect(("127.0.0.1", port)) {
                let mut redis = Redis::from_stream(stream, port);
                redis.process = Some(process);
                return Some(redis);
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        panic!("redis-server is not accepting connections");
    }

    fn from_stream(stream: TcpStream, port: u16) -> Redis {
        stream.set_nodelay(true).expect("set TCP_NODELAY");
        Redis {
            process: None,
            port,
            stream,
            decoder: ValueDecoder::new(Limits::default()),
            buffer: BytesMut::new(),
        }
    }

    pub fn connect(&self) -> Redis {
        Redis::from_stream(TcpStream::connect(("127.0.0.1", self.port)).expect("connect to Redis"), self.port)
    }

    pub fn request(&mut self, arguments: &[Bytes]) -> Value {
        let mut encoded = BytesMut::new();
        consort_resp::encode_request(arguments, &mut encoded);
        self.stream.write_all(&encoded).expect("write to Redis");
        self.read()
    }

    pub fn read(&mut self) -> Value {
        let mut chunk = [0; 65536];
        loop {
            if let Some(value) = self.decoder.decode(&mut self.buffer).expect("valid RESP from Redis") {
                return value;
            }
            let count = self.stream.read(&mut chunk).expect("read from Redis");
            assert!(count > 0, "Redis closed the connection");
            self.buffer.extend_from_slice(&chunk[..count]);
        }
    }

    pub fn request_line(&mut self, words: &str) -> Value {
        let words: Vec<Bytes> =
            words.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
        self.request(&words)
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
