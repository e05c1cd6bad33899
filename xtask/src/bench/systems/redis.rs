//! Redis with an append-only file that is synced on every write or every second, with or without replicas.

use std::process::Command;

use consort_data::slot::SLOTS;
use consort_testing::client::text_of;

use super::super::children::{Supervisor, free_ports, wait_until};
use super::super::keys::keys_of;
use super::super::tls::Certificates;
use super::super::wire::resp::Client;
use super::{System, Target, loopback, start_all};

fn program(name: &str) -> Result<&'static str, String> {
    let installed = |program| Some((program, Command::new(program).arg("--version").output().ok()?.stdout));
    let found = ["valkey-server", "redis-server"].into_iter().find_map(installed);
    let (program, version) = found.ok_or("neither valkey-server nor redis-server is installed")?;
    print!("{name:15} {}", String::from_utf8_lossy(&version));
    Ok(program)
}

fn command(
    supervisor: &Supervisor,
    (program, name): (&str, &str),
    port: u16,
    sync: &str,
) -> Result<Command, String> {
    let mut command = Command::new(program);
    command.args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", ""]);
    command.args(["--appendonly", "yes", "--appendfsync", sync, "--auto-aof-rewrite-percentage", "0"]);
    command.arg("--dir").arg(supervisor.folder(&format!("{name}-{port}"))?);
    Ok(command)
}

/// The first third of the nodes are the primaries.
pub fn start_cluster(supervisor: &Supervisor, nodes: usize, keys: u32) -> Result<System, String> {
    let (name, primaries, ports) = ("redis-cluster", nodes.div_ceil(3), free_ports(2 * nodes)?);
    let (program, (ports, bus_ports)) = (program(name)?, ports.split_at(nodes));
    let mut commands = Vec::new();
    for (port, bus_port) in ports.iter().zip(bus_ports) {
        let mut command = command(supervisor, (program, name), *port, "always")?;
        command.args(["--cluster-enabled", "yes", "--cluster-port", &bus_port.to_string()]);
        commands.push(command);
    }
    let mut servers = start_all(supervisor, name, &mut commands)?;
    let call = |node: usize, line: String| {
        Client::connect(loopback(ports[node]))?.call(&Vec::from_iter(line.split(' ')))
    };
    let slots_of =
        |node: usize| node * usize::from(SLOTS) / primaries..(node + 1) * usize::from(SLOTS) / primaries;
    for node in 0..nodes {
        let meet = || call(node, format!("CLUSTER MEET 127.0.0.1 {} {}", ports[0], bus_ports[0]));
        wait_until(name, &mut servers, meet)?;
        let role = match (node < primaries, slots_of(node)) {
            (true, slots) => format!("CLUSTER ADDSLOTSRANGE {} {}", slots.start, slots.end - 1),
            (false, _) => {
                format!("CLUSTER REPLICATE {}", text_of(&call(node % primaries, "CLUSTER MYID".into())?))
            }
        };
        wait_until(name, &mut servers, || call(node, role.clone()))?;
    }
    for node in 0..nodes {
        let (command, wanted) =
            if node < primaries { ("CLUSTER INFO", "cluster_state:ok") } else { ("INFO", "link_status:up") };
        let is_ready = || {
            text_of(&call(node, command.into())?).contains(wanted).then_some(()).ok_or(format!("no {wanted}"))
        };
        wait_until(name, &mut servers, is_ready)?;
    }
    let target = |node: usize| Target {
        address: loopback(ports[node]),
        keys: keys_of(keys, 1, |slot| slots_of(node).contains(&slot.into())),
    };
    Ok(System {
        name,
        guarantee: "one copy on disk",
        servers,
        commands,
        rebuild: None,
        targets: (0..primaries).map(target).collect(),
        plain_addresses: ports.iter().copied().map(loopback).collect(),
        peer: None,
        etcd: false,
        wait_replicas: 0,
        tls: None,
    })
}

pub fn start(
    supervisor: &Supervisor,
    name: &'static str,
    keys: u32,
    replicas: usize,
    sync: &str,
    tls: Option<&Certificates>,
) -> Result<System, String> {
    let name: &str = if tls.is_some() { format!("{name}-tls").leak() } else { name };
    let mut ports = free_ports(replicas + 2)?;
    // The primary serves the load and its replicas here, and unmeasured commands on its plain port.
    let measured = ports.pop().filter(|_| tls.is_some()).unwrap_or(ports[0]);
    let program = program(name)?;
    let mut commands = Vec::new();
    for port in &ports {
        let mut command = command(supervisor, (program, name), *port, sync)?;
        if *port != ports[0] {
            command.args(["--replicaof", "127.0.0.1", &measured.to_string()]);
        }
        if let Some(tls) = tls {
            command.arg("--tls-cert-file").arg(&tls.cert).arg("--tls-key-file").arg(&tls.key);
            command.arg("--tls-ca-cert-file").arg(&tls.ca);
            command.args(["--tls-replication", "yes", "--tls-auth-clients", "optional"]);
            if *port == ports[0] {
                command.args(["--tls-port", &measured.to_string()]);
            }
        }
        commands.push(command);
    }
    let mut servers = start_all(supervisor, name, &mut commands)?;
    let primary = loopback(ports[0]);
    wait_until(name, &mut servers, || {
        let reply = Client::connect(primary)?.call(&["WAIT", &replicas.to_string(), "100"])?;
        let following = consort_resp::Value::Integer(replicas as i64);
        if reply == following {
            Ok(())
        } else {
            Err(format!("{reply:?} of {replicas} replicas are connected"))
        }
    })?;
    Ok(System {
        name,
        guarantee: "one copy on disk",
        servers,
        commands,
        rebuild: None,
        targets: vec![Target { address: loopback(measured), keys: keys_of(keys, 1, |_| true) }],
        plain_addresses: ports.into_iter().map(loopback).collect(),
        peer: None,
        etcd: false,
        wait_replicas: 0,
        tls: tls.map(|tls| tls.connector.clone()),
    })
}
