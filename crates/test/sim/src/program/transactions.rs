//! Transactions across groups. Pipelines of them must be strictly serializable and keep their order, and
//! commands that move values between groups must neither lose nor double one. Reads across groups see one
//! moment.

use std::cell::RefCell;
use std::collections::BTreeMap;

use consort_check::serial::{self, Outcome, Plan, Transaction};
use consort_resp::{ErrorCode, Value};

use super::io::{Io, Socket};
use super::pipelines::value_in;
use super::{Checked, number_in, run_all, unexpected};
use crate::clock::SECOND;
use crate::oracle::Violation;
use crate::task::Task;

/// Some are in the moving keyspaces, and two share a slot.
const NAMES: [&str; 7] = ["ta", "tb", "tc", "{td}x", "{td}y", "v:t", "v:n:t"];
/// For pipelines of requests whose steps are independent. There are enough for some to meet no lock.
const INDEPENDENT_NAMES: [&str; 12] =
    ["ta", "v:t", "ia", "ib", "ic", "id", "ie", "if", "ig", "ih", "ii", "ij"];
/// Reads its first three keys. A guess leads it to the next three, so each read takes a round trip.
const READ_IN_TURN: &str = "local found = {redis.call('get', KEYS[1])} \
    for i = 2, 3 do found[i] = redis.call('get', KEYS[found[i - 1] and i or i + 2]) end return found";
const LISTS: [&str; 3] = ["ring:a", "ring:b", "v:ring"];
/// Always written together.
pub const TWINS: [&str; 2] = ["twin:a", "twin:b"];
/// Incremented one after another, so none is ahead of those before it, or behind them by more than 1.
const STEPS: [&str; 3] = ["step:a", "step:b", "step:c"];

pub async fn run(io: &Io) -> Checked {
    let history = RefCell::new(Vec::new());
    let clients = (0..8).map(|number| Task::new(client(io, number >= 4, &history)));
    let others = [Task::new(mover(io)), Task::new(mover(io)), Task::new(step(io)), Task::new(observe(io))];
    run_all(clients.chain(others).collect()).await?;
    // A node goes on with the commands of a client that has given up.
    io.sleep(3 * SECOND).await;
    let history = history.take();
    let keys = Vec::from_iter(serial::keys(&history));
    let reply = io.retry(&[format!("MGET {} none", keys.join(" "))]).await.remove(0);
    let Value::Array(values) = reply else { return Err(unexpected(&reply)) };
    let text = |value| {
        if let Value::Bulk(text) = value { String::from_utf8_lossy(&text).into() } else { String::new() }
    };
    let values = BTreeMap::from_iter(keys.into_iter().zip(values.into_iter().map(text)));
    serial::check(&history, &values).map_err(|text| Violation::new("transactions", text))
}

fn lengths_in(reply: &Value) -> Vec<usize> {
    match reply {
        Value::Integer(length) => vec![*length as usize],
        Value::Bulk(text) => vec![text.len()],
        Value::Null => vec![0],
        Value::Array(replies) => replies.iter().flat_map(lengths_in).collect(),
        _ => Vec::new(),
    }
}

/// Conflicts are retried inside, so only a fault excuses an error.
pub(super) fn check_error(io: &Io, reply: &Value) -> Checked {
    let is_lasting = matches!(reply.error_code(), Some(ErrorCode::Generic | ErrorCode::CrossSlot));
    if is_lasting || (io.is_calm && reply.is_error()) { Err(unexpected(reply)) } else { Ok(()) }
}

fn draw(io: &Io, is_independent: bool) -> (u64, Plan) {
    let (id, names) = (io.unique(), if is_independent { &INDEPENDENT_NAMES[..] } else { &NAMES });
    let is_dependent = |command: &String| command.contains("EVAL") || command.starts_with("WATCH");
    loop {
        let plan = Plan::draw(id, names, &mut |limit| io.random.borrow_mut().index(limit));
        if !is_independent || !plan.commands.iter().any(is_dependent) {
            return (id, plan);
        }
    }
}

/// Independent requests share a transaction only with those of the same node, so they use only two.
async fn connect(io: &Io, is_independent: bool) -> Socket<'_> {
    loop {
        let socket = io.connect().await;
        if !is_independent || socket.node < 2 {
            return socket;
        }
    }
}

async fn client(io: &Io, is_independent: bool, history: &RefCell<Vec<Transaction>>) -> Checked {
    let (mut socket, pipelines_per_mille) =
        (connect(io, is_independent).await, if is_independent { 800 } else { 300 });
    while io.is_running() {
        let (pipeline, invoked, length) =
            (io.unique(), io.now(), if io.chance(pipelines_per_mille) { io.between(2, 6) } else { 1 });
        let plans = Vec::from_iter((0..length).map(|_| draw(io, is_independent)));
        socket.send(&Vec::from_iter(plans.iter().flat_map(|(_, plan)| &plan.commands)));
        let mut is_broken = false;
        for (id, Plan { accesses, commands, is_idempotent }) in plans {
            let mut replies = Vec::new();
            while replies.len() < commands.len() && !is_broken {
                let reply = socket.receive().await;
                is_broken = reply.is_none();
                replies.extend(reply);
            }
            replies.iter().try_for_each(|reply| check_error(io, reply))?;
            let mut outcome = match replies.last().filter(|_| !is_broken) {
                Some(Value::NullArray) => Outcome::Refused,
                Some(last) if last.is_error() && last.error_code() != Some(ErrorCode::Unknown) => {
                    Outcome::Refused
                }
                Some(_) if !replies.iter().any(Value::is_error) => {
                    io.count("check.transactions");
                    Outcome::Done(io.now(), replies.iter().flat_map(lengths_in).collect())
                }
                _ => Outcome::Unknown,
            };
            if is_idempotent && length == 1 && (outcome == Outcome::Unknown || io.chance(300)) {
                let lengths = lengths_in(&io.retry(&commands).await[0]);
                outcome = Outcome::Done(io.now(), lengths);
            }
            history.borrow_mut().push(Transaction { id, accesses, invoked, pipeline, outcome });
        }
        if is_broken || io.chance(30) {
            socket = connect(io, is_independent).await;
        }
        io.think(if io.chance(700) { 2 } else { 150 }).await;
    }
    Ok(())
}

async fn mover(io: &Io) -> Checked {
    io.retry(&[format!("IDEMPOTENT ring RPUSH {} a b c d", LISTS[0])]).await;
    let (mut socket, [one, other]) = (io.connect().await, TWINS);
    while io.is_running() {
        let ([from, to], value) = ([(); 2].map(|()| LISTS[io.between(0, 2) as usize]), io.unique());
        let mut commands = match io.between(0, 3) {
            0 => vec![format!("BLMOVE {from} {to} LEFT RIGHT 0.1")],
            1 => vec![format!("LMOVE {from} {to} LEFT RIGHT")],
            2 => vec![format!("MSET {one} {value} {other} {value}")],
            _ => vec![
                "MULTI".into(),
                format!("INCR {one}"),
                format!("COPY {one} {other} REPLACE"),
                "EXEC".into(),
            ],
        };
        commands.extend(["MULTI".into(), format!("GET {one}"), format!("GET {other}")]);
        commands.extend(LISTS.map(|list| format!("LLEN {list}")).into_iter().chain(["EXEC".into()]));
        let replies = socket.pipeline(&commands).await;
        replies.iter().try_for_each(|reply| check_error(io, reply))?;
        if replies.len() < commands.len() {
            socket = io.connect().await;
        } else if let Some(Value::Array(read)) = replies.last()
            && (read[0] != read[1] || read[2..].iter().map(number_in).sum::<Result<u64, _>>()? != 4)
        {
            return Err(Violation::new("transactions", format!("twins and lengths are {read:?}")));
        }
        io.think(100).await;
    }
    Ok(())
}

async fn step(io: &Io) -> Checked {
    let mut socket = io.connect().await;
    for key in STEPS.iter().cycle().take_while(|_| io.is_running()) {
        let commands = [format!("IDEMPOTENT step{} INCR {key}", io.unique())];
        if !matches!(socket.pipeline(&commands).await[..], [Value::Integer(_)]) {
            io.retry(&commands).await;
            socket = io.connect().await;
        }
        io.think(if io.chance(800) { 2 } else { 200 }).await;
    }
    Ok(())
}

async fn observe(io: &Io) -> Checked {
    let mut socket = io.connect().await;
    while io.is_running() {
        let commands = match io.between(0, 3) {
            0 => vec![format!("MGET {}", TWINS.join(" "))],
            1 => vec![format!("MGET {}", STEPS.join(" "))],
            2 => {
                let (script, [a, b, c]) = (READ_IN_TURN.replace(' ', "\t"), STEPS);
                vec![format!("EVAL {script} 5 {a} {b} {c} {{{b}}}none {{{c}}}none")]
            }
            // Each later read can only be further ahead.
            _ => STEPS.iter().rev().map(|key| format!("GET {key}")).collect(),
        };
        let replies = socket.pipeline(&commands).await;
        replies.iter().try_for_each(|reply| check_error(io, reply))?;
        if replies.len() < commands.len() || io.chance(20) {
            socket = io.connect().await;
        } else if !replies.iter().any(Value::is_error) {
            let values = if let [Value::Array(values)] = &replies[..] { values } else { &replies };
            let is_possible = match values.iter().map(value_in).collect::<Result<Vec<_>, _>>()?[..] {
                [one, other] => one == other,
                [c, b, a] if commands.len() > 1 => c <= b && b <= a,
                [a, b, c] => c <= b && b <= a && a <= c + 1,
                _ => false,
            };
            if !is_possible {
                return Err(Violation::new("snapshot", format!("{commands:?} have got {replies:?}")));
            }
            io.count("check.snapshots");
        }
        io.think(40).await;
    }
    Ok(())
}
