"""A cache beside a system of record. Neither a slow reader nor a failover brings an old price back."""

import sqlite3

from client import Client, wait_for
from cluster import local_cluster
from redis import RedisError

# The expiry bounds staleness where versions cannot: if a writer dies between the commit and the cache's
# update, or if the newer entry is evicted before a slow reader stores the older one.
TTL_MS = 60_000

STORE_IF_NEWER = """
if tonumber(ARGV[1]) > tonumber(redis.call('HGET', KEYS[1], 'version') or 0) then
    redis.call('HSET', KEYS[1], 'version', ARGV[1], 'price', ARGV[2])
    redis.call('PEXPIRE', KEYS[1], ARGV[3])
end
"""


class Prices:
    def __init__(self, database: sqlite3.Connection, cache: Client) -> None:
        self.database = database
        self.cache = cache
        self.queries = 0

    def get(self, item: str) -> int:
        try:
            cached = self.cache.call("HGET", f"price:{item}", "price")
        except RedisError:
            # The database answers while the cache cannot.
            return self.query(item)[1]
        if cached is not None:
            return int(cached)
        version, price = self.query(item)
        try:
            self.cache.call(*store_command(item, version, price))
        except RedisError:
            pass  # The next reader tries again.
        return price

    def set(self, item: str, price: int) -> None:
        with self.database:
            update = "UPDATE prices SET version = version + 1, price = ? WHERE item = ? RETURNING version"
            [(version,)] = self.database.execute(update, (price, item))
        self.cache.retry(*store_command(item, version, price))

    def query(self, item: str) -> tuple[int, int]:
        self.queries += 1
        [(version, price)] = self.database.execute("SELECT version, price FROM prices WHERE item = ?", (item,))
        return version, price


def store_command(item: str, version: int, price: int) -> list[str | int]:
    return ["EVAL", STORE_IF_NEWER, 1, f"price:{item}", version, price, TTL_MS]


def main() -> None:
    database = sqlite3.connect(":memory:")
    database.execute("CREATE TABLE prices AS SELECT 'tea' AS item, 1 AS version, 300 AS price")
    with local_cluster() as cluster:
        cache = cluster.client()
        # With `primary-replica ACK async`, a failover could undo an update and so serve the old price.
        cache.call("KEYSPACE", "CREATE", "price:", "STRATEGY", "raft", "MAXMEMORY", "64mb", "EVICT", "allkeys-lru")
        prices = Prices(database, cache)
        assert [prices.get("tea") for _ in range(100)] == [300] * 100
        assert prices.queries == 1, prices.queries
        print("100 reads took 1 query")

        slow_read = prices.query("tea")
        prices.set("tea", 350)
        cache.retry(*store_command("tea", *slow_read))
        assert prices.get("tea") == 350
        print("a slow reader did not overwrite the new price")

        prices.set("tea", 400)
        cluster.kill_leader()
        assert [prices.get("tea") for _ in range(100)] == [400] * 100
        assert wait_for(lambda: cache.retry("HGET", "price:tea", "price")) == "400"
        queries = prices.queries
        assert prices.get("tea") == 400 and prices.queries == queries
        print("every read during the failover saw the latest price, and the cache serves it again")


if __name__ == "__main__":
    main()
