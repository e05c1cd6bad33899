"""How the examples talk to Consort: no silent retries, and explicit ones where they are safe."""

import time
from collections.abc import Callable
from typing import Any, TypeVar

from redis import Redis, exceptions
from redis.backoff import NoBackoff
from redis.retry import Retry

T = TypeVar("T")


class Client:
    """Sends commands to one node, and moves on to the next when the connection fails."""

    def __init__(self, *ports: int) -> None:
        # By default redis-py resends a command that got no reply, so a write could run twice.
        # The timeout exceeds the nodes' 4 s, so that their UNKNOWN arrives.
        self.nodes = [
            Redis("127.0.0.1", port, decode_responses=True, socket_timeout=10, retry=Retry(NoBackoff(), 0))
            for port in ports
        ]

    def call(self, *command: str | int) -> Any:
        """Sends a command once, and returns its reply as the server sent it."""
        node = self.nodes[0]
        node.response_callbacks.clear()
        try:
            return node.execute_command(*command)  # type: ignore[no-untyped-call]
        except (exceptions.ConnectionError, exceptions.TimeoutError):
            self.nodes.append(self.nodes.pop(0))
            raise

    def retry(self, *command: str | int) -> Any:
        """Sends a command until it is answered. It must be safe to run twice."""
        deadline = time.monotonic() + 30
        while True:
            try:
                return self.call(*command)
            except exceptions.RedisError as error:
                if not is_temporary(error) or time.monotonic() > deadline:
                    raise
                time.sleep(0.1)


def is_temporary(error: exceptions.RedisError) -> bool:
    """True for an unknown outcome, and for the refusals that a failover causes."""
    broken = (exceptions.ConnectionError, exceptions.TimeoutError)
    refused = (exceptions.TryAgainError, exceptions.ClusterDownError)
    return isinstance(error, broken + refused) or str(error).startswith(("UNKNOWN", "TIMEOUT"))


def wait_for(attempt: Callable[[], T | None]) -> T:
    """Repeats an attempt until its result is true, for up to 30 s."""
    deadline = time.monotonic() + 30
    while not (result := attempt()):
        if time.monotonic() > deadline:
            raise TimeoutError("no result within 30 s")
        time.sleep(0.1)
    return result
