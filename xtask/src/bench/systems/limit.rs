//! The hardware limit: the bare server in [`super::super::limit`], with its two followers.

use std::env;
use std::process::Command;

use super::super::children::{Supervisor, free_ports, wait_until};
use super::super::keys::keys_of;
use super::super::wire::resp::Client;
use super::{System, Target, loopback, start_all};

pub fn start(supervisor: &Supervisor, keys: u32) -> Result<System, String> {
    let program =
        env::current_exe().map_err(|error| format!("cannot find the current executable: {error}"))?;
    let ports = free_ports(3)?;
    let folder = supervisor.folder("limit")?;
    let mut commands: Vec<Command> = Vec::new();
    for (index, port) in ports.iter().enumerate().rev() {
        let mut command = Command::new(&program);
        command.args(["bench-limit", "--port", &port.to_string()]);
        command.arg("--log").arg(folder.join(format!("log-{index}")));
        if index == 0 {
            command.args(["--followers", &format!("{},{}", ports[1], ports[2])]);
        }
        commands.push(command);
    }
    let mut servers = start_all(supervisor, "limit", &mut commands)?;
    let address = loopback(ports[0]);
    wait_until("limit", &mut servers, || Client::connect(address)?.call(&["SET", "ready", "yes"]))?;
    Ok(System {
        name: "limit",
        guarantee: "majority of 3 on disk, nothing else",
        servers,
        commands,
        rebuild: None,
        targets: vec![Target { address, keys: keys_of(keys, 1, |_| true) }],
        plain_addresses: Vec::new(),
        peer: None,
        etcd: false,
        wait_replicas: 0,
        tls: None,
    })
}
