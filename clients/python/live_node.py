"""The set-ups of docs/how-to/clients.md, exactly as printed there, must find a live node after theirs has failed.

    unshare --map-root-user --net --mount --pid --fork --kill-child python live_node.py CONSORT FAULT

The namespaces give the nodes the page's host names and ports, and end all processes together with this one.
The script writes to the current folder, and prints how long each set-up was interrupted.
"""

import os
import re
import select
import signal
import subprocess
import sys
import time
from pathlib import Path

import redis

CONSORT, FAULT = sys.argv[1:3]
PAGE = (Path(__file__).parent / "../../docs/how-to/clients.md").read_text(encoding="utf-8")
NODES = {"192.0.2.1": "n1", "192.0.2.2": "n2", "192.0.2.3": "n3"}
PASSWORD = "sesame"
# The sections whose set-ups survive each fault.
SECTIONS = {
    "killed": ["HAProxy", "Sentinel clients", "DNS"],
    "vanished": ["HAProxy", "Sentinel clients", "DNS"],
    "frozen": ["HAProxy", "Sentinel clients"],
    "isolated": ["HAProxy"],
}

# Each program creates a client from a snippet and writes once. Then it writes again for each line of its input.
PROGRAMS = {
    "python": [sys.executable, "-c", """
import sys, time, redis
password = sys.argv[2]
exec(sys.argv[1])
while True:
    try:
        client.set("key", "value")
    except redis.RedisError:
        time.sleep(0.1)
    else:
        print(flush=True)
        sys.stdin.readline() or sys.exit()
"""],
    "js": ["node", "-e", """
const [Redis, password] = [require('ioredis'), process.argv[2]];
const client = eval(`${process.argv[1]}; client`).on('error', () => {});
const write = () => client.set('key', 'value').then(() => console.log(), () => setTimeout(write, 100));
process.stdin.on('data', write);
write();
"""],
}


def shell(command):
    subprocess.run(command, shell=True, check=True, timeout=60)


def snippet(heading, language):
    section = PAGE.split(f"\n## {heading}\n")[1].split("\n##")[0]
    return re.search(f"```{language}\n(.*?)```", section, re.DOTALL)[1]


def start_cluster():
    assert os.getpid() == 1, __doc__
    # The bridge has no ports, so it silently drops the packets for an address that is removed.
    shell("ip link set lo up && ip link add void up arp off type bridge")
    for address in ["192.0.2.100", *NODES]:
        shell(f"ip address add {address}/24 dev void")
    shell(f"'{CONSORT}' token token " + " ".join(f"{name}={address}:6379" for address, name in NODES.items()))
    processes = {}
    for address, name in NODES.items():
        settings = [f"listen.client={address}:6379", f"listen.peer={address}:7379", f"admin.listen={address}:8379",
                    f"password={PASSWORD}", "development.faults=yes", "development.processors=1", "log=warn"]
        command = [CONSORT, "server", "--token-file=token", f"--name={name}", f"--data={name}"]
        processes[address] = subprocess.Popen(command + [f"--set={setting}" for setting in settings])
    shell(f"'{CONSORT}' init --token-file token")
    return processes


def name_hosts():
    """Makes the master the host `a`, which is the first Sentinel and the first address of the DNS name."""
    sentinel = redis.Sentinel([(address, 6379) for address in NODES], sentinel_kwargs={"password": PASSWORD})
    for _ in range(600):
        try:
            master, _ = sentinel.discover_master("mymaster")
            break
        except redis.RedisError:
            time.sleep(0.1)
    else:
        sys.exit("no master")
    addresses = sorted(NODES, key=lambda address: address != master)
    Path("hosts").write_text("".join(f"{address} {host}\n{address} consort.example\n"
                                     for address, host in zip(addresses, "abc", strict=True)))
    shell("mount --bind hosts /etc/hosts")
    return addresses


def start_client(heading, language):
    command = [*PROGRAMS[language], snippet(heading, language), PASSWORD]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)


def await_writes(clients):
    """Returns how many seconds the slowest client of each name needed for its write."""
    start, seconds = time.monotonic(), {}
    waiting = {client.stdout: name for client, name in clients.items()}
    while waiting:
        ready, _, _ = select.select(waiting, [], [], 60)
        assert ready, f"no write within 60 s: {list(waiting.values())}"
        for output in ready:
            assert output.readline(), f"{waiting[output]} has exited"
            seconds[waiting.pop(output)] = round(time.monotonic() - start, 1)
    return seconds


def inject(process, address, others):
    if FAULT == "isolated":
        redis.Redis(address, password=PASSWORD).execute_command("CONSORT FAULT CUT", *map(NODES.get, others))
        return
    if FAULT == "vanished":
        shell(f"ip address delete {address}/24 dev void")
    process.send_signal(signal.SIGKILL if FAULT == "killed" else signal.SIGSTOP)


def main():
    processes = start_cluster()
    master, *others = name_hosts()
    Path("haproxy.cfg").write_text(snippet("HAProxy", "haproxy"))
    subprocess.Popen(["haproxy", "-f", "haproxy.cfg"])
    setups = [(heading, language) for heading in SECTIONS[FAULT] for language in PROGRAMS]
    clients = {}
    for heading, language in setups:
        # HAProxy gives each node one of three clients in a row.
        for _ in range(3 if heading == "HAProxy" else 1):
            client = start_client(heading, language)
            clients[client] = f"{heading}, {language}"
            await_writes({client: clients[client]})
    inject(processes[master], master, others)
    for client in clients:
        client.stdin.write(b"\n")
    # A client that starts now meets the failed node while it connects.
    clients |= {start_client(heading, language): f"{heading}, {language}, new" for heading, language in setups}
    print(FAULT, await_writes(clients))


if __name__ == "__main__":
    main()
