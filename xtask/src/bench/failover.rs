//! Measures the write outage when a node dies: from `kill -9` until every group has acknowledged a write
//! again.
//!
//! One client writes continuously through a surviving node to keys of all groups, a third of which the killed
//! node leads. A write is therefore in flight at the kill, and its whole wait is counted. Each trial uses a
//! fresh cluster with default settings.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use consort_resp::Value;

use super::children::Supervisor;
use super::keys::{key, value};
use super::systems::{Keyspace, Route, System};
use super::wire::resp::Client;

/// Enough for every group to get some.
const KEYS: u32 = 200;
const WARM_UP: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(5);
const TIMEOUT: Duration = Duration::from_secs(60);

pub fn measure(folder: &Path, program: &Path, keyspaces: &[Keyspace], times: u32) -> Result<(), String> {
    println!("\nFrom kill -9 of one node of three until all groups have acknowledged a write");
    for &keyspace in keyspaces {
        let (name, ..) = keyspace.describe();
        for _ in 0..times {
            let supervisor = Supervisor::new(folder)?;
            let mut system = System::consort(&supervisor, name, program, Route::Any, KEYS, keyspace, "")?;
            let (survivor, killed) = (system.addresses()[0], OnceLock::new());
            let pause = thread::scope(|scope| {
                let writer = scope.spawn(|| write(survivor, &killed));
                thread::sleep(WARM_UP);
                let started = Instant::now();
                system.kill_last();
                killed.get_or_init(Instant::now);
                Ok::<_, String>(writer.join().map_err(|_| "the writer panicked")?? - started)
            })?;
            println!("  {name:18} {:.2} s", pause.as_secs_f64());
        }
    }
    Ok(())
}

/// Returns the time at which a batch sent after the kill was first fully acknowledged.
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
            (Some(failure), Some(since)) if since.elapsed() > TIMEOUT => {
                return Err(format!("writes did not resume: {failure:?}"));
            }
            (Some(_), _) => thread::sleep(RETRY_PAUSE),
        }
    }
}
