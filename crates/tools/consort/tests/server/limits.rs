//! A misbehaving client affects only itself.

use std::io::{Read, Write};

use consort_resp::Value;

use crate::support::client::{bulk, is_error, text_of};
use crate::support::{Client, Cluster, eventually, request, request_of, reserve_processor};

fn read_until_closed(client: &mut Client) -> String {
    let mut output = Vec::new();
    let _ = client.stream.read_to_end(&mut output);
    String::from_utf8_lossy(&output).into_owned()
}

#[test]
fn malformed_oversized_and_partial_input_affects_no_other_client() {
    let cluster = Cluster::start(3, "[limits]\nbulk_bytes = \"1MiB\"\nrequest_bytes = \"4MiB\"");
    let mut other = cluster.client(0);
    assert_eq!(other.call("SET a 1"), Value::OK);
    let wrong: [&[u8]; 7] = [
        b"*1\r\n$x\r\n",
        b"*-7\r\nfoo\r\n*9999999999999\r\n",
        b"*2\r\n$3\r\nGET\r\n!3\r\nabc\r\n",
        b"*2\r\n$3\r\nGET\r\n$2000000000\r\n",
        b"*2\r\n$3\r\nGETxx$1\r\na\r\n",
        b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$-5\r\n",
        &[b'x'; 70_000],
    ];
    for bytes in wrong {
        let mut client = cluster.client(0);
        client.send(&request("GET a")).unwrap();
        let _ = client.send(bytes);
        let output = read_until_closed(&mut client);
        let shown = String::from_utf8_lossy(&bytes[..bytes.len().min(40)]).into_owned();
        assert!(output.starts_with("$1\r\n1\r\n"), "the command before {shown:?} is answered: {output:?}");
        assert!(output.contains("-ERR Protocol error"), "{shown:?}: {output:?}");
        assert_eq!(other.call("GET a"), bulk("1"), "after {shown:?}");
    }
    // One client stalls in mid-command, another disconnects there.
    let mut half = cluster.client(0);
    half.send(b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$100\r\nabc").unwrap();
    let mut gone = cluster.client(0);
    gone.send(b"*3\r\n$3\r\nSET\r\n$1\r\na").unwrap();
    drop(gone);
    assert_eq!(other.call("GET a"), bulk("1"));
    half.send(&[b'x'; 97]).unwrap();
    half.send(b"\r\n").unwrap();
    assert_eq!(half.read().unwrap(), Value::OK, "a request may arrive slowly");
}

#[test]
fn oversized_request_gets_an_error_and_the_connection_continues() {
    let cluster = Cluster::start(1, "[limits]\nbulk_bytes = \"1MiB\"\nrequest_bytes = \"4MiB\"");
    let mut client = cluster.client(0);
    assert_eq!(client.call("SET a 1"), Value::OK);
    // More than the sockets buffer, so the node must read it all before the client reads the reply.
    let value = vec![b'x'; 40 << 20];
    let reply = client.call_args(&[b"SET", b"a", &value, b"EX", b"100"]);
    assert!(is_error(&reply, "ERR invalid bulk length: an argument has 41943040 bytes"), "{reply:?}");
    assert_eq!(client.pipeline(&["MULTI".into(), "SET a 2".into()])[0], Value::OK);
    let reply = client.call_args(&[&[&b"RPUSH"[..], b"{a}l"][..], &[&value[..1 << 20]; 9]].concat());
    assert!(is_error(&reply, "ERR too big request"), "{reply:?}");
    assert!(is_error(&client.call("EXEC"), "EXECABORT"));
    assert_eq!(client.call("GET a"), bulk("1"));
}

fn peer_port(cluster: &Cluster) -> u16 {
    let text = std::fs::read_to_string(cluster.nodes[0].data().join("../consort.toml")).unwrap();
    let port = text.lines().find_map(|line| line.strip_prefix("peer = \"127.0.0.1:")).unwrap();
    port.trim_end_matches('"').parse().unwrap()
}

/// Many such connections would use up the descriptors that the log needs, so they evict each other without
/// waiting for a timeout.
#[test]
fn silent_peer_connections_are_evicted() {
    const CONNECTIONS: usize = 500;
    let cluster = Cluster::start(3, "");
    let port = peer_port(&cluster);
    let connections: Vec<_> =
        (0..CONNECTIONS).map(|_| std::net::TcpStream::connect(("127.0.0.1", port)).unwrap()).collect();
    let is_open = |mut stream: &std::net::TcpStream| {
        stream.set_nonblocking(true).unwrap();
        matches!(stream.read(&mut [0]), Err(error) if error.kind() == std::io::ErrorKind::WouldBlock)
    };
    std::thread::sleep(std::time::Duration::from_secs(1));
    let open = connections.iter().filter(|stream| is_open(stream)).count();
    assert!(open < CONNECTIONS / 5, "{open} are still open");
    assert_eq!(cluster.client(0).call("SET a 1"), Value::OK);
}

#[test]
fn garbage_on_the_peer_port_is_harmless() {
    let cluster = Cluster::start(3, "");
    let mut other = cluster.client(0);
    let peer_port = peer_port(&cluster);
    for bytes in [
        &b"GET / HTTP/1.1\r\n\r\n"[..],
        &[0xff; 64],
        &[0; 64],
        b"\x20\0\0\0consort\0\x01\0\x01\0garbage garbage garbage",
    ] {
        let mut stream = std::net::TcpStream::connect(("127.0.0.1", peer_port)).unwrap();
        stream.set_read_timeout(Some(crate::support::LIMIT)).unwrap();
        let _ = stream.write_all(bytes);
        let _ = stream.read_to_end(&mut Vec::new());
        assert_eq!(other.call("PING"), Value::Simple("PONG".into()));
        assert_eq!(other.call("SET a 1"), Value::OK);
    }
}

#[test]
fn client_that_does_not_read_is_disconnected() {
    let cluster = Cluster::start(1, "[limits]\nbulk_bytes = \"1MiB\"\noutput_buffer_bytes = \"1MiB\"");
    let mut other = cluster.client(0);
    let value = vec![b'v'; 100_000];
    assert_eq!(other.call_args(&[b"SET", b"big", &value]), Value::OK);
    let mut slow = cluster.client(0);
    // A connection is not listed until it has been served.
    assert!(!slow.call("PING").is_error());
    let commands = request("GET big").repeat(500);
    let sent = slow.send(&commands);
    eventually("the client to be disconnected", || {
        (text_of(&other.call("CLIENT LIST")).lines().count() == 1).then_some(())
    });
    let read = read_until_closed(&mut slow).len();
    assert!(sent.is_err() || read < 500 * value.len(), "the client received {read} bytes");
    assert_eq!(other.call("STRLEN big"), Value::Integer(100_000));
}

#[test]
fn connection_over_the_limit_gets_an_error() {
    let cluster = Cluster::start(1, "[limits]\nmax_clients = 3");
    let mut clients: Vec<Client> = Vec::new();
    eventually("three connections", || {
        let mut client = Client::connect(cluster.nodes[0].port).ok()?;
        if client.try_call("PING").ok()? == Value::Simple("PONG".into()) {
            clients.push(client);
        }
        (clients.len() == 3).then_some(())
    });
    let mut fourth = cluster.client(0);
    assert_eq!(read_until_closed(&mut fourth), "-ERR max number of clients reached\r\n");
    assert_eq!(clients[0].call("SET a 1"), Value::OK);
    clients.pop();
    eventually("room for another", || {
        let mut client = Client::connect(cluster.nodes[0].port).ok()?;
        (client.try_call("GET a").ok()? == bulk("1")).then_some(())
    });
}

#[test]
fn full_node_has_an_alarm_and_room_for_operators() {
    let (cluster, admin) = crate::support::admin::start_with_admin_ports(2, "partitions = 1");
    let passes = |node: usize| crate::support::admin::get(admin[node], "/health/serving") == "ready\n";
    let mut leaked = cluster.client(0);
    leaked.call_until_ok("ACL SETUSER app on >pw ~* +@all -@admin");
    leaked.call_until_ok("CONFIG SET maxclients 1 LOCAL");
    eventually("the probes", || !passes(0) && passes(1));
    for commands in [&["GET k"][..], &["HELLO 2", "SET k v"], &["AUTH app pw", "CLIENT LIST"]] {
        let mut client = cluster.client(0);
        commands.iter().for_each(|command| client.send(&request(command)).unwrap());
        assert!(read_until_closed(&mut client).ends_with("-ERR max number of clients reached\r\n"));
    }
    let _silent = Vec::from_iter((0..32).map(|_| cluster.client(0)));
    std::thread::sleep(std::time::Duration::from_secs(1));
    let mut operators = Vec::new();
    for _ in 0..40 {
        operators.insert(0, cluster.client(0));
        assert!(format!("{:?}", operators[0].call("CONSORT STATUS")).contains("n0 refuses new clients"));
    }
    assert!(format!("{:?}", operators[0].call("CONSORT EVENTS")).contains("ConsortClientsNearLimit"));
    assert!(!operators[0].call("CLIENT KILL USER default").is_error());
    eventually("room for clients", || passes(0));
    assert_eq!(cluster.client(0).call_until_success("EXISTS k"), Value::Integer(0));
}

#[test]
fn commands_beyond_the_in_flight_limit_wait() {
    let cluster = Cluster::start(3, "[limits]\nin_flight = 4");
    let mut client = cluster.client(2);
    let commands: Vec<String> = (0..300).map(|number| format!("RPUSHX{}", number)).collect();
    assert!(client.pipeline(&commands).iter().all(Value::is_error), "unknown commands");
    let commands: Vec<String> = (0..300).map(|_| "INCR counter".to_string()).collect();
    let expected: Vec<Value> = (1..=300).map(Value::Integer).collect();
    assert_eq!(client.pipeline(&commands), expected);
}

/// Running them all at once would keep the nodes busy for longer than the election timeout.
#[test]
fn many_long_pipelines_cause_no_election() {
    let _processor = reserve_processor();
    let cluster = Cluster::start(3, "");
    let mut clients: Vec<Client> = (0..100).map(|_| cluster.client(0)).collect();
    let commands: Vec<u8> = (0..1000).flat_map(|number| request(&format!("SET key:{number} v"))).collect();
    for client in &mut clients {
        client.send(&commands).unwrap();
    }
    for client in &mut clients {
        for number in 0..1000 {
            assert_eq!(client.read().unwrap(), Value::OK, "key {number}");
        }
    }
}

#[test]
fn password_is_required() {
    let cluster = Cluster::prepare(1, "password = \"secret\"");
    let mut cluster = cluster;
    cluster.nodes[0].start(&[]);
    let mut client = cluster.client(0);
    assert_eq!(client.call("GET a"), Value::error("NOAUTH Authentication required."));
    assert_eq!(client.call("MULTI"), Value::error("NOAUTH Authentication required."));
    assert!(client.call("AUTH wrong").is_error());
    assert_eq!(client.call("AUTH secret"), Value::OK);
    eventually("a reply", || (client.call("GET a") == Value::Null).then_some(()));
}

#[test]
fn large_values_round_trip_on_every_node() {
    let cluster = Cluster::start_with_long_timeouts(3, "");
    let value: Vec<u8> = (0..5_000_000u32).map(|number| (number % 251) as u8).collect();
    for node in 0..3 {
        let mut client = cluster.client(node);
        let key = format!("large:{node}");
        client.send(&request_of(&[b"SET", key.as_bytes(), &value])).unwrap();
        assert_eq!(client.read().unwrap(), Value::OK);
        for reader in 0..3 {
            let reply = cluster.client(reader).call(&format!("GET {key}"));
            assert!(reply == Value::bulk(value.clone()), "written on {node}, read on {reader}");
        }
    }
}

#[test]
fn unauthenticated_requests_are_limited_in_size() {
    let mut cluster = Cluster::prepare(1, "password = \"secret\"");
    cluster.nodes[0].start(&[]);
    let many: Vec<&[u8]> = vec![b"a"; 20];
    let long = vec![b'v'; 20 << 10];
    let wrong = [
        (request_of(&many), "-ERR Protocol error: unauthenticated multibulk length\r\n"),
        (request_of(&[b"SET", b"a", &long]), "-ERR Protocol error: unauthenticated bulk length\r\n"),
    ];
    for (bytes, output) in &wrong {
        let mut client = cluster.client(0);
        client.send(bytes).unwrap();
        assert_eq!(read_until_closed(&mut client), *output);
    }
    let mut authenticated = cluster.client(0);
    let mut bytes = request("AUTH secret");
    wrong.iter().for_each(|(request, _)| bytes.extend_from_slice(request));
    authenticated.send(&bytes).unwrap();
    assert_eq!(authenticated.read().unwrap(), Value::OK);
    let response = format!("{:?}", (authenticated.read().unwrap(), authenticated.read().unwrap()));
    assert!(!response.contains("unauthenticated"), "the same requests behind AUTH: {response}");
}

/// The replies far exceed the output limit, so the connection must pause and resume without losing any.
#[test]
fn long_pipeline_of_large_replies_arrives_in_order() {
    let cluster = Cluster::start(1, "");
    let mut client = cluster.client(0);
    let mut bytes = Vec::new();
    for number in 0..300 {
        bytes.extend(request("COMMAND"));
        bytes.extend(request(&format!("ECHO {number}")));
        bytes.extend(request("INCR counter"));
    }
    client.send(&bytes).unwrap();
    client.stream.shutdown(std::net::Shutdown::Write).unwrap();
    for number in 0..300 {
        let Value::Array(table) = client.read().unwrap() else { panic!("the command table") };
        assert!(table.len() > 50);
        assert_eq!(client.read().unwrap(), bulk(&number.to_string()));
        assert_eq!(client.read().unwrap(), Value::Integer(number + 1));
    }
    assert_eq!(read_until_closed(&mut client), "", "the connection closes after the last reply");
}

/// While one command waits for a partition without a leader, the replies behind it must stay bounded.
#[test]
fn replies_behind_a_stalled_command_are_bounded() {
    let mut cluster = Cluster::start(3, "");
    let mut client = cluster.client(0);
    assert_eq!(client.call("SET a 1"), Value::OK);
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let count = 500;
    let mut bytes = request("SET a 2");
    (0..count).for_each(|_| bytes.extend(request("COMMAND")));
    client.send(&bytes).unwrap();
    let mut other = cluster.client(0);
    let max_bytes = eventually("buffered output", || {
        let list = text_of(&other.call("CLIENT LIST"));
        let waiting =
            list.split(" omem=").skip(1).map(|rest| rest.split(' ').next().unwrap().parse::<u64>().unwrap());
        waiting.max().filter(|max_bytes| *max_bytes > 0)
    });
    assert!(max_bytes < 4 << 20, "{max_bytes} bytes are buffered");
    assert!(client.read().unwrap().is_error(), "there is no majority to acknowledge the write");
    for _ in 0..count {
        assert!(matches!(client.read().unwrap(), Value::Array(_)));
    }
}

/// Synchronous clients send pipelines this way.
#[test]
fn client_may_send_everything_before_reading() {
    const COMMANDS: usize = 300_000;
    let cluster = Cluster::start(1, "");
    let mut client = cluster.client(0);
    assert_eq!(client.call(&format!("SET k {}", "x".repeat(200))), Value::OK);
    let pipeline = request("GET k").repeat(COMMANDS);
    client.stream.set_write_timeout(Some(std::time::Duration::from_secs(20))).unwrap();
    client.send(&pipeline).expect("the node accepts the whole pipeline");
    for number in 0..COMMANDS {
        assert!(matches!(client.read(), Ok(Value::Bulk(value)) if value.len() == 200), "{number}");
    }
    assert_eq!(client.call("PING"), Value::Simple("PONG".into()));
}

#[test]
fn single_reply_may_exceed_the_output_limit() {
    let cluster = Cluster::start(1, "[limits]\nbulk_bytes = \"1MiB\"\noutput_buffer_bytes = \"1MiB\"");
    let mut client = cluster.client(0);
    for number in 0..20 {
        assert_eq!(client.call(&format!("HSET h f{number} {}", "x".repeat(1_000_000))), Value::Integer(1));
    }
    client.send(&request("HVALS h")).unwrap();
    // The client need not read at once.
    std::thread::sleep(std::time::Duration::from_millis(300));
    assert!(matches!(client.read(), Ok(Value::Array(values)) if values.len() == 20));
}

#[test]
fn http_request_is_not_executed() {
    let cluster = Cluster::start(1, "");
    let mut page = cluster.client(0);
    page.send(b"POST / HTTP/1.1\r\nHost: x\r\n\r\nSET k 1\r\n").unwrap();
    assert_eq!(read_until_closed(&mut page), "");
    assert_eq!(cluster.client(0).call("EXISTS k"), Value::Integer(0));
}

#[test]
fn blocked_client_survives_the_idle_timeout_and_a_type_change() {
    let cluster = Cluster::start(1, "");
    let (mut waiting, mut client) = (cluster.client(0), cluster.client(0));
    assert_eq!(client.call("CONFIG SET timeout 2"), Value::OK);
    waiting.send(&request("BLPOP w 0")).unwrap();
    eventually("the client to block", || {
        text_of(&client.call("CLIENT LIST")).contains("flags=b").then_some(())
    });
    assert_eq!(client.call("SET w x"), Value::OK);
    for _ in 0..25 {
        std::thread::sleep(std::time::Duration::from_millis(200));
        assert_eq!(client.call("GET w"), bulk("x"));
    }
    assert_eq!(client.call("DEL w"), Value::Integer(1));
    assert_eq!(client.call("RPUSH w 1"), Value::Integer(1));
    assert_eq!(waiting.read().unwrap(), Value::Array(vec![bulk("w"), bulk("1")]));
    assert_eq!(waiting.call("PING"), Value::Simple("PONG".into()), "the connection stays open");
}

/// Without backpressure the leader would produce all replies at once and send no heartbeats meanwhile.
#[test]
fn pipeline_of_large_reads_causes_no_election() {
    let _processor = reserve_processor();
    const READS: usize = 600;
    let cluster = Cluster::start(3, "");
    let value = vec![b'v'; 1 << 20];
    assert_eq!(cluster.client(0).call_args(&[b"SET", b"big", &value]), Value::OK);
    let changes = |node: usize| {
        let info = text_of(&cluster.client(node).call("INFO consort"));
        let line = info.lines().find_map(|line| line.strip_prefix("leader_changes:")).unwrap().to_owned();
        line.trim().parse::<u64>().unwrap()
    };
    // Leadership first moves to the preferred nodes.
    let mut before = Vec::new();
    eventually("leadership to settle", || {
        let now: Vec<u64> = (0..3).map(changes).collect();
        std::thread::sleep(std::time::Duration::from_secs(2));
        let same = std::mem::replace(&mut before, now.clone()) == now;
        same.then_some(())
    });
    for (node, read) in (0..3).flat_map(|node| ["GET big", "GETEX big EX 1000"].map(|read| (node, read))) {
        let mut client = cluster.client(node);
        client.send(&request(read).repeat(READS)).unwrap();
        for number in 0..READS {
            let reply = client.read().unwrap();
            assert!(
                matches!(&reply, Value::Bulk(read) if read.len() == value.len()),
                "{read} {number} through {node}"
            );
        }
    }
    assert_eq!((0..3).map(changes).collect::<Vec<u64>>(), before);
}

/// Several large replies are in transit between two nodes at once, on the same link as other clients'
/// requests.
#[test]
fn large_forwarded_replies_do_not_block_other_clients() {
    let _processor = reserve_processor();
    // With few processors, a leader that builds such replies may be silent for longer than usual.
    let timing = "partitions = 1\n[timing]\nrequest_timeout = \"30s\"\nelection_timeout = \"3s\"";
    let cluster = Cluster::start(3, timing);
    let value = vec![b'v'; 1 << 20];
    for _ in 0..40 {
        assert!(!cluster.client(0).call_args(&[b"RPUSH", b"{a}long", &value]).is_error());
    }
    for node in 0..3 {
        std::thread::scope(|scope| {
            let readers: Vec<_> =
                (0..4).map(|_| scope.spawn(|| read_long_list(cluster.client(node)))).collect();
            let mut other = cluster.client(node);
            while readers.iter().any(|reader| !reader.is_finished()) {
                let reply = other.call("INCR {a}other");
                assert!(matches!(reply, Value::Integer(_)), "{reply:?}");
            }
        });
    }
    assert_eq!(cluster.client(0).call("GET {a}count"), bulk("60"));
}

fn read_long_list(mut client: Client) {
    for round in 0..5 {
        let transaction = ["MULTI", "LRANGE {a}long 0 -1", "INCR {a}count", "EXEC"];
        let response = client.pipeline(&transaction.map(str::to_owned));
        let Value::Array(replies) = &response[3] else { panic!("round {round}: {:?}", response[3]) };
        assert!(matches!(&replies[0], Value::Array(values) if values.len() == 40));
    }
}

#[test]
fn slow_client_is_not_idle() {
    let cluster = Cluster::start(1, "");
    let (mut writer, mut reader) = (cluster.client(0), cluster.client(0));
    let value = vec![b'v'; 1 << 20];
    for _ in 0..50 {
        assert!(!reader.call_args(&[b"RPUSH", b"l", &value]).is_error());
    }
    assert_eq!(reader.call("CONFIG SET timeout 2"), Value::OK);
    reader.send(&request("LRANGE l 0 -1")).unwrap();
    let set = request(&format!("SET k {}", "x".repeat(50)));
    let mut received = 0;
    for piece in set.chunks(set.len().div_ceil(50)) {
        writer.send(piece).unwrap();
        let mut part = vec![0; 1 << 20];
        reader.stream.read_exact(&mut part).unwrap();
        received += part.len();
        std::thread::sleep(std::time::Duration::from_millis(150));
    }
    assert_eq!(writer.read().unwrap(), Value::OK);
    assert!(received > 30 << 20);
    assert_eq!(read_until_closed(&mut cluster.client(0)), "", "an idle client is still disconnected");
}

#[test]
fn blocked_client_of_a_stopping_node_is_disconnected_without_a_reply() {
    let mut cluster = Cluster::start(3, "");
    let mut client = cluster.client(0);
    client.send(&request("BLPOP q 0")).unwrap();
    eventually("the client to block", || {
        text_of(&cluster.client(0).call("CLIENT LIST")).contains("flags=b").then_some(())
    });
    cluster.nodes[0].terminate();
    assert_eq!(read_until_closed(&mut client), "");
}
