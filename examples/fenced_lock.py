"""A lock with a fencing token. A holder that pauses beyond its lease cannot overwrite its successor's work."""

import sqlite3
import time
import uuid

from client import Client, wait_for
from cluster import local_cluster

# Both keys must be in a `raft` keyspace without eviction, which is the default.
LOCK, TOKEN = "{report}:lock", "{report}:token"
LEASE_MS = 3000

# The holder gets its own token again, so retrying after an unknown outcome is safe.
ACQUIRE = """
if redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2]) then
    return redis.call('INCR', KEYS[2])
elseif redis.call('GET', KEYS[1]) == ARGV[1] then
    return tonumber(redis.call('GET', KEYS[2]))
end
"""
RELEASE = "if redis.call('GET', KEYS[1]) == ARGV[1] then redis.call('DEL', KEYS[1]) end"


class Lock:
    def __init__(self, client: Client) -> None:
        self.client = client
        self.owner = uuid.uuid4().hex

    def acquire(self) -> int | None:
        """Returns a token above those of all earlier holders, or None if the lock is taken."""
        token: int | None = self.client.retry("EVAL", ACQUIRE, 2, LOCK, TOKEN, self.owner, LEASE_MS)
        return token

    def release(self) -> None:
        self.client.retry("EVAL", RELEASE, 1, LOCK, self.owner)


def write_report(storage: sqlite3.Connection, token: int, text: str) -> bool:
    """The protected resource checks the token, because a holder cannot know that its lease still runs."""
    with storage:
        update = "UPDATE report SET text = ?, token = ? WHERE token <= ?"
        return storage.execute(update, (text, token, token)).rowcount == 1


def main() -> None:
    storage = sqlite3.connect(":memory:")
    storage.execute("CREATE TABLE report AS SELECT '' AS text, 0 AS token")
    with local_cluster() as cluster:
        ann, bob = Lock(cluster.client()), Lock(cluster.client())
        began = time.monotonic()
        anns_token = wait_for(ann.acquire)
        assert write_report(storage, anns_token, "ann's draft")
        print(f"ann holds the lock with token {anns_token}, and pauses")

        cluster.kill_leader()
        bobs_token = wait_for(bob.acquire)
        waited = time.monotonic() - began
        assert waited > 0.95 * LEASE_MS / 1000, "the lock must survive the failover"
        assert bobs_token > anns_token
        assert write_report(storage, bobs_token, "bob's report")
        print(f"bob got token {bobs_token} after {waited:.1f} s, when ann's lease had ended")

        assert not write_report(storage, anns_token, "ann's report")
        ann.release()
        bob.release()
        assert storage.execute("SELECT text FROM report").fetchone() == ("bob's report",)
        print("ann resumed, and the storage refused her write")


if __name__ == "__main__":
    main()
