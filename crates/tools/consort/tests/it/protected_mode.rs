//! Protected mode, in a network namespace whose only addresses are loopback and 192.0.2.1.

use std::process::Command;

use consort_testing::Folder;

/// `node N FLAGS` runs a node with the ports N001 to N003, and `says TEXT COMMAND` waits for that output.
const PRELUDE: &str = r#"
    ip link set lo up && ip address add 192.0.2.1 dev lo && redis-cli -v >&2 && curl -V >&2 || exit 0
    echo began
    node() {
        number=$1; shift
        $limit "$0" server --name n$number --data n$number --set workers=1 --set partitions=1 \
            --set nodes=n$number=192.0.2.1:${number}001/192.0.2.1:${number}002 \
            --set listen.client=:${number}001 --set listen.peer=:${number}002 "$@"
    }
    # The setting with which node N joins through this peer address of node 2.
    via() { echo "--set nodes=n2=192.0.2.1:2009/$2,n$1=192.0.2.1:${1}001/192.0.2.1:${1}002"; }
    init() { "$0" init --set nodes=n$1=192.0.2.1:${1}001/127.0.0.1:${1}002 >&2; }
    stop() { redis-cli -p ${1}001 $2 shutdown; says refused redis-cli -p ${1}001 ping; wait $3; }
    says() {
        text=$1; shift
        for attempt in $(seq 150); do
            "$@" >said 2>&1
            grep -q -e "$text" said && return
            sleep 0.2
        done
        echo "no '$text' from $*: $(cat said)"; exit
    }
    remote() { redis-cli -h 192.0.2.1 -p "$@"; }
"#;

/// The namespace of processes ends the nodes with the script.
fn run(script: &str) {
    let (folder, mut command) = (Folder::new("protected"), Command::new("timeout"));
    consort_testing::nodes::clear_settings(&mut command);
    // A node that should have refused to start would run forever.
    command.args(["--signal=KILL", "300", "unshare", "--net", "--pid", "--kill-child"]);
    command.args(["sh", "-c", &format!("{PRELUDE}{script}\necho passed")]);
    let output = command.arg(crate::binary()).current_dir(folder.path()).output();
    match output
        .map(|output| [output.stdout, output.stderr].map(|it| String::from_utf8_lossy(&it).into_owned()))
    {
        Ok([printed, log]) if !printed.is_empty() => assert!(printed.ends_with("passed\n"), "{printed}{log}"),
        _ => eprintln!("skipped: protected mode: needs root, iproute2, redis-cli and curl"),
    }
}

#[test]
fn each_port_serves_other_addresses_only_with_its_own_secret() {
    run(r#"
        ports="--set admin.listen=:2003 --set sentinel.port_offset=10"
        node 2 $ports & pid=$!
        init 2
        says OK redis-cli -p 2001 set key value
        says '^DENIED.*default user' remote 2001 get key
        says '^DENIED.*Sentinel port' remote 2011 ping
        says PONG redis-cli -p 2011 ping
        for path in "" metrics api/state; do says 'admin_password_file' curl -s 192.0.2.1:2003/$path; done
        says consort_ curl -s 127.0.0.1:2003/metrics
        for probe in live ready serving; do says ' 200 ' curl -si 192.0.2.1:2003/health/$probe; done

        # An import connects to its own node.
        node 3 &
        init 3
        says OK redis-cli -p 3001 set i:key imported
        says OK redis-cli -p 2001 keyspace create i: strategy raft
        says OK redis-cli -p 2001 keyspace import i: from redis://127.0.0.1:3001
        says imported redis-cli -p 2001 get i:key

        says OK redis-cli -p 2001 config set requirepass pw
        says value remote 2001 -a pw get key
        says '^DENIED' remote 2011 ping
        limit="timeout 1"
        for seed in 192.0.2.1:2002 192.0.2.1:2001 127.0.0.1:2002; do
            says 'waiting.*refused by the peer.*protected mode' node 4 $(via 4 $seed) --set protected_mode=no
        done
        limit=

        # A connection that never logged in is not let in by the removal of the password.
        mkfifo commands
        remote 2001 <commands >replies 2>&1 &
        exec 3>commands
        echo 'get key' >&3
        says NOAUTH cat replies
        says OK redis-cli -p 2001 -a pw config set requirepass ''
        says value redis-cli -p 2001 get key
        printf 'get key\nget key\nget key\nget key\n' >&3
        exec 3>&-
        says DENIED cat replies
        grep value replies && exit
        stop 2 "" $pid

        node 2 $ports --set password=a --set admin_password=b --set sentinel.password=c --set peer_secret=d &
        says value remote 2001 -a a get key
        says consort_ curl -su :b 192.0.2.1:2003/metrics
        says PONG remote 2011 -a c ping
        node 5 $(via 5 192.0.2.1:2002) --set peer_secret=d &
        says value remote 5001 -a a get key
    "#);
}

/// As after an upgrade of an open cluster. A running node would refuse its peers, and split the cluster.
#[test]
fn member_of_an_open_cluster_starts_only_with_the_setting() {
    run(r#"
        open="--set protected_mode=no"
        node 2 $open --set admin.listen=:2003 &
        init 2
        says OK remote 2001 set key value
        says consort_ curl -s 192.0.2.1:2003/metrics
        says CONSORT_PROTECTED_MODE=no node 3 $(via 3 192.0.2.1:2002)
        node 3 $(via 3 192.0.2.1:2002) $open & pid=$!
        says value remote 3001 get key
        stop 3 "" $pid
        says CONSORT_PROTECTED_MODE=no node 3 --set password=pw
        says CONSORT_PROTECTED_MODE=no "$0" config --name a --set nodes=a=a:1/a:2,b=b:1/b:2
        node 3 $open &
        says value remote 3001 get key
    "#);
}
