//! A reliable queue, on a list (`BLMOVE`, `LREM`) or on a stream (`XREADGROUP`, `XACK`).
//!
//! Each connection of a worker is a consumer, which holds its job until it acknowledges it. A job goes to one
//! consumer, in order, and stays in the queue or with that consumer until it is acknowledged. A consumer
//! holds a job that it never received only if it lost its connection while it was being served.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;

use consort_resp::Value;

use super::io::{Io, Socket};
use super::{Checked, PROMPT, number_in, run_all, unexpected};
use crate::client::intent::{Outcome, outcome_of};
use crate::clock::{MILLISECOND, SECOND, TrueTime};
use crate::oracle::Violation;
use crate::task::Task;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Queue {
    List,
    Stream,
}

impl Queue {
    fn push(self, job: u64) -> String {
        match self {
            Queue::List => format!("RPUSH {{jobs}} {job}"),
            Queue::Stream => format!("XADD {{jobs}} * job {job}"),
        }
    }

    fn take(self, consumer: u64, timeout_ms: u64) -> String {
        match self {
            Queue::List => {
                format!("BLMOVE {{jobs}} {{jobs}}{consumer} LEFT RIGHT {}", timeout_ms as f64 / 1e3)
            }
            Queue::Stream => {
                format!("XREADGROUP GROUP g {consumer} COUNT 1 BLOCK {timeout_ms} STREAMS {{jobs}} >")
            }
        }
    }

    fn held(self, consumer: u64) -> String {
        match self {
            Queue::List => format!("LRANGE {{jobs}}{consumer} 0 -1"),
            Queue::Stream => format!("XREADGROUP GROUP g {consumer} STREAMS {{jobs}} 0"),
        }
    }

    fn acknowledge(self, consumer: u64, id: &str) -> String {
        match self {
            Queue::List => format!("LREM {{jobs}}{consumer} 1 {id}"),
            Queue::Stream => format!("XACK {{jobs}} g {id}"),
        }
    }

    /// The last reply lists the jobs that no worker has taken.
    fn rest(self) -> Vec<String> {
        match self {
            Queue::List => vec!["LRANGE {jobs} 0 -1".into()],
            Queue::Stream => vec!["XREADGROUP GROUP g 0 STREAMS {jobs} >".into(), self.held(0)],
        }
    }
}

/// The jobs in a reply of either kind of queue, with the ids that acknowledge them.
fn jobs_in(reply: &Value) -> Result<Vec<(u64, String)>, Violation> {
    match reply {
        Value::Null | Value::NullArray => Ok(Vec::new()),
        Value::Array(parts) => match &parts[..] {
            [Value::Bulk(key), entries] if key == "{jobs}" => jobs_in(entries),
            [Value::Bulk(id), Value::Array(fields)] => {
                Ok(vec![(number_in(fields.last().unwrap_or(reply))?, String::from_utf8_lossy(id).into())])
            }
            parts => Ok(parts.iter().map(jobs_in).collect::<Result<Vec<_>, _>>()?.concat()),
        },
        job => number_in(job).map(|job| vec![(job, job.to_string())]),
    }
}

#[derive(Debug, Default)]
struct History {
    pushes: BTreeMap<u64, (Range<TrueTime>, Outcome)>,
    /// The command by which each job left the queue.
    takes: BTreeMap<u64, Range<TrueTime>>,
    /// Every blocking command of a worker.
    waits: Vec<Range<TrueTime>>,
    /// Every `XREAD BLOCK` from the end of the stream.
    tails: Vec<Range<TrueTime>>,
    consumers: Vec<(u64, End)>,
}

/// The state of a consumer when its connection ended.
#[derive(Debug)]
enum End {
    Idle,
    Waiting(Range<TrueTime>),
    /// With a job, and the outcome of its acknowledgement.
    Working(u64, Outcome),
}

fn violation(text: String) -> Violation {
    Violation::new("job queue", text)
}

pub async fn run(io: &Io, queue: Queue) -> Checked {
    let history = RefCell::default();
    let mut clients = Vec::new();
    if queue == Queue::Stream {
        io.retry(&["IDEMPOTENT group XGROUP CREATE {jobs} g 0 MKSTREAM".into()]).await;
        clients.push(Task::new(tail(io, &history)));
    }
    let pause_ms = [60, 400, 2000][io.between(0, 2) as usize];
    clients.extend((0..2).map(|_| Task::new(produce(io, queue, pause_ms, &history))));
    clients.extend((0..4).map(|_| Task::new(work(io, queue, &history))));
    run_all(clients).await?;
    // The requests of closed connections reach their deadlines.
    io.sleep(3 * SECOND).await;
    let mut history = history.take();
    history.audit(io, queue).await?;
    history.check(io)
}

async fn produce(io: &Io, queue: Queue, pause_ms: u64, history: &RefCell<History>) -> Checked {
    while io.is_running() {
        let mut socket = io.connect().await;
        let (job, began) = (io.unique(), io.now());
        let outcome = outcome_of(socket.call(&queue.push(job)).await.as_ref());
        history.borrow_mut().pushes.insert(job, (began..io.now(), outcome));
        io.think(pause_ms).await;
    }
    Ok(())
}

async fn tail(io: &Io, history: &RefCell<History>) -> Checked {
    while io.is_running() {
        let mut socket = io.connect().await;
        let began = io.now();
        let reply = socket.call("XREAD BLOCK 2500 STREAMS {jobs} $").await;
        let Some(reply) = reply.filter(|reply| !reply.is_error()) else { continue };
        let mut history = history.borrow_mut();
        history.tails.push(began..io.now());
        for (job, _) in jobs_in(&reply)? {
            io.count("jobs.tailed");
            if matches!(history.pushes.get(&job), Some((push, Outcome::Done)) if push.end < began) {
                return Err(violation(format!(
                    "XREAD from the end of the stream returned the earlier job {job}"
                )));
            }
        }
    }
    Ok(())
}

async fn work(io: &Io, queue: Queue, history: &RefCell<History>) -> Checked {
    while io.is_running() {
        let mut socket = io.connect().await;
        let end = consume(io, queue, &mut socket, history).await?;
        history.borrow_mut().consumers.push((socket.id, end));
    }
    Ok(())
}

async fn consume(
    io: &Io,
    queue: Queue,
    socket: &mut Socket<'_>,
    history: &RefCell<History>,
) -> Result<End, Violation> {
    let consumer = socket.id;
    while io.is_running() && io.chance(950) {
        io.think(40).await;
        let (began, timeout_ms) = (io.now(), io.between(20, 3000));
        socket.send(&[queue.take(consumer, timeout_ms), queue.held(consumer)]);
        let reply = match io.chance(150) {
            true => socket.receive_until(began + io.between(0, timeout_ms) * MILLISECOND).await,
            false => socket.receive().await,
        };
        let wait = began..io.now();
        history.borrow_mut().waits.push(wait.clone());
        let Some(reply) = reply else { return Ok(End::Waiting(wait)) };
        let taken = match outcome_of(Some(&reply)) {
            Outcome::Done => jobs_in(&reply)?,
            Outcome::Refused => return Ok(End::Idle),
            // The node must close the connection instead.
            Outcome::Unknown => return Err(unexpected(&reply)),
        };
        let waited_ms = (wait.end - began) / MILLISECOND;
        // A node's clock may be 2.4 % fast, and is read in whole milliseconds.
        if taken.is_empty() && waited_ms + 2 < timeout_ms * 97 / 100 {
            let text = format!("a wait of {timeout_ms} ms timed out after {waited_ms} ms");
            return Err(Violation::new("timeout", text));
        }
        io.count(if taken.is_empty() { "jobs.timed_out" } else { "jobs.taken" });
        for (job, _) in &taken {
            history.borrow_mut().on_taken(*job, wait.clone())?;
        }
        let Some(held) = socket.receive().await.filter(|reply| !reply.is_error()) else {
            return Ok(taken.first().map_or(End::Idle, |(job, _)| End::Working(*job, Outcome::Refused)));
        };
        if jobs_in(&held)? != taken {
            return Err(violation(format!("consumer {consumer} received {taken:?}, but holds {held:?}")));
        }
        let Some((job, id)) = taken.first() else { continue };
        let reply = socket.call(&queue.acknowledge(consumer, id)).await;
        match outcome_of(reply.as_ref()) {
            Outcome::Done if reply == Some(Value::Integer(1)) => io.count("jobs.acknowledged"),
            Outcome::Done => return Err(violation(format!("consumer {consumer} has lost job {job}"))),
            outcome => return Ok(End::Working(*job, outcome)),
        }
    }
    Ok(End::Idle)
}

impl History {
    fn on_taken(&mut self, job: u64, take: Range<TrueTime>) -> Checked {
        match self.takes.insert(job, take) {
            None => Ok(()),
            Some(_) => Err(violation(format!("job {job} was delivered twice"))),
        }
    }

    /// Finds the jobs that are left with the consumers and in the queue.
    async fn audit(&mut self, io: &Io, queue: Queue) -> Checked {
        let consumers = std::mem::take(&mut self.consumers);
        // A transaction is one request, whereas a long pipeline rarely survives a network that reorders.
        let mut commands = vec!["MULTI".to_owned()];
        commands.extend(consumers.iter().map(|(consumer, _)| queue.held(*consumer)).chain(queue.rest()));
        commands.push("EXEC".into());
        let began = io.now();
        let replies = match io.retry(&commands).await.pop().unwrap_or(Value::Null) {
            Value::Array(replies) if replies.len() > consumers.len() => replies,
            reply => return Err(unexpected(&reply)),
        };
        for ((consumer, end), held) in consumers.iter().zip(&replies) {
            match (end, &jobs_in(held)?[..]) {
                (End::Idle | End::Waiting(_) | End::Working(_, Outcome::Unknown), []) => {}
                (End::Working(job, _), [(held, _)]) if job == held => {}
                (End::Waiting(wait), [(job, _)]) => {
                    io.count("jobs.never_received");
                    if io.is_calm
                        && self.pushes.get(job).is_some_and(|(push, _)| push.start > wait.end + PROMPT)
                    {
                        return Err(violation(format!(
                            "job {job} went to consumer {consumer}, which had left"
                        )));
                    }
                    self.on_taken(*job, wait.start..if io.is_calm { wait.end + PROMPT / 2 } else { began })?;
                }
                (_, held) => {
                    return Err(violation(format!("consumer {consumer} ended {end:?} and holds {held:?}")));
                }
            }
        }
        jobs_in(&replies[replies.len() - 1])?
            .iter()
            .try_for_each(|(job, _)| self.on_taken(*job, began..io.now()))
    }

    fn check(&self, io: &Io) -> Checked {
        let mut taken = Vec::new();
        for (job, take) in &self.takes {
            match self.pushes.get(job) {
                None | Some((_, Outcome::Refused)) => {
                    return Err(violation(format!("job {job} was never pushed")));
                }
                Some((push, _)) => taken.push((job, push.start, take.end)),
            }
        }
        for (job, (push, _)) in self.pushes.iter().filter(|(_, (_, outcome))| *outcome == Outcome::Done) {
            let take = self.takes.get(job).ok_or_else(|| violation(format!("job {job} is lost")))?;
            if let Some((later, ..)) =
                taken.iter().find(|(_, pushed, taken)| *pushed > push.end && *taken < take.start)
            {
                return Err(violation(format!("job {later} overtook job {job}")));
            }
            let worker_waits =
                |wait: &Range<TrueTime>| wait.start.max(push.end) + PROMPT < wait.end.min(take.end);
            let reader_waits =
                |wait: &Range<TrueTime>| wait.start + PROMPT < push.start && push.end + PROMPT < wait.end;
            if io.is_calm && (self.waits.iter().any(worker_waits) || self.tails.iter().any(reader_waits)) {
                return Err(Violation::new(
                    "wakeup",
                    format!("a client stayed blocked while job {job} was ready"),
                ));
            }
        }
        Ok(())
    }
}
