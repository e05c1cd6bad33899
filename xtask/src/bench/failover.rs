//! How long writes stand still when a node dies: from `kill -9` until every group has acknowledged a write again.
//!
//! One client writes all the time, through a node that survives, to keys of all groups; the node that is killed leads a third of them. So a
//! write is under way at that moment, and whatever it has to wait for is counted. Each time has a cluster of its own, with default settings.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use consort_resp::Value;

use super::children::Nursery;
use super::keys::{key, value};
use super::systems::{Keyspace, Route, System};
use super::wire::resp::Client;

/// Enough that each group has some.
const KEYS: u32 = 200;
/// For how long it is written before.
const BEFORE: Duration = Duration::from_secs(1);
/// After a batch of which something failed.
const PAUSE: Duration = Duration::from_millis(5);
/// How long it may take before it counts as not going on.
const PATIENCE: Duration = Duration::from_secs(60);

/// Kills a node so many times for each keyspace, and prints how long it took.
///
/// # Errors
/// A node could not be started, or writes did not go on.
pub fn measure(folder: &Path, program: &Path, keyspaces: &[Keyspace], times: u32) -> Result<(), String> {
    println!("\nFrom kill -9 of one node of three until all groups have acknowledged a write");
    for &keyspace in keyspaces {
        let (name, ..) = keyspace.described();
        for _ in 0..times {
            let nursery = Nursery::new(folder)?;
            let mut system = System::consort(&nursery, name, program, Route::Any, KEYS, keyspace, "")?;
            let (survivor, killed) = (system.addresses()[0], OnceLock::new());
            let pause = thread::scope(|scope| {
                let writer = scope.spawn(|| write(survivor, &killed));
                thread::sleep(BEFORE);
                let begun = Instant::now();
                system.kill_last();
                killed.get_or_init(Instant::now);
                Ok::<_, String>(writer.join().map_err(|_| "the writer panicked")?? - begun)
            })?;
            println!("  {name:18} {:.2} s", pause.as_secs_f64());
        }
    }
    Ok(())
}

/// Returns when all writes of a batch were acknowledged that was sent after the node was dead.
fn write(address: SocketAddr, killed: &OnceLock<Instant>) -> Result<Instant, String> {
    let mut client = Client::connect(address)?;
    let set = |index| vec![b"SET".to_vec(), key(index).to_vec(), value(index.into()).to_vec()];
    let batch: Vec<_> = (0..KEYS).map(set).collect();
    loop {
        let dead_since = killed.get();
        let failure = client.pipeline(&batch)?.into_iter().find(|reply| *reply != Value::OK);
        match (failure, dead_since) {
            (None, Some(_)) => return Ok(Instant::now()),
            (None, None) => {}
            (Some(failure), Some(since)) if since.elapsed() > PATIENCE => {
                return Err(format!("writes do not go on: {failure:?}"));
            }
            (Some(_), _) => thread::sleep(PAUSE),
        }
    }
}
