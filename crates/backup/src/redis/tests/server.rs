//! A real Redis or Valkey on a Unix socket, in a folder of its own.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use consort_resp::{Limits, Value, ValueDecoder, encode_request};

use super::words;

/// Says so if there are none.
pub fn programs() -> BTreeSet<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let candidates = std::env::split_paths(&path)
        .flat_map(|folder| ["redis-server", "valkey-server"].map(|name| folder.join(name)));
    // Debian's link leads to a program that acts according to its name.
    let mut targets = BTreeSet::new();
    let found: BTreeSet<_> =
        candidates.filter(|path| path.canonicalize().is_ok_and(|target| targets.insert(target))).collect();
    if found.is_empty() {
        let is_required = std::env::var_os("CONSORT_REQUIRE_CLIENTS").is_some_and(|value| !value.is_empty());
        assert!(!is_required, "redis-server is not on the PATH");
        println!("skipped: redis-server is not on the PATH");
    }
    found
}

/// Deleted when dropped.
pub struct Folder(pub PathBuf);

impl Folder {
    pub fn with(files: &[(&str, &[u8])]) -> Folder {
        let path = std::env::temp_dir().join(format!("consort-redis-{:08x}", crate::store::random() as u32));
        std::fs::create_dir(&path).unwrap();
        files.iter().for_each(|(name, bytes)| std::fs::write(path.join(name), bytes).unwrap());
        Folder(path)
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub struct Server {
    pub program: PathBuf,
    stream: UnixStream,
    _process: Process,
}

impl Server {
    /// `None` if the program exits, as it does on files that it cannot load.
    pub fn start(program: &Path, folder: &Folder, options: &str) -> Option<Server> {
        let socket = folder.0.join("socket");
        let mut command = Command::new(program);
        command.args(["--port", "0", "--save", "", "--appendfsync", "no", "--sanitize-dump-payload", "yes"]);
        command.arg("--dir").arg(&folder.0).arg("--unixsocket").arg(&socket).args(options.split_whitespace());
        let mut process = Process(command.stdout(Stdio::null()).spawn().unwrap());
        while process.0.try_wait().unwrap().is_none() {
            if let Ok(mut stream) = UnixStream::connect(&socket)
                && request(&mut stream, &words("DBSIZE")).is_some_and(|reply| !reply.is_error())
            {
                return Some(Server { program: program.into(), stream, _process: process });
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        None
    }

    pub fn request(&mut self, arguments: &[Bytes]) -> Value {
        request(&mut self.stream, arguments).expect("the server is running")
    }

    /// Runs one command per line. Each must succeed.
    #[track_caller]
    pub fn run(&mut self, lines: &str) {
        for line in lines.lines() {
            let reply = self.request(&words(line.trim_start()));
            assert!(!reply.is_error(), "{}: {line:.80}: {reply:?}", self.program.display());
        }
    }

    pub fn has(&mut self, command: &str) -> bool {
        let reply = self.request(&words(&format!("COMMAND INFO {command}")));
        matches!(reply, Value::Array(rows) if matches!(rows[0], Value::Array(_)))
    }

    pub fn rewrite(&mut self) {
        self.run("BGREWRITEAOF");
        loop {
            let Value::Bulk(info) = self.request(&words("INFO persistence")) else { panic!("no INFO") };
            let has = |line| String::from_utf8_lossy(&info).contains(line);
            if has("aof_rewrite_in_progress:0") && has("aof_rewrite_scheduled:0") {
                return assert!(has("aof_last_bgrewrite_status:ok"));
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

fn request(stream: &mut UnixStream, arguments: &[Bytes]) -> Option<Value> {
    let (mut buffer, mut decoder) = (BytesMut::new(), ValueDecoder::new(Limits::default()));
    encode_request(arguments, &mut buffer);
    stream.write_all(&buffer.split()).ok()?;
    let mut chunk = [0; 16 << 10];
    loop {
        if let Some(reply) = decoder.decode(&mut buffer).unwrap() {
            return Some(reply);
        }
        let count = stream.read(&mut chunk).ok().filter(|count| *count > 0)?;
        buffer.extend_from_slice(&chunk[..count]);
    }
}
