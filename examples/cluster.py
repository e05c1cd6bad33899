"""Starts a temporary `consort dev` for an example, and injects its faults."""

import json
import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from client import Client, wait_for


class Cluster:
    def __init__(self, nodes_json: Path) -> None:
        nodes = json.loads(nodes_json.read_text())
        self.ports: dict[str, int] = {node["name"]: int(node["client"].split(":")[1]) for node in nodes}
        self.pids: dict[str, int] = {node["name"]: node["pid"] for node in nodes}

    def client(self, *names: str) -> Client:
        """A client of the named nodes, or of all."""
        return Client(*(self.ports[name] for name in names or self.ports))

    def kill_leader(self) -> None:
        _, port = wait_for(lambda: self.client().retry("SENTINEL", "get-master-addr-by-name", "mymaster"))
        name = next(name for name in self.ports if self.ports[name] == int(port))
        os.kill(self.pids[name], signal.SIGKILL)
        print(f"killed the leader, {name}")

    def cut(self, side: list[str], other_side: list[str]) -> None:
        for name in side:
            self.client(name).call("CONSORT", "FAULT", "CUT", *other_side)
        print(f"cut {', '.join(side)} off from {', '.join(other_side)}")

    def heal(self) -> None:
        for name in self.ports:
            self.client(name).call("CONSORT", "FAULT", "HEAL")
        print("healed the network")


@contextmanager
def local_cluster(*options: str) -> Iterator[Cluster]:
    """Runs the binary that the program's argument names, with these options of `consort dev`."""
    if len(sys.argv) != 2:
        sys.exit(f"usage: {sys.argv[0]} BINARY")
    with tempfile.TemporaryDirectory(prefix="consort-example-") as folder:
        nodes_json = Path(folder, "nodes.json")
        command = [sys.argv[1], "dev", "--data", folder, "--base-port", str(free_base_port()), *options]
        # Small log segments start faster.
        command += ["--set", "storage.segment_bytes=1MiB"]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as dev:
            try:
                wait_for(lambda: nodes_json.exists() or dev.poll() is not None)
                if dev.returncode is not None:
                    sys.exit(f"consort dev exited with {dev.returncode}")
                yield Cluster(nodes_json)
            except Exception:
                # The logs are deleted with the folder.
                for log in sorted(Path(folder).glob("*/log")):
                    print(f"-- {log.relative_to(folder)}", *log.read_text(errors="replace").splitlines()[-20:], sep="\n")
                raise
            finally:
                dev.send_signal(signal.SIGINT)


def free_base_port() -> int:
    """Node i listens on the base port plus i, 1000 + i and 2000 + i."""
    for base in random.sample(range(7100, 8000, 10), 90):
        if all(is_free(base + offset + i) for offset in (0, 1000, 2000) for i in range(10)):
            return base
    sys.exit("no free ports")


def is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
