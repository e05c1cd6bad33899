//! Sessions see rising counters by every route that a reply can take. Their later weak reads must not return
//! less, also after a request for another key of the group, and if the level is chosen only afterwards.

use consort_resp::Value;

use super::io::{Io, Socket};
use super::{Checked, number_in, run_all};
use crate::oracle::Violation;
use crate::task::Task;

/// The last is in a moving keyspace.
const COUNTERS: [&str; 3] = ["{a}seen", "{b}seen", "v:{c}seen"];
/// The last reply of each ends with the value of the counter `$`.
const ROUTES: [&str; 11] = [
    "GET $",
    "GET $-;GET $-;GET $-;GET $-;GET $",
    "INCR $",
    "SET $ 0 NX GET",
    "MGET {a}none {b}none $",
    "MULTI;GET $;EXEC",
    "MULTI;GET {a}none;GET {b}none;GET $;EXEC",
    "GET $-;MULTI;INCR {a}other;INCR {b}other;INCR $;EXEC",
    "DEL {a}none;DEL {b}none;GET $",
    "EVAL return(redis.call('GET',KEYS[1])) 1 $",
    "GET $-;EVAL return(redis.call('GET',ARGV[1])) 2 {a}none {b}none $",
];
const BETWEEN: [&str; 5] = ["GET $-", "GET $-", "DEL $-", "WATCH $-;UNWATCH", "PING"];
const LEVELS: [&str; 5] = ["session", "bounded 60000", "default", "strong", "eventual"];

pub async fn run(io: &Io) -> Checked {
    let writers = COUNTERS.into_iter().map(|key| Task::new(write(io, key)));
    run_all(writers.chain((0..5).map(|_| Task::new(read(io)))).collect()).await
}

fn pick(io: &Io, choices: &[&'static str]) -> &'static str {
    choices[io.random.borrow_mut().index(choices.len())]
}

async fn write(io: &Io, key: &str) -> Checked {
    while io.is_running() {
        let mut socket = io.connect().await;
        while io.is_running() && socket.call(&format!("INCR {key}")).await.is_some() && !io.chance(50) {
            io.think(20).await;
        }
    }
    Ok(())
}

async fn read(io: &Io) -> Checked {
    while io.is_running() {
        let mut socket = io.connect().await;
        while io.is_running() && read_twice(io, &mut socket).await.transpose()?.is_some() && !io.chance(200) {
            io.think(40).await;
        }
    }
    Ok(())
}

/// Returns `None` if the connection is lost.
async fn read_twice(io: &Io, socket: &mut Socket<'_>) -> Option<Checked> {
    let (key, mut replies) = (pick(io, &COUNTERS), Vec::new());
    let first = format!("CLIENT CONSISTENCY {};{}", pick(io, &LEVELS), pick(io, &ROUTES));
    let second = format!("CLIENT CONSISTENCY {};{}", pick(io, &LEVELS[..2]), pick(io, &BETWEEN));
    let [one, other] = [(); 2].map(|()| if io.chance(250) { ';' } else { '|' });
    let text = format!("{first}{one}{second}{other}GET $").replace('$', key);
    for pipeline in text.split('|') {
        let commands = Vec::from_iter(pipeline.split(';'));
        replies.extend(Some(socket.pipeline(&commands).await).filter(|all| all.len() == commands.len())?);
    }
    if let Some((seen, later)) = count_in(&replies[first.matches(';').count()]).zip(count_in(replies.last()?))
    {
        if later < seen {
            let text = format!("{text} at node {} gave {later} after {seen}", socket.node + 1);
            return Some(Err(Violation::new("session", text)));
        }
        io.count("check.session_routes");
    }
    Some(Ok(()))
}

fn count_in(reply: &Value) -> Option<u64> {
    match reply {
        Value::Array(replies) => count_in(replies.last()?),
        Value::Null => Some(0),
        _ => number_in(reply).ok(),
    }
}
