//! The systems under test: how each is started, where its connections go, and its resource use.

mod consort;
mod etcd;
mod limit;
mod redis;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use clap::ValueEnum;
use consort_tls::Connector;

use super::children::{Server, Supervisor};
use super::keys::Key;
use super::load::Plan;
use super::process;
use super::tls::Certificates;
use super::wire::etcd::Etcd;
use super::wire::resp::{Client, Resp};
use super::wire::{Operation, Wire};

/// The settings that allow Consort nodes to be [isolated](System::isolate_last).
pub const FAULT_SETTINGS: &str = "[development]\nfaults = \"yes\"\n";

/// A system that Consort is compared with. Valkey takes the place of Redis if it is installed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Peer {
    /// Three etcd nodes: each write is on disk on a majority, and reads are linearizable.
    Etcd,
    /// One Redis with `appendfsync always`. With a single copy, it does not survive the loss of its machine.
    Redis,
    /// Redis with `appendfsync always` and two asynchronous replicas.
    RedisReplicas,
    /// Redis with two replicas, all with the default `appendfsync everysec`.
    RedisEverysec,
    /// One Redis with `appendfsync everysec`.
    RedisAlone,
    /// Redis with two replicas, all with `appendfsync always`, and a `WAIT` for both after each write.
    RedisWait,
    /// The hardware limit: a bare server that only makes batches durable on a majority.
    Limit,
}

/// Which nodes of a cluster the clients connect to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Route {
    /// Directly to each key's leader, as cluster clients do.
    Leader,
    /// Evenly to all nodes regardless of the key; the nodes forward requests.
    Any,
}

pub struct System {
    pub name: &'static str,
    pub guarantee: &'static str,
    servers: Vec<Server>,
    /// The commands that restart the servers, in the order of `servers`. Empty if they are never restarted.
    commands: Vec<Command>,
    /// The command that rebuilds the last server from the others.
    rebuild: Option<Command>,
    targets: Vec<Target>,
    /// Where each initial node of Consort or Redis takes commands without TLS.
    pub plain_addresses: Vec<SocketAddr>,
    /// A peer address through which new nodes can join.
    peer: Option<SocketAddr>,
    etcd: bool,
    /// The number of replicas that clients `WAIT` for after each write.
    wait_replicas: usize,
    /// Set if the load uses TLS.
    pub tls: Option<Connector>,
}

/// The replication strategy of Consort's keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Keyspace {
    /// `raft`.
    Raft,
    /// `primary-replica`; the primary alone acknowledges a write.
    Async,
    /// Like `async`, with relaxed durability: a write is on disk within a second.
    Relaxed,
    /// `primary-replica`; the primary and one replica acknowledge a write.
    SemiSync,
    /// `primary-replica`; all three nodes acknowledge a write.
    Sync,
    /// `multi-primary`; every replica accepts writes and acknowledges them on its own.
    Multi,
    /// `leaderless`, with read and write quorums of two out of three.
    Leaderless,
}

impl Keyspace {
    /// The display name, the guarantee, and the strategy and options for `KEYSPACE CREATE`.
    pub fn describe(self) -> (&'static str, &'static str, &'static [&'static str]) {
        match self {
            Keyspace::Raft => ("consort", "majority of 3 on disk, linearizable", &[]),
            Keyspace::Async => (
                "consort-async",
                "one copy on disk, two asynchronous replicas",
                &["primary-replica", "ACK", "async"],
            ),
            Keyspace::Relaxed => (
                "consort-relaxed",
                "one copy on disk within a second, two asynchronous replicas",
                &["primary-replica", "ACK", "async", "DURABILITY", "relaxed"],
            ),
            Keyspace::SemiSync => (
                "consort-semi",
                "two copies of 3 on disk, linearizable",
                &["primary-replica", "ACK", "semi-sync", "1"],
            ),
            Keyspace::Multi => {
                ("consort-multi", "one copy on disk, all three accept writes", &["multi-primary"])
            }
            Keyspace::Leaderless => {
                ("consort-leaderless", "two copies of 3 on disk, reads consult two", &["leaderless"])
            }
            Keyspace::Sync => {
                ("consort-sync", "three copies on disk, linearizable", &["primary-replica", "ACK", "sync"])
            }
        }
    }
}

struct Target {
    address: SocketAddr,
    keys: Vec<Key>,
}

impl System {
    /// Three nodes with twelve partitions, for measurements that need leaders on every node.
    pub fn consort(
        supervisor: &Supervisor,
        name: &'static str,
        program: &Path,
        route: Route,
        keys: u32,
        keyspace: Keyspace,
        settings: &str,
    ) -> Result<Self, String> {
        System::consort_nodes(
            3,
            supervisor,
            name,
            program,
            route,
            keys,
            keyspace,
            &format!("partitions = 12\n{settings}"),
        )
    }

    /// Waits until the cluster serves. `settings` is added to each node's configuration.
    pub fn consort_nodes(
        count: usize,
        supervisor: &Supervisor,
        name: &'static str,
        program: &Path,
        route: Route,
        keys: u32,
        keyspace: Keyspace,
        settings: &str,
    ) -> Result<Self, String> {
        let system = consort::start(count, supervisor, name, program, route, keys, settings)?;
        let (_, guarantee, options) = keyspace.describe();
        let guarantee = if count == 1 { "one copy" } else { guarantee };
        if !options.is_empty() {
            consort::create_keyspace(&system.addresses(), options)?;
        }
        Ok(System { guarantee, ..system })
    }

    /// Only Redis uses `tls`.
    pub fn peer(
        supervisor: &Supervisor,
        peer: Peer,
        route: Route,
        keys: u32,
        tls: Option<&Certificates>,
    ) -> Result<Self, String> {
        match peer {
            Peer::Etcd => etcd::start(supervisor, route, keys),
            Peer::Redis => redis::start(supervisor, "redis", keys, 0, "always", tls),
            Peer::RedisReplicas => redis::start(supervisor, "redis-replicas", keys, 2, "always", tls),
            Peer::RedisEverysec => {
                let guarantee = "one copy, on disk within seconds";
                let system = redis::start(supervisor, "redis-everysec", keys, 2, "everysec", tls)?;
                Ok(System { guarantee, ..system })
            }
            Peer::RedisAlone => {
                let system = redis::start(supervisor, "redis-alone", keys, 0, "everysec", tls)?;
                Ok(System { guarantee: "one copy, on disk within seconds", ..system })
            }
            Peer::RedisWait => {
                let guarantee = "one copy on disk, two replicas acknowledge before the reply";
                let system = redis::start(supervisor, "redis-wait", keys, 2, "always", tls)?;
                Ok(System { guarantee, wait_replicas: 2, ..system })
            }
            Peer::Limit => limit::start(supervisor, keys),
        }
    }

    /// Redis Cluster with two replicas for each primary, all with `appendfsync always`.
    pub fn redis_cluster(supervisor: &Supervisor, nodes: usize, keys: u32) -> Result<Self, String> {
        redis::start_cluster(supervisor, nodes, keys)
    }

    /// Plans `connections` connections that run `operation`, spread evenly over the targets.
    pub fn plans(&self, operation: Operation, connections: usize) -> Vec<Plan<'_>> {
        (0..connections)
            .map(|index| {
                let target = &self.targets[index % self.targets.len()];
                self.plan(operation, target, &target.keys)
            })
            .collect()
    }

    /// Plans one connection per target, to write all of that target's keys.
    pub fn filling_plans(&self) -> Vec<Plan<'_>> {
        self.targets.iter().map(|target| self.plan(Operation::Set, target, &target.keys)).collect()
    }

    fn plan<'a>(&self, operation: Operation, target: &Target, keys: &'a [Key]) -> Plan<'a> {
        let wire: Box<dyn Wire> = match self.etcd {
            true => Box::new(Etcd::new(target.address, operation)),
            false => Box::new(Resp::new(operation, self.wait_replicas)),
        };
        Plan { address: target.address, tls: self.tls.clone(), wire, keys }
    }

    pub fn processes(&self) -> Vec<u32> {
        self.servers.iter().map(Server::id).collect()
    }

    pub fn cpu_time(&self) -> Result<Duration, String> {
        Ok(self.cpu_times()?.into_iter().sum())
    }

    pub fn cpu_times(&self) -> Result<Vec<Duration>, String> {
        self.servers.iter().map(|server| process::cpu_time(server.id())).collect()
    }

    /// Each node that takes requests, with the keys that are sent to it.
    pub fn targets(&self) -> impl Iterator<Item = (SocketAddr, &[Key])> + Clone {
        self.targets.iter().map(|target| (target.address, &target.keys[..]))
    }

    pub fn resident_bytes(&self) -> Result<Vec<u64>, String> {
        self.servers.iter().map(|server| process::resident_bytes(server.id())).collect()
    }

    pub fn check(&mut self) -> Result<(), String> {
        self.servers.iter_mut().try_for_each(Server::check)
    }

    /// Refreshes the slot map for [`Route::Leader`], as cluster clients do.
    pub fn follow_leaders(&mut self, keys: u32) -> Result<(), String> {
        let targets = consort::follow_leaders(&self.addresses(), keys)?;
        self.targets = targets;
        Ok(())
    }

    /// The Consort node that now leads the first partition.
    pub fn first_leader(&self) -> Result<SocketAddr, String> {
        let owners = consort::slots(self.addresses()[0])?;
        Ok(*owners.get(&0).ok_or("slot 0 has no leader")?)
    }

    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.targets.iter().map(|target| target.address).collect()
    }

    pub fn can_rebuild(&self) -> bool {
        self.rebuild.is_some()
    }

    /// Cuts the last node off from its peers, but not from clients. Needs [`FAULT_SETTINGS`].
    pub fn isolate_last(&self) -> Result<(), String> {
        (0..self.servers.len() - 1)
            .try_for_each(|other| self.send_fault_to_last(&["CUT", &format!("n{other}")]))
    }

    pub fn heal_last(&self) -> Result<(), String> {
        self.send_fault_to_last(&["HEAL"])
    }

    fn send_fault_to_last(&self, words: &[&str]) -> Result<(), String> {
        let last = self.targets.last().ok_or("no address")?;
        Client::connect(last.address)?.call(&[&["CONSORT", "FAULT"], words].concat()).map(drop)
    }

    /// Kills the last process with `SIGKILL` and waits for it to exit.
    pub fn kill_last(&mut self) {
        drop(self.servers.pop());
    }

    /// Kills the last process and restarts it with an empty disk.
    pub fn rebuild_last(&mut self, supervisor: &Supervisor) -> Result<(), String> {
        let command = self.rebuild.as_mut().ok_or("this system cannot rebuild a node")?;
        drop(self.servers.pop());
        self.servers.push(supervisor.start(&format!("{}-rebuilt", self.name), command)?);
        Ok(())
    }

    pub fn join(&mut self, supervisor: &Supervisor, program: &Path, index: usize) -> Result<(), String> {
        let peer = self.peer.ok_or("this system cannot add a node")?;
        self.servers.push(consort::join(supervisor, self.name, program, index, peer)?);
        Ok(())
    }

    pub fn stop(&mut self) -> Result<(), String> {
        self.servers.drain(..).try_for_each(Server::stop)
    }

    /// Kills all processes and restarts them.
    pub fn restart(&mut self, supervisor: &Supervisor) -> Result<(), String> {
        self.servers.clear();
        for (index, command) in self.commands.iter_mut().enumerate() {
            self.servers.push(supervisor.start(&format!("{}-again-{index}", self.name), command)?);
        }
        Ok(())
    }
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

fn start_all(supervisor: &Supervisor, name: &str, commands: &mut [Command]) -> Result<Vec<Server>, String> {
    commands
        .iter_mut()
        .enumerate()
        .map(|(index, command)| supervisor.start(&format!("{name}-{index}"), command))
        .collect()
}
