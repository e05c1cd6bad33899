//! Programs that use what a connection offers beyond single requests: blocking commands, `WAIT`, pub/sub and
//! tracking. Each runs a few clients beside the ordinary ones, and checks what they observe.

mod caches;
mod channels;
mod commuting;
pub mod contention;
mod databases;
mod feed;
pub mod io;
mod local_reads;
mod patience;
pub mod permissions;
mod pipelines;
mod queues;
mod receivers;
mod renewals;
mod runs;
mod scripts;
mod sessions;
mod shared_runs;
mod time;
pub mod transactions;
mod turns;
mod waits;

use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use consort_resp::Value;
use serde::{Deserialize, Serialize};

use self::io::Io;
use crate::clock::{MILLISECOND, SECOND, TrueTime};
use crate::oracle::Violation;
use crate::task::Task;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Program {
    ListQueue,
    StreamQueue,
    Waits,
    Channels,
    Caches,
    Pipelines,
    Sessions,
    /// Keys move only between ordered keyspaces.
    Feed,
    MergedFeed,
    /// The same with `VALUES changed`.
    ChangedFeed,
    /// Keys move only between `raft` keyspaces.
    Transactions,
    Time,
    Permissions,
    Databases,
    Contention,
    Commuting,
    Renewals,
    LocalReads,
    Runs,
    MergedRuns,
    LightClients,
    HeavyClients,
    SharedRuns,
}

pub type Checked = Result<(), Violation>;

/// Without faults, every effect is visible everywhere within this time.
const PROMPT: TrueTime = 300 * MILLISECOND;

impl Program {
    pub fn spans_groups(self) -> bool {
        matches!(self, Program::Transactions | Program::Time | Program::Contention | Program::Sessions)
    }

    /// Ends after the clients have been told to stop, or at the first violation.
    pub async fn run(self, io: Rc<Io>) -> Checked {
        if io.is_calm {
            // Leaderships settle first.
            io.sleep(4 * SECOND).await;
        }
        match self {
            Program::ListQueue => {
                run_all(vec![Task::new(queues::run(&io, queues::Queue::List)), Task::new(turns::run(&io))])
                    .await
            }
            Program::StreamQueue => queues::run(&io, queues::Queue::Stream).await,
            Program::Waits => waits::run(&io).await,
            Program::Channels => {
                run_all(vec![
                    Task::new(channels::run(&io)),
                    Task::new(scripts::run(&io)),
                    Task::new(receivers::run(&io)),
                ])
                .await
            }
            Program::Sessions => sessions::run(&io).await,
            Program::Pipelines => pipelines::run(&io).await,
            Program::Feed | Program::MergedFeed | Program::ChangedFeed => feed::run(&io, self).await,
            Program::Transactions => transactions::run(&io).await,
            Program::Permissions => permissions::run(&io).await,
            Program::Databases => databases::run(&io).await,
            Program::Commuting => commuting::run(&io).await,
            Program::Renewals => renewals::run(&io).await,
            Program::LocalReads => local_reads::run(&io).await,
            Program::Runs | Program::MergedRuns => runs::run(&io, self == Program::MergedRuns).await,
            Program::SharedRuns => shared_runs::run(&io).await,
            Program::LightClients => patience::light(&io).await,
            Program::HeavyClients => patience::heavy(&io).await,
            Program::Time => time::run(&io).await,
            Program::Contention => contention::run(&io).await,
            Program::Caches => caches::run(&io).await,
        }
    }
}

async fn run_all(mut clients: Vec<Task<'_, Checked>>) -> Checked {
    poll_fn(|_| {
        for index in (0..clients.len()).rev() {
            if clients[index].poll()?.is_ready() {
                clients.remove(index);
            }
        }
        if clients.is_empty() { Poll::Ready(Ok(())) } else { Poll::Pending }
    })
    .await
}

fn number_in(reply: &Value) -> Result<u64, Violation> {
    let number = match reply {
        Value::Integer(number) => u64::try_from(*number).ok(),
        Value::Bulk(bytes) => String::from_utf8_lossy(bytes).parse().ok(),
        _ => None,
    };
    number.ok_or_else(|| unexpected(reply))
}

fn unexpected(reply: &Value) -> Violation {
    Violation::new("reply", format!("unexpected reply {reply:?}"))
}

/// The simulated worker gives some writes an acknowledgement level, which the keyspace may have to refuse.
fn is_weak_ack_refusal(reply: &Value) -> bool {
    matches!(reply, Value::Error(text) if text.starts_with("ERR CLIENT ACK is weaker"))
}
