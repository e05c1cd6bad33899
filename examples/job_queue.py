"""A job queue on a stream. Each job counts once, although a worker and the leader die."""

from client import Client, wait_for
from cluster import local_cluster

# The hash tag keeps both keys in one slot, so that a script may use them in a cluster of any size.
JOBS, TOTAL = "{billing}:jobs", "{billing}:total"
STALLED_AFTER_MS = 1000

# Only the first XACK of a job returns 1, so a job that is delivered twice still counts once.
FINISH = """
if redis.call('XACK', KEYS[1], 'workers', ARGV[1]) == 1 then
    redis.call('INCRBY', KEYS[2], ARGV[2])
    redis.call('XDEL', KEYS[1], ARGV[1])
end
"""

Job = tuple[str, int]


def submit(client: Client, invoice: str, amount: int) -> None:
    # With IDMP the stream recognises a repeat, so retrying after an unknown outcome is safe.
    client.retry("XADD", JOBS, "IDMP", "shop", invoice, "*", "amount", amount)


def take(client: Client, worker: str) -> Job | None:
    """Takes a stalled job, or else a new one. If the reply is lost, the job stalls and is taken again."""
    _, entries, _ = client.retry("XAUTOCLAIM", JOBS, "workers", worker, STALLED_AFTER_MS, "0", "COUNT", 1)
    if not entries:
        streams = client.retry("XREADGROUP", "GROUP", "workers", worker, "COUNT", 1, "STREAMS", JOBS, ">")
        if not streams:
            return None
        entries = streams[JOBS]
    [(job_id, (_, amount))] = entries
    return job_id, int(amount)


def finish(client: Client, job: Job) -> None:
    client.retry("EVAL", FINISH, 2, JOBS, TOTAL, *job)


def main() -> None:
    with local_cluster() as cluster:
        shop, ann, bob = cluster.client(), cluster.client(), cluster.client()
        shop.call("XGROUP", "CREATE", JOBS, "workers", "0", "MKSTREAM")
        for number in range(1, 11):
            submit(shop, f"invoice-{number}", number)
        stalled = wait_for(lambda: take(ann, "ann"))
        print("submitted 10 jobs; ann took one and stalled")

        cluster.kill_leader()
        for number in range(10, 21):
            submit(shop, f"invoice-{number}", number)
        assert shop.retry("XLEN", JOBS) == 20
        print("submitted the last job again, and 10 more")

        while bob.retry("XLEN", JOBS) > 0:
            finish(bob, wait_for(lambda: take(bob, "bob")))
        finish(ann, stalled)
        total = int(shop.retry("GET", TOTAL))
        assert total == sum(range(1, 21)), total
        print(f"bob finished all 20, and ann's late result was ignored: the total is {total}")


if __name__ == "__main__":
    main()
