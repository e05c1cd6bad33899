//! Clients change a few keys while a reader replays their change feed. Each entry's old values must be the
//! reader's, so no change is missing, repeated or out of order. In the end the reader has the data.

use std::cell::RefCell;

use bytes::Bytes;
use consort_check::feed::{Fields, Replay};
use consort_cluster::model::feed::{Feed, FeedOptions, FeedState};
use consort_data::database;
use consort_data::feed::Values;
use consort_data::slot::key_slot;
use consort_resp::Value;

use super::io::Io;
use super::{Checked, Program, run_all, unexpected};
use crate::clock::{MILLISECOND, SECOND};
use crate::oracle::Violation;
use crate::task::Task;

/// A database of its own, so that it can be flushed.
const SELECT: &str = "SELECT 1";
const PREFIX: &str = "v:n";
/// In both moving keyspaces.
const STEMS: [&str; 8] = ["v:n{a}", "v:n{b}", "v:n{c}", "v:n{d}", "v:n:{e}", "v:n:{f}", "v:n:{g}", "v:n:{h}"];
/// `%` stands for a stem, and `#` for a new number.
const WRITES: [&[&str]; 12] = [
    &["INCR %n"],
    &["INCR %n"],
    &["SET %s #", "SET %s 1#", "SET %t #"],
    &["SET %t # PX 40"],
    &["SET %t # PX 400"],
    &["GET %t"],
    &["DEL %s"],
    &["RENAME %s %t"],
    &["HSET %h a # b #"],
    &["HDEL %h a"],
    &["PEXPIRE %h 300"],
    &["MULTI", "INCR %n", "HSET %h c #", "EXEC"],
];

/// What the program and the world exchange.
#[derive(Debug, Default)]
pub struct SharedFeed {
    pub wanted: Option<Feed>,
    pub state: Option<FeedState>,
    pub has_backlogs: bool,
}

pub async fn run(io: &Io, program: Program) -> Checked {
    // The second one moves.
    let stream = if program != Program::Feed || io.chance(700) { "changes" } else { "v:changes" };
    let is_small = io.chance(200);
    let max_bytes = if is_small { 8 << 10 } else { 1 << 30 };
    let options = FeedOptions {
        max_bytes,
        values: if program == Program::ChangedFeed { Values::Changed } else { Values::Both },
        has_initial: stream == "changes" && io.chance(600),
        refuses: is_small || io.chance(500),
    };
    let feed = Feed::new(1, PREFIX.into(), database::stored(1, &stream.into()), options);
    let replay = RefCell::new(Replay::new(options.has_initial, key_slot));
    replay.borrow_mut().has_old_values = options.values == Values::Both;
    let mut tasks = vec![Task::new(read(io, feed, stream, &replay))];
    tasks.extend((0..3).map(|_| Task::new(write(io, options.has_initial))));
    run_all(tasks).await?;
    io.shared.borrow_mut().feed.wanted = None;
    while io.shared.borrow().feed.has_backlogs {
        io.think(100).await;
    }
    Ok(())
}

async fn write(io: &Io, has_initial: bool) -> Checked {
    let flushes_per_mille = io.between(0, 6) as u32;
    while io.is_running() {
        let mut socket = io.connect().await;
        let has_started = io.shared.borrow().feed.state > Some(FeedState::Starting);
        let mut is_open = (has_initial || has_started) && socket.call(SELECT).await.is_some();
        while is_open && io.is_running() {
            let (stem, number) = (*io.random.borrow_mut().pick(&STEMS), io.unique().to_string());
            let write = if io.chance(flushes_per_mille) {
                &["FLUSHDB"]
            } else {
                *io.random.borrow_mut().pick(&WRITES)
            };
            let commands =
                Vec::from_iter(write.iter().map(|command| command.replace('%', stem).replace('#', &number)));
            is_open = socket.pipeline(&commands).await.len() == commands.len() && io.chance(950);
            io.think(40).await;
        }
    }
    Ok(())
}

async fn call(io: &Io, command: String) -> Value {
    io.retry(&[SELECT.into(), command]).await.swap_remove(1)
}

fn pairs_in(reply: &Value) -> Result<Fields, Violation> {
    let Value::Array(parts) = reply else { return Err(unexpected(reply)) };
    let pair = |pair: &[Value]| match pair {
        [Value::Bulk(name), Value::Bulk(value)] => Ok((name.to_vec(), value.to_vec())),
        _ => Err(unexpected(reply)),
    };
    parts.chunks(2).map(pair).collect()
}

async fn read(io: &Io, feed: Feed, stream: &str, replay: &RefCell<Replay>) -> Checked {
    if feed.options.has_initial {
        io.think(8000).await;
    }
    io.shared.borrow_mut().feed.wanted = Some(feed);
    let (mut last, mut quiet_since) = (Bytes::from("0-0"), io.now());
    loop {
        let after = String::from_utf8_lossy(&last).into_owned();
        let reply = call(io, format!("XRANGE {stream} ({after} +")).await;
        let Value::Array(entries) = &reply else { return Err(unexpected(&reply)) };
        for entry in entries {
            let Value::Array(parts) = entry else { return Err(unexpected(entry)) };
            let [Value::Bulk(id), fields] = &parts[..] else { return Err(unexpected(entry)) };
            let fields = pairs_in(fields)?;
            io.count(match &fields[&b"event"[..]][..] {
                b"initial" => "feed.initial",
                b"expired" => "feed.expired",
                b"flushdb" => "feed.flushed",
                b"resync" => "feed.resynced",
                _ if fields.contains_key(&b"merged"[..]) => "feed.merged",
                _ => "feed.changed",
            });
            replay.borrow_mut().apply(&fields, b"1").map_err(|text| Violation::new("feed", text))?;
            last = id.clone();
        }
        if !entries.is_empty() {
            call(io, format!("XTRIM {stream} MINID {}", String::from_utf8_lossy(&last))).await;
        }
        let state = io.shared.borrow().feed.state;
        if io.is_running() || !entries.is_empty() || state.is_some_and(|state| state != FeedState::Running) {
            quiet_since = io.now();
        } else if state.is_none() {
            // Moves kept it from starting.
            return Ok(());
        } else if io.now() > quiet_since + 500 * MILLISECOND {
            let is_final = io.now() > quiet_since + 5 * SECOND;
            match compare(io, replay).await {
                Err(_) if !is_final => {}
                checked => return checked,
            }
        }
    }
}

async fn compare(io: &Io, replay: &RefCell<Replay>) -> Checked {
    let keys = STEMS.iter().flat_map(|stem| ["n", "s", "t", "h"].map(|end| format!("{stem}{end}")));
    for key in keys {
        let stored =
            match &call(io, format!("{} {key}", if key.ends_with('h') { "HGETALL" } else { "GET" })).await {
                Value::Null => Fields::new(),
                Value::Bulk(value) => [(Vec::new(), value.to_vec())].into(),
                hash => pairs_in(hash)?,
            };
        replay.borrow().compare(key.as_bytes(), &stored).map_err(|text| Violation::new("feed", text))?;
    }
    io.count("check.feed_replayed");
    Ok(())
}
