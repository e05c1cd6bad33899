//! Redis with an append-only file that is synced on every write or every second, with or without replicas.

use std::process::Command;

use super::super::children::{Supervisor, free_ports, wait_until};
use super::super::keys::keys_of;
use super::super::tls::Certificates;
use super::super::wire::resp::Client;
use super::{System, Target, loopback, start_all};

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
    let installed = |program| Some((program, Command::new(program).arg("--version").output().ok()?.stdout));
    let found = ["valkey-server", "redis-server"].into_iter().find_map(installed);
    let (program, version) = found.ok_or("neither valkey-server nor redis-server is installed")?;
    print!("{name:15} {}", String::from_utf8_lossy(&version));
    let mut commands = Vec::new();
    for port in &ports {
        let folder = supervisor.folder(&format!("{name}-{port}"))?;
        let mut command = Command::new(program);
        command.args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", ""]);
        command.args(["--appendonly", "yes", "--appendfsync", sync, "--auto-aof-rewrite-percentage", "0"]);
        command.arg("--dir").arg(folder);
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
