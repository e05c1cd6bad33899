"""Follows the manual from redis-server to two sites under load, and then loses and repairs each kind of node.

Each machine is a network namespace with its own folder. The test's namespace routes between the sites, and holds the
operator's shell, the clients and the packet capture.
"""

import contextlib
import itertools
import os
import re
import shutil
import signal
import socket
import subprocess
import threading
from collections import Counter
from pathlib import Path

import sandbox
from sandbox import BINARY, REPOSITORY, WORK, attempt, run, spawn, step, until

MAX_COMMANDS = {"two sites": 28, "repairs": 16}
SUBNETS = {"east": "192.0.2", "west": "198.51.100"}
PASSWORD = os.urandom(16).hex()
# Every value begins with this. It is random, so compression keeps its first occurrence in each batch as it is.
MARKER = os.urandom(16).hex()
SECRETS = {"a value": MARKER, "the password": PASSWORD}
REPLICATE = "how-to/redis-server.md", "Replicate a single server"
ADD_SITE = "regions.md", "Add a second site"
EVENTS = "regions.md", "Keep strong data on two sites"
REMOVE = "how-to/membership.md", "Remove a dead node"
RECOVER = "how-to/recovery.md", "Several survivors"

typed: list[str] = []


def manual(section: tuple[str, str], pattern: str) -> str:
    """The section's first command that matches, in a code block or else in the text."""
    page, heading = section
    text = (REPOSITORY / "docs" / page).read_text().partition(f"# {heading}\n")[2].partition("\n#")[0]
    parts = text.split("```")
    commands = "".join(parts[1::2]).splitlines() + re.findall("`(.+?)`", "".join(parts[::2]))
    found = [command.strip(" $") for command in commands if re.search(pattern, command)]
    assert found, f"{page} has no command with `{pattern}` under {heading}"
    return re.sub(r"\bPASSWORD\b", PASSWORD, found[0])


def count(command: str) -> None:
    typed.append(command)
    step(f"  {len(typed):2}  {command.replace(PASSWORD, 'PASSWORD')}")


def operate(command: str, folder: Path = WORK) -> str:
    """Types a command in the operator's shell. A busy machine can make it fail, so it is repeated."""
    count(command)
    command = command.replace("redis-cli", f"redis-cli -e -h {SUBNETS['east']}.1")

    def succeeds() -> bool:
        outputs.append(run("env", "--chdir", folder, "sh", "-c", command))
        return True

    outputs: list[str] = []
    until(command, succeeds)
    return outputs[0]


def status(*patterns: str) -> str:
    """Waits until the status matches all patterns. Watching it does not count as a command."""
    addresses = ",".join(f"{machine.address}:6379" for machine in MACHINES)

    def matches() -> bool:
        done = attempt("consort", "ctl", "status", "--addr", addresses, "--password", PASSWORD)
        outputs.append(done.stdout + done.stderr)
        assert all(re.search(pattern, outputs[-1], re.MULTILINE) for pattern in patterns), outputs[-1]
        return True

    outputs: list[str] = []
    until(f"a status with {patterns}", matches)
    return outputs[-1]


class Machine:
    def __init__(self, name: str, site: str, host: int) -> None:
        self.name, self.site, self.address = name, site, f"{SUBNETS[site]}.{host}"
        # The data stays in memory, because a stall of the shared disk would be a second fault.
        self.folder = Path("/run", name)
        self.command = ""
        self.process: subprocess.Popen[bytes]
        self.acknowledged: list[str] = []

    def build(self) -> None:
        self.folder.mkdir()
        ip(f"netns add {self.name}")
        ip(f"link add name {self.name} up master {self.site} type veth peer name eth0 netns {self.name}")
        for command in "link set lo up", "link set eth0 up", f"address add {self.address}/24 dev eth0":
            ip(f"-n {self.name} {command}")
        ip(f"-n {self.name} route add default via {SUBNETS[self.site]}.100")

    def start(self, command: str = "", flag: str = "") -> None:
        """Without a command, this repeats the last one."""
        self.command = command or self.command
        count(f"on {self.name}: {self.command} {flag}")
        self.launch(f"{self.command} {flag}")

    def launch(self, command: str) -> None:
        # The variables of the operator's shell do not reach the machines.
        shell = "env", "-i", "--chdir", self.folder, f"PATH={os.environ['PATH']}"
        self.process = spawn(self.name, "ip", "netns", "exec", self.name, *shell, *command.split())

    def stop(self) -> None:
        count(f"on {self.name}: stop the server")
        self.process.terminate()
        assert self.process.wait(60) == 0

    def crash(self) -> None:
        self.process.kill()
        assert self.process.wait() == -signal.SIGKILL, f"{self.name} had exited"

    def lose_data(self) -> None:
        (data,) = self.folder.glob("consort-*")
        shutil.rmtree(data)

    def receive(self, *files: Path) -> None:
        count(f"copy {' and '.join(file.name for file in files)} to {self.name}")
        for file in files:
            shutil.copy(file, self.folder)

    def write(self, done: threading.Event) -> None:
        """Acts as this machine's client, and writes up to twenty new keys a second."""
        keys = (f"{self.name}:{number}" for number in itertools.count())
        while not done.wait(0.2):
            with contextlib.suppress(OSError), socket.create_connection((self.address, 6379), timeout=3) as connection:
                replies = connection.makefile("rb")
                connection.sendall(f"AUTH {PASSWORD}\r\n".encode())
                if replies.readline() != b"+OK\r\n":
                    continue
                while not done.wait(0.05):
                    key = next(keys)
                    connection.sendall(f"SET {key} {value(key)}\r\n".encode())
                    if replies.readline() != b"+OK\r\n":
                        break
                    self.acknowledged.append(key)


EAST = [Machine(f"n{host}", "east", host) for host in (1, 2, 3)]
WEST = [Machine(f"n{3 + host}", "west", host) for host in (1, 2)]
MACHINES = EAST + WEST
FIRST = EAST[0]


def ip(command: str) -> None:
    run("ip", *command.split())


def value(key: str) -> str:
    """The padding makes a batch worth compressing."""
    return f"{MARKER}-{key}".ljust(300, ".")


def build_network() -> None:
    run("mount", "-t", "tmpfs", "none", "/run")
    ip("address flush dev lo scope global")
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
    for site in SUBNETS:
        ip(f"link add {site} up type bridge")
    ip("link add name far-end up master west type veth peer name near-end")
    ip("link set near-end up")
    ip(f"address add {SUBNETS['east']}.100/24 dev east")
    ip(f"address add {SUBNETS['west']}.100/24 dev near-end")
    for machine in MACHINES:
        machine.build()


class Capture:
    """Searches every IPv4 packet for secrets, whatever its port."""

    def __init__(self) -> None:
        self.found: set[tuple[str, str]] = set()
        self.sizes: Counter[str] = Counter()
        every_protocol = socket.htons(3)
        self.socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, every_protocol)
        threading.Thread(target=self.search, daemon=True).start()

    def search(self) -> None:
        sites = {socket.inet_aton(machine.address): machine.site for machine in MACHINES}
        while True:
            packet = self.socket.recv(1 << 17)
            source, target = sites.get(packet[12:16]), sites.get(packet[16:20])
            path = "clients" if not (source and target) else "one site" if source == target else "both sites"
            self.sizes[path] += len(packet)
            self.found.update((name, path) for name, text in SECRETS.items() if text.encode() in packet)


def serves(*machines: Machine) -> None:
    """Waits until each of the machines has acknowledged new writes."""
    goals = {machine: len(machine.acknowledged) + 5 for machine in machines}
    names = [machine.name for machine in machines]
    until(f"writes on {names}", lambda: all(len(machine.acknowledged) >= goal for machine, goal in goals.items()))


def recovers(*patterns: str) -> str:
    serves(*MACHINES)
    return status("^no alarms", *(rf"^{machine.name} +{machine.site} " for machine in MACHINES), *patterns)


def refuses_writes() -> None:
    until("NOREPLICAS", lambda: "NOREPLICAS" in run("redis-cli", "-h", FIRST.address, "SET", "probe", "1"))


def all_but(lost: Machine) -> list[Machine]:
    return [machine for machine in MACHINES if machine is not lost]


def replace_redis() -> None:
    step("replace Redis")
    (FIRST.folder / "redis.conf").write_text(f"requirepass {PASSWORD}\nappendonly yes\n")
    FIRST.launch("redis-server redis.conf")
    until("data in Redis", lambda: len(FIRST.acknowledged) >= 20)
    FIRST.stop()
    FIRST.start(manual(REPLICATE, "redis-server redis.conf$"))
    serves(FIRST)


def replicate() -> None:
    step("replicate the server")
    FIRST.stop()
    operate(manual(REPLICATE, "consort token"), FIRST.folder)
    for machine in EAST[1:]:
        machine.receive(FIRST.folder / "token", FIRST.folder / "redis.conf")
    for machine in EAST:
        machine.start(manual(REPLICATE, "--token-file"))
    serves(*EAST)
    status("tolerated: 1 of 1", "^no alarms")
    operate(manual(REPLICATE, "ctl status"))


def add_site() -> None:
    step("add a second site")
    count(variables := manual(ADD_SITE, "export"))
    os.environ.update(re.findall(r"(\w+)=(\S+)", variables))
    for machine in EAST:
        operate(manual(ADD_SITE, "can-stop").replace("n1", machine.name))
        machine.stop()
        machine.start(manual(ADD_SITE, "REGION=east").replace("consort server --token-file token", machine.command))
    operate(manual(ADD_SITE, "consort token"), FIRST.folder)
    for machine in WEST:
        machine.receive(FIRST.folder / "token")
        machine.start(manual(ADD_SITE, "REGION=west"))
    assert "0.0 s" not in recovers("^without region east: .*all keys are lost")
    operate(manual(ADD_SITE, "switchover"))
    recovers("^home-region east, ack-regions 2", "^without region east: .*no acknowledged write is lost")


def lose_only_copy() -> Machine:
    """Kills the node that has the only copy in the west. That stops writes, but not changes of the catalogue."""
    row = re.findall("^0 +0-16383 .*", recovers(r"^0 +0-16383 +\w+ +\d+ +(n\d ){3} "), re.MULTILINE)[0]
    (holder,) = [machine for machine in WEST if machine.name in row.split()]
    holder.crash()
    refuses_writes()
    until("a new user", lambda: run("redis-cli", "-h", FIRST.address, "ACL", "SETUSER", f"u{len(typed)}") == "OK")
    holder.lose_data()
    return holder


def lose_only_copies() -> None:
    step("lose the only copy in the west, and remove its node")
    lost = lose_only_copy()
    operate(manual(REMOVE, "FORCE").replace("n4", lost.name))
    serves(*all_but(lost))
    until("the removal", lambda: lost.address not in status("^no alarms"))
    lost.start()

    step("lose it again, and start its node without data")
    lose_only_copy().start()
    recovers()


def keep_five_replicas() -> None:
    step("keep five replicas")
    operate(manual(ADD_SITE, "replication-factor"))
    recovers("tolerated: 1 of 1")
    assert sandbox.is_healthy(operate(manual(ADD_SITE, "ctl status")))


def lose_nodes() -> None:
    step("lose the first node's data, beside which Redis' outdated files remain")
    FIRST.crash()
    FIRST.lose_data()
    serves(*all_but(FIRST))
    FIRST.start()
    recovers("tolerated: 1 of 1")

    for machine in EAST[1], WEST[0]:
        step(f"lose a node in the {machine.site}")
        machine.crash()
        serves(*all_but(machine))
        machine.start()
        recovers("tolerated: 1 of 1")


def lose_region_variable() -> None:
    step("start a node without its region")
    machine = EAST[2]
    machine.crash()
    machine.launch(machine.command.removeprefix("CONSORT_REGION=east"))
    status("has no region")
    serves(*MACHINES)
    voters = re.findall(r"^(n\d) .* votes ", run("consort", "ctl", "catalogue"), re.MULTILINE)
    assert any(it.name in voters for it in WEST), f"the west has no vote in the catalogue: {voters}"
    machine.stop()
    machine.start()
    recovers("tolerated: 1 of 1")


def lose_link() -> None:
    step("lose the link between the sites")
    ip("link set far-end nomaster")
    refuses_writes()
    lower = "redis-cli " + manual(EVENTS, "NODE SETTING ack-regions 1")
    operate(lower)
    serves(*EAST)
    ip("link set far-end master west")
    serves(*WEST)
    status("ConsortAckRegionsLowered", "^home-region east, ack-regions 1")
    operate(lower.replace("1", "2"))
    recovers("^home-region east, ack-regions 2", "^without region east: .*no acknowledged write is lost")


def lose_home() -> None:
    step("lose the home site")
    for machine in EAST:
        machine.crash()
    plan = operate(manual(RECOVER, "recover plan").replace(FIRST.address, WEST[0].address))
    operate(plan.splitlines()[-1])
    serves(*WEST)
    for machine in EAST:
        machine.start(flag=manual(EVENTS, "--rebuild"))
    operate(manual(EVENTS, "failback"))
    recovers("^home-region east, ack-regions 2", "tolerated: 1 of 1")


def check_writes() -> None:
    keys = [key for machine in MACHINES for key in machine.acknowledged]
    for machine in FIRST, WEST[0]:
        values = run("redis-cli", "-h", machine.address, "MGET", *keys).split("\n")
        assert values == list(map(value, keys)), f"lost: {sorted(set(map(value, keys)) - set(values))}"
    step(f"all {len(keys)} acknowledged writes are there")


def test() -> None:
    (WORK / "consort").symlink_to(BINARY)
    os.environ.update(PATH=f"{WORK}:{os.environ['PATH']}", REDISCLI_AUTH=PASSWORD)
    build_network()
    capture, done = Capture(), threading.Event()
    for machine in MACHINES:
        threading.Thread(target=machine.write, args=[done], daemon=True).start()

    commands: Counter[str] = Counter()
    parts = [replace_redis, replicate, add_site, lose_only_copies, keep_five_replicas]
    for part in [*parts, lose_nodes, lose_region_variable, lose_link, lose_home]:
        before = len(typed)
        part()
        commands["repairs" if part.__name__.startswith("lose") else "two sites"] += len(typed) - before
    done.set()

    check_writes()
    step(f"commands: {dict(commands)}")
    assert commands <= Counter(MAX_COMMANDS), f"the limits are {MAX_COMMANDS}"
    step(f"captured bytes: {dict(capture.sizes)}")
    assert capture.sizes["one site"] and capture.sizes["both sites"], "the capture has missed the nodes' links"
    assert capture.found == {("a value", "clients"), ("the password", "clients")}, capture.found


sandbox.main(test)
