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
        let counter = io.between(0, 2) as usize;
        let (length, writes_per_mille) =
            [(1, 1000), (1, 1000), (6, 0), (6, 0), (45, 30)][io.between(0, 4) as usize];
        let pick =
            |_| COUNTERS[counter][if io.chance(writes_per_mille) { 0 } else { io.between(1, 2) as usize }];
        let (commands, mut least) = (Vec::from_iter((0..length).map(pick)), highest[counter].get());
        let replies = socket.pipeline(&commands).await;
        for (command, reply) in commands.iter().zip(&replies).filter(|(_, reply)| !reply.is_error()) {
            let value = value_in(reply)?;
            if value < std::mem::replace(&mut least, value) {
                return Err(Violation::new("pipelined read", format!("{command} is stale in {replies:?}")));
            }
            io.count("check.pipelined_reads");
        }
        highest[counter].set(highest[counter].get().max(least));
        if replies.len() < commands.len() || io.chance(100) {
            socket = io.connect().await;
        }
        io.think(60).await;
    }
    Ok(())
}

fn value_in(reply: &Value) -> Result<u64, Violation> {
    match reply {
        Value::Null => Ok(0),
        Value::Array(values) => values.first().map_or(Ok(0), value_in),
        reply => number_in(reply),
    }
}
