#!/usr/bin/env python3
"""Runs three nodes with default settings on links that the kernel's token bucket filter narrows.

    sudo xtask/narrow_links.py target/release/consort [CASE ...]

Each case prints what its clients saw, and fails if the cluster does not keep working. All traffic stays in
private network namespaces.
"""

import asyncio
import contextlib
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path

NODES = range(3)
VALUE_BYTES = 25_000
# At this rate a node sends 48 values a second to each of two peers.
RATE_MBIT = 20
Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


def run(command: str) -> str:
    return subprocess.run(command.split(), check=True, text=True, stdout=subprocess.PIPE).stdout


def build_network() -> None:
    """Each node has an interface for its peers and one for its clients."""
    run("mount -t tmpfs none /run")
    for node in NODES:
        run(f"ip netns add n{node}")
        run(f"ip -n n{node} link set dev lo up")
    for subnet, name in enumerate(["peer", "client"]):
        run(f"ip link add {name}s up type bridge")
        run(f"ip address add 10.0.{subnet}.100/24 dev {name}s")
        for node in NODES:
            run(f"ip link add name {name}{node} up master {name}s type veth peer name {name} netns n{node}")
            run(f"ip -n n{node} address add 10.0.{subnet}.{node + 1}/24 dev {name}")
            run(f"ip -n n{node} link set dev {name} up")


def narrow(node: int, mbit: int, inbound: bool = False) -> None:
    namespace, device = ("", f"peer{node}") if inbound else (f"-n n{node}", "peer")
    run(f"tc {namespace} qdisc replace dev {device} root tbf rate {mbit}mbit burst {max(mbit, 32)}kb latency 50ms")


class Cluster:
    def __init__(self, binary: str, folder: Path, is_proxied: bool, settings: str) -> None:
        self.binary, self.folder = binary, folder
        self.idle: list[list[Connection]] = [[] for _ in NODES]
        self.errors: Counter[str] = Counter()
        self.writes = 0
        entry = '[[nodes]]\nname = "n{0}"\npeer = "10.0.0.{1}:7100"\nclient = "10.0.1.{1}:7000"\n'
        if is_proxied:
            entry = entry.replace("{1}:7100", "100:710{0}")
        head = f'cluster = "narrow"\npassword = "secret"\npeer_secret = "{os.urandom(16).hex()}"\n'
        (folder / "consort.toml").write_text(head + settings + "".join(entry.format(node, node + 1) for node in NODES))
        self.processes = [self.start(node) for node in NODES]
        self.init = self.start(NODES[0], "init")

    def start(self, node: int, name: str = "server") -> subprocess.Popen[bytes]:
        flags = f"{name} --stop-with-stdin --config consort.toml --name n{node} --data n{node}"
        flags += f" --set listen.peer=10.0.0.{node + 1}:7100"
        with (self.folder / f"n{node}.log").open("a") as log:
            command = ["ip", "netns", "exec", f"n{node}", self.binary, *flags.split()]
            return subprocess.Popen(command, cwd=self.folder, stdin=subprocess.PIPE, stdout=log, stderr=log)

    async def call(self, node: int, command: str, *values: bytes, patience: float = 10) -> str:
        """Returns a reply of one line. Like a client library, it has a pool and closes what times out."""
        words = [*command.encode().split(), *values]
        writer = None
        try:
            async with asyncio.timeout(patience):
                if self.idle[node]:
                    reader, writer = self.idle[node].pop()
                else:
                    reader, writer = await asyncio.open_connection(f"10.0.1.{node + 1}", 7000)
                    writer.write(b"AUTH secret\r\n")
                    if await reader.readline() != b"+OK\r\n":
                        raise ConnectionError
                writer.write(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(w), w) for w in words))
                reply = (await reader.readuntil()).decode().strip()
            self.idle[node].append((reader, writer))
            return reply
        except (OSError, EOFError) as error:
            if writer:
                writer.close()
            return f"-{type(error).__name__}"

    async def until(self, node: int, command: str, expected: str) -> None:
        async with asyncio.timeout(60):
            while await self.call(node, command) != expected:
                await asyncio.sleep(0.1)

    async def alarm(self, node: int, text: str) -> None:
        """Returns once the node's status has this text."""
        status = b""
        while text.encode() not in status:
            await asyncio.sleep(0.3)
            reader, writer = await asyncio.open_connection(f"10.0.1.{node + 1}", 7000)
            with contextlib.closing(writer):
                writer.write(b"AUTH secret\r\nCONSORT STATUS\r\nQUIT\r\n")
                status = await reader.read()

    def elections(self) -> list[tuple[str, int]]:
        """The log line and the node of each election for the keyspace, in order."""
        logs = [(self.folder / f"n{node}.log").read_text() for node in NODES]
        return sorted((line, n) for n in NODES for line in re.findall('.*became the leader keyspace="k:"', logs[n]))

    async def create(self, strategy: str) -> int:
        """Returns the keyspace's leader."""
        for node in NODES:
            await self.until(node, "DEL key", ":0")
        assert await self.call(0, f"KEYSPACE CREATE k: STRATEGY {strategy}") == "+OK"
        for node in NODES:
            await self.until(node, "DEL k:", ":0")
        await asyncio.sleep(2)
        return max(self.elections(), default=("", 0))[1]

    async def write(self, node: int, size: int = VALUE_BYTES, tries: int = 1, patience: float = 10) -> bool:
        self.writes += 1
        command, value = f"SET k:{self.writes}", os.urandom(size)
        for _ in range(tries):
            if (reply := await self.call(node, command, value, patience=patience)) == "+OK":
                return True
            self.errors[reply[1:60]] += 1
        return False

    async def offer(self, nodes: list[int], rates: list[int], tries: int = 1, patience: float = 10) -> list[int]:
        """Starts so many writes in each second, and returns how many of each second's succeeded."""
        began, seconds = time.monotonic(), []
        for second, rate in enumerate(rates):
            tasks = []
            for turn in range(rate):
                await asyncio.sleep(began + second + turn / rate - time.monotonic())
                tasks.append(asyncio.create_task(self.write(nodes[turn % len(nodes)], VALUE_BYTES, tries, patience)))
            seconds.append(asyncio.gather(*tasks))
        served = [sum(await second) for second in seconds]
        print(f"  offered {rates}\n  served  {served}, until {time.monotonic() - began:.1f} s")
        return served


async def burst(cluster: Cluster) -> None:
    leader = await cluster.create("raft GROUPS 1")
    alarm = asyncio.create_task(cluster.alarm(leader, "work waits for its link"))
    before = cluster.elections()
    for node in NODES:
        narrow(node, RATE_MBIT)
    served = await cluster.offer(list(NODES), [28] + [100] * 6 + [28] * 10, tries=3, patience=2)
    assert served[-4:] == [28] * 4, "the cluster has not recovered"
    assert alarm.done() and not alarm.exception(), "no alarm has named the link"
    assert cluster.elections() == before, "the leader has changed"


async def sudden_burst(cluster: Cluster) -> None:
    """Ten seconds' worth of the links arrive at once: as values, and then as short commands that copy them."""
    await cluster.create("raft GROUPS 1")
    for node in NODES:
        narrow(node, RATE_MBIT)
    assert all(await asyncio.gather(*[cluster.write(n % 3, 100_000, patience=30) for n in range(120)])), "writes failed"
    await asyncio.sleep(3)
    copies = await asyncio.gather(*[cluster.call(n % 3, f"COPY k:1 k:copy{n}", patience=30) for n in range(120)])
    assert set(copies) == {":1"}, Counter(copies)


async def pipelines(cluster: Cluster) -> None:
    """Clients wait for more than the links carry in 30 s. Part of each pipeline stays in its socket."""
    await cluster.create("raft GROUPS 1")
    for node in NODES:
        narrow(node, RATE_MBIT // 2)

    async def is_refused(number: int) -> bool:
        await asyncio.sleep(number / 100)
        reader, writer = await asyncio.open_connection(f"10.0.1.{number % 3 + 1}", 7000)
        began, count = time.monotonic(), f"INCR k:{number}\r\n"
        writer.write(f"AUTH secret\r\nSET k: {os.urandom(VALUE_BYTES).hex()}\r\n".encode())
        for _ in range(20):
            await asyncio.sleep(0.1)
            writer.write(count.encode())
        kinds = "".join([chr((await reader.readline())[0]) for _ in range(22)])
        assert "-:" not in kinds, f"a command has overtaken a refused one: {kinds}"
        assert "-" not in kinds or time.monotonic() > began + 30, "an early error"
        writer.write(count.encode())
        assert await reader.readline() == b":%d\r\n" % (kinds.count(":") + 1), "a wrong count"
        writer.close()
        return "-" in kinds

    refused = sum(await asyncio.gather(*map(is_refused, range(500))))
    print(f"  {refused} of 500 were refused")
    assert refused, "the links were not overloaded"


async def transactions(cluster: Cluster) -> None:
    """Each writes to three of twelve partitions."""
    await cluster.create("raft GROUPS 1")
    for node in NODES:
        narrow(node, RATE_MBIT)

    async def write(node: int, second: float) -> bool:
        await asyncio.sleep(second)
        pairs = [word for _ in range(3) for word in (os.urandom(8).hex().encode(), os.urandom(40_000))]
        reply = await cluster.call(node, "MSET", *pairs, patience=3)
        cluster.errors.update([reply[1:60]] * (reply != "+OK"))
        return reply == "+OK"

    async def write_in_turn(node: int) -> int:
        return sum([await write(node, 0) for _ in range(8)])

    began = time.monotonic()
    best = sum(await asyncio.gather(*[write_in_turn(n % 3) for n in range(9)])) / (time.monotonic() - began)
    rates = enumerate([7] + [70] * 10 + [7] * 8)
    seconds = [asyncio.gather(*[write(n % 3, second + n / rate) for n in range(rate)]) for second, rate in rates]
    served = [sum(await second) for second in seconds]
    print(f"  served {served}, and {best:.0f} a second without overload")
    assert sum(served[1:11]) / 10 >= 0.8 * best, "the links were not used"
    assert served[-3:] == [7] * 3, "the cluster has not recovered"


async def large_values(cluster: Cluster) -> None:
    leader = await cluster.create("raft GROUPS 1")
    before = cluster.elections()
    for node in NODES:
        narrow(node, 200)
    served = [await cluster.write((leader + turn) % 3, 15 << 20) for turn in range(4)]
    assert all(served), f"{sum(served)} of 4 writes succeeded"
    assert cluster.elections() == before, "the leader has changed"


async def multi_primary(cluster: Cluster) -> None:
    """Writes wait behind those of other groups, and acknowledgements behind the other writer's."""
    await cluster.create("multi-primary GROUPS 3")
    for node in NODES:
        narrow(node, 10, inbound=True)
    began = time.monotonic()
    # A burst of 12 MB, and then 56 % of the rate.
    served = sum(await cluster.offer([0, 1], [480] + [28] * 10, tries=3))
    assert served == cluster.writes, "writes have failed"
    for node in NODES:
        for number in range(cluster.writes, cluster.writes - 60, -1):
            await cluster.until(node, f"EXISTS k:{number}", ":1")
    statistics = "".join(run(f"tc -s qdisc show dev peer{node}") for node in NODES)
    ratio = sum(map(int, re.findall(r"Sent (\d+)", statistics))) / (2 * served * VALUE_BYTES)
    print(f"  level after {time.monotonic() - began:.0f} s; the links carried {ratio:.2f} times the values")
    assert ratio < 1.2, "data was sent again"


async def catch_up(cluster: Cluster) -> None:
    """A follower lacks ten seconds' worth of its link, which its clients' replies need too."""
    leader = await cluster.create("raft GROUPS 1")
    follower, third = (leader + 1) % 3, (leader + 2) % 3
    cluster.processes[follower].kill()
    cluster.processes[follower].wait()
    cluster.idle[follower].clear()
    assert all([await cluster.write(leader, 500_000, tries=3) for _ in range(24)]), "writes have failed"
    narrow(follower, 10, inbound=True)
    cluster.processes[follower] = cluster.start(follower)
    began = time.monotonic()
    for _ in range(4):
        # This reply is too long for the control lane.
        await cluster.until(follower, "INCR k:1", "-ERR value is not an integer or out of range")
        await asyncio.sleep(0.1)
    carried = int(re.findall(r"Sent (\d+)", run(f"tc -s qdisc show dev peer{follower}"))[0])
    print(f"  4 replies in {time.monotonic() - began:.1f} s, behind {carried / 1e6:.1f} MB")
    assert carried < 10_000_000, "clients have waited for the catch-up"
    cluster.processes[third].kill()
    await cluster.until(leader, "SET k: 1", "+OK")
    print(f"  caught up after {time.monotonic() - began:.0f} s")


async def narrow_replica(cluster: Cluster) -> None:
    primary = await cluster.create("primary-replica ACK sync")
    narrow((primary + 1) % 3, 10, inbound=True)
    assert await cluster.offer([primary], [64] * 12, patience=2) == [64] * 12, "writes have waited for the replica"


async def narrow_leader(cluster: Cluster) -> None:
    leader = await cluster.create("raft GROUPS 1")
    before = len(cluster.elections())
    narrow(leader, 10)
    # A busy machine can spoil the first test transfers.
    served = await cluster.offer([node for node in NODES if node != leader], [40] * 25, patience=3)
    assert served[-4:] == [40] * 4, "writes have waited for the narrow link"
    assert len(cluster.elections()) == before + 1, "the leader has not changed once"
    assert all("clock skew" not in log.read_text() for log in cluster.folder.glob("*.log")), "a clock alarm"


async def frozen_node(cluster: Cluster) -> None:
    await cluster.create("raft GROUPS 1")
    cluster.processes[2].send_signal(signal.SIGSTOP)
    await asyncio.sleep(2)
    for strategy in ["raft", "primary-replica ACK sync", "multi-primary", "leaderless"]:
        reply = await cluster.call(0, f"KEYSPACE CREATE {strategy[0]}: STRATEGY {strategy}", patience=3.9)
        assert reply == "+OK", f"{strategy}: {reply}"


class Proxy:
    """Carries the peers' connections on one thread, which copies nothing while it opens a new one."""

    def __init__(self) -> None:
        self.connections = 0
        self.seconds_per_connection = 0.0
        self.cut_off: int | None = None
        threading.Thread(target=lambda: asyncio.run(self.serve()), daemon=True).start()

    async def serve(self) -> None:
        servers = [await asyncio.start_server(self.accept, "10.0.0.100", 7100 + node) for node in NODES]
        await servers[0].serve_forever()

    def block(self) -> None:
        self.connections += 1
        time.sleep(self.seconds_per_connection)

    async def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.block()
        ends = [int(writer.get_extra_info("peername")[0][-1]) - 1, writer.get_extra_info("sockname")[1] - 7100]
        with contextlib.suppress(OSError), contextlib.closing(writer):
            onward = await asyncio.open_connection(f"10.0.0.{ends[1] + 1}", 7100)
            await asyncio.gather(self.copy(reader, onward[1], ends), self.copy(onward[0], writer, ends))

    async def copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, ends: list[int]) -> None:
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while data := await reader.read(1 << 16):
                while self.cut_off in ends:
                    await asyncio.sleep(0.02)
                writer.write(data)


async def slow_proxy(cluster: Cluster) -> None:
    """The peers' proxy needs 150 ms for each new connection, and holds up one node's bytes for 3 s."""
    proxy = Proxy()
    proxy.cut_off = await cluster.create("raft GROUPS 1")
    proxy.seconds_per_connection, proxy.connections = 0.15, 0
    asyncio.get_running_loop().call_later(3, setattr, proxy, "cut_off", None)
    served = await cluster.offer(list(NODES), [6] * 12, patience=2)
    print(f"  {proxy.connections} new connections")
    assert served[-4:] == [6] * 4, "the cluster has not recovered"
    assert proxy.connections < 45, "probes have piled up"


Case = Callable[[Cluster], Awaitable[None]]
CASES: list[Case] = [
    burst,
    sudden_burst,
    pipelines,
    transactions,
    large_values,
    multi_primary,
    catch_up,
    narrow_replica,
    narrow_leader,
    frozen_node,
    slow_proxy,
]


async def run_case(binary: str, case: Case) -> None:
    build_network()
    # The data stays in memory, because a stall of the shared disk would be a second fault.
    with tempfile.TemporaryDirectory(dir="/run") as folder:
        cluster = Cluster(binary, Path(folder), case is slow_proxy, "partitions = 12\n" if case is transactions else "")
        try:
            await case(cluster)
        except (AssertionError, TimeoutError) as error:
            print("".join(log.read_text() for log in sorted(Path(folder).glob("*.log"))), file=sys.stderr)
            print(f"  FAILED: {error!r}")
            sys.exit(1)
        finally:
            print(f"  failed attempts: {dict(cluster.errors)}")
            for process in cluster.processes:
                process.kill()
                process.wait()


def main() -> None:
    cases = {case.__name__: case for case in CASES}
    if len(sys.argv) < 2 or not set(sys.argv[2:]) <= set(cases):
        sys.exit(f"{__doc__}\nCases: {' '.join(cases)}")
    binary = os.path.abspath(sys.argv[1])
    if os.environ.get("IN_NAMESPACE_OF") == str(os.getppid()):
        return asyncio.run(run_case(binary, cases[sys.argv[2]]))
    os.environ["IN_NAMESPACE_OF"] = str(os.getpid())
    failures = 0
    for name in sys.argv[2:] or cases:
        print(name, flush=True)
        failures += subprocess.call(["unshare", "--net", "--mount", sys.executable, __file__, binary, name]) != 0
    sys.exit(failures)


if __name__ == "__main__":
    main()
