//! Consort: nodes started as an operator would, with a configuration file each and `consort init`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use consort_data::slot::SLOTS;
use consort_resp::Value;
use consort_testing::client::{elements, field, text_of};
use consort_testing::{FOUND, nodes};

use super::super::children::{Server, Supervisor, free_ports, wait_until};
use super::super::keys::keys_of;
use super::super::wire::resp::Client;
use super::{Route, System, Target, loopback, start_all};

pub fn start(
    count: usize,
    supervisor: &Supervisor,
    name: &'static str,
    program: &Path,
    route: Route,
    keys: u32,
    settings: &str,
) -> Result<System, String> {
    let ports = free_ports(2 * count)?;
    let (clients, peers) = ports.split_at(count);
    let entry = |index| nodes::entry(&format!("n{index}"), "127.0.0.1", clients[index], peers[index]);
    let nodes: String = (0..count).map(entry).collect();
    let (mut commands, mut rebuild, mut init) = (Vec::new(), None, None);
    let has_init = nodes::has_init(program);
    for index in 0..count {
        let folder = supervisor.folder(&format!("{name}-{index}"))?;
        let file = folder.join("consort.toml");
        let data = folder.join("data");
        let text = format!(
            "cluster = \"bench\"\nname = \"n{index}\"\ndata = {data:?}\nlog = \"warn\"\n{settings}\n{nodes}"
        );
        fs::write(&file, text).map_err(|error| format!("{}: {error}", file.display()))?;
        commands.push(command(program, &file, if has_init { &["server"] } else { &["server", FOUND] }));
        rebuild = Some(command(program, &file, &["server", "--rebuild"]));
        init = has_init.then(|| command(program, &file, &["init"]));
    }
    let mut servers = start_all(supervisor, name, &mut commands)?;
    let _init = init.map(|mut init| supervisor.start(&format!("{name}-init"), &mut init)).transpose()?;
    let addresses: Vec<_> = clients.iter().map(|port| loopback(*port)).collect();
    let mut last_seen = (owners(&addresses).unwrap_or_default(), Instant::now());
    let owners = wait_until(name, &mut servers, || stable_owners(&addresses, &mut last_seen))?;
    Ok(System {
        name,
        guarantee: "majority of 3 on disk, linearizable",
        servers,
        commands,
        rebuild,
        targets: targets(&addresses, &owners, route, keys),
        plain_addresses: addresses,
        peer: Some(loopback(peers[0])),
        etcd: false,
        wait_replicas: 0,
        tls: None,
    })
}

/// Creates a keyspace for all benchmark keys, and waits until each of its groups accepts writes.
pub fn create_keyspace(addresses: &[SocketAddr], options: &[&str]) -> Result<(), String> {
    let mut client = Client::connect(addresses[0])?;
    let mut command = vec!["KEYSPACE", "CREATE", "bench:", "STRATEGY"];
    command.extend_from_slice(options);
    client.call(&command)?;
    let started = Instant::now();
    loop {
        let keys = (0..300).map(|number| format!("bench:probe{number}"));
        let commands: Vec<Vec<String>> =
            keys.map(|key| vec!["SET".to_owned(), key, "1".to_owned()]).collect();
        if client.pipeline(&commands)?.iter().all(|reply| *reply == Value::OK) {
            // Give the preferred nodes time to take over.
            std::thread::sleep(Duration::from_secs(3));
            return Ok(());
        }
        if started.elapsed() > Duration::from_secs(30) {
            return Err("the keyspace does not accept writes".into());
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}

pub fn join(
    supervisor: &Supervisor,
    name: &str,
    program: &Path,
    index: usize,
    peer: SocketAddr,
) -> Result<Server, String> {
    let name = format!("{name}-new-{index}");
    let (ports, folder) = (free_ports(2)?, supervisor.folder(&name)?);
    let (client, own_peer, data) = (ports[0], ports[1], folder.join("data"));
    let file = folder.join("consort.toml");
    let text = format!(
        "cluster = \"bench\"\nname = \"new{index}\"\ndata = {data:?}\nlog = \"warn\"\n\
         [listen]\nclient = \"127.0.0.1:{client}\"\npeer = \"127.0.0.1:{own_peer}\"\n"
    );
    fs::write(&file, text).map_err(|error| format!("{}: {error}", file.display()))?;
    let mut command = command(program, &file, &["server"]);
    match nodes::has_init(program) {
        // Only the peer address of the member is used.
        true => command.args(["--set", &format!("nodes=n0=127.0.0.1:1/{peer}")]),
        false => command.args(["--join", &peer.to_string()]),
    };
    supervisor.start(&name, &mut command)
}

fn command(program: &Path, file: &Path, words: &[&str]) -> Command {
    let mut command = Command::new(program);
    // Measure the defaults: do not inherit settings from the shell.
    nodes::clear_settings(&mut command);
    command.args(words).arg("--config").arg(file);
    command
}

fn targets(
    addresses: &[SocketAddr],
    owners: &BTreeMap<u16, SocketAddr>,
    route: Route,
    keys: u32,
) -> Vec<Target> {
    let owned = |address: SocketAddr| move |slot: u16| owners.get(&slot) == Some(&address);
    addresses
        .iter()
        .zip(1..)
        .map(|(address, seed)| match route {
            Route::Leader => Target { address: *address, keys: keys_of(keys, seed, owned(*address)) },
            Route::Any => Target { address: *address, keys: keys_of(keys, seed, |_| true) },
        })
        .filter(|target| !target.keys.is_empty())
        .collect()
}

/// Each slot's leader, once leadership has been stable for a while. The first node to start leads initially,
/// and the preferred nodes take over some seconds later; until then, half of all requests would be forwarded.
fn stable_owners(
    addresses: &[SocketAddr],
    last_seen: &mut (BTreeMap<u16, SocketAddr>, Instant),
) -> Result<BTreeMap<u16, SocketAddr>, String> {
    const STABLE_FOR: Duration = Duration::from_secs(6);
    let now = owners(addresses)?;
    if now != last_seen.0 {
        *last_seen = (now, Instant::now());
    }
    if last_seen.1.elapsed() < STABLE_FOR {
        return Err("leadership has not settled yet".into());
    }
    Ok(last_seen.0.clone())
}

/// Targets for the current leaders, including nodes that joined later.
pub fn follow_leaders(addresses: &[SocketAddr], keys: u32) -> Result<Vec<Target>, String> {
    let owners = slots(addresses[0])?;
    let leaders: BTreeSet<SocketAddr> = owners.values().copied().collect();
    Ok(targets(&leaders.into_iter().collect::<Vec<_>>(), &owners, Route::Leader, keys))
}

/// Each slot's leader. Fails until all nodes agree and serve reads.
fn owners(addresses: &[SocketAddr]) -> Result<BTreeMap<u16, SocketAddr>, String> {
    let mut views = Vec::new();
    for address in addresses {
        Client::connect(*address)?.call(&["DBSIZE"])?;
        views.push(slots(*address)?);
    }
    let view = views.swap_remove(0);
    if view.len() != usize::from(SLOTS) || views.iter().any(|other| *other != view) {
        return Err("the nodes do not agree on the slot leaders yet".into());
    }
    Ok(view)
}

/// Each slot's leader as one node knows it, or else its preferred leader.
pub fn slots(address: SocketAddr) -> Result<BTreeMap<u16, SocketAddr>, String> {
    let status = Client::connect(address)?.call(&["CONSORT", "STATUS"])?;
    let mut owners = BTreeMap::new();
    for partition in elements(field(&status, "partitions")) {
        let leader = match field(partition, "leader") {
            Value::Null => elements(field(partition, "voters")).first(),
            leader => Some(leader),
        };
        let node = elements(field(&status, "nodes")).iter().find(|node| Some(field(node, "id")) == leader);
        let client = node.and_then(|node| text_of(field(node, "client")).parse::<SocketAddr>().ok());
        let (Some(client), Value::Integer(first), Value::Integer(last)) =
            (client, field(partition, "first_slot"), field(partition, "last_slot"))
        else {
            return Err(format!("a partition has no known leader: {partition:?}"));
        };
        owners.extend((*first as u16..=*last as u16).map(|slot| (slot, client)));
    }
    Ok(owners)
}
