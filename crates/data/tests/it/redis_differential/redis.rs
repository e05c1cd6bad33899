//! Starts and connects to a real Redis server.

use std::io::ErrorKind;
use std::net::TcpStream;
use std::process::{Command, Stdio};

use bytes::Bytes;
use consort_resp::Value;
use consort_testing::{Client, Process, ephemeral_ports, eventually};

/// A connection to a private Redis server, which is stopped when the first connection is dropped.
pub struct Redis {
    /// Set only on the first connection.
    _process: Option<Process>,
    port: u16,
    client: Client,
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
        let [port] = ephemeral_ports();
        let process = Command::new(program)
            .args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"])
            .args(["--hz", "1", "--dir"])
            .arg(std::env::temp_dir())
            .stdout(Stdio::null())
            .spawn();
        let process = match process {
            Ok(child) => Process(child),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let required =
                    std::env::var_os("CONSORT_REQUIRE_CLIENTS").is_some_and(|value| !value.is_empty());
                assert!(!required, "redis-server is not on the PATH");
                println!("skipped: redis-server is not on the PATH");
                return None;
            }
            Err(error) => panic!("failed to start redis-server: {error}"),
        };
        let stream = eventually("redis-server", || TcpStream::connect(("127.0.0.1", port)).ok());
        Some(Redis { _process: Some(process), ..Redis::from_stream(stream, port) })
    }

    fn from_stream(stream: TcpStream, port: u16) -> Redis {
        stream.set_nodelay(true).expect("set TCP_NODELAY");
        Redis { _process: None, port, client: Client::over(stream) }
    }

    pub fn connect(&self) -> Redis {
        Redis::from_stream(TcpStream::connect(("127.0.0.1", self.port)).expect("connect to Redis"), self.port)
    }

    pub fn request(&mut self, arguments: &[Bytes]) -> Value {
        self.client.try_call_args(arguments).expect("a reply from Redis")
    }

    pub fn read(&mut self) -> Value {
        self.client.read().expect("a message from Redis")
    }

    pub fn request_line(&mut self, words: &str) -> Value {
        self.client.call(words)
    }
}
