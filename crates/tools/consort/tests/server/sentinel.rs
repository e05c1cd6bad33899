//! The view of Sentinel clients and programs written for one Redis: the master through failovers and
//! network partitions, the Sentinel port, standalone mode, and disconnections in place of errors.

use std::io::ErrorKind;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use consort_resp::Value;
use consort_testing::{FOUND, is_free};

use crate::support::client::{bulk, elements, error_of, field, is_error, text_of};
use crate::support::{Client, Cluster, eventually, request};

const ADDRESS: &str = "SENTINEL get-master-addr-by-name mymaster";

/// The index of the node that `sentinel` names as the master.
fn master(cluster: &Cluster, sentinel: &mut Client) -> Option<usize> {
    let Value::Array(address) = sentinel.call(ADDRESS) else { return None };
    cluster.nodes.iter().position(|node| address == [bulk("127.0.0.1"), bulk(&node.port.to_string())])
}

/// Waits until all nodes name the preferred leader of the first partition.
fn settled_master(cluster: &Cluster, connect: impl Fn(usize) -> Client) -> usize {
    eventually("all nodes name the leader", || {
        let named = master(cluster, &mut connect(0))?;
        let info = text_of(&connect(named).call("INFO consort"));
        let agree = (1..3).all(|node| master(cluster, &mut connect(node)) == Some(named));
        // Any other leader would soon hand over to the preferred one.
        (agree && named == 0 && info.contains("partition0:role=leader")).then_some(named)
    })
}

fn resp3(mut client: Client) -> Client {
    assert!(!client.call("HELLO 3").is_error());
    client
}

/// Reads `+switch-master` messages until one leads away from the node.
fn await_switch(cluster: &Cluster, subscriber: &mut Client, from: usize) {
    let prefix = format!("mymaster 127.0.0.1 {} 127.0.0.1 ", cluster.nodes[from].port);
    loop {
        let message = subscriber.read().expect("a message");
        let [.., channel, payload] = elements(&message) else { panic!("{message:?}") };
        assert_eq!(channel, &bulk("+switch-master"));
        if let Some(port) = text_of(payload).strip_prefix(&prefix) {
            return assert!(cluster.nodes.iter().any(|node| node.port.to_string() == port), "{port}");
        }
    }
}

fn assert_closed(reply: std::io::Result<Value>) {
    let error = reply.expect_err("the connection is closed without a reply");
    assert!(matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset), "{error}");
}

#[test]
fn killed_master_is_replaced_and_blocked_clients_get_no_error() {
    // In cluster mode, `CLIENT LIST` does not wait for the paused node.
    let mut cluster = Cluster::start(
        3,
        "redis_mode = 'cluster'\npartitions = 1\ntiming.election_timeout = '2s'\ntiming.request_timeout = '30s'",
    );
    let old = settled_master(&cluster, |node| cluster.client(node));
    let (one, other) = ((old + 1) % 3, (old + 2) % 3);
    let mut subscribers = [one, other].map(|node| cluster.client(node));
    subscribers.iter_mut().for_each(|subscriber| drop(subscriber.call("SUBSCRIBE +switch-master")));
    let mut sentinel = resp3(cluster.client(one));
    let [mut popper, mut reader, mut writer] = [one; 3].map(|node| cluster.client(node));

    // The three commands are in flight to the leader when it dies.
    cluster.nodes[old].pause();
    popper.send(&request("BLPOP queue 0")).expect("send");
    reader.send(&request("XREAD BLOCK 0 STREAMS events 0")).expect("send");
    writer.send(&request("INCR count")).expect("send");
    eventually("the commands are forwarded", || {
        let clients = text_of(&sentinel.call("CLIENT LIST"));
        ["cmd=blpop", "cmd=xread", "cmd=incr"].iter().all(|command| clients.contains(command)).then_some(())
    });
    cluster.nodes[old].kill();
    assert_eq!(writer.read().expect("a reply"), Value::Integer(1));
    writer.call_until_success("RPUSH queue job");
    assert_eq!(elements(&popper.read().expect("the job"))[1], bulk("job"));

    subscribers.iter_mut().for_each(|subscriber| await_switch(&cluster, subscriber, old));
    let new = master(&cluster, &mut sentinel).expect("a master");
    assert_ne!(new, old);
    assert_eq!(elements(&cluster.client(new).call("ROLE"))[0], bulk("master"));
    cluster.client(new).call_until_success("XADD events * a 1");
    assert_eq!(elements(&reader.read().expect("the entry")).len(), 1);

    let port = bulk(&cluster.nodes[old].port.to_string());
    for (query, kind) in [("replicas", "slave"), ("sentinels", "sentinel")] {
        let listed = sentinel.call(&format!("SENTINEL {query} mymaster"));
        assert_eq!(elements(&listed).len(), 2);
        for node in elements(&listed) {
            let is_down = field(node, "port") == &port;
            let flags = if is_down { format!("s_down,{kind},disconnected") } else { kind.into() };
            assert_eq!(text_of(field(node, "flags")), flags);
        }
    }
    let quorum = sentinel.call("SENTINEL ckquorum mymaster");
    assert!(matches!(&quorum, Value::Simple(text) if text.starts_with("OK 2 usable")), "{quorum:?}");
}

#[test]
fn blocking_pop_with_an_unknown_outcome_closes_its_connection() {
    let cluster = Cluster::start(2, "partitions = 1\ntiming.election_timeout = '2s'");
    let leads = |node: &usize| {
        text_of(&cluster.client(*node).call("INFO consort")).contains("partition0:role=leader")
    };
    eventually("the preferred node leads", || Some(0).filter(leads));
    let mut popper = cluster.client(1);
    popper.call_until_ok("SET forwarded 1");
    assert_eq!(popper.call("CONFIG SET request-timeout 300 LOCAL"), Value::OK);
    cluster.nodes[0].pause();
    assert_closed(popper.try_call("BLPOP queue 0"));
}

#[test]
fn cut_off_node_sends_its_clients_to_the_others() {
    let settings = "partitions = 12\ndisconnect_on_failover = \"yes\"\ndevelopment.faults = \"yes\"";
    let cluster = Cluster::start(3, settings);
    let old = settled_master(&cluster, |node| cluster.client(node));
    let (one, other) = ((old + 1) % 3, (old + 2) % 3);
    let (mut operator, mut application) = (resp3(cluster.client(old)), cluster.client(old));
    assert_eq!(operator.call(&format!("CONSORT FAULT CUT n{one} n{other}")), Value::OK);
    assert_eq!(operator.call("CONFIG SET request-timeout 300 LOCAL"), Value::OK);

    eventually("the node misses the others", || operator.call("SENTINEL ckquorum mymaster").is_error());
    assert!(master(&cluster, &mut operator).is_some_and(|named| named != old));
    let masters = operator.call("SENTINEL masters");
    assert_eq!(field(&elements(&masters)[0], "flags"), &bulk("s_down,master,disconnected"));
    assert!(is_error(&operator.call("SENTINEL ckquorum mymaster"), "NOQUORUM 1 usable"));
    assert_closed(application.try_call("SET k 1"));
    assert!(operator.call("SET k 1").is_error());

    let new = eventually("the others name a new master", || {
        master(&cluster, &mut cluster.client(one)).filter(|new| *new != old)
    });
    eventually("it takes writes", || {
        cluster.client(new).try_call("SET k 2").ok().filter(|reply| *reply == Value::OK)
    });
    assert_eq!(operator.call("CONSORT FAULT HEAL"), Value::OK);
    eventually("the node reaches the others", || !operator.call("SENTINEL ckquorum mymaster").is_error());
}

/// Starts a cluster with Sentinel ports, and returns those.
fn start_with_sentinel_ports(count: usize, extra: &str) -> (Cluster, Vec<u16>) {
    let mut cluster = Cluster::prepare(count, &format!("sentinel.port_offset = OFFSET\n{extra}"));
    let ports = |offset: u16| cluster.nodes.iter().map(|node| node.port + offset).collect::<Vec<_>>();
    let offset = (700..).find(|offset| ports(*offset).into_iter().all(is_free)).expect("free ports");
    let ports = ports(offset);
    for node in &mut cluster.nodes {
        node.reconfigure("OFFSET", &offset.to_string());
        node.start(&[FOUND]);
    }
    (cluster, ports)
}

fn connect(port: u16) -> Client {
    eventually("the port opens", || Client::connect(port).ok())
}

#[test]
fn sentinel_port_needs_no_password_and_reveals_no_data() {
    let settings = "password = 'secret'\nsentinel.replica_role = 'yes'\n\
                    partitions = 1\ntiming.election_timeout = '2s'";
    let (mut cluster, ports) = start_with_sentinel_ports(3, settings);
    let log_in = |node: usize| {
        let mut client = connect(cluster.nodes[node].port);
        assert!(is_error(&client.call(ADDRESS), "NOAUTH"));
        client.call_until_ok("AUTH secret");
        client
    };
    let old = settled_master(&cluster, log_in);
    let replica = (old + 1) % 3;

    let mut client = log_in(replica);
    let mut readers = [replica, (old + 2) % 3].map(log_in);
    for reader in &mut readers {
        assert!(text_of(&reader.call("INFO replication")).contains("role:slave"));
    }
    let expected = [bulk("slave"), bulk("127.0.0.1"), Value::Integer(cluster.nodes[old].port.into())];
    assert_eq!(elements(&readers[0].call("ROLE"))[..3], expected);
    assert_eq!(client.call("READONLY"), Value::OK);
    assert_eq!(client.call("SET a 1"), Value::OK, "a replica neither refuses nor redirects");

    let mut sentinel = connect(ports[replica]);
    assert_eq!(field(&sentinel.call("HELLO 3 SETNAME app"), "mode"), &bulk("sentinel"));
    assert_eq!(sentinel.call("CLIENT GETNAME"), bulk("app"));
    assert!(text_of(&sentinel.call("INFO")).contains("redis_mode:sentinel"));
    assert_eq!(sentinel.call("AUTH the-masters-password"), Value::OK);
    for other in elements(&sentinel.call("SENTINEL sentinels mymaster")) {
        assert!(ports.contains(&text_of(field(other, "port")).parse().expect("a port")), "{other:?}");
    }
    for command in ["GET a", "CONFIG GET requirepass", "CLIENT LIST", "PUBLISH a b", "SHUTDOWN", "MONITOR"] {
        assert!(is_error(&sentinel.call(command), "ERR unknown command"), "{command}");
    }

    let mut subscriber = connect(ports[replica]);
    subscriber.call("PSUBSCRIBE *");
    assert_eq!(client.call("PUBLISH private text"), Value::Integer(0));
    cluster.nodes[old].kill();
    await_switch(&cluster, &mut subscriber, old);
    eventually("a new master", || master(&cluster, &mut sentinel).filter(|new| *new != old));
    eventually("the new master closes the connection that took it for a replica", || {
        readers.iter_mut().any(|reader| reader.try_call("PING").is_err()).then_some(())
    });
}

#[test]
fn sentinel_port_has_its_own_password_and_limits() {
    let (cluster, ports) = start_with_sentinel_ports(1, "password = \"a\"\nsentinel.password = \"b\"");
    let mut sentinel = connect(ports[0]);
    for command in [ADDRESS, "HELLO 3", "INFO", "SUBSCRIBE +switch-master"] {
        assert!(is_error(&sentinel.call(command), "NOAUTH"), "{command}");
    }
    for command in ["AUTH a", "HELLO 2 AUTH default a"] {
        assert!(is_error(&sentinel.call(command), "WRONGPASS"), "{command}");
    }
    assert!(!sentinel.call("HELLO 2 AUTH someone b").is_error());
    assert_eq!(eventually("a master", || master(&cluster, &mut sentinel)), 0);
    assert!(is_error(&cluster.client(0).call("AUTH b"), "WRONGPASS"));

    (0..64).for_each(|number| assert!(!sentinel.call(&format!("SUBSCRIBE {number}")).is_error()));
    assert!(error_of(&sentinel.call("SUBSCRIBE more")).contains("at most 64"));
    assert_eq!(elements(&sentinel.call("UNSUBSCRIBE 0"))[2], Value::Integer(63));
    assert_eq!(sentinel.call("PING"), Value::Array(vec![bulk("pong"), bulk("")]));
    sentinel.send(b"*1\r\n$100000\r\n").expect("send");
    assert!(is_error(&sentinel.read().expect("an error"), "ERR Protocol error"));
    assert_closed(sentinel.read());
}

/// redis-py gives up on an error reply, but asks the next Sentinel if the master is down.
#[test]
fn node_that_has_not_read_the_catalogue_reports_the_master_down() {
    let mut cluster = Cluster::prepare(3, "");
    crate::support::format_founder(&cluster.nodes[0]);
    cluster.nodes[0].start(&[]);
    let mut sentinel = resp3(connect(cluster.nodes[0].port));
    assert_eq!(master(&cluster, &mut sentinel), None);
    let masters = sentinel.call("SENTINEL masters");
    assert_eq!(field(&elements(&masters)[0], "flags"), &bulk("s_down,master,disconnected"));
    assert_eq!(sentinel.call("SENTINEL sentinels mymaster"), Value::Array(Vec::new()));
}

/// Each client pushes and pops its own list, so a lost, repeated or reordered command changes a reply.
#[test]
fn clients_of_surviving_nodes_see_no_error_when_the_leader_dies() {
    let mut cluster = Cluster::start(3, "partitions = 1\ntiming.request_timeout = '20s'");
    let leader = settled_master(&cluster, |node| cluster.client(node));
    let (started, is_dead) = (AtomicUsize::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let _stop = consort_testing::StopOnDrop(&is_dead);
        for list in 0..8 {
            let mut client = cluster.client((leader + 1 + list % 2) % 3);
            let (started, is_dead) = (&started, &is_dead);
            scope.spawn(move || {
                for round in 0..10_000 {
                    let is_last = is_dead.load(Ordering::SeqCst);
                    let pushes = ["a", "b"].map(|name| format!("RPUSH {list} {name}{round}"));
                    assert_eq!(client.pipeline(&pushes), [1, 2].map(Value::Integer));
                    assert_eq!(client.call(&format!("LPOP {list}")), bulk(&format!("a{round}")));
                    assert_eq!(
                        elements(&client.call(&format!("BLPOP {list} 0")))[1],
                        bulk(&format!("b{round}"))
                    );
                    started.fetch_add(usize::from(round == 3), Ordering::SeqCst);
                    if is_last {
                        break;
                    }
                }
            });
        }
        eventually("all clients are busy", || (started.load(Ordering::SeqCst) == 8).then_some(()));
        cluster.nodes[leader].kill();
        is_dead.store(true, Ordering::SeqCst);
    });
}
