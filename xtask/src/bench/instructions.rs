//! `cargo xtask instructions --program`: what a user and an eviction policy add to a server's instructions.
//!
//! It runs one node, because nodes under callgrind are so slow that a cluster marks them as unfit.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

use super::children::Supervisor;
use super::deployed::{self, GET, Load, SET};
use super::keys::keys_of;
use super::systems::{Keyspace, Route, System};
use super::{root, target_folder};

const KEYS: u32 = 3_072;
const WRAPPER: &str =
    "#!/bin/sh\nexec valgrind --quiet --tool=callgrind --callgrind-out-file=/dev/null \"$0.real\" \"$@\"\n";

pub fn count_instructions(program: &Path) -> Result<(), String> {
    let supervisor = Supervisor::new(&target_folder(root()).join("bench"))?;
    let wrapper = supervisor.folder("valgrind")?.join("consort");
    fs::canonicalize(program)
        .and_then(|program| symlink(program, wrapper.with_extension("real")))
        .and_then(|()| fs::write(&wrapper, WRAPPER))
        .and_then(|()| fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)))
        .map_err(|error| format!("{}: {error}", program.display()))?;
    let system = System::consort_nodes(
        1,
        &supervisor,
        "node",
        &wrapper,
        Route::Any,
        KEYS,
        Keyspace::Raft,
        // Scrubbing costs by the second, and not by the request.
        "workers = 1\nstorage.scrub_interval = '0s'",
    )?;
    let (addresses, process, keys) = (system.addresses(), system.processes()[0], keys_of(KEYS, 1, |_| true));
    let count = |load: Load| -> Result<f64, String> {
        // More connections would overload a server that is slowed this much.
        let load = Load { connections: 1, ..load };
        // The first pass creates the keys, and has valgrind translate the code.
        load.run(&addresses, &keys, None)?;
        let before = executed(process)?;
        let requests = load.run(&addresses, &keys.repeat(8), None)?;
        Ok((executed(process)? - before) / requests as f64)
    };
    deployed::add_user(&system)?;
    deployed::configure(&system, "slowlog-log-slower-than", "-1")?;
    let mut bare: Option<[f64; 2]> = None;
    println!("instructions per request on one node, in pipelines of 16");
    for (name, logs_in, evicts) in
        [("bare", false, false), ("user", true, false), ("allkeys-lru", false, true)]
    {
        if evicts {
            deployed::enable_eviction(&system, deployed::AMPLE_MEMORY)?;
        }
        let [set, get] = [count(Load { logs_in, ..SET })?, count(Load { logs_in, ..GET })?];
        let [bare_set, bare_get] = *bare.get_or_insert([set, get]);
        println!("{name:12} SET {set:6.0} ({:.2})   GET {get:6.0} ({:.2})", set / bare_set, get / bare_get);
    }
    Ok(())
}

/// Sums callgrind's lines `events-THREAD: COUNT`.
fn executed(process: u32) -> Result<f64, String> {
    let output = Command::new("vgdb").arg(format!("--pid={process}")).args(["status", "internal"]).output();
    let output = output.map_err(|error| format!("vgdb (apt install valgrind): {error}"))?;
    let count = |line: &str| {
        let (thread, count) = line.strip_prefix("events-")?.split_once(':')?;
        thread.parse::<u32>().ok().and(count.trim().parse::<f64>().ok())
    };
    let total: f64 = String::from_utf8_lossy(&output.stdout).lines().filter_map(count).sum();
    if total > 0.0 { Ok(total) } else { Err(format!("vgdb: {}", String::from_utf8_lossy(&output.stderr))) }
}
