"""A SQLite table that follows a key prefix through a change feed, although the reader and the leader die."""

import binascii
import multiprocessing
import re
import sqlite3
import tempfile
from pathlib import Path

from client import Client, wait_for
from cluster import local_cluster

PREFIX, STREAM = "user:", "user-changes"
SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE users (key TEXT, field TEXT, value TEXT, PRIMARY KEY (key, field));
CREATE TABLE position (id TEXT, seq INTEGER);
INSERT INTO position VALUES ('0-0', 0);
"""


def slot_of(key: str) -> int:
    tag = re.match(r"[^{]*\{([^}]+)\}", key)
    return binascii.crc_hqx((tag[1] if tag else key).encode(), 0) % 16384


def is_covered(key: str, entry: dict[str, str]) -> bool:
    """A flush has one entry for each group, which covers only that group's keys."""
    first, last = map(int, entry["slots"].split("-"))
    excepted = tuple(name[1:] for name in entry if name.startswith("!"))
    return key.startswith(entry["key"]) and not key.startswith(excepted) and first <= slot_of(key) <= last


def apply(table: sqlite3.Connection, entry: dict[str, str]) -> None:
    """Stores a row for each field of a hash."""
    if "slots" in entry:
        keys = [row for row in table.execute("SELECT DISTINCT key FROM users") if is_covered(row[0], entry)]
        table.executemany("DELETE FROM users WHERE key = ?", keys)
        return
    key = entry["key"]
    if entry["type"] != "hash" or "replace" in entry:
        table.execute("DELETE FROM users WHERE key = ?", [key])
    for name, value in entry.items() if entry["type"] == "hash" else ():
        if name.startswith("+"):
            table.execute("INSERT OR REPLACE INTO users VALUES (?, ?, ?)", [key, name[1:], value])
        elif name.startswith("-"):
            table.execute("DELETE FROM users WHERE key = ? AND field = ?", [key, name[1:]])


def follow(path: Path, ports: list[int]) -> None:
    client, table = Client(*ports), sqlite3.connect(path)
    position, seq = table.execute("SELECT id, seq FROM position").fetchone()
    while True:
        streams = client.retry("XREAD", "COUNT", 100, "BLOCK", 1000, "STREAMS", STREAM, position)
        for position, fields in streams[STREAM] if streams else ():
            entry, seq = dict(zip(fields[::2], fields[1::2], strict=True)), seq + 1
            if int(entry["seq"]) != seq or entry["event"] == "gap" or "omitted" in entry:
                raise RuntimeError(f"entry {seq} is missing or incomplete")
            if entry["db"] in ("0", "*"):
                apply(table, entry)
            # The position is saved with the rows, so each entry counts once. No transaction shows in part.
            if entry["last"] == "1":
                table.execute("UPDATE position SET id = ?, seq = ?", [position, seq])
                table.commit()
        # This makes room in the feed, which would otherwise refuse writes once it is full.
        client.retry("XTRIM", STREAM, "MINID", table.execute("SELECT id FROM position").fetchone()[0])


def change_users(client: Client, turn: int) -> None:
    for number in range(turn, turn + 20):
        client.retry("HSET", f"{PREFIX}{number}", "name", f"user {number}", "turn", turn)
    client.retry("HDEL", f"{PREFIX}{turn}", "turn")
    client.retry("DEL", f"{PREFIX}{turn + 1}")
    client.retry("PEXPIRE", f"{PREFIX}{turn + 2}", 50)


def main() -> None:
    with local_cluster("--set", "partitions=3") as cluster, tempfile.TemporaryDirectory() as folder:
        client, path = cluster.client(), Path(folder, "users.db")
        table = sqlite3.connect(path)
        table.executescript(SCHEMA)

        def start_reader() -> multiprocessing.process.BaseProcess:
            arguments = (path, list(cluster.ports.values()))
            reader = multiprocessing.get_context("spawn").Process(target=follow, args=arguments, daemon=True)
            reader.start()
            return reader

        def is_equal() -> bool:
            keys = client.retry("KEYS", f"{PREFIX}*")
            stored = {(key, *pair) for key in keys for pair in client.retry("HGETALL", key).items()}
            return stored == set(table.execute("SELECT key, field, value FROM users"))

        change_users(client, 0)
        client.retry("KEYSPACE", "FEED", PREFIX, "TO", STREAM, "INITIAL", "ON-FULL", "refuse")
        reader = start_reader()
        wait_for(is_equal)
        print("the table has the existing users")

        change_users(client, 10)
        reader.kill()
        print("killed the reader")
        client.retry("FLUSHALL")
        change_users(client, 20)
        cluster.kill_leader()
        reader = start_reader()
        change_users(client, 30)
        wait_for(is_equal)
        reader.kill()
        print("after a flush and more changes, the table equals the keys again")


if __name__ == "__main__":
    main()
