//! Clusters of child processes, and a simple client.

pub mod admin;
pub mod client;
pub mod process;
pub mod redis;

use std::time::{Duration, Instant};

pub use client::Client;
pub use process::Cluster;

/// The timeout for any wait. It is long because the machine may be busy; no test depends on its value.
pub const LIMIT: Duration = Duration::from_secs(60);

pub fn eventually<T>(description: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(value) = attempt() {
            return value;
        }
        assert!(start.elapsed() < LIMIT, "timed out after {LIMIT:?} waiting for: {description}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

pub fn request(text: &str) -> Vec<u8> {
    let words: Vec<&[u8]> = text.split(' ').map(str::as_bytes).collect();
    request_of(&words)
}

pub fn request_of(words: &[&[u8]]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        bytes.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
        bytes.extend_from_slice(word);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}
