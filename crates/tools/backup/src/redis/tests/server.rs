//! A real Redis or Valkey that loads and writes the files of a folder.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use consort_resp::Value;
use consort_testing::redis::Redis;
pub use consort_testing::redis::programs;
use consort_testing::{Client, Folder};

use super::words;

pub fn folder_with(files: &[(&str, &[u8])]) -> Folder {
    let folder = Folder::new("redis");
    files.iter().for_each(|(name, bytes)| std::fs::write(folder.join(name), bytes).unwrap());
    folder
}

pub struct Server {
    pub program: PathBuf,
    client: Client,
    _redis: Redis,
}

impl Server {
    /// `None` if the program exits, as it does on files that it cannot load.
    pub fn start(program: &Path, folder: &Folder, options: &str) -> Option<Server> {
        let mut arguments =
            vec!["--appendfsync", "no", "--sanitize-dump-payload", "yes", "--dir", folder.to_str().unwrap()];
        arguments.extend(options.split_whitespace());
        let redis = Redis::try_start(&[program.to_str().unwrap()], &arguments).ok()?;
        Some(Server { program: program.into(), client: redis.client(), _redis: redis })
    }

    pub fn request(&mut self, arguments: &[Bytes]) -> Value {
        self.client.try_call_args(arguments).expect("the server is running")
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
