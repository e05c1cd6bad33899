"""redis-py: a `pipeline()` that a node begins to refuse and then serves is applied whole or not at all.

The third node restarts while it is cut off. The network heals when half of the pipeline has been sent.
"""

import json
import os
import signal
import subprocess
from pathlib import Path

import redis
from common import NODES, fails, run, same, until
from redis.backoff import NoBackoff
from redis.retry import Retry


def connect(node, connection_class=redis.Connection):
    host, port = NODES[node]
    pool = redis.ConnectionPool(
        connection_class, host=host, port=port, socket_timeout=30, retry=Retry(NoBackoff(), 0)
    )
    return redis.Redis(connection_pool=pool)


def succeeds(node, *command):
    try:
        connect(node).execute_command(*command)
    except redis.RedisError:
        return False
    return True


def fault(verb):
    for node in (0, 1):
        connect(node).execute_command("CONSORT", "FAULT", verb, "n3")


class HealsHalfway(redis.Connection):
    """Delays the second half of the transfer, as a slow network may."""

    def send_packed_command(self, command, check_health=True):
        sent = b"".join(command)
        halfway = sent.find(b"*3\r\n$6\r\nINCRBY")
        if halfway >= 0:
            super().send_packed_command([sent[:halfway]], check_health)
            until(self.can_read, "replies to the first half")
            fault("HEAL")
            until(lambda: succeeds(2, "GET", "{a}to"), "the node to serve")
            sent = sent[halfway:]
        super().send_packed_command([sent], check_health)


def a_transfer_is_not_half_applied():
    until(lambda: succeeds(0, "MSET", "{a}from", 100, "{a}to", 0), "the balances")
    fault("CUT")
    node = json.loads(Path(os.environ["CLIENT_TEST_CLUSTER"], "nodes.json").read_text(encoding="utf-8"))[2]
    os.kill(node["pid"], signal.SIGKILL)
    until(lambda: not Path(f"/proc/{node['pid']}").exists(), "the node to end")
    quiet = subprocess.DEVNULL
    restarted = subprocess.Popen(["sh", "-c", f"exec {node['restart']}"], stdin=quiet, stdout=quiet, stderr=quiet)
    try:
        until(lambda: succeeds(2, "PING"), "the node to listen")
        transfer = connect(2, HealsHalfway).pipeline().decrby("{a}from", 10).incrby("{a}to", 10)
        fails(redis.ResponseError, "", transfer.execute)
        until(lambda: succeeds(0, "GET", "{a}to"), "a read")
        same(connect(0).mget("{a}from", "{a}to"), [b"100", b"0"], "the balances")
    finally:
        restarted.kill()
        restarted.wait()


run(a_transfer_is_not_half_applied)
