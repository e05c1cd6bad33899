"""Three nodes on loopback, each started by its own command, which may be an emulator."""

import binascii
import os
import shlex
import socket
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, BinaryIO

NODES = range(3)
# These variables would override the nodes' configuration files.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("CONSORT_")}


class Refused(Exception):
    """A node has closed the connection, or replied with an error."""


def key_slot(tag: str) -> int:
    return binascii.crc_hqx(tag.encode(), 0) % 16384


def read_reply(stream: BinaryIO) -> Any:
    """Reads RESP3. Floats stay text, so that they are compared digit by digit."""
    line = stream.readline().decode("latin-1").rstrip()
    kind, text = line[:1], line[1:]
    if kind in ("", "-"):
        raise Refused(text)
    if kind == "$":
        return stream.read(int(text) + 2)[:-2].decode("latin-1")
    if kind in "*~":
        return [read_reply(stream) for _ in range(int(text))]
    if kind == "%":
        return {read_reply(stream): read_reply(stream) for _ in range(int(text))}
    return int(text) if kind == ":" else text


class Cluster:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        with ExitStack() as stack:
            listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(6)]
            self.ports = [listener.getsockname()[1] for listener in listeners]
        self.processes: list[subprocess.Popen[bytes]] = []

    def start(self, programs: list[str]) -> None:
        members = "".join(
            f'[[nodes]]\nname = "n{node}"\nclient = "127.0.0.1:{self.ports[node]}"\n'
            f'peer = "127.0.0.1:{self.ports[3 + node]}"\n'
            for node in NODES
        )
        for node, program in enumerate(programs):
            config = self.folder / f"n{node}.toml"
            # An emulated node is slow.
            config.write_text(
                f'cluster = "test"\nname = "n{node}"\ndata = "{self.folder}/n{node}"\n'
                'workers = 1\npartitions = 3\n[timing]\nheartbeat = "500ms"\nelection_timeout = "5s"\n'
                f'request_timeout = "30s"\n{members}'
            )
            command = [*shlex.split(program), "server", "--config", str(config)]
            with (self.folder / f"n{node}.log").open("ab") as log:
                self.processes.append(subprocess.Popen(command, stdout=log, stderr=log, env=ENVIRONMENT))
        init = [*shlex.split(programs[0]), "init", "--config", str(self.folder / "n0.toml")]
        subprocess.run(init, check=True, stdout=subprocess.DEVNULL, env=ENVIRONMENT, timeout=180)
        # The process ids show that no other cluster has these ports.
        pids = [process.pid for process in self.processes]
        self.wait("the nodes", lambda: [self.status(node)["pid"] for node in NODES] == pids)
        self.wait("leaders", lambda: all(self.call(node, "DBSIZE") >= 0 for node in NODES))

    def kill(self) -> None:
        while self.processes:
            process = self.processes.pop()
            process.kill()
            process.wait()

    def call(self, node: int, *words: str) -> Any:
        request = "".join(f"${len(word.encode())}\r\n{word}\r\n" for word in words)
        with socket.create_connection(("127.0.0.1", self.ports[node]), timeout=120) as connection:
            connection.sendall(f"HELLO 3\r\n*{len(words)}\r\n{request}".encode())
            with connection.makefile("rb") as stream:
                read_reply(stream)
                return read_reply(stream)

    def status(self, node: int) -> Any:
        return self.call(node, "CONSORT", "STATUS")

    def wait(self, description: str, attempt: Callable[[], Any]) -> Any:
        deadline, error = time.monotonic() + 180, ""
        while time.monotonic() < deadline:
            assert all(process.poll() is None for process in self.processes), "a node has exited"
            try:
                if result := attempt():
                    return result
            except (Refused, OSError) as refusal:
                error = str(refusal)
            time.sleep(1)
        raise TimeoutError(f"waiting for {description} {error}")
