//! Follows the manual to a cluster of three machines, each of which is a network namespace.

use std::process::Command;

use consort_testing::Folder;

/// `on N COMMAND` runs a command on machine N, and `says TEXT COMMAND` waits for that output.
const MACHINES: &str = r#"
    mount -t tmpfs none /run && ip link add switch up type bridge && redis-cli -v >&2 || exit 0
    python3 -V >&2 || exit 0
    echo began
    ln -s "$0" consort
    PATH=$PWD:$PATH
    ip address add 192.0.2.100/24 dev switch
    for n in 1 2 3; do
        mkdir $n && ip netns add $n
        ip link add name port$n up master switch type veth peer name eth netns $n
        ip -n $n address add 192.0.2.$n/24 dev eth && ip -n $n link set eth up && ip -n $n link set lo up
    done
    on() { n=$1; shift; cd $n && exec ip netns exec $n env CONSORT_DEVELOPMENT_PROCESSORS=1 "$@"; }
    says() {
        text=$1; shift
        for attempt in $(seq 300); do
            "$@" >said 2>&1
            grep -q -e "$text" said && return
            sleep 0.2
        done
        echo "no '$text' from $*: $(cat said)"; exit
    }
    at() { n=$1; shift; redis-cli -h 192.0.2.$n -a pw "$@"; }
    healthy() { says 'tolerated: 1 of 1' consort ctl status --addr 192.0.2.$1:6379 --password pw; }
"#;

/// Appends each TCP packet that crosses the switch to a file named after its server's port.
const RECORDER: &str = "
import socket
wire = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
files = {port.to_bytes(2, 'big'): open(f'{port}.packets', 'wb', 0) for port in (6379, 7379)}
print('recording', flush=True)
while packet := wire.recv(1 << 17):
    if file := files.get(packet[34:36]) or files.get(packet[36:38]):
        file.write(packet)
";

/// The namespace of processes ends the nodes with the script.
fn run(script: &str) {
    let (folder, mut command) = (Folder::new("forming"), Command::new("timeout"));
    consort_testing::nodes::clear_settings(&mut command);
    command.args(["--signal=KILL", "300", "unshare", "--net", "--mount", "--pid", "--kill-child"]);
    command.args(["sh", "-c", &format!("{MACHINES}{script}\necho passed")]);
    let output = command.arg(crate::binary()).current_dir(folder.path()).output();
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    match output.map(|output| [output.stdout, output.stderr].map(text)) {
        Ok([printed, log]) if !printed.is_empty() => assert!(printed.ends_with("passed\n"), "{printed}{log}"),
        _ => eprintln!("skipped: forming a cluster: needs root, iproute2, redis-cli and Python"),
    }
}

#[test]
fn one_command_on_each_machine_and_one_to_found() {
    let commands = &crate::deployed::pages::sections()["deploy.md: Form a cluster"];
    let [init, server] = Vec::from_iter(commands.lines())[..] else { panic!("more commands: {commands}") };
    run(&format!(
        r#"
        python3 -c "{RECORDER}" >recorder &
        says recording cat recorder
        {init} >&2 & init=$!
        says @ cat token
        for n in 1 2 3; do cp token $n; done
        on 1 CONSORT_PASSWORD=pw {server} 2>>log & first=$!
        on 2 {server} 2>>log & second=$!
        on 3 consort redis-server --token-file token >>log & third=$!
        wait $init || exit
        says OK at 3 set key first-value
        says NOAUTH redis-cli -h 192.0.2.2 get key
        healthy 2

        # The third machine loses its disk, and its node returns with the same command.
        kill -9 $third; wait $third; rm -r 3/consort-6379
        on 3 consort redis-server --token-file token >>log &
        says first-value at 3 get key
        says 'no moves' consort ctl moves --addr 192.0.2.3:6379 --password pw
        healthy 3

        # So does the first, while the second is silent.
        kill -9 $first $second; wait $first $second; rm -r 1/consort-data
        on 1 CONSORT_PASSWORD=pw {server} 2>>log &
        says 'waiting for the cluster to admit this node' cat log
        says refused at 1 ping
        on 2 {server} 2>>log &
        says first-value at 1 get key
        healthy 1
        grep -F "$(cut -d@ -f1 token)" log && exit

        # Only clients send the value in clear. Of a link, only the first frames can be read.
        says first-value grep -ao first-value 6379.packets
        says consort grep -ao consort 7379.packets
        grep -ao -e first-value -e "$(cut -d@ -f1 token)" 7379.packets && exit
        "#
    ));
}
