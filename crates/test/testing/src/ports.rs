//! Free ports on the loopback interface.
//!
//! [`free_ports`] and [`free_base_port`] avoid the ephemeral range, where the system could reassign a port
//! before a node listens on it. Their ranges overlap, so a test program uses only one of the two.

use std::net::TcpListener;
use std::sync::atomic::{AtomicU16, AtomicU32, Ordering};

pub fn is_free(port: u16) -> bool {
    TcpListener::bind(("127.0.0.1", port)).is_ok()
}

/// Each test process has its own range.
pub fn free_ports(count: usize) -> Vec<u16> {
    const FIRST: u32 = 12_000;
    const PROCESSES: u32 = 1_250;
    const PORTS_PER_PROCESS: u32 = 16;
    static ALLOCATED: AtomicU32 = AtomicU32::new(0);
    let next = || {
        let allocated = ALLOCATED.fetch_add(1, Ordering::Relaxed);
        let process = (std::process::id() + allocated / PORTS_PER_PROCESS * 617) % PROCESSES;
        (FIRST + process * PORTS_PER_PROCESS + allocated % PORTS_PER_PROCESS) as u16
    };
    std::iter::repeat_with(next).filter(|port| is_free(*port)).take(count).collect()
}

/// A base port for a `consort dev` with this many nodes.
pub fn free_base_port(nodes: u16) -> u16 {
    // Concurrent tests of one process must not start at the same range: it stays free until its nodes start.
    static CALLS: AtomicU16 = AtomicU16::new(0);
    let begin = std::process::id() as u16 % 900 + CALLS.fetch_add(7, Ordering::Relaxed);
    // Check the control port, and each node's client, peer and HTTP ports.
    let all_free = |base: &u16| {
        is_free(base + 2000)
            && (1..=nodes).all(|i| [0, 1000, 2000].iter().all(|offset| is_free(base + offset + i)))
    };
    (0..900).map(|i| 12_000 + (begin + i) % 900 * 20).find(all_free).expect("a port range is free")
}

/// Distinct ports that the system picks, for a program that listens at once and is not restarted.
pub fn ephemeral_ports<const COUNT: usize>() -> [u16; COUNT] {
    let listeners = [(); COUNT].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port is free"));
    listeners.map(|listener| listener.local_addr().expect("it is bound").port())
}
