#!/usr/bin/env python3
"""Measures three Consort nodes over delayed, lossy, rate-limited links. Needs Linux, root and iproute2.

Each node runs in an unnamed network namespace whose only interface is a TUN device. A relay carries the
packets between them, so TCP sees real delay and loss without netem. Clients run beside their node.
"""

import argparse
import ctypes
import fcntl
import heapq
import multiprocessing
import os
import random
import select
import shutil
import socket
import statistics
import struct
import subprocess
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

CLONE_NEWNET = 0x40000000
TUNSETIFF = 0x400454CA
IFF_TUN_NO_PI = 0x1001
LIBC = ctypes.CDLL(None, use_errno=True)
NODES = (1, 2, 3)
MIB = 1 << 20
VALUE_BYTES = MIB // 4
STRATEGIES = ("raft", "primary-replica ACK sync", "multi-primary", "leaderless R 2 W 2")


def checked(result: int) -> None:
    if result != 0:
        raise OSError(ctypes.get_errno(), "cannot enter a network namespace; run as root")


def relay(devices: dict[int, int], options: argparse.Namespace) -> None:
    """Each direction of each link has its own rate, and a queue of one round trip."""
    packets: list[tuple[float, int, bytes]] = []
    free_at: dict[tuple[int, int], float] = {}
    while True:
        wait = max(0.001, packets[0][0] - time.monotonic()) if packets else None
        for source in select.select(list(devices.values()), [], [], wait)[0]:
            with suppress(BlockingIOError):
                while packet := os.read(source, 65536):
                    now, target = time.monotonic(), devices.get(packet[19])
                    if packet[0] >> 4 != 4 or target is None or random.random() < options.loss / 100:
                        continue
                    start = max(now, free_at.get((source, target), 0))
                    if start - now <= options.rtt / 1e3:
                        sent = free_at[source, target] = start + len(packet) * 8 / (options.rate * 1e6)
                        heapq.heappush(packets, (sent + options.rtt / 2e3, target, packet))
        while packets and packets[0][0] <= time.monotonic():
            os.write(*heapq.heappop(packets)[1:])


class Client:
    def __init__(self, namespace: int) -> None:
        checked(LIBC.setns(namespace, CLONE_NEWNET))
        self.stream = socket.create_connection(("127.0.0.1", 7000), timeout=120).makefile("rwb")

    def call(self, command: str, *values: bytes) -> bytes:
        words = [*command.encode().split(), *values]
        self.stream.write(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(w), w) for w in words))
        self.stream.flush()
        line = self.stream.readline().strip()
        return self.stream.read(int(line[1:]) + 2)[:-2] if line[:1] == b"$" and line != b"$-1" else line

    def counter(self, name: str) -> int:
        return int(self.call("INFO everything").split(f"\n{name}:".encode())[1].split()[0])

    def time(self, command: str, times: int = 5, unit: float = 1) -> str:
        """The median duration, or the first error's prefix."""
        durations = []
        for _ in range(times):
            began = time.monotonic()
            if (reply := self.call(command)).startswith(b"-"):
                return reply[1:].split()[0].decode()
            durations.append(time.monotonic() - began)
        return f"{statistics.median(durations) / unit:.1f}"


def start(options: argparse.Namespace, stack: ExitStack) -> tuple[list[int], Callable[[], None]]:
    """Returns the nodes' namespaces, and a function that restarts the last node with an empty disk."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    members = "".join(
        f'[[nodes]]\nname = "n{n}"\nclient = "10.0.0.{n}:7000"\npeer = "10.0.0.{n}:8000"\n' for n in NODES
    )
    devices: dict[int, int] = {}
    namespaces: list[int] = []

    def run(node: int, *words: str) -> subprocess.Popen[bytes]:
        checked(LIBC.setns(namespaces[node - 1], CLONE_NEWNET))
        command = [options.binary, *words, "--config", folder / f"n{node}.toml"]
        process = subprocess.Popen(command, env=os.environ | {"CONSORT_PROTECTED_MODE": "no"})
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    def wipe_last() -> None:
        process.kill()
        process.wait()
        shutil.rmtree(folder / f"n{NODES[-1]}")
        run(NODES[-1], "server", "--rebuild")

    for node in NODES:
        checked(LIBC.unshare(CLONE_NEWNET))
        namespaces.append(os.open("/proc/thread-self/ns/net", os.O_RDONLY))
        devices[node] = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(devices[node], TUNSETIFF, struct.pack("16sH22x", b"wan", IFF_TUN_NO_PI))
        setup = f"link set lo up\naddr add 10.0.0.{node}/24 dev wan\n"
        setup += f"link set wan mtu {options.mtu} txqueuelen 10000 up\n"
        subprocess.run(["ip", "-batch", "-"], input=setup, text=True, check=True)
        for name in ("tcp_wmem", "tcp_rmem"):
            Path("/proc/sys/net/ipv4", name).write_text(f"4096 131072 {64 * MIB}")
        config = folder / f"n{node}.toml"
        config.write_text(
            f'cluster = "links"\nname = "n{node}"\ndata = "{folder}/n{node}"\nlog = "error"\n'
            f'partitions = {options.partitions}\npeer_secret = "{folder.name * 4}"\n'
            f'listen.client = "127.0.0.1:7000"\ntiming.request_timeout = "{options.timeout}s"\n{members}'
        )
        process = run(node, "server")
    run(NODES[-1], "init")
    forwarder = multiprocessing.get_context("fork").Process(target=relay, args=(devices, options))
    forwarder.start()
    stack.callback(forwarder.kill)
    for _ in range(60):
        time.sleep(0.5)
        with suppress(ConnectionError):
            if all(Client(namespace).call("SET ready 1") == b"+OK" for namespace in namespaces):
                return namespaces, wipe_last
    raise SystemExit("the cluster did not start")


def rate(size: int, began: float) -> str:
    return f"{size / MIB / (time.monotonic() - began):.1f}"


def plain_tcp(namespaces: list[int], size: int) -> str:
    """The rate of one bare connection over the same link, which pays for slow start and losses too."""
    checked(LIBC.setns(namespaces[1], CLONE_NEWNET))
    listener = socket.create_server(("10.0.0.2", 9000))
    checked(LIBC.setns(namespaces[0], CLONE_NEWNET))
    with listener, socket.create_connection(("10.0.0.2", 9000)) as sender, ThreadPoolExecutor(1) as pool:
        receiver, began = listener.accept()[0].makefile("rb"), time.monotonic()
        pool.submit(sender.sendall, bytes(size))
        return rate(len(receiver.read(size)), began)


def burst(namespaces: list[int], prefix: str, size: int, clients: int) -> str:
    """Writes random values to one slot through the first node. Returns the rate until all nodes have them."""
    value, count, began = os.urandom(VALUE_BYTES), size // VALUE_BYTES, time.monotonic()
    keys = [f"{prefix}{{a}}{number}" for number in range(count)]
    with ThreadPoolExecutor(clients) as pool:
        done = list(pool.map(lambda key: Client(namespaces[0]).call(f"SET {key}", value), keys)).count(b"+OK")
    if done < count:
        return f"{count - done} of {count} failed"
    for reader in map(Client, namespaces):
        reader.call("CLIENT CONSISTENCY eventual")
        while reader.call("EXISTS " + " ".join(keys)) != b":%d" % count:
            if time.monotonic() > began + 300:
                return "not replicated"
            time.sleep(0.05)
    return rate(size, began)


def rebuild(namespaces: list[int], wipe_last: Callable[[], None]) -> str:
    """The rate at which the last node regains its data without a throttle, from its first MiB on."""
    first = Client(namespaces[0])
    first.call("NODE SETTING move-bytes-per-second 0")
    size, restarted = first.counter("used_memory_dataset"), time.monotonic()
    began = restarted
    wipe_last()
    while time.monotonic() < restarted + 300:
        time.sleep(0.05)
        with suppress(ConnectionError, IndexError):
            last = Client(namespaces[-1])
            if last.counter("used_memory_dataset") >= size * 0.99:
                return f"{rate(size - MIB, began)}, after {began - restarted:.1f} s to join"
            if last.counter("peer_bytes_in") < MIB:
                began = time.monotonic()
    return "not rebuilt"


def measure(namespaces: list[int], options: argparse.Namespace) -> None:
    clients, rtt = [Client(namespace) for namespace in namespaces], options.rtt / 1e3
    size = options.burst * MIB

    def total(name: str) -> int:
        return sum(client.counter(name) for client in clients)

    def changes() -> int:
        return total("leader_changes")

    # Leaderships settle after the founding.
    time.sleep(8)
    before, until = changes(), time.monotonic() + options.seconds
    while time.monotonic() < until:
        clients[0].call("MSET " + " ".join(f"k{number} v" for number in range(50)))
    print(f"Leader changes in {options.seconds} s of writes: {changes() - before}\n")
    print("| Strategy | Creation, s | SET, round trips | GET | Burst, MiB/s | Copies sent | Leader changes |")
    print("|---|---|---|---|---|---|---|")
    print(f"| Plain TCP | | | | {plain_tcp(namespaces, size)} | | |", flush=True)
    for number, strategy in enumerate(options.strategy or STRATEGIES):
        created = clients[1].time(f"KEYSPACE CREATE {number}: STRATEGY {strategy}", times=1)
        time.sleep(10 * rtt)
        commands = (f"SET {number}:{{a}} v", f"GET {number}:{{a}}")
        write, read = (", ".join(client.time(command, 3, rtt) for client in clients) for command in commands)
        before, sent = changes(), total("peer_bytes_out")
        speed = burst(namespaces, f"{number}:", size, options.clients)
        copies = (total("peer_bytes_out") - sent) / size
        cells = f"{strategy} | {created} | {write} | {read} | {speed} | {copies:.1f} | {changes() - before}"
        print(f"| {cells} |", flush=True)
        if strategy.startswith("leaderless"):
            writer = Client(namespaces[0])
            writer.call("CLIENT QUORUM R ONE")
            print(f"| The same with CLIENT QUORUM R ONE | | {writer.time(commands[0], 9, rtt)} | | | | |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="the consort program")
    parser.add_argument("--rtt", type=float, default=200, help="round trip in ms")
    parser.add_argument("--loss", type=float, default=0, help="percentage of lost packets")
    parser.add_argument("--rate", type=float, default=50, help="Mbit/s of each link and direction")
    parser.add_argument("--mtu", type=int, default=1500, help="raise it if the relay cannot keep up")
    parser.add_argument("--partitions", type=int, default=12)
    parser.add_argument("--seconds", type=int, default=40, help="duration of the small writes")
    parser.add_argument("--burst", type=int, default=16, help="MiB to write to each keyspace")
    parser.add_argument("--clients", type=int, default=64, help="connections that write 256 KiB each")
    parser.add_argument("--timeout", type=int, default=60, help="the nodes' timing.request_timeout in seconds")
    parser.add_argument("--rebuild", action="store_true", help="finally, rebuild one node")
    parser.add_argument("--strategy", action="append", help="measure only this one; may be repeated")
    options = parser.parse_args()
    amounts = (options.rtt, options.rate, options.burst, options.clients, options.timeout)
    if min(amounts) <= 0 or not 0 <= options.loss < 100:
        parser.error("--rtt, --rate, --burst, --clients and --timeout must be positive, and --loss below 100")
    with ExitStack() as stack:
        namespaces, wipe_last = start(options, stack)
        measure(namespaces, options)
        if options.rebuild:
            print(f"| Rebuild of a node | | | | {rebuild(namespaces, wipe_last)} | | |")


if __name__ == "__main__":
    main()
