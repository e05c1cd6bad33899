//! Long pipelines read counters, and now and then increment one. A read sees every value that a client had
//! received before the pipeline was sent, and those of the pipeline's earlier commands.

use std::cell::Cell;

use consort_resp::Value;

use super::io::Io;
use super::{Checked, number_in, run_all};
use crate::oracle::Violation;
use crate::task::Task;

/// How to increment each counter, and two ways to read it.
const COUNTERS: [[&str; 3]; 3] = [
    ["INCR piped:string", "GET piped:string", "MGET piped:string"],
    ["HINCRBY piped:hash n 1", "HGET piped:hash n", "HVALS piped:hash"],
    ["ZINCRBY piped:sorted 1 n", "ZSCORE piped:sorted n", "ZMSCORE piped:sorted n"],
];

pub async fn run(io: &Io) -> Checked {
    let highest = COUNTERS.map(|_| Cell::new(0));
    run_all((0..3).map(|_| Task::new(client(io, &highest))).collect()).await
}

async fn client(io: &Io, highest: &[Cell<u64>]) -> Checked {
    let mut socket = io.connect().await;
    while io.is_running() {
        // One counter, or all three, which may be in different groups.
        let (first, last) = [(0, 0), (1, 1), (2, 2), (0, 2)][io.between(0, 3) as usize];
        let (length, writes_per_mille) =
            [(1, 1000), (1, 1000), (6, 0), (6, 0), (45, 30)][io.between(0, 4) as usize];
        let counters = Vec::from_iter((0..length).map(|_| io.between(first, last) as usize));
        let pick = |counter: &usize| {
            COUNTERS[*counter][if io.chance(writes_per_mille) { 0 } else { io.between(1, 2) as usize }]
        };
        let (commands, least) = (Vec::from_iter(counters.iter().map(pick)), highest.to_vec());
        let replies = socket.pipeline(&commands).await;
        for (index, reply) in replies.iter().enumerate().filter(|(_, reply)| !reply.is_error()) {
            let (command, counter, value) = (commands[index], counters[index], value_in(reply)?);
            if value < least[counter].replace(value) {
                return Err(Violation::new("pipelined read", format!("{command} is stale in {replies:?}")));
            }
            highest[counter].update(|known| known.max(value));
            io.count("check.pipelined_reads");
        }
        if replies.len() < commands.len() || io.chance(100) {
            socket = io.connect().await;
        }
        io.think(60).await;
    }
    Ok(())
}

pub(super) fn value_in(reply: &Value) -> Result<u64, Violation> {
    match reply {
        Value::Null => Ok(0),
        Value::Array(values) => values.first().map_or(Ok(0), value_in),
        reply => number_in(reply),
    }
}
