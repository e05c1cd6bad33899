//! Faults of the connections between `n0` and `n1` while they open or close, injected by proxies.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use consort_server::dialer_name;
use consort_testing::{FOUND, free_ports};

use crate::partial_failures::alarms;
use crate::support::client::{bulk, elements};
use crate::support::{Cluster, eventually};

/// The treatment of new connections.
#[derive(Clone, Copy, Default)]
enum Fault {
    #[default]
    None,
    Refused,
    CutAfterHandshake,
    /// Earlier connections fall silent. With the other faults they are closed.
    SlowHandshake,
}

#[derive(Default)]
struct Link {
    fault: Fault,
    /// Each with whether it drops its data.
    connections: Vec<(TcpStream, Arc<AtomicBool>)>,
}

impl Link {
    fn inject(&mut self, fault: Fault) {
        self.fault = fault;
        for (socket, is_cut) in self.connections.drain(..) {
            match fault {
                Fault::SlowHandshake => is_cut.store(true, Ordering::Relaxed),
                _ => drop(socket.shutdown(Shutdown::Both)),
            }
        }
    }
}

fn read_frame(socket: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    socket.read_exact(&mut length)?;
    let mut body = vec![0; u32::from_le_bytes(length) as usize];
    socket.read_exact(&mut body)?;
    Ok([&length[..], &body].concat())
}

fn copy(mut from: TcpStream, mut to: TcpStream, is_cut: &AtomicBool) -> io::Result<()> {
    let mut buffer = [0; 4096];
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        if !is_cut.load(Ordering::Relaxed) {
            to.write_all(&buffer[..count])?;
        }
    }
    if is_cut.load(Ordering::Relaxed) { Ok(()) } else { to.shutdown(Shutdown::Both) }
}

fn proxy(mut dialer: TcpStream, port: u16, link: &Mutex<Link>) -> io::Result<()> {
    let mut acceptor = TcpStream::connect(("127.0.0.1", port))?;
    let (hello, is_cut) = (read_frame(&mut dialer)?, Arc::<AtomicBool>::default());
    let mut fault = Fault::None;
    if dialer_name(&hello).ok().flatten().as_deref() != Some("n2") {
        let mut link = link.lock().unwrap();
        link.connections.push((dialer.try_clone()?, is_cut.clone()));
        fault = link.fault;
    }
    match fault {
        Fault::Refused => return dialer.shutdown(Shutdown::Both),
        Fault::SlowHandshake => thread::sleep(Duration::from_millis(1200)),
        Fault::None | Fault::CutAfterHandshake => {}
    }
    dialer.set_nodelay(true)?;
    acceptor.set_nodelay(true)?;
    acceptor.write_all(&hello)?;
    if let Fault::CutAfterHandshake = fault {
        dialer.write_all(&read_frame(&mut acceptor)?)?;
        acceptor.write_all(&read_frame(&mut dialer)?)?;
        dialer.write_all(&read_frame(&mut acceptor)?)?;
        is_cut.store(true, Ordering::Relaxed);
    }
    let back = (acceptor.try_clone()?, dialer.try_clone()?, is_cut.clone());
    thread::spawn(move || copy(back.0, back.1, &back.2));
    copy(dialer, acceptor, &is_cut)
}

/// Returns once `n0` leads and `n1` reaches it directly.
fn start(count: usize) -> (Cluster, Arc<Mutex<Link>>) {
    // The election timeout is long enough that a loaded machine causes no elections.
    let mut cluster = Cluster::prepare(count, "partitions = 1\ntiming.election_timeout = '1s'");
    let link = Arc::<Mutex<Link>>::default();
    for (node, port) in cluster.nodes.iter().zip(free_ports(2)) {
        node.reconfigure("partitions", &format!("listen.peer = '127.0.0.1:{port}'\npartitions"));
        let (listener, link) = (TcpListener::bind(("127.0.0.1", node.peer)).unwrap(), link.clone());
        thread::spawn(move || {
            for dialer in listener.incoming().flatten() {
                let link = link.clone();
                thread::spawn(move || proxy(dialer, port, &link));
            }
        });
    }
    cluster.start_all(&[FOUND]);
    eventually("the preferred leader", || {
        cluster.client(1).call_until_ok("SET k before");
        cluster.roles_and_terms(0)[0][0] == bulk("leader") && alarms(&cluster, 1).is_empty()
    });
    (cluster, link)
}

fn is_relayed(cluster: &Cluster) -> bool {
    alarms(cluster, 1).contains("reaches n0 only through n2")
}

#[test]
fn follower_keeps_naming_the_master_after_a_reset() {
    let (cluster, link) = start(3);
    let (mut sentinel, mut subscriber) = (cluster.client(1), cluster.client(1));
    let mut names_leader = || {
        let address = sentinel.call("SENTINEL get-master-addr-by-name mymaster");
        elements(&address)[1] == bulk(&cluster.nodes[0].port.to_string())
    };
    eventually("the master", &mut names_leader);
    subscriber.call("SUBSCRIBE +switch-master");
    link.lock().unwrap().inject(Fault::Refused);
    eventually("the relay", || {
        assert!(names_leader());
        is_relayed(&cluster)
    });
    cluster.client(1).call_until_ok("SET k after");
    assert!(names_leader() && !subscriber.has_more());
}

#[test]
fn cut_during_the_folder_check_does_not_wait_for_its_timeout() {
    let (cluster, link) = start(3);
    link.lock().unwrap().inject(Fault::CutAfterHandshake);
    eventually("the relay", || is_relayed(&cluster));
    cluster.client(1).call_until_ok("SET k after");
    assert!(!cluster.nodes[1].log().contains("the check of the data folders timed out"));
}

#[test]
fn slow_handshake_is_not_abandoned_for_late_probes() {
    let (cluster, link) = start(2);
    let before = cluster.nodes[1].log().len();
    link.lock().unwrap().inject(Fault::SlowHandshake);
    let log = || cluster.nodes[1].log().split_off(before);
    eventually("a new connection", || log().contains("connected peer"));
    assert!(!log().contains("abandoned an attempt"), "{}", log());
}
